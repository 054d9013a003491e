//! Condenses a job's timeline into the line that `quorlock jobs` shows.
//!
//! A job with a schedule is judged only by its scheduled runs, which include an attempt with
//! `--once` and the ID of the latest run. A backfill of an older run only lowers the number of
//! missed runs. An abandoned schedule is ignored 35 days after its next run was due.

use std::time::Duration;

use jiff::Timestamp;
use quorlock::seam::cli::history::Plan;

use crate::job::timeline::Timeline;
use crate::job::timeline::gaps::MAX_MISSED;
use crate::job::timeline::row::{Row, State};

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
    pub(crate) next_run: Option<Timestamp>,
}

impl Summary {
    /// Returns whether the job is overdue, or its latest outcome is not a success.
    pub(crate) fn needs_attention(&self) -> bool {
        self.is_overdue == Some(true)
            || self.last_ended.as_ref().is_some_and(|it| !it.has_succeeded())
    }
}

impl Timeline {
    /// Returns `None` if the job has no history.
    pub(crate) fn summary(self) -> Option<Summary> {
        let rows = &self.counted;
        let running = self.count(State::Running);
        let latest_running = rows.iter().rfind(|row| row.state == State::Running);
        let latest = latest_running.or_else(|| rows.last())?.clone();
        let streak = self.streak(&latest);
        let (repeats, may_repeat_more) = match latest.state {
            State::Running => (running, false),
            State::Missed => (streak, self.has_more_missed && streak >= MAX_MISSED),
            _ if latest.has_succeeded() => (1, false),
            _ => (streak, self.is_truncated && streak == rows.len()),
        };
        Some(Summary {
            latest,
            repeats,
            may_repeat_more,
            last_ended: rows.iter().rfind(|row| row.state != State::Running).cloned(),
            last_duration: rows.iter().rev().find_map(Row::duration),
            running,
            missed: self.count(State::Missed),
            last_success: self.last_success,
            is_overdue: self.is_overdue,
            plan: self.plan,
            next_run: self.next_run,
        })
    }

    fn count(&self, state: State) -> usize {
        self.counted.iter().filter(|row| row.state == state).count()
    }

    /// Returns how many of the last rows have the state of `latest`. They must also belong to its
    /// run, unless they are missed runs.
    fn streak(&self, latest: &Row) -> usize {
        let mut streak = 0;
        for row in self.counted.iter().rev() {
            let is_comparable = row.id() == latest.id() || row.state == State::Missed;
            if row.state != latest.state || !is_comparable {
                break;
            }
            streak += 1;
        }
        streak
    }
}
