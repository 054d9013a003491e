//! Decides when to start another connection attempt while earlier ones have not finished.
//!
//! An attempt that takes too long may be stuck, or may be the only one with time to finish on a slow
//! network. It is therefore reported as failed and joined by another, but it continues.
//!
//! The timeout and the backoff can together take three seconds, which may be longer than a lock has
//! left. While renewals are failing, attempts are *urgent* and start at shorter intervals.
//! While a late reply could still save the lock, overlapping attempts are [`RELAXED_INTERVALS`] such
//! intervals apart. Once only a new connection can, they are one interval apart, a slow connection
//! loses its grace period, and no other wait for a reply exceeds the longer spacing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, select_all};

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::node::{CONNECT_TIMEOUT, LONGEST_CONNECT, Urgency};
use crate::quorum::retry::Retry;
use crate::redis_node::connect::handshake::Dialer;
use crate::redis_node::connect::progress::Progress;
use crate::redis_node::core::NodeCore;
use crate::redis_node::core::connection::Opened;
use crate::redis_node::wire::in_flight::NodeDriver;
use crate::redis_node::wire::transport::Abort;
use crate::runtime::clock::saturating_add;

/// The backoff between connection attempts.
pub(super) const RECONNECT: Retry =
    Retry::between(Duration::from_millis(10), Duration::from_secs(1));
/// The maximum number of concurrent connection attempts to one node.
const MAX_ATTEMPTS: usize = 2;
/// The same for urgent attempts. At a hundred attempts per TTL, each attempt has 7% of the TTL to
/// finish, which is more than a lock has to spare.
const MAX_URGENT_ATTEMPTS: usize = 8;
/// How many times longer the interval between concurrent urgent attempts is while the node may
/// merely be slow.
const RELAXED_INTERVALS: u32 = 7;

/// A new connection.
pub(super) struct Dialed {
    pub(super) opened: Opened,
    pub(super) driver: NodeDriver,
    pub(super) abort: Abort,
}

/// Makes connection attempts, and returns the result of the first one to finish.
pub(super) async fn first_of_attempts(dialer: &Dialer) -> Result<Dialed, Failure> {
    let node = &*dialer.node;
    let mut delays = RECONNECT.delays(Duration::ZERO, &node.entropy);
    let mut attempts = Attempts::default();
    let mut latest = attempts.start(dialer);
    let give_up_at = saturating_add(latest, LONGEST_CONNECT);
    let mut report_at = saturating_add(latest, CONNECT_TIMEOUT);
    let mut retry_at = None;
    loop {
        tokio::select! {
            biased;
            (result, index, _) = select_all(&mut attempts.futures) => {
                let abort = attempts.progress.remove(index).abort.clone();
                return result.map(|(opened, driver)| Dialed { opened, driver, abort });
            }
            () = node.clock.sleep_until(report_at.min(give_up_at)) => {
                let now = node.clock.now();
                if let Some(due) = first_attempt_due(dialer)
                    && now < due.min(give_up_at)
                {
                    report_at = due;
                    continue;
                }
                let failure = attempts.timeout_failure(now);
                if now >= give_up_at {
                    return Err(failure);
                }
                node.mark_silent(&failure, false);
                report_at = saturating_add(now, CONNECT_TIMEOUT);
                retry_at = Some(saturating_add(now, delays.next().unwrap_or_default()));
            }
            () = next_attempt_due(node, &attempts.progress, latest, retry_at) => {
                latest = attempts.start(dialer);
                if retry_at.take().is_some() {
                    report_at = saturating_add(latest, CONNECT_TIMEOUT);
                }
            }
        }
    }
}

/// Returns when a handle's first attempt is overdue. Calls are waiting for it, and would fail if it
/// were reported, so its timeout counts from the latest reply.
fn first_attempt_due(dialer: &Dialer) -> Option<Instant> {
    if dialer.node.is_settled() {
        return None;
    }
    Some(saturating_add(dialer.first_attempt_heard_at()?, CONNECT_TIMEOUT))
}

