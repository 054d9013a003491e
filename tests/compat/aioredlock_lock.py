"""A contender that uses aioredlock."""

import asyncio

from aioredlock import Aioredlock, LockError
from contender import Contender


async def acquire(manager, contender):
    while True:
        try:
            lock = await manager.lock(contender.resource, lock_timeout=contender.ttl_ms / 1000)
            if contender.should_renew():
                # Renew before using the lock, because aioredlock releases it if renewal fails.
                await manager.extend(lock)
            return lock
        except LockError:
            await asyncio.sleep(contender.pause())


async def main():
    contender = Contender()
    manager = Aioredlock(contender.urls, retry_delay_min=0.001, retry_delay_max=0.02)
    while contender.has_rounds_left():
        lock = await acquire(manager, contender)
        if contender.enter():
            await asyncio.sleep(contender.hold_time())
            contender.leave()
        await manager.unlock(lock)
        await asyncio.sleep(contender.pause())
    await manager.destroy()
    contender.say("done")


asyncio.run(main())
