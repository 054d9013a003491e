"""A contender that uses redlock-ng's `AsyncRedlock`.

That class sends its requests to all nodes concurrently, and cannot renew a lock.
"""

import asyncio

from contender import Contender
from redlock import AsyncRedlock


async def main():
    contender = Contender()
    redlock = AsyncRedlock(contender.urls, retry_delay_min=0.001, retry_delay_max=0.02)
    while contender.has_rounds_left():
        lock = await redlock.acquire(contender.resource, contender.ttl_ms, blocking=True)
        if contender.enter():
            await asyncio.sleep(contender.hold_time())
            contender.leave()
        await redlock.release(lock)
        await asyncio.sleep(contender.pause())
    contender.say("done")


asyncio.run(main())
