//! Decides whether a node's reply to a renewal counts as a vote.
//!
//! A reply that says the node has the keys is rejected in two cases:
//!
//! - The keys have less time left than the node confirmed earlier. Its clock ran ahead, or it
//!   restarted with older data, so it may delete keys too early.
//! - The keys may have been created in the last third of the lease, by a request that was delayed.
//!   The node could have granted the lock to another client just before and then lost its data.
//!
//! The second case is ruled out if the node has a *baseline*, which is an earlier confirmation that
//! has not expired. Until then the node either has the keys or is in quarantine, so it grants the
//! lock to nobody else, whatever happens to the requests in between. It is also ruled out if the
//! keys expire too soon to have been created that late, or if the node has not lost its data.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::error::invalid_input::USUAL_NODES;
use crate::error::{Failure, NodeErrorKind};
use crate::observe::Event;
use crate::quorum::Nodes;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::Reply;
use crate::quorum::spec::{LockSpec, Validity};
use crate::quorum::verdict::NodeSet;
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// A node truncates the expiry to whole milliseconds when it sets it, and again when it reports the
/// remaining time.
const ROUNDING: Duration = Duration::from_millis(1);

/// Until when each node has confirmed that it keeps the keys of a lease, less the clock drift.
#[derive(Debug)]
pub(crate) struct Baselines {
    /// Empty until the first renewal, because most locks are released before that.
    acknowledged: Mutex<PerNode>,
    /// The nodes that had granted the lock when it was acquired.
    granted: NodeSet,
    /// The deadline of the lease at that time.
    first_deadline: Instant,
    /// A third of the TTL of the lease.
    third: Duration,
}

/// A baseline for each node, or `None` if the node has none.
type PerNode = SmallVec<[Option<Instant>; USUAL_NODES]>;

impl Baselines {
    pub(crate) fn new(granted: NodeSet, first_deadline: Instant, validity: Validity) -> Self {
        Self { acknowledged: Mutex::default(), granted, first_deadline, third: validity.third() }
    }

    fn set(&self, index: usize, acknowledged: Option<Instant>) {
        if let Some(baseline) = lock(&self.acknowledged).get_mut(index) {
            *baseline = acknowledged;
        }
    }

    /// Returns the baselines of `count` nodes. The first call creates them from the grants of the
    /// acquire, including `late_grants`, which arrived after its verdict.
    fn snapshot(&self, count: usize, late_grants: NodeSet) -> PerNode {
        let mut acknowledged = lock(&self.acknowledged);
        if acknowledged.is_empty() {
            let granted = self.granted.union(late_grants);
            let first = |index| granted.contains(index).then_some(self.first_deadline);
            acknowledged.extend((0..count).map(first));
        }
        acknowledged.clone()
    }

    /// Whether `now` is in the last third of a lease that ends at `deadline`.
    fn is_last_third(&self, now: Instant, deadline: Instant) -> bool {
        saturating_add(now, self.third) > deadline
    }
}

/// What a reply to a renewal is worth.
#[derive(Debug)]
pub(crate) enum Judgement {
    Counts,
    /// It counts only if the node has not lost its data; see [`Audit::checked`].
    NeedsCheck,
    Fails(Failure),
}

/// The audit of one renewal, until its last reply.
#[derive(Debug)]
pub(crate) struct Audit {
    sent: Instant,
    /// The deadline that the renewal is to move.
    old_deadline: Instant,
    baselines: Arc<Baselines>,
    /// The baselines at `sent`. A reply says nothing about what a node has confirmed since.
    before: PerNode,
}

impl Audit {
    /// Must be called before the renewal is sent. The audit is boxed because the renewal task has
    /// room for many renewals.
    pub(crate) fn begin(
        nodes: &Nodes,
        lock_value: &LockValue,
        baselines: &Arc<Baselines>,
        sent: Instant,
        old_deadline: Instant,
    ) -> Box<Self> {
        // All that is known about the time of these grants is that they came before `sent`.
        let may_be_late = baselines.is_last_third(sent, old_deadline);
        let late_grants = if may_be_late { NodeSet::EMPTY } else { lock_value.late_grants() };
        let before = baselines.snapshot(nodes.len(), late_grants);
        Box::new(Self { sent, old_deadline, baselines: Arc::clone(baselines), before })
    }

    /// Judges a reply, and updates the baseline of its node.
    ///
    /// A node whose clock ran ahead has still extended its keys, so its next reply is compared with
    /// this renewal.
    pub(crate) fn judge(
        &self,
        nodes: &Nodes,
        spec: &LockSpec,
        index: usize,
        reply: Reply,
    ) -> Judgement {
        let Reply::Kept { found } = reply else {
            // A failed request says nothing about the keys, so the baseline still holds.
            if matches!(reply, Reply::Missing | Reply::HeldByAnother) {
                self.baselines.set(index, None);
            }
            return Judgement::Fails(reply.into_failure());
        };
        let now = nodes.clock.now();
        let before = self.before.get(index).copied().flatten().filter(|until| *until > now);
        if before.is_none() && self.may_be_set_late(found, now) {
            return Judgement::NeedsCheck;
        }
        let acknowledged = spec.validity.at_least(found).deadline(self.sent);
        self.baselines.set(index, Some(acknowledged));
        let Some(missing) = before.and_then(|before| missing(before, found, now)) else {
            return Judgement::Counts;
        };
        nodes.events.emit(|| Event::ClockAnomaly {
            node: Arc::clone(nodes.list[index].name()),
            resources: spec.keys.resources().clone(),
            missing,
        });
        Judgement::Fails(NodeErrorKind::ClockRanAhead.into())
    }

    /// Completes the judgement of a reply that [needed a check](Judgement::NeedsCheck). Returns why
    /// it does not count, or `None` if it does.
    pub(crate) fn checked(&self, spec: &LockSpec, index: usize, has_data: bool) -> Option<Failure> {
        if !has_data {
            let why = "the key may have been set too late to count, after the node lost its data";
            return Some(Failure::with_source(NodeErrorKind::Unclear, why));
        }
        self.baselines.set(index, Some(spec.validity.deadline(self.sent)));
        None
    }

    /// Whether a key with `found` left may have been created in the last third of the lease.
    ///
    /// Every request that creates a key gives it more than two thirds of the TTL. Another client's
    /// attempt takes at most a third of the TTL, so one that began earlier ends before this lease.
    fn may_be_set_late(&self, found: Duration, now: Instant) -> bool {
        self.baselines.is_last_third(now, self.old_deadline)
            && saturating_add(now, found) > saturating_add(self.old_deadline, self.baselines.third)
    }

    /// Notes that a node has confirmed the repair of a lease that now lasts until `until`.
    pub(crate) fn repaired(&self, index: usize, until: Instant, now: Instant) {
        if !self.baselines.is_last_third(now, until) {
            self.baselines.set(index, Some(until));
        }
    }
}

/// How much time a key lacks, beyond drift and rounding. Its node had confirmed it until
/// `acknowledged`, and replied that it had `found` left. The reply was read at `read`.
///
/// The node may have set the key after the request was sent, and looked at it before the reply was
/// read. Both only leave the key more time, so a node whose clock is correct is never accused.
fn missing(acknowledged: Instant, found: Duration, read: Instant) -> Option<Duration> {
    // A key that lasts longer than the platform can count lacks nothing.
    let ends = read.checked_add(found.saturating_add(ROUNDING))?;
    let missing = acknowledged.saturating_duration_since(ends);
    (!missing.is_zero()).then_some(missing)
}

#[cfg(test)]
mod tests;
