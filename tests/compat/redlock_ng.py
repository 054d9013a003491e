"""A contender that uses redlock-ng's `Redlock`."""

import time

from contender import Contender
from redlock import Redlock


def main():
    contender = Contender()
    redlock = Redlock(contender.urls, retry_delay_min=0.001, retry_delay_max=0.02)
    while contender.has_rounds_left():
        lock = redlock.acquire(contender.resource, contender.ttl_ms, blocking=True)
        if contender.enter():
            time.sleep(contender.hold_time())
            if contender.should_renew():
                # If renewal fails, the lock remains valid until its previous deadline.
                redlock.extend(lock, contender.ttl_ms)
            contender.leave()
        redlock.release(lock)
        time.sleep(contender.pause())
    contender.say("done")


main()
