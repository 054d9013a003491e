//! Decides what happened to each run of a job, from its attempts, holders and completion records.
//!
//! The nodes store only attempts. That an attempt has died or a run was missed is inferred here,
//! because no process is left to record it. The functions take the current time and do no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use quorlock::seam::history::{Attempt, Attempts, Ending, Plan, RESERVED_ATTEMPTS};
use quorlock::{Holder, Holders, Success};

use crate::nodes::slot_name;
use crate::schedule::{Run, Schedule};

/// The most runs without an attempt that are examined for one job.
pub(crate) const MAX_MISSED: usize = 100;

/// The outcome of an attempt, or of a run without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Ended(Ending),
    Running,
    /// The attempt never finished, and no longer holds the lock.
    Died,
    /// No host has started the run.
    Missed,
    /// Too few nodes replied to tell.
    Unknown,
}

/// An attempt, a run that has only a completion record, or a missed run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) state: State,
    pub(crate) run: Option<String>,
    pub(crate) due: Option<Timestamp>,
    /// The client's label, or its ID if it has no label.
    pub(crate) host: Option<String>,
    pub(crate) client: Option<String>,
    pub(crate) pid: Option<u32>,
    pub(crate) started: Option<Timestamp>,
    pub(crate) finished: Option<Timestamp>,
    /// Whether this is an attempt that was started with a schedule.
    has_plan: bool,
}

impl Row {
    pub(crate) fn of_attempt(attempt: &Attempt, unfinished: State) -> Self {
        let time = |since_epoch| Timestamp::UNIX_EPOCH.checked_add(since_epoch).ok();
        Self {
            state: attempt.end.map_or(unfinished, |(ending, _)| State::Ended(ending)),
            run: attempt.run.clone(),
            due: attempt.plan.as_ref().and_then(|plan| Timestamp::from_second(plan.due).ok()),
            host: Some(attempt.label.as_ref().unwrap_or(&attempt.client).clone()),
            client: Some(attempt.client.clone()),
            pid: Some(attempt.pid),
            started: time(attempt.started),
            finished: attempt.end.and_then(|(_, took)| time(attempt.started.saturating_add(took))),
            has_plan: attempt.plan.is_some(),
        }
    }

    fn of_run(id: &str, due: Option<Timestamp>, state: State) -> Self {
        let (host, client, pid, started, finished, has_plan) = Default::default();
        Self {
            state,
            run: Some(id.to_owned()),
            due,
            host,
            client,
            pid,
            started,
            finished,
            has_plan,
        }
    }

    fn of_record(record: &Success, due: Option<Timestamp>) -> Self {
        Self {
            host: record.by.clone(),
            finished: record.at.and_then(|at| Timestamp::try_from(at).ok()),
            ..Self::of_run(&record.label, due, State::Ended(Ending::Succeeded(None)))
        }
    }

    pub(crate) fn has_succeeded(&self) -> bool {
        matches!(self.state, State::Ended(Ending::Succeeded(_)))
    }

    /// Returns whether this row dates from a time when a later one of `runs` was already due.
    fn is_backfill(&self, runs: &[&Self]) -> bool {
        let at = self.started.or(self.finished);
        !self.has_plan && runs.iter().any(|other| other.due > self.due && other.due <= at)
    }

    pub(crate) fn duration(&self) -> Option<Duration> {
        self.finished?.duration_since(self.started?).try_into().ok()
    }
}

/// What the history and the lock say about a job, before completion records are consulted.
pub(crate) struct Evidence {
    pub(crate) attempts: Attempts,
    /// Why the job's current schedule cannot be used.
    pub(crate) schedule_error: Option<String>,
    /// One row for each recent attempt, oldest first.
    rows: Vec<Row>,
    /// The scheduled runs without an attempt, newest first.
    unattempted: Vec<Run>,
    /// A client that holds the job's lock without having recorded an attempt, as older versions do.
    unrecorded: Option<Holder>,
    has_more_missed: bool,
    /// The schedule of the latest attempt that had one.
    schedule: Option<(Plan, Schedule)>,
    now: Timestamp,
}

