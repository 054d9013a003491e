//! Describes scheduled runs that did not succeed.

use std::fmt;
use std::time::SystemTime;

use jiff::Timestamp;

use crate::error::Error;
use crate::holders::Holder;

/// The last thing that kept a scheduled run from succeeding, as far as one instance could tell.
///
/// See [`Error::Missed`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum MissCause {
    /// This client held the lock when the next run became due. Its work was slow or stuck, or it
    /// failed later.
    Held(Box<Holder>),
    /// This error kept the instance from starting the work, for example because too few nodes were
    /// available.
    Error(Box<Error>),
    /// The instance's own attempt failed, or several instances in a row died during theirs.
    Failed,
    /// The instance was not waiting for the run, because it was still working on an earlier one, was
    /// paused, or had its clock set forward.
    NotWaiting,
    /// The run was due before this instance started, and is too old for it to
    /// [catch up on](crate::ScheduledJob::catch_up), or is not part of its schedule.
    Abandoned,
    /// The instances have used up the run's [`max_attempts`](crate::ScheduledJob::max_attempts).
    MaxAttempts,
}

impl fmt::Display for MissCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Held(holder) => write!(f, "the lock was held by {holder}"),
            Self::Error(error) => write!(f, "{error}"),
            Self::Failed => f.write_str("the work failed"),
            Self::Abandoned => {
                f.write_str("the job was left unfinished by other instances; `catch_up` sets how late the most recent run may still start")
            }
            Self::MaxAttempts => f.write_str("the work did not succeed within `max_attempts`"),
            Self::NotWaiting => {
                f.write_str("this instance was still working on an earlier run, or was paused")
            }
        }
    }
}

/// Describes `count` runs, of which the first and the last were due at these times.
pub(super) fn describe_runs(count: usize, first: &SystemTime, last: &SystemTime) -> String {
    match count {
        1 => format!("the run at {}", describe_time(first)),
        _ => format!("{count} runs from {} to {}", describe_time(first), describe_time(last)),
    }
}

/// Formats a time in UTC, to the second.
pub(super) fn describe_time(time: &SystemTime) -> String {
    Timestamp::try_from(*time).map_or_else(|_| format!("{time:?}"), |time| format!("{time:.0}"))
}
