"""Compares what quorlock reported during the cron test with the log that the jobs wrote."""

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from itertools import combinations, takewhile

from scenario import GRACE, SUCCESS, TTL, Attempt, Evidence, Job, Json, Output, Snapshot, jobs, utc

# The most seconds between an event in the log and quorlock's record of it. Within this time of an
# event, a report may show the state either before or after it.
SLACK = 4
# The most seconds from a scheduled time, or from the release of a lock, to the start of a job.
START_DELAY = 15
# The number of a job's attempts that `quorlock jobs` reads.
SUMMARY_ATTEMPTS = 20
# The outcomes of a run without an attempt.
UNATTEMPTED = ("missed", "overlapped")
# A test that has not seen each of these has not tested what it claims to.
REQUIRED = (
    *("succeeded", "failed", "failed by signal", "running", "died", "missed", "overdue"),
    *("retry after a death", "retry after a failure", "missed in an outage", "missed by overlap"),
    *("overlapped", "summary", "success of a service", "crontab after a service"),
)


def seconds(timestamp: str) -> float:
    return datetime.fromisoformat(timestamp.replace("Z", "+00:00")).timestamp()


def outcome(row: Json) -> str:
    """Returns a row's outcome. For a finished attempt, it includes the ending in the log's form."""
    if row["signal"] is not None:
        return f"{row['outcome']} signal:{row['signal']}"
    code = row["exit_code"]
    return str(row["outcome"]) if code is None else f"{row['outcome']} exit:{code}"


