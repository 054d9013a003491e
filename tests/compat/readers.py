#!/usr/bin/env python3
"""Checks that the readers and writers of two versions of quorlock exclude each other.

    readers.py CLIENT OTHER_CLIENT

Each argument is a build of `quorlock-test-client`. The nodes are those in QUORLOCK_NODES, which
must be new. `tests/compat/run` starts them and calls this script.
"""

import os
import subprocess
import sys
import time
from contextlib import ExitStack

READERS = 24
TTL_MS = 3000


class Client:
    """A test client in one of its interactive modes."""

    def __init__(self, stack: ExitStack, program: str, mode: str, label: str) -> None:
        self.name = f"{label} ({mode})"
        options = ["--resource", "compat:shared", "--rounds", str(READERS), "--label", label]
        pipe = subprocess.PIPE
        process = subprocess.Popen(command(program, mode) + options, stdin=pipe, stdout=pipe, text=True)
        self.process = stack.enter_context(process)
        self.expect("ready")

    def expect(self, expected: str) -> None:
        assert self.process.stdout is not None
        reply = self.process.stdout.readline().strip()
        if reply != expected:
            sys.exit(f"{self.name}: expected {expected!r}, got {reply!r}")

    def ask(self, request: str, expected: str) -> None:
        print(request, file=self.process.stdin, flush=True)
        self.expect(expected)


def command(program: str, mode: str) -> list[str]:
    urls = os.environ["QUORLOCK_NODES"].split(",")
    return [program, mode, *urls, "--ttl", str(TTL_MS), "--time-limit", str(TTL_MS // 3)]


def check(first: Client, second: Client, writers: list[Client]) -> None:
    """Checks exclusion when the `first` readers acquire and release before the `second` ones."""

    def writers_are_denied() -> None:
        for writer in writers:
            writer.ask("try", "denied")

    for readers in first, second:
        readers.ask("try", f"acquired {READERS}")
        writers_are_denied()
    for readers in first, second:
        # Wait longer than the TTL, so that the readers keep their locks only by renewing them.
        time.sleep(1.2 * TTL_MS / 1000)
        writers_are_denied()
        readers.ask("extend", "extended")
        readers.ask("release", "released")
    for writer in writers:
        # Give the releases time to reach the nodes outside the quorum.
        time.sleep(0.5)
        writer.ask("try", "acquired")
        for readers in first, second:
            readers.ask("try", "acquired 0")
        writer.ask("release", "released")
    time.sleep(0.5)


def main(current: str, released: str) -> None:
    bootstrap = command(current, "bootstrap")
    subprocess.run(bootstrap, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)
    with ExitStack() as stack:
        versions = [(current, "current"), (released, "released-host")]
        new, old = (Client(stack, program, "read", label) for program, label in versions)
        writers = [Client(stack, program, "acquire", label) for program, label in versions]
        check(new, old, writers)
        check(old, new, writers)
    print(f"{READERS} readers of each version and the writers of both exclude each other")


if __name__ == "__main__":
    main(*sys.argv[1:])