impl Evidence {
    /// `holders` must cover the locks of all unfinished attempts, or be `None` if they are unknown.
    pub(crate) fn new(
        attempts: Attempts,
        holders: Option<&Holders>,
        name: &str,
        now: Timestamp,
    ) -> Self {
        let recent = &attempts.recent;
        let row = |(index, attempt): (usize, &Attempt)| {
            // A service uses one client ID for all of its attempts, but holds the lock for only one.
            let is_repeat = |it: &Attempt| (&it.client, it.slot) == (&attempt.client, attempt.slot);
            let state = match holders {
                _ if attempt.end.is_some() || recent[index + 1..].iter().any(is_repeat) => {
                    State::Died
                }
                Some(holders) => liveness(attempt, &slot_name(name, attempt.slot), holders),
                None => State::Unknown,
            };
            Row::of_attempt(attempt, state)
        };
        let mut rows: Vec<_> = recent.iter().enumerate().map(row).collect();
        let plans: Vec<_> = recent.iter().filter_map(|attempt| attempt.plan.as_ref()).collect();
        let schedule = plans.last().map(|plan| Ok(((*plan).clone(), Schedule::of_plan(plan)?)));
        let (schedule, schedule_error) = match schedule.transpose() {
            Ok(schedule) => (schedule, None),
            Err(error) => (None, Some(error)),
        };
        // The first of these runs may still be within its grace period.
        let mut unattempted = match_runs(&mut rows, runs_between(&plans, now), MAX_MISSED + 2);
        let has_more_missed = unattempted.len() > MAX_MISSED + 1;
        unattempted.truncate(MAX_MISSED + 1);
        let is_unrecorded = |holder: &&Holder| {
            let is_new = |client: &String| recent.iter().all(|attempt| attempt.client != *client);
            holder.resource == name
                && !holder.is_reader
                && holder.client.as_ref().is_some_and(is_new)
        };
        let unrecorded = holders.and_then(|it| it.by_quorum.iter().find(is_unrecorded)).cloned();
        Self {
            attempts,
            schedule_error,
            rows,
            unattempted,
            unrecorded,
            has_more_missed,
            schedule,
            now,
        }
    }

    /// Returns the run IDs whose completion records could change an outcome. A host that writes no
    /// history, such as an older version, may have completed any of them.
    pub(crate) fn runs_in_doubt(&self) -> BTreeSet<String> {
        let succeeded = self.rows.iter().filter(|row| row.has_succeeded());
        let succeeded: BTreeSet<_> = succeeded.map(|row| &row.run).collect();
        let is_open = |row: &&Row| !succeeded.contains(&row.run) || row.finished.is_none();
        let attempted = self.rows.iter().filter(is_open).filter_map(|row| row.run.clone());
        attempted.chain(self.unattempted.iter().map(|run| run.id.clone())).collect()
    }

