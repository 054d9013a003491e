"""Shows that aioredlock leaves keys behind even when quorlock is not involved.

aioredlock rolls back a denied attempt in the background, after `lock` has failed. If the program
exits at that point, the rollback never happens. This script causes a denial by setting a plain key
on three nodes, and exits with status 1 if a key is left on the other two.

    cargo run -p quorlock-testkit --bin nodes -- 5 target/compat/aioredlock/bin/python tests/compat/aioredlock_leaves_keys.py
"""

import asyncio
import os
import subprocess
import sys

from aioredlock import Aioredlock, LockError

URLS = os.environ["QUORLOCK_NODES"].split(",")


def redis_cli(url, *command):
    command = ["redis-cli", "--no-auth-warning", "-u", url, *command]
    return subprocess.run(command, capture_output=True, check=True, text=True).stdout.strip()


async def be_denied():
    try:
        await Aioredlock(URLS).lock("resource", lock_timeout=10)
    except LockError:
        return
    raise RuntimeError("aioredlock unexpectedly acquired the lock")


def main():
    for url in URLS[:3]:
        redis_cli(url, "set", "resource", "somebody", "px", "10000")
    asyncio.run(be_denied())
    left = [(redis_cli(url, "get", "resource"), redis_cli(url, "pttl", "resource")) for url in URLS[3:]]
    for value, milliseconds in left:
        print(f"{value}, expires in {milliseconds} ms" if value else "no key")
    sys.exit(any(value for value, _ in left))


main()
