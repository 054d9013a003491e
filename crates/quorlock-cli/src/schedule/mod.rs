//! Decides which run of a schedule a start belongs to.
//!
//! `syntax.rs` translates every accepted spelling into a cron expression, and `zone.rs` chooses the
//! time zone. The functions here take the current time as an argument and do no I/O.

mod syntax;
#[cfg(test)]
mod tests;
pub(crate) mod zone;

use std::time::Duration;

use croner::{Cron, JobType};
use jiff::civil::DateTime;
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use quorlock::seam::history::Plan;

pub(crate) use self::syntax::Expression;

/// The most by which a start can precede a run and still belong to it.
const MAX_EARLY: SignedDuration = SignedDuration::from_mins(5);
/// The minimum time that a start is given to acquire the lock.
const MIN_WAIT: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// For how many days the nodes keep a record whose run ID is a date.
pub(crate) const DATE_RECORD_DAYS: u32 = 35;
/// For how many days the nodes keep a record whose run ID is an instant.
const INSTANT_RECORD_DAYS: u32 = 2;
/// The most runs that [`Schedule::runs_within`] returns in addition to the oldest one.
const MAX_RECENT_RUNS: usize = 100;

/// A schedule in a specific time zone.
#[derive(Debug)]
pub(crate) struct Schedule {
    cron: Cron,
    zone: TimeZone,
    /// The time of day as `HH:MM`, if the schedule has at most one run a day.
    daily_time: Option<String>,
}

/// One run of a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    /// The local date if the schedule has at most one run a day, and otherwise `at` in UTC.
    pub(crate) id: String,
    /// When this run is due.
    pub(crate) at: Timestamp,
    /// When the following run is due.
    pub(crate) next: Timestamp,
    /// The scheduled time of day as `HH:MM`, if `id` is a date.
    pub(crate) daily_time: Option<String>,
}

/// What a host does when its scheduler starts it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// The host attempts this run.
    Due(Run),
    /// The host sleeps until this time, at which the next run is due.
    Early(Timestamp),
}

impl Schedule {
    pub(crate) fn new(expression: &Expression, zone: TimeZone) -> Self {
        Self { cron: expression.cron.clone(), zone, daily_time: expression.daily_time.clone() }
    }

    /// Restores a schedule that an attempt has stored in the history.
    pub(crate) fn of_plan(plan: &Plan) -> Result<Self, String> {
        Ok(Self::new(&Expression::parse(&plan.schedule)?, zone::restore(&plan.zone)?))
    }

    /// Returns a name from which another host can restore the time zone, if there is one.
    pub(crate) fn zone_name(&self, now: Timestamp) -> Option<String> {
        zone::portable_name(&self.zone, now)
    }

    /// Returns whether this schedule has a run with the ID of `other`, which is a run of another
    /// schedule.
    pub(crate) fn has(&self, other: &Run) -> bool {
        let Ok(run) = self.latest(other.at) else { return false };
        run.id == other.id || self.latest(run.next).is_ok_and(|next| next.id == other.id)
    }

    /// Decides what a host that starts at `now` does.
    pub(crate) fn start(&self, now: Timestamp) -> Result<Start, String> {
        let run = self.latest(now)?;
        let is_early = run.next.duration_since(now) <= run.early_window();
        Ok(if is_early { Start::Early(run.next) } else { Start::Due(run) })
    }

    /// Returns the most recent run that is due at `now`.
    pub(crate) fn latest(&self, now: Timestamp) -> Result<Run, String> {
        self.find_latest(now)
            .ok_or_else(|| format!("the schedule has no run before or after {now}"))
    }

    /// Returns the runs that were the most recent one at some time in the `grace` period before
    /// `now`, newest first.
    pub(crate) fn runs_within(&self, grace: Duration, now: Timestamp) -> Result<Vec<Run>, String> {
        let since = now.checked_sub(grace).map_err(|_| "the --grace period is too long")?;
        let oldest = self.latest(since)?;
        let mut run = self.latest(now)?;
        let mut runs = Vec::new();
        while run.at > oldest.at && runs.len() < MAX_RECENT_RUNS {
            let previous = self.latest(run.at - SignedDuration::from_secs(1))?;
            runs.push(std::mem::replace(&mut run, previous));
        }
        runs.push(oldest);
        Ok(runs)
    }

    fn find_latest(&self, now: Timestamp) -> Option<Run> {
        let now = Timestamp::from_second(now.as_second()).ok()?;
        let local = now.to_zoned_datetime(self.zone.clone());
        if self.cron.determine_job_type() != JobType::FixedTime {
            let at = self.cron.find_previous_occurrence(&local, true).ok()?.timestamp();
            let next = self.cron.find_next_occurrence(&local, false).ok()?.timestamp();
            return Some(Run { id: at.to_string(), at, next, daily_time: None });
        }
        // Search in wall clock time, because a run can be due on a later date than its own: Nuuk's
        // clocks skip from Saturday 23:00 to midnight. croner's zoned search drops such a run.
        let mut planned = self.cron.find_previous_occurrence(&local.datetime(), true).ok()?;
        loop {
            let following = self.cron.find_next_occurrence(&planned, false).ok()?;
            let at = self.due_time(planned)?;
            let next = self.due_time(following)?;
            if next > now {
                let daily_time = self.daily_time.clone();
                let id =
                    if daily_time.is_some() { planned.date().to_string() } else { at.to_string() };
                return Some(Run { id, at, next, daily_time });
            }
            // The clocks went back, and `following` was due in the first of the repeated hours.
            planned = following;
        }
    }

    /// Returns when a fixed time is due: at its first occurrence if it is repeated, and right after
    /// the clocks change if it is skipped.
    fn due_time(&self, planned: DateTime) -> Option<Timestamp> {
        let time = self.zone.to_ambiguous_timestamp(planned);
        let earlier = time.earlier().ok()?;
        match time.offset() {
            AmbiguousOffset::Gap { .. } => Some(self.zone.following(earlier).next()?.timestamp()),
            _ => Some(earlier),
        }
    }
}

impl Run {
    /// Returns how long a host may still wait for the lock at `now`.
    pub(crate) fn wait_limit(&self, now: Timestamp) -> Duration {
        // A frequent job may need its whole interval, so its margin is zero.
        let margin = if self.daily_time.is_some() { MAX_EARLY } else { SignedDuration::ZERO };
        let left = self.next.duration_since(now) - margin;
        Duration::try_from(left).unwrap_or_default().max(MIN_WAIT)
    }

    /// Returns the lifetime of a completion record that is written at `now`. The record outlives
    /// the next run, because a start at any time until then would otherwise repeat this one.
    pub(crate) fn record_ttl(&self, now: Timestamp) -> Duration {
        let days = if self.daily_time.is_some() { DATE_RECORD_DAYS } else { INSTANT_RECORD_DAYS };
        let until_next = Duration::try_from(self.next.duration_since(now)).unwrap_or_default();
        (DAY * days).max(until_next + DAY)
    }

    /// Returns how long before the next run a start belongs to that run instead of this one.
    fn early_window(&self) -> SignedDuration {
        MAX_EARLY.min(self.next.duration_since(self.at) / 4)
    }
}