    /// Draws the conclusions. `records` is `None` if the completion records are unknown.
    pub(crate) fn timeline(mut self, records: Option<&[Success]>, grace: Duration) -> Timeline {
        let since = self.now.checked_sub(grace).unwrap_or(Timestamp::MIN);
        let mut rows = std::mem::take(&mut self.rows);
        for row in rows.iter_mut().filter(|row| records.is_none() && row.state == State::Died) {
            row.state = State::Unknown;
        }
        records.unwrap_or_default().iter().for_each(|record| apply_record(&mut rows, record));
        let row_of = |run: &Run| Some((run.at, self.unattempted_row(run, records, since)?));
        let others: Vec<_> = self.unattempted.iter().filter_map(row_of).collect();
        let has_more_missed = self.has_more_missed || others.len() > MAX_MISSED;
        for (due, row) in others.into_iter().take(MAX_MISSED).rev() {
            let time = |row: &Row| if row.has_plan { row.due } else { row.started.or(row.due) };
            let is_earlier = |row: &Row| time(row).is_some_and(|at| at < due);
            rows.insert(rows.iter().rposition(is_earlier).map_or(0, |index| index + 1), row);
        }
        let stored = self.attempts.last_success.as_ref();
        let stored = stored.filter(|it| it.plan.is_some() || self.schedule.is_none());
        let stored = stored.map(|it| Row::of_attempt(it, State::Unknown));
        let counted = self.counted(&rows);
        let is_success = |row: &&&Row| {
            row.has_succeeded() && (self.schedule.is_none() || !row.is_backfill(&counted))
        };
        let last_success = counted.iter().rfind(is_success).map(|row| (*row).clone()).or(stored);
        let is_overdue = records.map(|_| self.is_overdue(&rows, last_success.as_ref(), since));
        Timeline {
            counted: counted.into_iter().cloned().collect(),
            rows,
            last_success,
            is_overdue,
            plan: self.schedule.map(|(plan, _)| plan),
            has_more_missed,
            is_truncated: self.attempts.is_truncated,
        }
    }

    /// Returns the row for a run without an attempt, unless a host may still be about to start it.
    fn unattempted_row(
        &self,
        run: &Run,
        records: Option<&[Success]>,
        since: Timestamp,
    ) -> Option<Row> {
        if let Some(record) = records.and_then(|all| all.iter().find(|it| it.label == run.id)) {
            return Some(Row::of_record(record, Some(run.at)));
        }
        let (is_latest, row) = (run.next > self.now, |it| Row::of_run(&run.id, Some(run.at), it));
        match &self.unrecorded {
            Some(Holder { label, client, .. }) if is_latest => {
                let host = label.as_ref().or(client.as_ref()).cloned();
                Some(Row { host, client: client.clone(), ..row(State::Running) })
            }
            _ if is_latest && run.at > since => None,
            _ => Some(row(if records.is_some() { State::Missed } else { State::Unknown })),
        }
    }

    /// Returns the time from which a run must come from a host with a wrong clock.
    fn horizon(&self) -> Timestamp {
        self.now.checked_add(SignedDuration::from_hours(1)).unwrap_or(self.now)
    }

    /// Returns the rows by which the job is judged. With a schedule, these are the rows of its runs
    /// in the order of those runs, without attempts that backfill an older run.
    fn counted<'a>(&self, rows: &'a [Row]) -> Vec<&'a Row> {
        let runs =
            Vec::from_iter(rows.iter().filter(|it| it.due.is_some_and(|due| due < self.horizon())));
        if self.schedule.is_none() || runs.is_empty() {
            return rows.iter().collect();
        }
        // A completion record does not say when its run started, so it may just have been slow.
        let mut counted = runs.clone();
        counted.retain(|row| row.started.is_none() || !row.is_backfill(&runs));
        counted.sort_by_key(|row| row.due);
        counted
    }

    /// Returns whether the run that was the latest one at `since` still needs attention: neither it
    /// nor a later run has succeeded. A running attempt defers this only if the outcome before it
    /// was a success, so that a job that keeps failing stays overdue while it is retried.
    fn is_overdue(&self, rows: &[Row], last_success: Option<&Row>, since: Timestamp) -> bool {
        let Some(run) = self.schedule.as_ref().and_then(|(_, it)| it.latest(since).ok()) else {
            return false;
        };
        let covers = |row: &Row| {
            row.run.as_ref() == Some(&run.id)
                || row.due.is_some_and(|due| (run.at..self.horizon()).contains(&due))
        };
        let counted = self.counted(rows);
        let running = counted.iter().position(|row| row.state == State::Running && covers(row));
        let is_deferred =
            running.is_some_and(|at| counted[..at].last().is_none_or(|it| it.has_succeeded()));
        let existed = rows.iter().filter(|row| row.has_plan).count() >= RESERVED_ATTEMPTS
            || rows.iter().any(|row| row.due.is_some_and(|due| due <= run.at));
        let has_succeeded =
            rows.iter().chain(last_success).any(|it| it.has_succeeded() && covers(it));
        existed && !has_succeeded && !is_deferred
    }
}

