//! Decides whether a node's reply to a renewal counts as a vote.
//!
//! A reply that confirms the keys is still rejected in two cases:
//!
//! - The keys have less time left than the node confirmed earlier. Its clock ran ahead, or it
//!   restarted with older data, so it may delete keys too early.
//! - The keys may have been created in the last third of the validity, by a delayed request.
//!   The node could have granted the lock to another client just before and then lost its data.
//!
//! The second case is ruled out if the node has a *baseline*, which is an earlier confirmation that
//! has not expired. Until then the node either has the keys or is in quarantine, so it grants the
//! lock to nobody else, whatever happens to the requests in between. It is also ruled out if the
//! keys expire too soon to have been created that late, or if the node has not lost its data.
//!
//! The age of a key proves nothing on a node that can fail over. The key may have been waiting on
//! one server while another server granted the lock to a different client.
//!
//! Nor does it for *long keys*, which `hold_at_least` has set for longer than `max_ttl`. A node can
//! lose such a key, finish its quarantine and grant the lock before the key would have expired.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::error::invalid_input::USUAL_NODES;
use crate::error::{Failure, NodeErrorKind};
use crate::observe::Event;
use crate::quorum::Nodes;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::Reply;
use crate::quorum::spec::LockSpec;
use crate::quorum::validity::Validity;
use crate::quorum::verdict::NodeSet;
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// A node truncates the expiry to whole milliseconds when it sets it, and again when it reports the
/// remaining time.
const ROUNDING: Duration = Duration::from_millis(1);

/// The time until which each node has confirmed that it will keep a lock's keys, minus the clock
/// drift.
#[derive(Debug)]
pub(crate) struct Baselines {
    /// The baselines. This is empty until the first renewal, because most locks are released before
    /// then.
    acknowledged: Mutex<PerNode>,
    /// The nodes that had granted the lock when it was acquired.
    granted: NodeSet,
    /// The deadline of the lock when it was acquired.
    first_deadline: Instant,
    /// A third of the lock's TTL.
    third: Duration,
    /// Whether any key may have been set for longer than a quarantine lasts.
    has_long_keys: AtomicBool,
}

/// A baseline for each node, or `None` if the node has none.
type PerNode = SmallVec<Option<Instant>, USUAL_NODES>;

impl Baselines {
    pub(crate) fn new(granted: NodeSet, first_deadline: Instant, validity: Validity) -> Self {
        let (acknowledged, has_long_keys) = Default::default();
        Self { acknowledged, granted, first_deadline, third: validity.third(), has_long_keys }
    }

    pub(crate) fn note_long_keys(&self) {
        self.has_long_keys.store(true, Ordering::Relaxed);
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

    /// Returns `true` if `now` is in the last third of a validity that ends at `deadline`.
    fn is_last_third(&self, now: Instant, deadline: Instant) -> bool {
        saturating_add(now, self.third) > deadline
    }
}

/// The decision on whether a reply to a renewal counts as a vote.
#[derive(Debug)]
pub(crate) enum Judgment {
    Counts,
    /// The reply counts only if the node has not lost its data. See [`Audit::checked`].
    NeedsCheck,
    Fails(Failure),
}

/// The state for judging the replies to one renewal. It lives until the last reply has arrived.
#[derive(Debug)]
pub(crate) struct Audit {
    sent: Instant,
    /// The deadline of the lock before this renewal.
    old_deadline: Instant,
    baselines: Arc<Baselines>,
    /// The baselines when the renewal was sent. A reply must not be compared with a later
    /// confirmation, because the node may have produced the reply first.
    before: PerNode,
}

impl Audit {
    /// Starts the audit. This must be called before the renewal is sent.
    ///
    /// The audit is boxed to keep the future of a renewal small, because the renewal task may run
    /// many concurrently.
    pub(crate) fn begin(
        nodes: &Nodes,
        lock_value: &LockValue,
        baselines: &Arc<Baselines>,
        sent: Instant,
        old_deadline: Instant,
    ) -> Box<Self> {
        // Late grants are only known to have arrived before `sent`. If that is in the last third of
        // the validity, they may have been created too late to serve as baselines.
        let may_be_late = baselines.is_last_third(sent, old_deadline);
        let late_grants = if may_be_late { NodeSet::EMPTY } else { lock_value.late_grants() };
        let before = baselines.snapshot(nodes.len(), late_grants);
        Box::new(Self { sent, old_deadline, baselines: Arc::clone(baselines), before })
    }

