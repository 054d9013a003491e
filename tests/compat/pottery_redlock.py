"""A contender that uses pottery's `Redlock`, which prefixes its keys with `redlock:`."""

import time

from contender import Contender
from pottery import Redlock
from redis import Redis


class Impatient(Redlock):
    """Retries quickly. With the default delay of up to 200 ms, pottery would rarely win."""

    _RETRY_DELAY = 0.02


def main():
    contender = Contender()
    masters = {Redis.from_url(url) for url in contender.urls}
    lock = Impatient(
        key=contender.resource, masters=masters, auto_release_time=contender.ttl_ms / 1000
    )
    while contender.has_rounds_left():
        lock.acquire()
        if contender.enter():
            time.sleep(contender.hold_time())
            if contender.should_renew():
                lock.extend()
            contender.leave()
        lock.release()
        time.sleep(contender.pause())
    contender.say("done")


main()
