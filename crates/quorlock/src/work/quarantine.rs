//! Decides whether a job requests its lock again after a quarantine has prevented an acquisition.

use std::time::{Duration, Instant};

use crate::error::{Error, any_quarantined};
use crate::settings::NO_QUORUM_LIMIT;

/// How much longer than one quarantine a job waits by default. This allows for nodes that restart
/// one after another, but not for nodes that are flushed again and again.
const EXTRA_WAIT: Duration = Duration::from_secs(10 * 60);

/// The delay between requests. A job does not sleep for the whole quarantine, because a node that
/// recovers or is bootstrapped can complete the quorum sooner.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The public method that started a job.
#[derive(Clone, Copy)]
pub(crate) enum JobKind {
    /// `lock(..).run_once(..)`, which treats a quarantine as any other lock does.
    RunOnce,
    /// `lock(..).run_job(..)`.
    Lock,
    /// `try_lock(..).run_job(..)`.
    TryLock,
}

/// The time for which a job may still wait for quarantines to end.
pub(super) struct QuarantineWait {
    left: Duration,
}

impl QuarantineWait {
    pub(super) fn new(kind: JobKind, wait_for: Option<Duration>, max_ttl: Duration) -> Self {
        let left = match (kind, wait_for) {
            // A `lock` request applies its own wait timeout, which a second request would restart.
            (JobKind::RunOnce, _) | (JobKind::Lock, Some(_)) => Duration::ZERO,
            (JobKind::TryLock, Some(limit)) => limit,
            (JobKind::Lock | JobKind::TryLock, None) => max_ttl.saturating_add(EXTRA_WAIT),
        };
        Self { left }
    }

    /// Returns the delay before the next request, or `None` if `error` is the job's result. The
    /// failed request was sent at `started`.
    pub(super) fn pause_after(
        &mut self,
        error: &Error,
        started: Instant,
        now: Instant,
    ) -> Option<Duration> {
        let ends_in = match error {
            Error::Quarantined { ends_in, .. } => *ends_in,
            // The quarantine ended just after the attempt, or other nodes are down as well.
            Error::NoQuorum { failures, .. }
                if any_quarantined(failures) && error.is_worth_retrying() =>
            {
                Duration::ZERO
            }
            _ => return None,
        };
        // A request that took longer than this limit was waiting for the lock's holder.
        let took = now.saturating_duration_since(started).min(NO_QUORUM_LIMIT);
        let left = self.left.checked_sub(took).filter(|left| *left > ends_in)?;
        let pause = POLL_INTERVAL.min(left);
        self.left = left - pause;
        Some(pause)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the tests need an arbitrary instant")]
mod tests {
    use crate::error::{NodeError, NodeErrorKind};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MINUTE: Duration = Duration::from_secs(60);

    fn quarantined(ends_in: Duration) -> Error {
        Error::Quarantined { resources: "a".into(), ends_in, failures: Vec::new() }
    }

    /// Counts the pauses before a job gives up, if every request fails after `took`.
    fn pauses(kind: JobKind, wait_for: Option<Duration>, error: &Error, took: Duration) -> usize {
        let mut wait = QuarantineWait::new(kind, wait_for, MINUTE);
        let start = Instant::now();
        std::iter::from_fn(|| wait.pause_after(error, start, start + took)).take(10_000).count()
    }

    #[test]
    fn the_wait_for_a_quarantine_that_keeps_restarting_is_bounded() {
        let pauses = |kind, wait_for| pauses(kind, wait_for, &quarantined(MINUTE), Duration::ZERO);
        assert_eq!([pauses(JobKind::Lock, None), pauses(JobKind::TryLock, None)], [600, 600]);
        assert_eq!(pauses(JobKind::TryLock, Some(2 * MINUTE)), 60);
        assert_eq!(pauses(JobKind::TryLock, Some(MINUTE)), 0);
        assert_eq!(pauses(JobKind::Lock, Some(2 * MINUTE)), 0);
        assert_eq!(pauses(JobKind::RunOnce, None), 0);
    }

    #[test]
    fn waiting_for_the_holder_does_not_use_up_the_wait_for_a_quarantine() {
        assert!(pauses(JobKind::Lock, None, &quarantined(MINUTE), 600 * MINUTE) > 0);
    }

    #[test]
    fn a_missing_quorum_is_retried_only_if_a_node_was_in_quarantine() {
        let is_retried = |kind: NodeErrorKind| {
            let failures = vec![NodeError::new(&"n".into(), kind.into())];
            let error = Error::NoQuorum { resources: "a".into(), needed: 1, total: 1, failures };
            pauses(JobKind::TryLock, None, &error, SECOND) > 0
        };
        assert!(is_retried(NodeErrorKind::Quarantined));
        assert!(!is_retried(NodeErrorKind::Down));
        assert_eq!(pauses(JobKind::Lock, None, &Error::Closed, SECOND), 0);
    }
}