/// Sets the due time of attempts that named a scheduled run with `--once`, and returns up to `limit`
/// of the `runs` that have no attempt.
fn match_runs(rows: &mut [Row], runs: impl Iterator<Item = Run>, limit: usize) -> Vec<Run> {
    let mut attempted: BTreeMap<String, Option<Timestamp>> = BTreeMap::new();
    for row in &*rows {
        let due = row.run.clone().map(|run| attempted.entry(run).or_default());
        due.into_iter().for_each(|due| *due = due.or(row.due));
    }
    let is_unattempted =
        |run: &Run| attempted.get_mut(&run.id).map(|due| due.get_or_insert(run.at)).is_none();
    let unattempted = runs.filter(is_unattempted).take(limit).collect();
    for row in rows {
        row.due = row.due.or_else(|| *attempted.get(row.run.as_ref()?)?);
    }
    unattempted
}

/// Decides whether an unfinished attempt still holds `lock`.
fn liveness(attempt: &Attempt, lock: &str, holders: &Holders) -> State {
    let is_own = |it: &&Holder| it.resource == lock && it.client.as_ref() == Some(&attempt.client);
    let own = holders.by_quorum.iter().chain(&holders.by_fewer).find(is_own);
    let (nodes, silent) = (own.map_or(0, |it| it.nodes), holders.total - holders.answered);
    if nodes >= holders.needed {
        State::Running
    } else if nodes + silent >= holders.needed {
        State::Unknown
    } else {
        State::Died
    }
}

/// Adds what a completion record says about a run that has attempts. The record either belongs to
/// the run's last attempt, or to a host that wrote no history.
fn apply_record(rows: &mut Vec<Row>, record: &Success) {
    let is_of_run = |row: &Row| row.run.as_ref() == Some(&record.label);
    let Some(index) = rows.iter().rposition(is_of_run) else { return };
    let has_succeeded = rows.iter().any(|row| is_of_run(row) && row.has_succeeded());
    let (last, recorded) = (&rows[index], Row::of_record(record, rows[index].due));
    let is_after_start = recorded
        .finished
        .zip(last.started)
        .is_some_and(|(finished, started)| finished.as_millisecond() >= started.as_millisecond());
    if last.finished.is_none() && last.host == recorded.host && is_after_start {
        rows[index] = Row { state: recorded.state, finished: recorded.finished, ..last.clone() };
    } else if !has_succeeded {
        // A record from before the attempt means that `--force` repeated the run.
        let is_earlier = recorded.finished.is_some() && !is_after_start;
        rows.insert(index + usize::from(!is_earlier), recorded);
    }
}

