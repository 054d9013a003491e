//! Tracks whether a connected node may grant new locks, and schedules the node checks that decide
//! it. The check itself is in `quarantine.rs`.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{Failure, NodeError, NodeErrorKind};
use crate::observe::Event;
use crate::quorum::message::Verb;
use crate::quorum::node::CONNECT_TIMEOUT;
use crate::redis_node::{Link, NodeCore};
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// The interval between checks of a refused node.
pub(crate) const RECHECK: Duration = Duration::from_secs(1);

/// The interval between checks of a node that may evict locks. Polling is necessary because servers
/// do not report changes to their eviction policy.
const EVICTION_RECHECK: Duration = Duration::from_secs(30);

/// How many times, and for how long each time, to wait for outstanding replies before closing the
/// connection to a replica.
const REPLICA_GRACE: (usize, Duration) = (10, Duration::from_millis(5));

/// Whether a node may grant new locks, according to the latest node check.
#[derive(Clone, Debug, Default)]
pub(crate) enum Eligibility {
    /// The node may grant new locks.
    #[default]
    Eligible,
    /// The node may have forgotten locks that are still held, so it may not grant new locks yet.
    Quarantined {
        until: Instant,
        /// The explanation of the quarantine, for error messages.
        reason: Arc<str>,
    },
    /// The server's configuration makes it unsuitable as a node, or the check failed.
    Refused(Failure),
}

impl Eligibility {
    /// Returns the reason why a request with this verb must not be sent, or `None` if it may be.
    pub(crate) fn refusal(&self, verb: Verb, now: impl FnOnce() -> Instant) -> Option<Failure> {
        match self {
            _ if verb.is_release() => None,
            Self::Eligible => None,
            // A server that acts as two nodes would vote twice, even on a lock that is already
            // held.
            Self::Refused(failure)
                if verb == Verb::Acquire || failure.kind() == NodeErrorKind::SameServer =>
            {
                Some(failure.clone())
            }
            Self::Quarantined { until, reason } if verb == Verb::Acquire => {
                let left = until.saturating_duration_since(now());
                let why = format!("for another {left:.1?}: {reason}");
                Some(Failure::with_source(NodeErrorKind::Quarantined, why))
            }
            Self::Quarantined { .. } | Self::Refused(_) => None,
        }
    }

    /// Returns when to check the node again if the server reports no change before then.
    pub(crate) fn next_check(&self, now: Instant) -> Option<Instant> {
        match self {
            Self::Eligible => None,
            Self::Quarantined { until, .. } => Some(*until),
            Self::Refused(_) => now.checked_add(RECHECK),
        }
    }

    pub(crate) fn is_eligible(&self) -> bool {
        matches!(self, Self::Eligible)
    }

    pub(crate) fn is_replica(&self) -> bool {
        matches!(self, Self::Refused(failure) if failure.kind() == NodeErrorKind::Replica)
    }
}

/// The reason for a node check.
pub(crate) enum CheckReason<'a> {
    /// The connection has just been opened.
    Connected,
    /// The result of the previous check may be out of date.
    Recheck,
    /// This client wrote the given record, and requests that the quarantine be measured from the
    /// start of the server process.
    CountFromStart(&'a str),
}

/// The steps that a handle goes through on a node, in order.
///
/// If a step has succeeded once, this program's settings for it are correct. A later failure of
/// that step is therefore treated as a temporary fault, and calls wait for it to clear (see
/// [`Failure::is_final`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    #[default]
    Nothing,
    Login,
    /// The node check, which decides whether the node may grant locks to this handle.
    Check,
    /// A lock request, whether it was granted or denied.
    Request,
}

impl Step {
    /// Returns `failure`, marked as temporary if `step` has succeeded before. `self` is the
    /// furthest step that has succeeded.
    pub(crate) fn classify(self, step: Self, failure: Failure) -> Failure {
        if self >= step { failure.previously_accepted() } else { failure }
    }
}