/// Waits for `delay` after a failure, or less if reconnecting is urgent. `latest` is when the
/// previous attempt started.
pub(super) async fn back_off(node: &NodeCore, delay: Duration, latest: Instant) {
    tokio::select! {
        biased;
        () = node.sleep(delay) => {}
        () = node.urgently(|urgency| saturating_add(latest, urgency.interval)) => {}
    }
}

/// Resolves when another attempt should join the `running` ones.
async fn next_attempt_due(
    node: &NodeCore,
    running: &[Arc<Progress>],
    latest: Instant,
    retry_at: Option<Instant>,
) {
    tokio::select! {
        biased;
        () = node.sleep_until(retry_at) => {}
        () = node.urgently(|urgency| urgent_attempt_at(urgency, latest)) => {}
    }
    // A new attempt could not overtake one that is receiving replies. However, a lock that is about
    // to expire cannot wait to learn whether those replies have stopped.
    tokio::select! {
        biased;
        () = replies_stop(node, running) => {}
        () = lock_cannot_wait(node, latest) => {}
    }
}

/// Resolves when a lock that is about to expire can no longer wait for a reply that has been awaited
/// `since` this time. Even then, a connection that has just opened gets time to reply.
pub(super) async fn lock_cannot_wait(node: &NodeCore, since: Instant) {
    node.urgently(|urgency| urgency.critical_at.max(relaxed_at(urgency, since))).await;
}

/// Resolves when none of the `running` attempts is receiving replies.
async fn replies_stop(node: &NodeCore, running: &[Arc<Progress>]) {
    while let Some(until) = running.iter().filter_map(|it| it.active_until()).max()
        && node.clock.now() < until
    {
        node.clock.sleep_until(until).await;
    }
}

/// Returns when an urgent attempt should join the one that started at `latest`.
fn urgent_attempt_at(urgency: Urgency, latest: Instant) -> Instant {
    let soonest = saturating_add(latest, urgency.interval);
    urgency.critical_at.max(soonest).min(relaxed_at(urgency, latest))
}

/// Like [`urgent_attempt_at`], for a node that may merely be slow.
fn relaxed_at(urgency: Urgency, latest: Instant) -> Instant {
    saturating_add(latest, urgency.interval * RELAXED_INTERVALS)
}

/// The attempts in progress, oldest first. Dropping this resets their connections.
#[derive(Default)]
struct Attempts<'a> {
    progress: Vec<Arc<Progress>>,
    futures: Vec<BoxFuture<'a, Result<(Opened, NodeDriver), Failure>>>,
}

impl<'a> Attempts<'a> {
    /// Starts an attempt, and returns the time. Cancels others if there would be too many.
    fn start(&mut self, dialer: &'a Dialer) -> Instant {
        let max = if dialer.node.is_urgent() { MAX_URGENT_ATTEMPTS } else { MAX_ATTEMPTS };
        while self.futures.len() >= max {
            // Keep the oldest attempt, because on a slow network no other has time to finish.
            self.progress.remove(1).abort.set();
            drop(self.futures.remove(1));
        }
        let now = dialer.node.clock.now();
        let progress = Arc::new(Progress::new(now));
        self.futures.push(Box::pin(dialer.open(Arc::clone(&progress))));
        self.progress.push(progress);
        now
    }

    /// Describes the newest of the overdue attempts, preferring those that have had a reply.
    fn timeout_failure(&self, now: Instant) -> Failure {
        let is_overdue = |it: &Progress| saturating_add(it.started, CONNECT_TIMEOUT) <= now;
        let best = self.progress.iter().max_by_key(|it| (is_overdue(it), it.has_reply()));
        best.map_or_else(|| NodeErrorKind::NoAnswer.into(), |it| it.timeout_failure())
    }
}

impl Drop for Attempts<'_> {
    fn drop(&mut self) {
        for progress in &self.progress {
            progress.abort.set();
        }
    }
}
