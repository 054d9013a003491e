"""Defines the jobs of the cron test, and the evidence that a test run leaves for the checker.

All times are seconds since the Unix epoch. The hosts share one clock, and use UTC.
"""

import json
import math
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

HOSTS = ("web-1", "web-2", "web-3")
# The lock's TTL and the request timeout, in seconds. Both are generous, for busy machines.
TTL = 15
TIME_LIMIT = 2
# The `--grace` of `quorlock jobs` and `quorlock history`, in seconds.
GRACE = 20
SUCCESS = "exit:0"

Json = dict[str, Any]


def utc(at: float, pattern: str = "%Y-%m-%dT%H:%M:%SZ") -> str:
    return time.strftime(pattern, time.gmtime(at))


@dataclass(frozen=True)
class Job:
    name: str
    # The first two fields of the cron expression.
    minute: str
    hour: str = "*"
    seconds: int = 2
    ending: str = SUCCESS
    # If set, only this host has `ending`. It starts first, and the job succeeds on the others.
    bad_host: str | None = None
    # Whether quorlock is told the schedule. Otherwise, the job runs under a plain lock.
    is_scheduled: bool = True
    # Whether a service on each host runs the job too. It starts before cron does, and its attempts
    # fail in odd minutes, so that the crontab takes over.
    is_shared: bool = False

    @property
    def schedule(self) -> str:
        return f"{self.minute} {self.hour} * * *"

    @property
    def is_daily(self) -> bool:
        return self.hour != "*"

    def run_id(self, due: int) -> str:
        return utc(due, "%Y-%m-%d") if self.is_daily else utc(due)

    def due_times(self, first: float, last: float) -> list[int]:
        """Returns the scheduled times from `first` to `last`, without using quorlock's parser."""

        def matches(text: str, value: int) -> bool:
            if text.startswith("*"):
                return value % int(text[2:] or 1) == 0
            return value in map(int, text.split(","))

        minutes = range(math.ceil(first / 60), math.floor(last / 60) + 1)
        return [
            60 * minute
            for minute in minutes
            if matches(self.minute, minute % 60) and matches(self.hour, minute // 60 % 24)
        ]


def jobs(start: int) -> list[Job]:
    """Returns the jobs of a test whose first minute begins at `start`."""
    listed = sorted((start // 60 + offset) % 60 for offset in (0, 1, 4, 5, 11, 12, 20, 27, 38))
    daily = time.gmtime(start + 120)
    return [
        Job("every-minute", "*"),
        Job("every-two", "*/2", seconds=5),
        # With a longer interval, the job's only run in a short test could fall into the outage.
        Job("every-three", "*/3", seconds=12),
        Job("listed", ",".join(map(str, listed))),
        Job("daily", str(daily.tm_min), str(daily.tm_hour)),
        Job("always-fails", "*/2", ending="exit:3"),
        Job("fails-on-one", "*", ending="exit:4", bad_host=HOSTS[0]),
        Job("signaled", "*/3", ending="signal:9"),
        # The next run is overlapped, and the one after that starts late.
        Job("slow", "*", seconds=130),
        # Hosts are killed while they run this job.
        Job("victim", "*", seconds=15),
        Job("shared", "*", seconds=8, is_shared=True),
        Job("plain", "*/2", seconds=12, is_scheduled=False),
    ]


@dataclass
class Attempt:
    """One execution of a job, according to the job's own log."""

    job: str
    run: str | None
    due: str | None
    host: str
    pid: int
    started: float
    ended: float | None = None
    ending: str | None = None

    def __str__(self) -> str:
        return f"the attempt at {utc(self.started)} on {self.host}"


def read_log(path: Path) -> list[Attempt]:
    """Returns the attempts in a log that `job` has written, oldest first."""
    attempts: dict[tuple[str, ...], Attempt] = {}
    for line in path.read_text().splitlines():
        kind, *words = line.split()
        key = job, run, due, host, pid, started = tuple(words[:6])
        if kind == "start":
            run_id, due_at = (None if word == "-" else word for word in (run, due))
            attempts[key] = Attempt(job, run_id, due_at, host, int(pid), float(started))
        else:
            attempts[key].ended, attempts[key].ending = float(words[6]), words[7]
    return sorted(attempts.values(), key=lambda attempt: attempt.started)


@dataclass
class Uptime:
    """A period that begins when a host's cron starts, and ends when the host is killed."""

    host: str
    booted: float
    killed: float = math.inf


@dataclass
class Output:
    """What a quorlock command printed, and when it ran."""

    began: float
    ended: float
    status: int
    rows: list[Json]
    stderr: str


@dataclass
class Snapshot:
    """The output of `quorlock jobs`, and of `quorlock history` for each job before and after it."""

    before: dict[str, Output]
    jobs: Output
    after: dict[str, Output]


@dataclass
class Evidence:
    start: int
    uptimes: list[Uptime] = field(default_factory=list)
    snapshots: list[Snapshot] = field(default_factory=list)

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(self, default=vars))

    @staticmethod
    def load(path: Path) -> "Evidence":
        def outputs(by_job: Json) -> dict[str, Output]:
            return {name: Output(**output) for name, output in by_job.items()}

        saved = json.loads(path.read_text())
        snapshots = [
            Snapshot(outputs(it["before"]), Output(**it["jobs"]), outputs(it["after"]))
            for it in saved["snapshots"]
        ]
        return Evidence(saved["start"], [Uptime(**it) for it in saved["uptimes"]], snapshots)