/// Returns the scheduled runs between the attempts with these plans and after the last one, newest
/// first.
///
/// Nothing says when a schedule was changed between two attempts, so a run in such a gap counts
/// only if both schedules have it.
fn runs_between(plans: &[&Plan], now: Timestamp) -> impl Iterator<Item = Run> {
    let (mut gaps, mut floor) = (Vec::new(), i64::MIN);
    for (index, plan) in plans.iter().enumerate() {
        let following = plans.get(index + 1);
        let end = following.map_or(i64::MAX, |it| it.due.saturating_sub(1)).min(now.as_second());
        floor = if plan.due <= now.as_second() { floor.max(plan.due) } else { floor };
        // The first of these conditions is false only if this host's clock is behind the job's.
        if floor > i64::MIN && (plan.next <= end || plan.due > now.as_second()) {
            gaps.push((*plan, *following.unwrap_or(plan), floor, end));
        }
    }
    let runs_in = |(before, after, floor, end): (&Plan, &Plan, i64, i64)| {
        let is_changed = (&before.schedule, &before.zone) != (&after.schedule, &after.zone);
        let old = is_changed.then(|| Schedule::of_plan(before)).transpose().ok()?;
        let new = Schedule::of_plan(after).ok()?;
        let latest = new.latest(Timestamp::from_second(end).ok()?).ok();
        let runs = successors(latest, |run| new.latest(run.at - SignedDuration::from_secs(1)).ok());
        // The limit leaves room for runs that were attempted with `--once`.
        let runs = runs.take_while(|run| run.at.as_second() > floor).take(2 * MAX_MISSED + 1);
        Some(runs.filter(|run| old.as_ref().is_none_or(|old| old.has(run))).collect::<Vec<_>>())
    };
    // Gaps overlap if the hosts' clocks disagree.
    let mut seen = BTreeSet::new();
    gaps.into_iter()
        .rev()
        .filter_map(runs_in)
        .flatten()
        .filter(move |it| seen.insert(it.id.clone()))
}

/// What happened to a job.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// The attempts and missed runs, oldest first.
    pub(crate) rows: Vec<Row>,
    /// The rows that the summary is based on. See [`Evidence::counted`].
    counted: Vec<Row>,
    pub(crate) last_success: Option<Row>,
    /// `None` if too few nodes replied to tell.
    pub(crate) is_overdue: Option<bool>,
    /// The job's current schedule.
    pub(crate) plan: Option<Plan>,
    /// Whether there are more than [`MAX_MISSED`] runs without an attempt.
    pub(crate) has_more_missed: bool,
    is_truncated: bool,
}

/// The part of a [`Timeline`] that `quorlock jobs` shows.
#[derive(Debug)]
pub(crate) struct Summary {
    /// The latest attempt that is running, or otherwise the latest row.
    pub(crate) latest: Row,
    /// How many times in a row that outcome occurred, either for the same run or for missed runs.
    pub(crate) repeats: usize,
    /// Whether `repeats` is only a lower bound.
    pub(crate) may_repeat_more: bool,
    /// The latest row that is not running.
    pub(crate) last_ended: Option<Row>,
    /// The duration of the latest attempt that has one.
    pub(crate) last_duration: Option<Duration>,
    pub(crate) last_success: Option<Row>,
    pub(crate) running: usize,
    pub(crate) missed: usize,
    pub(crate) is_overdue: Option<bool>,
    pub(crate) plan: Option<Plan>,
}

impl Timeline {
    /// Returns `None` if the job has no history.
    pub(crate) fn summary(self) -> Option<Summary> {
        let count = |state| self.counted.iter().filter(|row| row.state == state).count();
        let running = self.counted.iter().rfind(|row| row.state == State::Running);
        let latest = running.or_else(|| self.counted.last())?.clone();
        let is_repeat = |row: &&Row| {
            row.state == latest.state && (row.run == latest.run || row.state == State::Missed)
        };
        let streak = self.counted.iter().rev().take_while(is_repeat).count();
        let (repeats, may_repeat_more) = match latest.state {
            State::Running => (count(State::Running), false),
            State::Missed => (streak, self.has_more_missed && streak >= MAX_MISSED),
            _ if latest.has_succeeded() => (1, false),
            _ => (streak, self.is_truncated && streak == self.counted.len()),
        };
        Some(Summary {
            latest,
            repeats,
            may_repeat_more,
            last_ended: self.counted.iter().rfind(|row| row.state != State::Running).cloned(),
            last_duration: self.counted.iter().rev().find_map(Row::duration),
            running: count(State::Running),
            missed: count(State::Missed),
            last_success: self.last_success,
            is_overdue: self.is_overdue,
            plan: self.plan,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