/// Repeats the node check whenever the membership record changes, the pause or the quarantine
/// expires, or a periodic check is due.
///
/// Resolves when the connection has to be replaced, because the check timed out or the server is a
/// replica. After a failover, the node's name leads to another server, but the connection to the
/// old server could stay open for a long time.
pub(crate) async fn keep_checked(node: &NodeCore) -> NodeErrorKind {
    loop {
        let now = node.clock.now();
        let session = match &lock(&node.state).link {
            Link::Up(session) => {
                let evicts = session.check.eviction_policy.is_some();
                let recheck = evicts.then(|| saturating_add(now, EVICTION_RECHECK));
                let next_check = session.check.eligibility.next_check(now).or(recheck);
                let pause_end = session.check.pause.end().filter(|_| session.is_paused);
                Some((Arc::clone(&session.connection.invalidations), pause_end.or(next_check)))
            }
            _ => None,
        };
        let Some((invalidations, next_check)) = session else { return pending().await };
        if node.checker.is_none() {
            // Without a membership record, a check is requested only when the server turns out to
            // be read-only. Reconnect, because the node's name may lead to another server.
            invalidations.check_needed().await;
            node.sleep(RECHECK).await;
            return NodeErrorKind::Disconnected;
        }
        tokio::select! {
            biased;
            () = invalidations.check_needed() => {}
            () = node.sleep_until(next_check) => {}
            never = watch_quarantined_group(node) => match never {},
        }
        tokio::select! {
            biased;
            _ = check(node, None) => {}
            () = node.sleep(CONNECT_TIMEOUT) => return NodeErrorKind::NoAnswer,
        }
        let is_replica = |link: &Link| matches!(link, Link::Up(session) if session.check.eligibility.is_replica());
        if is_replica(&lock(&node.state).link) {
            let (pauses, pause) = REPLICA_GRACE;
            for _ in 0..pauses {
                if matches!(&lock(&node.state).link, Link::Up(session) if session.is_idle()) {
                    break;
                }
                node.sleep(pause).await;
            }
            return NodeErrorKind::Replica;
        }
    }
}

/// Keeps asking a group's witnesses while it is in quarantine. Acquires are not sent during that
/// time, so another failover would otherwise start its own quarantine only after this one.
async fn watch_quarantined_group(node: &NodeCore) -> Infallible {
    let is_quarantined = || {
        matches!(&lock(&node.state).link, Link::Up(session)
            if matches!(session.check.eligibility, Eligibility::Quarantined { .. }))
    };
    while let Some(group) = node.group.as_ref().filter(|_| is_quarantined()) {
        node.sleep(RECHECK).await;
        group.refresh();
    }
    pending().await
}

/// Returns whether the node is connected and has kept its data for at least `max_ttl`. The result
/// covers all replies received so far.
pub(crate) async fn has_kept_its_data(node: &NodeCore) -> bool {
    match &lock(&node.state).link {
        Link::Up(session) if session.check.eligibility.is_eligible() => {
            // The server reports a change to the record before it sends any later reply.
            if session.check.view.is_current(&session.connection.invalidations) {
                return true;
            }
        }
        _ => return false,
    }
    check_now(node, None).await
}

/// Checks the node on the current connection, stores the result, and returns whether the node may
/// grant new locks. `own_record` is the record for [`CheckReason::CountFromStart`], if any.
async fn check(node: &NodeCore, own_record: Option<&str>) -> bool {
    let Some(checker) = &node.checker else { return true };
    let (number, connection) = match &lock(&node.state).link {
        Link::Up(session) => (session.number, session.connection.clone()),
        _ => return false,
    };
    let reason = own_record.map_or(CheckReason::Recheck, CheckReason::CountFromStart);
    let mut check = checker.check(&connection, node, reason).await;
    let mut state = lock(&node.state);
    if !matches!(&state.link, Link::Up(session) if session.number == number) {
        return false;
    }
    let is_eligible = check.eligibility.is_eligible();
    let has_forgotten = state.note_check(&mut check);
    let Link::Up(session) = &mut state.link else { return false };
    let before = (session.check.eligibility.clone(), session.check.eviction_policy.clone());
    if matches!(check.eligibility, Eligibility::Refused(_)) {
        // A failed check does not report the eviction policy, so keep the previous value.
        check.eviction_policy = check.eviction_policy.take().or_else(|| before.1.clone());
    }
    let was_paused = session.is_paused;
    session.update(check);
    let should_renew = (has_forgotten || was_paused) && !session.is_paused;
    let after = (session.check.eligibility.clone(), session.check.eviction_policy.clone());
    drop(state);
    if should_renew {
        node.renew_held_locks();
    }
    report_eligibility(node, Some(&before.0), &after.0);
    report_eviction(node, before.1.as_deref(), after.1.as_deref());
    is_eligible
}

/// Checks the node immediately, and returns whether it may grant new locks.
///
/// This also makes [`keep_checked`] run another check, because its timer is still based on the
/// previous result.
pub(crate) async fn check_now(node: &NodeCore, own_record: Option<&str>) -> bool {
    let is_eligible = check(node, own_record).await;
    if let Link::Up(session) = &lock(&node.state).link {
        session.connection.invalidations.request_check();
    }
    is_eligible
}

