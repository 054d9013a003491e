//! Whether a connected node may grant new locks, and when that is checked again.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{Failure, NodeError, NodeErrorKind};
use crate::observe::Event;
use crate::quorum::message::Verb;
use crate::quorum::node::CONNECT_LIMIT;
use crate::redis_node::{Link, NodeCore};
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// Between two checks of a node that is refused.
pub(crate) const RECHECK: Duration = Duration::from_secs(1);

/// Between two checks of a node that may evict locks: no server reports that its policy was
/// changed.
const RECHECK_OF_EVICTION: Duration = Duration::from_secs(30);

/// Before the connection to a replica is closed, requests under way get this many pauses to be
/// answered.
const GRACE: (usize, Duration) = (10, Duration::from_millis(5));

#[derive(Clone, Debug, Default)]
pub(crate) enum Eligibility {
    /// It grants new locks.
    #[default]
    Eligible,
    /// It may have forgotten locks that are still held, so it grants no new ones yet.
    Quarantined {
        until: Instant,
        /// Since when it is in quarantine and why, for errors.
        reason: Arc<str>,
    },
    /// It cannot be a node as it is configured, or the check failed.
    Refused(Failure),
}

impl Eligibility {
    /// Why a request is not sent to the node; `None` if it is sent.
    pub(crate) fn refusal(&self, verb: Verb, now: impl FnOnce() -> Instant) -> Option<Failure> {
        match self {
            _ if verb.is_release() => None,
            Self::Eligible => None,
            // A server that serves two nodes would count twice, also for a lock that is held.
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

    /// When the node has to be checked again although nothing was reported.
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

/// The reason for a check.
pub(crate) enum Occasion<'a> {
    /// The connection has just been opened.
    Connected,
    /// The result of the previous check may be out of date.
    Recheck,
    /// This client wrote the given record, and wants the quarantine counted from the start of the
    /// server process.
    CountFromStart(&'a str),
}

/// What a node lets a handle do, each after the one before. What it has accepted once it may accept
/// again: its refusal is a fault that is waited for, and no wrong setting of this program
/// ([`Failure::is_final`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    #[default]
    Nothing,
    Login,
    /// The check whether the node may grant locks to this handle.
    Check,
    /// A request for a lock, whoever has it.
    Request,
}

impl Step {
    /// The failure of `step`, where this is the last one that was accepted.
    pub(crate) fn judge(self, step: Self, failure: Failure) -> Failure {
        if self >= step { failure.once_accepted() } else { failure }
    }
}

/// Checks the node again when its membership record has changed, its quarantine ends, or whatever
/// made it ineligible may be over.
///
/// Resolves when the connection has to be replaced: the check is not answered, or the server is a
/// replica. After a failover the node's name leads to another server, while this one may run on for
/// long.
pub(crate) async fn keep_checked(node: &NodeCore) -> NodeErrorKind {
    loop {
        let now = node.clock.now();
        let session = match &lock(&node.state).link {
            Link::Up(session) => {
                let evicts = session.check.eviction_policy.is_some();
                let recheck = evicts.then(|| saturating_add(now, RECHECK_OF_EVICTION));
                let next_check = session.check.eligibility.next_check(now).or(recheck);
                Some((Arc::clone(&session.connection.invalidations), next_check))
            }
            _ => None,
        };
        let Some((invalidations, next_check)) = session else { return pending().await };
        if node.checker.is_none() {
            // Without a membership record only a read-only server requests a check. The next
            // connection may lead to another one.
            invalidations.check_needed().await;
            node.sleep(RECHECK).await;
            return NodeErrorKind::Disconnected;
        }
        tokio::select! {
            biased;
            () = invalidations.check_needed() => {}
            () = node.sleep_until(next_check) => {}
        }
        tokio::select! {
            biased;
            _ = check(node, None) => {}
            () = node.sleep(CONNECT_LIMIT) => return NodeErrorKind::NoAnswer,
        }
        let is_replica = |link: &Link| matches!(link, Link::Up(session) if session.check.eligibility.is_replica());
        if is_replica(&lock(&node.state).link) {
            let (pauses, pause) = GRACE;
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

/// Whether the node is connected and has kept its data for at least `max_ttl`, up to a moment after
/// all replies that have been received so far.
pub(crate) async fn has_kept_its_data(node: &NodeCore) -> bool {
    match &lock(&node.state).link {
        Link::Up(session) if session.check.eligibility.is_eligible() => {
            // The server reports a change of the record before any later reply.
            if session.check.view.is_current(&session.connection.invalidations) {
                return true;
            }
        }
        _ => return false,
    }
    check_now(node, None).await
}

/// Checks the node on the connection that is up, and returns whether it may grant new locks.
async fn check(node: &NodeCore, own_record: Option<&str>) -> bool {
    let Some(checker) = &node.checker else { return true };
    let (number, connection) = match &lock(&node.state).link {
        Link::Up(session) => (session.number, session.connection.clone()),
        _ => return false,
    };
    let occasion = own_record.map_or(Occasion::Recheck, Occasion::CountFromStart);
    let mut check = checker.check(&connection, node, occasion).await;
    let mut state = lock(&node.state);
    if !matches!(&state.link, Link::Up(session) if session.number == number) {
        return false;
    }
    let is_eligible = check.eligibility.is_eligible();
    let has_forgotten = state.note_check(&mut check);
    let Link::Up(session) = &mut state.link else { return false };
    let before = (session.check.eligibility.clone(), session.check.eviction_policy.clone());
    if matches!(check.eligibility, Eligibility::Refused(_)) {
        // A check that has failed does not know the policy.
        check.eviction_policy = check.eviction_policy.take().or_else(|| before.1.clone());
    }
    session.update(check);
    let after = (session.check.eligibility.clone(), session.check.eviction_policy.clone());
    drop(state);
    if has_forgotten {
        node.renew_held_locks();
    }
    report_eligibility(node, Some(&before.0), &after.0);
    report_eviction(node, before.1.as_deref(), after.1.as_deref());
    is_eligible
}

/// Checks the node at once. [`keep_checked`] checks it once more after that: it does not know this
/// result, nor until when it holds.
pub(crate) async fn check_now(node: &NodeCore, own_record: Option<&str>) -> bool {
    let is_eligible = check(node, own_record).await;
    if let Link::Up(session) = &lock(&node.state).link {
        session.connection.invalidations.request_check();
    }
    is_eligible
}

/// Has the quarantine counted from the start of the server process, if this client wrote the
/// membership record when it first connected to the node. Returns whether it did.
pub(crate) async fn count_from_start(node: &NodeCore) -> bool {
    let (own_record, wrote_record) = match &mut lock(&node.state).link {
        Link::Up(session) => (session.own_record.take(), session.wrote_record),
        _ => return false,
    };
    if let Some(own_record) = own_record {
        tokio::select! {
            biased;
            _ = check_now(node, Some(&own_record)) => {}
            () = node.sleep(CONNECT_LIMIT) => {}
        }
    }
    wrote_record
}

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

/// Reports another eviction policy, and the end of the last one.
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
    fn only_a_server_that_would_count_twice_gets_no_requests_for_held_locks() {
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
    fn a_node_gets_acquires_while_it_is_eligible_and_is_checked_again_when_that_may_change() {
        let now = SystemClock.now();
        let until = now + Duration::from_secs(5);
        assert_eq!(refusal(&Eligibility::Eligible, Verb::Acquire), None);
        assert_eq!(Eligibility::Eligible.next_check(now), None);
        let quarantined = Eligibility::Quarantined { until, reason: "it has started".into() };
        assert_eq!(refusal(&quarantined, Verb::Acquire), Some(NodeErrorKind::Quarantined));
        assert_eq!(refusal(&quarantined, Verb::Extend), None);
        assert_eq!(quarantined.next_check(now), Some(until));
        let refused = refused(NodeErrorKind::Replica);
        assert_eq!(refusal(&refused, Verb::Acquire), Some(NodeErrorKind::Replica));
        assert_eq!(refused.next_check(now), Some(now + RECHECK));
    }
}
