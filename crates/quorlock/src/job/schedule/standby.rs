//! Decides which runs one replica of a service is responsible for, and when it acts next.
//!
//! A run is *settled* once this replica knows that it has succeeded, or has reported it. Runs are
//! settled in order, and only after the nodes have confirmed the host's clock. A wrong clock therefore
//! changes nothing here that would outlast its correction.
//!
//! The functions here take the current time as an argument and do no I/O.

use std::time::{Duration, Instant};

use jiff::Timestamp;

use crate::error::{Error, MissCause};
use crate::job::schedule::clock_check::MAX_DIFFERENCE;
use crate::job::schedule::runs::{Run, Schedule};
use crate::runtime::clock::saturating_add;

/// How long after its due time a run is still joined by a replica that has just started.
const DEFAULT_CATCH_UP: Duration = Duration::from_secs(60 * 60);
/// The delay after a run's first failed attempt. It doubles with each further failure.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The bounds of the delay after an error.
pub(super) const MIN_ERROR_DELAY: Duration = Duration::from_secs(1);
const MAX_ERROR_DELAY: Duration = Duration::from_secs(60);
/// The longest time for which a miss goes unreported because the holder may still complete the run.
const MAX_REPORT_DELAY: Duration = Duration::from_secs(60 * 60);
/// The most earlier runs that are examined for one report.
const MAX_EXAMINED_RUNS: usize = 100;

/// A reading of both clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Now {
    pub(super) wall: Timestamp,
    pub(super) monotonic: Instant,
}

/// What one replica knows about the runs of a job.
#[derive(Debug)]
pub(super) struct Standby {
    pub(super) catch_up: Duration,
    /// How long after the end of its interval a run may still be completed by the lock's holder.
    report_delay: Duration,
    /// When the replica began to wait. The wall clock may have been wrong at that time.
    started: Option<Instant>,
    /// The due time of the latest settled run.
    settled: Option<Timestamp>,
    /// This replica's failed attempts at the latest run that it has attempted.
    failures: Option<Failures>,
    /// The number of consecutive errors, and the end of the delay after the last one.
    errors: Option<(u32, Instant)>,
    /// The last cause for each of the two latest runs that had one, with the run's due time.
    causes: [Option<(Timestamp, MissCause)>; 2],
}

#[derive(Debug)]
struct Failures {
    due: Timestamp,
    count: u32,
    retry_at: Instant,
}

impl Standby {
    pub(super) fn new(max_hold: Option<Duration>) -> Self {
        Self {
            catch_up: DEFAULT_CATCH_UP,
            report_delay: max_hold.unwrap_or(Duration::MAX).min(MAX_REPORT_DELAY),
            started: None,
            settled: None,
            failures: None,
            errors: None,
            causes: [None, None],
        }
    }

    /// Takes note of the time. Call this before each decision.
    pub(super) fn observe(&mut self, now: Now) {
        self.started.get_or_insert(now.monotonic);
        // The clocks of this host and of the nodes were all far ahead, and have been corrected.
        // Start afresh, because the job would otherwise wait until that time.
        let limit = add(now.wall, 2 * MAX_DIFFERENCE);
        if self.settled.is_some_and(|settled| settled > limit) {
            self.settled = None;
            self.started = Some(now.monotonic);
        }
    }

    /// Returns how long to wait before attempting `run`, which is the latest one if the clock shows
    /// a time that has any.
    pub(super) fn delay(&self, run: Option<&Run>, now: Now) -> Duration {
        let after_error = self.errors.map(|(_, end)| end.saturating_duration_since(now.monotonic));
        let after_error = after_error.unwrap_or_default();
        let Some(run) = run else { return after_error };
        let until_next = between(now.wall, run.next);
        if !self.is_open(run, now) {
            return until_next;
        }
        let failures = self.failures.as_ref().filter(|it| it.due == run.at);
        let after_failure = failures.map(|it| it.retry_at.saturating_duration_since(now.monotonic));
        after_failure.unwrap_or_default().min(until_next).max(after_error)
    }

    /// Returns how long ago this replica started.
    fn age(&self, now: Now) -> Duration {
        now.monotonic.saturating_duration_since(self.started.unwrap_or(now.monotonic))
    }

