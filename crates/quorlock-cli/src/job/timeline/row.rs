//! One line of a job's timeline.

use std::time::Duration;

use jiff::Timestamp;
use quorlock::Success;
use quorlock::seam::cli::history::{Attempt, Ending};

/// The outcome of an attempt, or of a run without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Ended(Ending),
    Running,
    /// The attempt never finished, and no longer holds the lock.
    Died,
    /// No host has started the run.
    Missed,
    /// No host has started the run, because an earlier run was still in progress when it was due.
    Overlapped,
    /// Too few nodes replied to tell.
    Unknown,
}

/// An attempt, a run that has only a completion record, or a missed run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) state: State,
    /// The run ID, if the job has runs.
    pub(crate) run: Option<String>,
    /// When the run was due, if it is known to be a scheduled run.
    pub(crate) due: Option<Timestamp>,
    /// The client's label, or its ID if it has no label.
    pub(crate) host: Option<String>,
    pub(crate) client: Option<String>,
    pub(crate) pid: Option<u32>,
    pub(crate) started: Option<Timestamp>,
    pub(crate) finished: Option<Timestamp>,
    /// The run's ID under the job's current schedule, if it had another ID in an earlier time zone.
    pub(super) current_id: Option<String>,
    /// Whether this is an attempt that was started with a schedule.
    pub(super) has_plan: bool,
}

impl Row {
    /// Returns the row for an attempt. Its state is `unfinished` if its end was not recorded.
    pub(crate) fn of_attempt(attempt: &Attempt, unfinished: State) -> Self {
        let mut row = Self {
            state: unfinished,
            run: attempt.run.clone(),
            due: attempt.plan.as_ref().and_then(|plan| Timestamp::from_second(plan.due).ok()),
            host: Some(attempt.label.as_ref().unwrap_or(&attempt.client).clone()),
            client: Some(attempt.client.clone()),
            pid: Some(attempt.pid),
            started: timestamp(attempt.started),
            finished: None,
            current_id: None,
            has_plan: attempt.plan.is_some(),
        };
        if let Some((ending, took)) = attempt.end {
            row.state = State::Ended(ending);
            row.finished = timestamp(attempt.started.saturating_add(took));
        }
        row
    }

    /// Returns the row for a run without an attempt.
    pub(super) fn of_run(id: &str, due: Option<Timestamp>, state: State) -> Self {
        Self {
            state,
            run: Some(id.to_owned()),
            due,
            host: None,
            client: None,
            pid: None,
            started: None,
            finished: None,
            current_id: None,
            has_plan: false,
        }
    }

    /// Returns the row for the success that a completion record proves.
    pub(super) fn of_record(record: &Success, due: Option<Timestamp>) -> Self {
        let mut row = Self::of_run(&record.label, due, State::Ended(Ending::Succeeded(None)));
        row.host = record.by.clone();
        row.finished = record.at.and_then(|at| Timestamp::try_from(at).ok());
        row
    }

    pub(crate) fn has_succeeded(&self) -> bool {
        matches!(self.state, State::Ended(Ending::Succeeded(_)))
    }

    /// Returns the ID by which this row is compared with the runs of the current schedule.
    pub(super) fn id(&self) -> Option<&str> {
        self.current_id.as_deref().or(self.run.as_deref())
    }

    pub(super) fn is_of_run(&self, id: &str) -> bool {
        self.id() == Some(id)
    }

    /// Returns whether this is an attempt at a scheduled run that was in progress at `time`.
    pub(super) fn was_working_at(&self, time: Timestamp) -> bool {
        let is_unfinished = self.state == State::Running || self.finished > Some(time);
        self.has_plan && self.due < Some(time) && self.started <= Some(time) && is_unfinished
    }

    /// Returns how long the attempt took, or for how long it has been running at `now`.
    pub(crate) fn elapsed(&self, now: Timestamp) -> Option<Duration> {
        let end = if self.state == State::Running { now } else { self.finished? };
        end.duration_since(self.started?).try_into().ok()
    }

    pub(crate) fn duration(&self) -> Option<Duration> {
        self.finished?.duration_since(self.started?).try_into().ok()
    }
}

fn timestamp(since_epoch: Duration) -> Option<Timestamp> {
    Timestamp::UNIX_EPOCH.checked_add(since_epoch).ok()
}
