"""Shared code for the contenders, the programs that compete for a lock using another library.

    CONTENDER URL... --name NAME --resource NAME --ttl MS --rounds N --inside PATH --log PATH

A contender creates the `--inside` file after it acquires the lock, and deletes it before releasing.
If the file already exists, mutual exclusion has been violated. This check relies on neither clocks
nor nodes. Each acquisition appends a line to `--log`, and all contenders stop once it has N lines.
"""

import argparse
import os
import random
import time


class Contender:
    """A contender's options, and its checks for mutual exclusion."""

    def __init__(self):
        parser = argparse.ArgumentParser()
        parser.add_argument("urls", nargs="+")
        for option in ("--name", "--resource", "--inside", "--log"):
            parser.add_argument(option, required=True)
        for option in ("--ttl", "--rounds"):
            parser.add_argument(option, required=True, type=int)
        self.options = parser.parse_args()
        self.urls = self.options.urls
        self.resource = self.options.resource
        self.ttl_ms = self.options.ttl
        self.entered = 0.0

    def has_rounds_left(self):
        """Returns whether the log still has fewer than `--rounds` lines."""
        try:
            with open(self.options.log, encoding="utf-8") as log:
                return sum(1 for _ in log) < self.options.rounds
        except FileNotFoundError:
            return True

    def enter(self):
        """Enters the critical section. Call this after acquiring the lock.

        Returns False if another contender is already inside. Otherwise, the caller must call
        `leave` later.
        """
        try:
            inside = os.open(self.options.inside, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        except FileExistsError:
            self.say(f"violation: {self.options.name} met {self.who_is_inside()}")
            return False
        self.entered = time.monotonic()
        for file in (inside, os.open(self.options.log, os.O_CREAT | os.O_APPEND | os.O_WRONLY)):
            os.write(file, f"{self.options.name}\n".encode())
            os.close(file)
        return True

    def leave(self):
        """Leaves the critical section. Call this before releasing the lock."""
        # Allow only half of the TTL, because the lock was acquired some time before `enter`.
        if time.monotonic() - self.entered > self.ttl_ms / 2000:
            raise TimeoutError("the lock was held for too long to verify mutual exclusion")
        os.unlink(self.options.inside)

    def who_is_inside(self):
        try:
            with open(self.options.inside, encoding="utf-8") as inside:
                return inside.read().strip()
        except FileNotFoundError:
            return ""

    @staticmethod
    def hold_time():
        return random.uniform(0, 0.003)

    @staticmethod
    def should_renew():
        """Randomly decides whether to renew the lock, which each library does differently."""
        return random.random() < 1 / 3

    @staticmethod
    def pause():
        """Returns a random delay, which keeps the fastest contender from starving the others."""
        return random.uniform(0, 0.01)

    @staticmethod
    def say(what):
        print(what, flush=True)
