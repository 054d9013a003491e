#!/usr/bin/env python3
"""Checks that two versions of the CLI exclude each other over slow links that keep being reset.

    slow_link.py QUORLOCK OTHER_QUORLOCK

The nodes are those in QUORLOCK_NODES. `tests/compat/run` starts them and calls this script. Each
command holds a file lock, so the kernel detects an overlap without comparing any clocks.
"""

import asyncio
import os
import random
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

HOSTS_PER_VERSION = 2
HOLDS_PER_VERSION = 12
TIMEOUT_SECONDS = 600
TTL = "3s"
# In seconds. With this TTL, the request timeout is 0.15 s, and a renewal may take up to 1 s.
ROUND_TRIPS = [0, 0, 0, 0.05, 0.3, 0.8, 1.2]
COMMAND = 'exec 9>"$0/lock"; flock -n 9 || touch "$0/overlap"; echo held; exec sleep "$1"'


class Link:
    """A relay between one host and one node."""

    def __init__(self, url: str) -> None:
        self.node = urlsplit(url)
        self.round_trip = 0.0
        self.clients: set[asyncio.StreamWriter] = set()

    async def listen(self) -> str:
        server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        return f"redis://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def serve(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with suppress(asyncio.CancelledError):
            replies, node = await asyncio.open_connection(self.node.hostname, self.node.port)
            self.clients.add(client)
            await asyncio.gather(self.forward(requests, node), self.forward(replies, client))
            self.clients.discard(client)

    async def forward(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        """Delays the data but keeps its order. Requests in transit arrive even after a reset."""
        loop = asyncio.get_running_loop()

        def deliver(data: bytes) -> None:
            if not target.is_closing():
                target.write(data)

        due = 0.0
        with suppress(ConnectionError):
            while data := await source.read(65536):
                due = max(due + 1e-6, loop.time() + self.round_trip / 2)
                loop.call_at(due, deliver, data)
        loop.call_at(due + 1e-6, target.close)

    def reset(self) -> None:
        for client in self.clients:
            client.transport.abort()


async def disturb(links: list[Link], counts: Counter[str]) -> None:
    while True:
        await asyncio.sleep(random.uniform(0.5, 3))
        round_trip = random.choice(ROUND_TRIPS)
        for link in links:
            link.round_trip = round_trip * random.uniform(0.5, 1)
            if random.random() < 0.25:
                link.reset()
                counts["resets"] += 1


def has_enough_holds(counts: Counter[str]) -> bool:
    return min(counts["holds by the first"], counts["holds by the second"]) >= HOLDS_PER_VERSION


async def host(program: str, version: str, directory: str, counts: Counter[str]) -> None:
    links = [Link(url) for url in os.environ["QUORLOCK_NODES"].split(",")]
    settings = {
        "QUORLOCK_NODES": ",".join([await link.listen() for link in links]),
        "QUORLOCK_NODE_NAMES": ",".join(f"{link.node.netloc}/0" for link in links),
    }
    faults = asyncio.create_task(disturb(links, counts))
    end = time.monotonic() + TIMEOUT_SECONDS
    while not has_enough_holds(counts) and time.monotonic() < end:
        options = ["--ttl", TTL, "--wait", "5s", "compat:slow"]
        command = ["sh", "-c", COMMAND, directory, random.choice(["0.2", "1.5", "4"])]
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            program, "run", *options, "--", *command, env=os.environ | settings, stdout=pipe, stderr=pipe
        )
        output, errors = await process.communicate()
        if output:
            counts[f"holds by the {version}"] += 1
            counts[f"locks lost by the {version}"] += process.returncode != 0
        elif process.returncode not in (os.EX_UNAVAILABLE, os.EX_TEMPFAIL):
            sys.exit(f"{program} exited with status {process.returncode}: {errors.decode()}")
    faults.cancel()


async def main() -> None:
    counts: Counter[str] = Counter()
    versions = list(zip(sys.argv[1:], ["first", "second"], strict=True)) * HOSTS_PER_VERSION
    with tempfile.TemporaryDirectory() as directory:
        await asyncio.gather(*(host(program, version, directory, counts) for program, version in versions))
        print("slow links:", ", ".join(f"{count} {what}" for what, count in sorted(counts.items())))
        if Path(directory, "overlap").exists():
            sys.exit("two commands ran at the same time")
    if not has_enough_holds(counts):
        sys.exit("one of the versions held the lock too rarely")


asyncio.run(main())
