"""A contender that uses one redis-py `Lock` per node, and needs a majority of them."""

import time

import redis
from contender import Contender


def acquire(locks):
    while True:
        held = [lock for lock in locks if lock.acquire()]
        if len(held) > len(locks) // 2:
            return held
        release(held)
        time.sleep(Contender.pause())


def release(held):
    for lock in held:
        lock.release()


def main():
    contender = Contender()
    nodes = [redis.Redis.from_url(url) for url in contender.urls]
    waits = {"blocking": True, "sleep": 0.005} if len(nodes) == 1 else {"blocking": False}
    locks = [node.lock(contender.resource, timeout=contender.ttl_ms / 1000, **waits) for node in nodes]
    while contender.has_rounds_left():
        held = acquire(locks)
        if contender.enter():
            time.sleep(contender.hold_time())
            if contender.should_renew():
                for lock in held:
                    lock.extend(contender.ttl_ms / 1000, replace_ttl=True)
            contender.leave()
        release(held)
        time.sleep(contender.pause())
    contender.say("done")


main()