class JobChecker:
    """Checks one job. Its methods yield a sentence for each problem, and count cases in `seen`."""

    def __init__(self, job: Job, evidence: Evidence, log: list[Attempt], seen: Counter[str]):
        self.job, self.evidence, self.seen = job, evidence, seen
        self.attempts = [attempt for attempt in log if attempt.job == job.name]

    def problems(self) -> Iterator[str]:
        yield from self.check_exclusion()
        if self.job.is_scheduled:
            yield from self.check_run_ids()
            for due in self.due_until(self.evidence.snapshots[-1].jobs.ended):
                yield from self.check_progress(due)
        for snapshot in self.evidence.snapshots:
            for output in (snapshot.before[self.job.name], snapshot.after[self.job.name]):
                yield from (f"history at {utc(output.began)}: {it}" for it in self.history(output))
            yield from (
                f"jobs at {utc(snapshot.jobs.began)}: {it}" for it in self.summary(snapshot)
            )

    def due_until(self, last: float) -> list[int]:
        return self.job.due_times(self.evidence.start, last)

    def next_due(self, due: int) -> int:
        return self.job.due_times(due + 1, due + 86_400)[0]

    def killed(self, host: str, after: float) -> float:
        """Returns when the host that was up at `after` was killed."""
        times = (it.killed for it in self.evidence.uptimes if it.host == host and it.booted < after)
        return max(times, default=math.inf)

    def stopped(self, attempt: Attempt) -> float:
        return attempt.ended or self.killed(attempt.host, attempt.started)

    def may_be_unrecorded(self, attempt: Attempt) -> bool:
        """Returns whether the host was killed before it had time to record the attempt's end."""
        return self.killed(attempt.host, attempt.started) < self.stopped(attempt) + SLACK

    def check_exclusion(self) -> Iterator[str]:
        for first, second in combinations(self.attempts, 2):
            if second.started < self.stopped(first):
                yield f"{second} overlaps {first}"
            if first.run is None or first.run != second.run:
                continue
            if first.ending != SUCCESS:
                self.seen["retry after a failure" if first.ended else "retry after a death"] += 1
            # The guarantees allow a repetition if the host dies before it records the success.
            elif not self.may_be_unrecorded(first):
                yield f"{second} repeats run {first.run}, which had succeeded"

    def check_run_ids(self) -> Iterator[str]:
        for attempt in self.attempts:
            # A run may begin just as the next one becomes due, but never early.
            latest = [self.due_until(attempt.started - lag)[-1:] for lag in (0, SLACK)]
            runs = [(self.job.run_id(due), utc(due)) for times in latest for due in times]
            if (attempt.run, attempt.due) not in runs:
                yield f"{attempt} has run ID {attempt.run} and is scheduled at {attempt.due}"

    def check_progress(self, due: int) -> Iterator[str]:
        """Checks that each host attempted the run, unless it had a reason not to."""
        own = [it for it in self.attempts if it.run == self.job.run_id(due)]
        uptimes = [it for it in self.evidence.uptimes if it.booted < due < it.killed]
        if not uptimes:
            self.seen["missed in an outage"] += 1
        if any(attempt.ending == SUCCESS for attempt in own):
            return
        for uptime in uptimes:
            if any(attempt.host == uptime.host for attempt in own):
                continue
            free = self.lock_is_free_from(due)
            if free + START_DELAY < min(self.next_due(due), uptime.killed):
                yield f"{uptime.host} skipped the run at {utc(due)}, which did not succeed"
            elif not own and free > self.next_due(due):
                self.seen["missed by overlap"] += 1

    def lock_is_free_from(self, earliest: float) -> float:
        """Returns when the lock first stays free for `START_DELAY`."""
        for attempt in self.attempts:
            if attempt.started < earliest + START_DELAY:
                expiry = TTL if self.may_be_unrecorded(attempt) else 0
                earliest = max(earliest, self.stopped(attempt) + expiry)
        return earliest

    def history(self, output: Output) -> Iterator[str]:
        is_unknown = not output.rows and output.status == 1 and "no history" in output.stderr
        if (output.status or output.stderr) and not is_unknown:
            yield f"it exited with status {output.status} and printed {output.stderr!r}"
        rows = [row for row in output.rows if row["outcome"] not in UNATTEMPTED]
        unlisted = list(self.attempts)
        for row in rows:
            if attempt := next((it for it in unlisted if self.is_same(it, row)), None):
                unlisted.remove(attempt)
                yield from self.check_row(row, attempt, output)
            elif not self.is_just_starting(row, output):
                yield f"the log has no attempt for {row}"
        for attempt in unlisted:
            if attempt.started + SLACK < output.began:
                yield f"{attempt} is not listed"
        times = [seconds(row["started_at"] or row["scheduled_at"]) for row in output.rows]
        if any(later + SLACK < earlier for later, earlier in zip(times, times[1:])):
            yield "the rows are not in order"
        yield from self.check_missed(output, rows)

    def is_same(self, attempt: Attempt, row: Json) -> bool:
        logged = (attempt.host, attempt.pid, attempt.run, attempt.due)
        listed = (row["host"], row["pid"], row["run"], row["scheduled_at"])
        return logged == listed and abs(attempt.started - seconds(row["started_at"])) < SLACK

    def is_just_starting(self, row: Json, output: Output) -> bool:
        """Returns whether a row shows a start that only the lock or only the history has seen."""
        if row["outcome"] not in ("died", "running"):
            return False
        if row["started_at"] is None:
            own = (it for it in self.attempts if (it.host, it.run) == (row["host"], row["run"]))
            return any(abs(attempt.started - output.began) < SLACK for attempt in own)
        started = seconds(row["started_at"])
        return self.killed(row["host"], started) < started + SLACK

    def check_row(self, row: Json, attempt: Attempt, output: Output) -> Iterator[str]:
        stopped, allowed = self.stopped(attempt), set()
        # A dead host's attempt counts as running until its lock has expired.
        expiry = TTL if self.may_be_unrecorded(attempt) else 0
        if output.began < stopped + expiry + SLACK:
            allowed.add("running")
        if attempt.ended and attempt.ended < output.ended:
            word = "succeeded" if attempt.ending == SUCCESS else "failed"
            allowed.add(f"{word} {attempt.ending}")
            if self.job.is_shared:
                # The attempts of a service have no exit status.
                allowed.add(word)
                self.seen["success of a service"] += outcome(row) == "succeeded"
                self.seen["crontab after a service"] += outcome(row) == f"succeeded {SUCCESS}"
        if self.may_be_unrecorded(attempt) and stopped < output.ended:
            allowed.add("died")
            if attempt.ending == SUCCESS:
                # Only the completion record was written, and it has no exit status.
                allowed.add("succeeded")
        if outcome(row) not in allowed:
            yield f"{attempt} is `{outcome(row)}` instead of one of {sorted(allowed)}"
        elif row["finished_at"] and abs(seconds(row["finished_at"]) - stopped) > SLACK:
            yield f"{attempt} ended at {utc(stopped)}, not at {row['finished_at']}"
        self.seen["failed by signal" if row["signal"] else row["outcome"]] += 1

    def check_missed(self, output: Output, attempts: list[Json]) -> Iterator[str]:
        """Checks the missed runs against `attempts`, which have been compared with the log."""

        def missed_at(now: float) -> list[str]:
            if not attempts or not self.job.is_scheduled:
                return []
            # quorlock learns of a job from its first attempt.
            times = self.job.due_times(seconds(attempts[-1]["scheduled_at"]), now - GRACE)
            runs = [self.job.run_id(due) for due in reversed(times)]
            return [run for run in runs if all(row["run"] != run for row in attempts)]

        def overlaps(attempt: Json, due: float) -> bool:
            finished = seconds(attempt["finished_at"]) if attempt["finished_at"] else -math.inf
            is_unfinished = attempt["outcome"] == "running" or finished > due
            return seconds(attempt["started_at"]) <= due and is_unfinished

        unattempted = [row for row in output.rows if row["outcome"] in UNATTEMPTED]
        for row in unattempted:
            self.seen[row["outcome"]] += 1
            due = seconds(row["scheduled_at"])
            is_overlapped = any(overlaps(it, due) for it in attempts if it["started_at"])
            if is_overlapped != (row["outcome"] == "overlapped"):
                yield f"the run {row['run']} is wrongly listed as {row['outcome']}"
        listed = [row["run"] for row in unattempted]
        if listed not in (missed_at(output.began), missed_at(output.ended)):
            yield f"the missed runs are {listed} instead of {missed_at(output.ended)}"

    def summary(self, snapshot: Snapshot) -> Iterator[str]:
        """Checks `quorlock jobs` against the history, if that did not change meanwhile."""
        if snapshot.jobs.status or snapshot.jobs.stderr:
            yield f"it exited with status {snapshot.jobs.status}: {snapshot.jobs.stderr!r}"
        rows = snapshot.before[self.job.name].rows
        if rows != snapshot.after[self.job.name].rows:
            return
        listed = [row for row in snapshot.jobs.rows if row["name"] == self.job.name]
        moments = (snapshot.jobs.began, snapshot.jobs.ended)
        expected = [[self.summarize(rows, now)] if rows else [] for now in moments]
        if listed not in expected:
            yield f"it lists {listed} instead of {expected[-1]}"
        self.seen["summary"] += len(listed)
        self.seen["overdue"] += sum(row["overdue"] is True for row in listed)

    def summarize(self, rows: list[Json], now: float) -> Json:
        """Returns the summary that the manual describes for a history, which is newest first."""
        rows = [row for row in rows if row["outcome"] != "overlapped"]
        latest = next((row for row in rows if row["outcome"] == "running"), rows[0])

        def is_repeat(row: Json) -> bool:
            is_same_run = row["run"] == latest["run"] or row["outcome"] == "missed"
            return is_same_run and outcome(row) == outcome(latest)

        is_fine = ("succeeded", "running")
        attempts = [index for index, row in enumerate(rows) if row["outcome"] != "missed"]
        recent = rows[: attempts[:SUMMARY_ATTEMPTS][-1]] if attempts else rows
        is_overdue = False
        if self.job.is_scheduled and (due := self.due_until(now - GRACE)):
            since = [row for row in rows if seconds(row["scheduled_at"]) >= due[-1]]
            # A running attempt is an excuse only if it is the first one or follows a success.
            previous = rows[rows.index(latest) + 1 :][:1]
            is_excused = all(row["outcome"] == "succeeded" for row in previous)
            is_overdue = not any(
                row["outcome"] == "succeeded" or (row["outcome"] == "running" and is_excused)
                for row in since
            )
        return {
            "name": self.job.name,
            "schedule": self.job.schedule if self.job.is_scheduled else None,
            "timezone": "UTC" if self.job.is_scheduled else None,
            "latest": latest,
            "repeats": 1 if latest["outcome"] in is_fine else len(list(takewhile(is_repeat, rows))),
            "last_success": next((row for row in rows if row["outcome"] == "succeeded"), None),
            "missed": sum(row["outcome"] == "missed" for row in recent),
            "overdue": is_overdue,
            "next_run_at": utc(self.next_due(int(now))) if self.job.is_scheduled else None,
        }


