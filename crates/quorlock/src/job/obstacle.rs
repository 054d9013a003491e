//! Describes the quarantine that has made a job's lock request give up.

use std::time::Duration;

use crate::error::{Cause, Error, any_quarantined};

/// A quarantine that has kept a call from reaching a quorum.
#[derive(Clone, Copy, Debug, Default)]
pub struct Obstacle {
    /// The time until there is a quorum, or `None` if that also needs nodes that are unavailable.
    pub ends_in: Option<Duration>,
    /// Whether the nodes are replacing their `max_ttl` with this client's.
    pub changes_max_ttl: bool,
    /// Whether a Sentinel group or a cluster is in quarantine.
    pub is_after_failover: bool,
}

impl Obstacle {
    /// Returns the quarantine that `error` reports, if any.
    pub(crate) fn of(error: &Error) -> Option<Self> {
        let (ends_in, failures) = match error {
            Error::Quarantined { ends_in, failures, .. } => (Some(*ends_in), failures),
            Error::NoQuorum { failures, .. } if any_quarantined(failures) => (None, failures),
            _ => return None,
        };
        let changes_max_ttl =
            failures.iter().any(|it| it.failure().is_caused_by(&Cause::MaxTtlChanging));
        error.is_worth_retrying().then_some(Self {
            ends_in,
            changes_max_ttl,
            is_after_failover: false,
        })
    }
}
