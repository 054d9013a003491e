//! Decides whether a call waits for a quarantine. Every rule about that belongs in [`time_to_wait`].
//!
//! A lock request asks first. If it gives up, the job or command that made the request asks again.

use std::time::Duration;

use crate::error::{Cause, Error, NodeError, any_quarantined};

/// The kind of call that has met a quarantine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// A lock request, which also waits for other nodes while it has time.
    Lock,
    /// `run_job`, or a scheduled job, after its lock request has given up.
    Job,
    /// `quorlock run`, after its lock request has given up. A plain command has no waiting options, and
    /// is not a run-once job, whose lock request waits for a long time.
    Command { is_plain: bool },
}

/// A quarantine that has kept a call from reaching a quorum.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Obstacle {
    /// The time until there is a quorum, or `None` if that also needs nodes that are unavailable.
    pub(crate) ends_in: Option<Duration>,
    /// Whether the nodes are replacing their `max_ttl` with this client's.
    pub(crate) changes_max_ttl: bool,
    /// Whether a Sentinel group or a cluster is in quarantine.
    pub(crate) is_after_failover: bool,
}

impl Obstacle {
    /// Describes the quarantine that has caused some of an attempt's `failures`.
    pub(crate) fn new(ends_in: Option<Duration>, failures: &[NodeError]) -> Self {
        let has_cause = |cause| failures.iter().any(|it| it.failure().is_caused_by(cause));
        Self {
            ends_in,
            changes_max_ttl: has_cause(&Cause::MaxTtlChanging),
            is_after_failover: false,
        }
    }

    /// Returns the quarantine that `error` reports, if any.
    pub(crate) fn of(error: &Error) -> Option<Self> {
        let (ends_in, failures) = match error {
            Error::Quarantined { ends_in, failures, .. } => (Some(*ends_in), failures),
            Error::NoQuorum { failures, .. } if any_quarantined(failures) => (None, failures),
            _ => return None,
        };
        error.is_worth_retrying().then(|| Self::new(ends_in, failures))
    }
}

/// Returns how long a call with this much time `left` expects to wait, or `None` if it gives up.
pub(crate) fn time_to_wait(kind: CallKind, obstacle: Obstacle, left: Duration) -> Option<Duration> {
    let ends_in = obstacle.ends_in.unwrap_or_default();
    let waits = match kind {
        CallKind::Lock | CallKind::Job => ends_in < left,
        // Waiting would complete a change that may be an accident.
        CallKind::Command { .. } if obstacle.changes_max_ttl => false,
        CallKind::Command { .. } if obstacle.ends_in.is_none() => false,
        // A quarantine may begin only when the next client connects, so a failover at noon would
        // otherwise make that night's job fail.
        CallKind::Command { .. } if obstacle.is_after_failover => true,
        CallKind::Command { is_plain } => is_plain && ends_in < left,
    };
    (waits && !left.is_zero()).then_some(ends_in)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_call_waits_for_its_own_kinds_of_quarantine() {
        let left = Duration::from_mins(1);
        let short = Obstacle { ends_in: Some(left / 2), ..Obstacle::default() };
        let long = Obstacle { ends_in: Some(left), ..short };
        let [plain, other] = [true, false].map(|is_plain| CallKind::Command { is_plain });
        for (obstacle, expected) in [
            (short, [true, true, true, false]),
            (long, [false, false, false, false]),
            (Obstacle::default(), [true, true, false, false]),
            (Obstacle { is_after_failover: true, ..long }, [false, false, true, true]),
            (Obstacle { changes_max_ttl: true, ..short }, [true, true, false, false]),
        ] {
            let kinds = [CallKind::Lock, CallKind::Job, plain, other];
            let waits = |left| kinds.map(|kind| time_to_wait(kind, obstacle, left).is_some());
            assert_eq!(waits(left), expected, "{obstacle:?}");
            assert_eq!(waits(Duration::ZERO), [false; 4], "{obstacle:?}");
        }
    }
}