def check(evidence: Evidence, log: list[Attempt]) -> tuple[list[str], Counter[str]]:
    """Returns the problems, and how often each kind of case was checked."""
    problems: list[str] = []
    seen: Counter[str] = Counter()
    for job in jobs(evidence.start):
        checker = JobChecker(job, evidence, log, seen)
        problems += [f"{job.name}: {problem}" for problem in checker.problems()]
        if not checker.attempts:
            problems.append(f"{job.name}: it never ran")
    problems += [f"the test never saw this case: {case}" for case in REQUIRED if not seen[case]]
    return problems, seen


def forgeries(log: list[Attempt]) -> Iterator[tuple[str, str, list[Attempt]]]:
    """Yields falsified logs, each with a description and a part of the expected problem."""
    good = next(it for it in log if it.job == "every-minute" and it.ending == SUCCESS)
    dead = next(it for it in log if it.job in ("victim", "shared") and not it.ended)
    now = good.started

    def swap(old: Attempt, *new: Attempt) -> list[Attempt]:
        return sorted([*(it for it in log if it is not old), *new], key=lambda it: it.started)

    again = replace(good, started=now + 20, ended=now + 22)
    yield "a missing attempt", "the log has no attempt", swap(good)
    yield "a skipped run", "skipped the run", swap(good)
    yield "an extra attempt", "is not listed", swap(good, good, again)
    yield "a second success", "which had succeeded", swap(good, good, again)
    yield "an overlap", "overlaps", swap(good, good, replace(again, started=now + 1))
    yield "an early start", "has run ID", swap(good, replace(good, started=now // 60 * 60 - 1))
    yield "another host", "the log has no attempt", swap(good, replace(good, host="web-4"))
    yield "another exit status", "failed exit:1", swap(good, replace(good, ending="exit:1"))
    yield "another duration", "ended at", swap(good, replace(good, ended=now + 12))
    survivor = replace(dead, ended=dead.started - SLACK, ending=SUCCESS)
    yield "a death that did not happen", "is `died`", swap(dead, survivor)


def judge(evidence: Evidence, log: list[Attempt]) -> bool:
    """Prints the verdict, and returns whether the test has passed."""
    problems, seen = check(evidence, log)
    print(f"{len(log)} attempts, {len(evidence.snapshots)} snapshots; cases checked:")
    print(", ".join(f"{case}: {count}" for case, count in sorted(seen.items())))
    if not problems:
        for what, symptom, forged in forgeries(log):
            if any(symptom in problem for problem in check(evidence, forged)[0]):
                print(f"the checker rejects a log with {what}")
            else:
                problems.append(f"the checker accepts a log with {what}")
    print(*problems, "FAILED" if problems else "PASSED", sep="\n")
    return not problems