    /// Judges a reply and updates the node's baseline.
    ///
    /// A node whose clock ran ahead has still extended its keys, so its next reply is compared with
    /// this renewal.
    pub(crate) fn judge(
        &self,
        nodes: &Nodes,
        spec: &LockSpec,
        index: usize,
        reply: Reply,
    ) -> Judgment {
        let Reply::Kept { found } = reply else {
            // A failed request reveals nothing about the keys, so the baseline is cleared only if
            // the node reports that it does not have them.
            if matches!(reply, Reply::Missing | Reply::HeldByAnother) {
                self.baselines.set(index, None);
            }
            return Judgment::Fails(reply.into_failure());
        };
        let now = nodes.clock.now();
        let before = self.before.get(index).copied().flatten().filter(|until| *until > now);
        if before.is_none() && self.may_be_set_late(found, now) {
            return Judgment::NeedsCheck;
        }
        let is_last_third = || self.baselines.is_last_third(now, self.old_deadline);
        let has_long_keys = self.baselines.has_long_keys.load(Ordering::Relaxed);
        let is_age_unreliable = has_long_keys || nodes.list[index].can_fail_over();
        if before.is_none() && is_age_unreliable && is_last_third() {
            return Judgment::NeedsCheck;
        }
        // A baseline must not outlast a quarantine.
        let confirmed = if has_long_keys { spec.validity } else { spec.validity.at_least(found) };
        self.baselines.set(index, Some(confirmed.deadline(self.sent)));
        let Some(missing) = before.and_then(|before| missing(before, found, now)) else {
            return Judgment::Counts;
        };
        nodes.events.emit(|| Event::ClockAnomaly {
            node: Arc::clone(nodes.list[index].name()),
            resources: spec.keys.resources().clone(),
            missing,
        });
        Judgment::Fails(NodeErrorKind::ClockRanAhead.into())
    }

    /// Completes the judgment of a reply that [needed a check](Judgment::NeedsCheck). Returns the
    /// reason why the reply does not count, or `None` if it counts.
    pub(crate) fn checked(&self, spec: &LockSpec, index: usize, has_data: bool) -> Option<Failure> {
        if !has_data {
            let why = "the key may have been set too late to count, after the node lost its data";
            return Some(Failure::with_source(NodeErrorKind::Unclear, why));
        }
        self.baselines.set(index, Some(spec.validity.deadline(self.sent)));
        None
    }

    /// Returns `true` if a key whose remaining time is `found` may have been created in the last
    /// third of the validity.
    ///
    /// Every request that creates a key gives it more than two thirds of the TTL, so such a key
    /// outlasts the lock by more than a third. Older keys are safe. Another client's attempt takes
    /// at most a third of the TTL, so an attempt that began before the last third finishes before
    /// this lock ends.
    fn may_be_set_late(&self, found: Duration, now: Instant) -> bool {
        self.baselines.is_last_third(now, self.old_deadline)
            && saturating_add(now, found) > saturating_add(self.old_deadline, self.baselines.third)
    }

    /// Sets the baseline of a node that confirmed a repair to the lock's deadline `until`, unless
    /// the confirmation arrived in the last third of the validity.
    pub(crate) fn repaired(&self, index: usize, until: Instant, now: Instant) {
        if !self.baselines.is_last_third(now, until) {
            self.baselines.set(index, Some(until));
        }
    }
}

/// Returns how much earlier than `acknowledged` a key will expire, beyond drift and rounding, or
/// `None` if it lasts long enough. `found` is the remaining time that the node reported, and `read`
/// is when that reply was read.
///
/// The node set the key some time after the request was sent, and measured `found` some time before
/// the reply was read. Both delays make the key appear to last longer, so a node with a correct
/// clock is never reported.
fn missing(acknowledged: Instant, found: Duration, read: Instant) -> Option<Duration> {
    // An expiry too distant for `Instant` to represent is certainly late enough.
    let ends = read.checked_add(found.saturating_add(ROUNDING))?;
    let missing = acknowledged.saturating_duration_since(ends);
    (!missing.is_zero()).then_some(missing)
}

#[cfg(test)]
mod tests;