/// Requests that the quarantine be measured from the start of the server process, if this client
/// wrote the membership record on its first connection to the node. Returns whether this client
/// wrote the record.
///
/// A group's quarantine is never shortened, because its primary was running long before it took
/// over. The result is then `true`, so that the caller does not wait for another client to do it.
pub(crate) async fn count_quarantine_from_server_start(node: &NodeCore) -> bool {
    if node.group.is_some() {
        return true;
    }
    let (own_record, wrote_record) = match &mut lock(&node.state).link {
        Link::Up(session) => (session.own_record.take(), session.wrote_record),
        _ => return false,
    };
    if let Some(own_record) = own_record {
        tokio::select! {
            biased;
            _ = check_now(node, Some(&own_record)) => {}
            () = node.sleep(CONNECT_TIMEOUT) => {}
        }
    }
    wrote_record
}

/// Emits an event if the node's eligibility has changed.
pub(crate) fn report_eligibility(
    node: &NodeCore,
    before: Option<&Eligibility>,
    after: &Eligibility,
) {
    use Eligibility::{Eligible, Quarantined, Refused};
    let name = || Arc::clone(&node.name);
    match (before, after) {
        (Some(Eligible), Eligible) | (Some(Quarantined { .. }), Quarantined { .. }) => {}
        (Some(Refused(old)), Refused(new)) if old.kind() == new.kind() => {}
        (_, Eligible) => node.events.emit(|| Event::NodeVotes { node: name() }),
        (_, Quarantined { until, .. }) => {
            let ends_in = until.saturating_duration_since(node.clock.now());
            node.events.emit(|| Event::NodeQuarantined { node: name(), ends_in });
        }
        (_, Refused(failure)) => {
            let error = NodeError::new(&node.name, failure.clone());
            node.events.emit(|| Event::NodeRefused { error: error.clone() });
        }
    }
}

/// Emits an event if the eviction policy has changed. `None` means that locks cannot be evicted.
pub(crate) fn report_eviction(node: &NodeCore, before: Option<&str>, after: Option<&str>) {
    let name = || Arc::clone(&node.name);
    match after {
        _ if after == before => {}
        Some(policy) => {
            node.events.emit(|| Event::NodeMayEvict { node: name(), policy: policy.to_owned() });
        }
        None => node.events.emit(|| Event::NodeKeepsLocks { node: name() }),
    }
}

#[cfg(test)]
mod tests {
    use crate::runtime::clock::{Clock, SystemClock};

    use super::*;

    fn refusal(eligibility: &Eligibility, verb: Verb) -> Option<NodeErrorKind> {
        eligibility.refusal(verb, || SystemClock.now()).map(|failure| failure.kind())
    }

    fn refused(kind: NodeErrorKind) -> Eligibility {
        Eligibility::Refused(kind.into())
    }

    #[test]
    fn only_a_duplicate_server_is_refused_requests_for_held_locks() {
        for verb in [Verb::Certify, Verb::Extend, Verb::Repair] {
            let same_server = NodeErrorKind::SameServer;
            assert_eq!(refusal(&refused(same_server), verb), Some(same_server));
            for kind in [NodeErrorKind::Replica, NodeErrorKind::ConfigMismatch] {
                assert_eq!(refusal(&refused(kind), verb), None);
            }
            assert_eq!(refusal(&Eligibility::Eligible, verb), None);
        }
        for verb in [Verb::Release, Verb::Undo] {
            assert_eq!(refusal(&refused(NodeErrorKind::SameServer), verb), None);
        }
    }

    #[test]
    fn only_eligible_nodes_get_acquires_and_other_nodes_are_checked_again() {
        let now = SystemClock.now();
        let until = now + Duration::from_secs(5);
        assert_eq!(refusal(&Eligibility::Eligible, Verb::Acquire), None);
        assert_eq!(Eligibility::Eligible.next_check(now), None);
        let quarantined = Eligibility::Quarantined { until, reason: "restarted".into() };
        assert_eq!(refusal(&quarantined, Verb::Acquire), Some(NodeErrorKind::Quarantined));
        assert_eq!(refusal(&quarantined, Verb::Extend), None);
        assert_eq!(quarantined.next_check(now), Some(until));
        let refused = refused(NodeErrorKind::Replica);
        assert_eq!(refusal(&refused, Verb::Acquire), Some(NodeErrorKind::Replica));
        assert_eq!(refused.next_check(now), Some(now + RECHECK));
    }
}