    /// Returns whether this replica is responsible for `run`, and has not settled it.
    fn is_open(&self, run: &Run, now: Now) -> bool {
        let reach = self.age(now).saturating_add(self.catch_up);
        between(run.at, now.wall) <= reach && self.settled.is_none_or(|settled| run.at > settled)
    }

    /// Returns the open runs before `latest` that this replica has stood by for, oldest first.
    pub(super) fn earlier_runs(&self, schedule: &Schedule, latest: &Run, now: Now) -> Vec<Run> {
        let mut runs = Vec::new();
        let mut time = latest.just_before();
        while runs.len() < MAX_EXAMINED_RUNS
            && let Ok(run) = schedule.latest(time)
        {
            let was_over_at_start = between(run.next, now.wall) >= self.age(now);
            // Without its record, the outcome of a run is unknown.
            let may_have_expired = between(run.at, now.wall) >= run.record_ttl(run.at);
            if !self.is_open(&run, now) || was_over_at_start || may_have_expired {
                break;
            }
            time = run.just_before();
            runs.push(run);
        }
        runs.reverse();
        runs
    }

    /// Returns when to report the `earlier` runs even though another client still holds the lock.
    pub(super) fn report_at(&self, earlier: &[Run]) -> Option<Timestamp> {
        Some(add(earlier.first()?.next, self.report_delay))
    }

    /// Settles `run` and all runs before it.
    pub(super) fn settle(&mut self, run: &Run) {
        self.settled = Some(run.at);
        self.errors = None;
    }

    /// Records that this replica has begun an attempt.
    pub(super) fn note_attempt(&mut self) {
        self.errors = None;
    }

    /// Records that this replica's attempt at `run` did not succeed.
    pub(super) fn note_failure(&mut self, run: &Run, now: Now) {
        let earlier = self.failures.as_ref().filter(|it| it.due == run.at);
        let earlier = earlier.map_or(0, |it| it.count);
        let retry_at = saturating_add(now.monotonic, doubled(FIRST_RETRY_DELAY, earlier));
        self.failures = Some(Failures { due: run.at, count: earlier.saturating_add(1), retry_at });
        self.note_cause(run, MissCause::Failed);
    }

    /// Records an error that has kept this replica from attempting `run`.
    pub(super) fn note_error(&mut self, run: Option<&Run>, error: &Error, now: Now) {
        let earlier = self.errors.map_or(0, |(count, _)| count);
        let mut delay = match error {
            Error::Quarantined { ends_in, .. } => *ends_in,
            _ => doubled(MIN_ERROR_DELAY, earlier),
        };
        if let Some(run) = run {
            delay = delay.min(between(now.wall, run.next));
            self.note_cause(run, MissCause::Error(Box::new(error.clone())));
        }
        let end = saturating_add(now.monotonic, delay.clamp(MIN_ERROR_DELAY, MAX_ERROR_DELAY));
        self.errors = Some((earlier.saturating_add(1), end));
    }

    /// Records why `run` has not succeeded so far.
    pub(super) fn note_cause(&mut self, run: &Run, cause: MissCause) {
        let [earlier, latest] = &mut self.causes;
        if latest.as_ref().is_some_and(|(due, _)| *due != run.at) {
            *earlier = latest.take();
        }
        *latest = Some((run.at, cause));
    }

    /// Returns the last cause that was recorded for one of the runs from `first` to `last`.
    pub(super) fn last_cause(&self, first: &Run, last: &Run) -> MissCause {
        let mut causes = self.causes.iter().rev().flatten();
        let cause = causes.find(|(due, _)| (first.at..=last.at).contains(due));
        cause.map_or(MissCause::NotWaiting, |(_, cause)| cause.clone())
    }
}

fn doubled(delay: Duration, times: u32) -> Duration {
    delay.saturating_mul(2_u32.saturating_pow(times))
}

fn add(time: Timestamp, span: Duration) -> Timestamp {
    time.checked_add(span).unwrap_or(Timestamp::MAX)
}

/// Returns the time from `start` to `end`, or zero if `end` is earlier.
pub(super) fn between(start: Timestamp, end: Timestamp) -> Duration {
    end.duration_since(start).try_into().unwrap_or_default()
}
