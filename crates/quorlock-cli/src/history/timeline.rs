//! Decides what happened to each run of a job, from its attempts, holders and completion records.
//!
//! The nodes store only attempts. That an attempt has died or a run was missed is inferred here,
//! because no process is left to record it. The functions take the current time and do no I/O.

use std::collections::BTreeSet;
use std::iter::successors;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use quorlock::seam::history::{Attempt, Attempts, Ending, Plan};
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
        }
    }

    fn of_run(id: &str, due: Option<Timestamp>, state: State) -> Self {
        let (host, client, pid, started, finished) = Default::default();
        Self { state, run: Some(id.to_owned()), due, host, client, pid, started, finished }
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
        let rows = recent.iter().enumerate().map(row).collect();
        let plans: Vec<_> = recent.iter().filter_map(|attempt| attempt.plan.as_ref()).collect();
        let schedule = plans.last().map(|plan| Ok(((*plan).clone(), Schedule::of_plan(plan)?)));
        let (schedule, schedule_error) = match schedule.transpose() {
            Ok(schedule) => (schedule, None),
            Err(error) => (None, Some(error)),
        };
        let attempted: BTreeSet<_> = recent.iter().filter_map(|it| it.run.as_deref()).collect();
        let runs = runs_between(&plans, now).filter(|run| !attempted.contains(&*run.id));
        let mut unattempted: Vec<_> = runs.take(MAX_MISSED + 1).collect();
        let has_more_missed = unattempted.len() > MAX_MISSED;
        unattempted.truncate(MAX_MISSED);
        Self { attempts, schedule_error, rows, unattempted, has_more_missed, schedule, now }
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
        let records_or_none = records.unwrap_or_default();
        records_or_none.iter().for_each(|record| apply_record(&mut rows, record));
        for run in self.unattempted.iter().rev() {
            let row = match records_or_none.iter().find(|record| record.label == run.id) {
                Some(record) => Row::of_record(record, Some(run.at)),
                // A host may still be about to start this run.
                None if run.at > since && run.next > self.now => continue,
                None if records.is_some() => Row::of_run(&run.id, Some(run.at), State::Missed),
                None => Row::of_run(&run.id, Some(run.at), State::Unknown),
            };
            let is_earlier = |row: &Row| row.due.or(row.started).is_some_and(|at| at < run.at);
            rows.insert(rows.iter().rposition(is_earlier).map_or(0, |index| index + 1), row);
        }
        let stored =
            self.attempts.last_success.as_ref().map(|it| Row::of_attempt(it, State::Unknown));
        let last_success = rows.iter().rfind(|row| row.has_succeeded()).cloned().or(stored);
        let is_overdue = records.map(|_| self.is_overdue(&rows, last_success.as_ref(), since));
        Timeline {
            rows,
            last_success,
            is_overdue,
            plan: self.schedule.map(|(plan, _)| plan),
            has_more_missed: self.has_more_missed,
            is_truncated: self.attempts.is_truncated,
        }
    }

    /// Returns whether the run that was the latest one at `since` still needs attention: neither it
    /// nor a later run has succeeded or is running.
    fn is_overdue(&self, rows: &[Row], last_success: Option<&Row>, since: Timestamp) -> bool {
        let Some(run) = self.schedule.as_ref().and_then(|(_, it)| it.latest(since).ok()) else {
            return false;
        };
        // A run far in the future comes from a host with a wrong clock, and proves nothing.
        let horizon = self.now.checked_add(SignedDuration::from_hours(1)).unwrap_or(self.now);
        let covers = |row: &Row| {
            row.run.as_ref() == Some(&run.id)
                || row.due.is_some_and(|due| (run.at..horizon).contains(&due))
        };
        let is_fine = |row: &Row| row.has_succeeded() || row.state == State::Running;
        let existed = self.attempts.is_truncated
            || rows.iter().any(|row| row.due.is_some_and(|due| due <= run.at));
        existed && !rows.iter().chain(last_success).any(|row| is_fine(row) && covers(row))
    }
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
    gaps.into_iter().rev().filter_map(runs_in).flatten()
}

/// What happened to a job.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// The attempts and missed runs, oldest first.
    pub(crate) rows: Vec<Row>,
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
        let count = |state| self.rows.iter().filter(|row| row.state == state).count();
        let running = self.rows.iter().rfind(|row| row.state == State::Running);
        let latest = running.or_else(|| self.rows.last())?.clone();
        let is_repeat = |row: &&Row| {
            row.state == latest.state && (row.run == latest.run || row.state == State::Missed)
        };
        let streak = self.rows.iter().rev().take_while(is_repeat).count();
        let (repeats, may_repeat_more) = match latest.state {
            State::Running => (count(State::Running), false),
            State::Missed => (streak, self.has_more_missed && streak + 1 >= MAX_MISSED),
            _ if latest.has_succeeded() => (1, false),
            _ => (streak, self.is_truncated && streak == self.rows.len()),
        };
        Some(Summary {
            latest,
            repeats,
            may_repeat_more,
            last_ended: self.rows.iter().rfind(|row| row.state != State::Running).cloned(),
            last_duration: self.rows.iter().rev().find_map(Row::duration),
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
