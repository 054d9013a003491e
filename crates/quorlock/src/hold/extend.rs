//! How a held lease is extended and repaired: every node extends the keys, and a quorum decides
//! whether the deadline moves.
//!
//! `extend` is for a guard, `extend_on_quorum` for a lease that is resumed, `extend_and_repair` for
//! the keeper. Each runs one [`extend_round`].
//!
//! A *gap* is a node that does not hold the keys while a quorum does. Its index is noted in the
//! token; the keeper extends the lease soon after, and then the node gets the keys again. The task
//! that reads the replies does it, so no caller waits for it.
//!
//! A node whose clock runs ahead deletes keys too early, and another client could get the lock. It
//! shows when a key has less time left than its node has acknowledged. Such a node does not count
//! in an extend. Nor does one that has restarted with older data, which looks the same, or one
//! whose keys may have been set too late.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::error::invalid_input::USUAL_NODES;
use crate::error::{Error, Failure, LostReason, NodeError, NodeErrorKind};
use crate::hold::{HeldLease, no_quorum};
use crate::observe::Event;
use crate::quorum::message::{Reply, Verb};
use crate::quorum::node::WakePolicy;
use crate::quorum::terms::{Terms, Validity};
use crate::quorum::token::Token;
use crate::quorum::verdict::{NodeSet, Verdict};
use crate::quorum::{Ballot, Broadcast, Nodes};
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// How long after a gap was found the lease is extended; each further failure doubles it. In most
/// cases another client's release is on its way to the node, and arrives within this time.
const FIRST_RETRY: Duration = Duration::from_millis(5);

/// A node cuts the expiry to whole milliseconds when it sets it, and again when it reports what is
/// left.
const ROUNDING: Duration = Duration::from_millis(1);

impl HeldLease {
    /// Extends the lease for its guard. Does nothing where the deadline is at the end of the
    /// maximum hold time already.
    ///
    /// # Errors
    ///
    /// `Lost` if the lease is over; `NoQuorum` if too few nodes extended it, or `TooLate`: then it
    /// is valid until its old deadline.
    pub(crate) async fn extend(&self, validity: Validity) -> Result<(), Error> {
        if self.life.is_at_hold_end() && self.life.is_valid() {
            return Ok(());
        }
        self.extend_on_quorum(validity).await
    }

    /// Like [`extend`](Self::extend), but always sends the request: success proves that a quorum
    /// holds the lease.
    pub(crate) async fn extend_on_quorum(&self, validity: Validity) -> Result<(), Error> {
        self.run_round(validity, NodeSet::EMPTY).await
    }

    /// Extends the lease for its keeper, and repairs it on the nodes that are known not to hold it.
    pub(crate) async fn extend_and_repair(&self) -> Result<(), Error> {
        let validity = self.terms.validity;
        let validity = if self.is_only_repaired() { validity.zero() } else { validity };
        let gaps = self.token.take_gaps();
        if gaps.is_empty() {
            self.failed_repairs.store(0, Ordering::Relaxed);
            return self.extend(validity).await;
        }
        self.failed_repairs.fetch_add(1, Ordering::Relaxed);
        self.run_round(validity, gaps).await
    }

    /// Runs a round, and does to the lease what follows from it.
    async fn run_round(&self, validity: Validity, gaps: NodeSet) -> Result<(), Error> {
        let now = self.now();
        let old_deadline = match self.life.held_until() {
            Some(until) if now < until => until,
            _ => return Err(self.life.lost_error()),
        };
        // A shorter extend still covers the old deadline, also on the nodes that are repaired.
        let validity = validity.covering(old_deadline.saturating_duration_since(now));
        let terms = Terms { validity, hold_at_least: self.free_in(), ..self.terms.clone() };
        self.outlast(terms.key_ttl());
        let Self { nodes, token, baselines, life, .. } = self;
        let latest = self.terms.validity.verdict_by(now);
        match extend_round(nodes, &terms, token, baselines, now, old_deadline, gaps).await {
            Ok(_) if life.is_valid() && self.now() >= latest => {
                self.report_failure(&[]);
                Err(Error::TooLate {
                    resources: life.resources().clone(),
                    took: self.now().saturating_duration_since(now),
                    validity: self.terms.validity.length(),
                })
            }
            Ok(mut extended) if life.move_deadline(extended.until) => {
                if validity.ttl() <= self.terms.validity.third() * 2 {
                    // A client that was granted the lock on such a node before may still be waiting
                    // for the keys on the others to end. A later extend must not count a key that
                    // was set again meanwhile.
                    extended.missing = NodeSet::EMPTY;
                }
                if !extended.missing.is_empty() {
                    let mut footprint = lock(&self.footprint);
                    footprint.touched = footprint.touched.union(extended.missing);
                }
                repair(nodes, &terms, token, extended);
                nodes.events.emit(|| Event::Extended {
                    resources: life.resources().clone(),
                    valid_for: life.valid_for(),
                });
                Ok(())
            }
            Ok(_) => Err(life.lost_error()),
            Err(ExtendFailure::MajorityGone(failures)) => {
                // Its loss may have been reported already.
                if life.is_valid() {
                    self.report_failure(&failures);
                }
                life.lose(LostReason::MajorityGone);
                Err(life.lost_error())
            }
            Err(ExtendFailure::NoQuorum(_)) if !life.is_valid() => Err(life.lost_error()),
            Err(ExtendFailure::NoQuorum(failures)) => {
                self.report_failure(&failures);
                Err(no_quorum(nodes, &self.terms, failures))
            }
        }
    }

    fn report_failure(&self, failures: &[NodeError]) {
        self.nodes.events.emit(|| Event::ExtendFailed {
            resources: self.life.resources().clone(),
            valid_for: self.life.valid_for(),
            failures: failures.to_vec(),
        });
    }

    /// When the keeper has to extend the lease again because of gaps; `None` where there are none.
    pub(crate) fn repair_at(&self, now: Instant) -> Option<Instant> {
        self.token.has_gaps().then(|| {
            let failed = self.failed_repairs.load(Ordering::Relaxed);
            saturating_add(now, FIRST_RETRY.saturating_mul(1 << failed.min(20)))
        })
    }
}

#[derive(Debug)]
pub(crate) enum ExtendFailure {
    /// So many nodes do not hold the keys that the others are no quorum: the lease is lost.
    MajorityGone(Vec<NodeError>),
    /// The lease is valid until its old deadline.
    NoQuorum(Vec<NodeError>),
}

/// Has every node extend the keys. Waits until `old_deadline` at most, since a later reply must not
/// revive the lease (G6, no revival).
///
/// `start` has to be read before the call: the new deadline counts from it. `gaps` are nodes that
/// are known not to hold the keys. The round waits for their replies even after the verdict, since
/// only nodes that reply by then are repaired.
pub(crate) async fn extend_round(
    nodes: &Arc<Nodes>,
    terms: &Terms,
    token: &Arc<Token>,
    baselines: &Arc<Baselines>,
    start: Instant,
    old_deadline: Instant,
    gaps: NodeSet,
) -> Result<Extended, ExtendFailure> {
    let audit = Audit::begin(baselines, start, old_deadline);
    let wake = WakePolicy::Decided { needed: nodes.quorum() };
    let mut replies = nodes.ask(nodes.all(), terms.request(Verb::Extend, token, start), wake);
    let mut ballot = Ballot::new(nodes);
    let mut missing = NodeSet::EMPTY;
    let left = old_deadline.saturating_duration_since(start);
    // A round that waits for more than the verdict must leave time for another one.
    let left = if gaps.is_empty() { left } else { left / 2 };
    let end = saturating_add(start, terms.time_limit.min(left));
    replies
        .until(end, |index, reply| {
            match reply {
                // Repaired as soon as the extend has succeeded.
                Reply::Missing => missing = missing.with(index),
                // The other client's key has to go first: a later extend repairs the node.
                Reply::HeldByAnother => token.note_gap(index),
                _ => {}
            }
            let failure = audit.failure(nodes, terms, index, reply);
            let decided = ballot.record(index, failure);
            let is_enough = match decided {
                ControlFlow::Continue(()) => false,
                ControlFlow::Break(Verdict::Won) => ballot.awaited.intersection(gaps).is_empty(),
                // The extend has failed. The next replies may still prove that the lease is lost.
                ControlFlow::Break(_) => ballot.tally.is_denied_for_good(),
            };
            if is_enough { decided } else { ControlFlow::Continue(()) }
        })
        .await;
    match ballot.close() {
        Verdict::Won => {
            let until = terms.validity.deadline(start);
            Ok(Extended { until, missing, late: replies, audit })
        }
        _ if ballot.tally.is_denied_for_good() => {
            Err(ExtendFailure::MajorityGone(ballot.errors(nodes, end)))
        }
        _ => Err(ExtendFailure::NoQuorum(ballot.errors(nodes, end))),
    }
}

/// An extend that a quorum has granted. It counts only if the lease is still held.
#[derive(Debug)]
pub(crate) struct Extended {
    /// The new deadline.
    pub(crate) until: Instant,
    /// The nodes that replied by the verdict that they have lost the keys.
    pub(crate) missing: NodeSet,
    /// The replies that are still to come.
    pub(crate) late: Broadcast,
    pub(crate) audit: Box<Audit>,
}

/// Sets the keys again on the nodes that have lost them, and notes gaps among the replies that are
/// still to come.
///
/// It needs an extend that a quorum has just granted, and it never counts as a vote: a lease whose
/// majority is gone is not brought back (G6, no revival). For the same reason a node that replies
/// later is not repaired at once: the majority may be gone by then.
pub(crate) fn repair(nodes: &Arc<Nodes>, terms: &Terms, token: &Arc<Token>, extended: Extended) {
    let Extended { missing, late, audit, until } = extended;
    if missing.is_empty() && late.is_done() {
        return;
    }
    // Weak, since the nodes own the requests that own this. If the nodes are gone, so is the lease.
    let lease = Arc::new((Arc::downgrade(nodes), terms.clone(), Arc::clone(token), audit));
    if !missing.is_empty() {
        let request = terms.request(Verb::Repair, token, nodes.clock.now());
        let lease = Arc::clone(&lease);
        let replies = nodes.ask(missing, request, WakePolicy::Each);
        replies.forward_to(Arc::new(move |index, reply| {
            let (nodes, terms, token, audit) = &*lease;
            let Some(nodes) = nodes.upgrade() else { return };
            match reply {
                Reply::Granted => {
                    audit.repaired(index, until, nodes.clock.now());
                    nodes.events.emit(|| Event::Repaired {
                        resources: terms.keys.resources().clone(),
                        node: Arc::clone(nodes.list[index].name()),
                    });
                }
                // Another client has taken the key in the meantime.
                Reply::Denied => nodes.report_gap(token, index),
                _ => {}
            }
        }));
    }
    late.forward_to(Arc::new(move |index, reply| {
        let (nodes, terms, token, audit) = &*lease;
        let Some(nodes) = nodes.upgrade() else { return };
        let is_gap = matches!(reply, Reply::Missing | Reply::HeldByAnother);
        // Too late for a vote, but a wrong clock is reported all the same.
        drop(audit.failure(&nodes, terms, index, reply));
        if is_gap {
            nodes.report_gap(token, index);
        }
    }));
}

/// What is known of the keys of a lease.
#[derive(Debug)]
pub(crate) struct Baselines {
    /// Until when each node has acknowledged to keep them, less the clock drift; `None` where that
    /// is unknown.
    acknowledged: Mutex<PerNode>,
    /// A third of the TTL of the lease.
    third: Duration,
}

type PerNode = SmallVec<[Option<Instant>; USUAL_NODES]>;

impl Baselines {
    pub(crate) fn new(
        acknowledged: impl Iterator<Item = Option<Instant>>,
        validity: Validity,
    ) -> Self {
        Self { acknowledged: Mutex::new(acknowledged.collect()), third: validity.third() }
    }

    fn set(&self, index: usize, acknowledged: Option<Instant>) {
        if let Some(baseline) = lock(&self.acknowledged).get_mut(index) {
            *baseline = acknowledged;
        }
    }

    fn copy(&self) -> PerNode {
        lock(&self.acknowledged).clone()
    }
}

/// The audit of one extend, until its last reply.
#[derive(Debug)]
pub(crate) struct Audit {
    sent: Instant,
    /// When the lease ends that is to be extended.
    old_deadline: Instant,
    baselines: Arc<Baselines>,
    /// The baselines at `sent`. A reply says nothing about what a node has acknowledged later.
    before: PerNode,
}

impl Audit {
    /// Has to be called before the extend is sent. The audit is boxed, since the keeper's task has
    /// room for many extends.
    pub(crate) fn begin(
        baselines: &Arc<Baselines>,
        sent: Instant,
        old_deadline: Instant,
    ) -> Box<Self> {
        let (baselines, before) = (Arc::clone(baselines), baselines.copy());
        Box::new(Self { sent, old_deadline, baselines, before })
    }

    /// Why a reply to the extend does not count; `None` if it does.
    ///
    /// A node whose clock ran ahead has extended its keys all the same, so its next reply is
    /// measured by this extend.
    pub(crate) fn failure(
        &self,
        nodes: &Nodes,
        terms: &Terms,
        index: usize,
        reply: Reply,
    ) -> Option<Failure> {
        let Reply::Kept { found } = reply else {
            self.baselines.set(index, None);
            return Some(reply.into_failure());
        };
        let now = nodes.clock.now();
        let before = self.before.get(index).copied().flatten().filter(|until| *until > now);
        if before.is_none() && self.may_be_set_late(found, now) {
            let why = "the key may have been set too late to count";
            return Some(Failure::with_source(NodeErrorKind::Unclear, why));
        }
        let acknowledged = terms.validity.at_least(found).deadline(self.sent);
        self.baselines.set(index, Some(acknowledged));
        let missing = missing(before?, found, now)?;
        nodes.events.emit(|| Event::ClockAnomaly {
            node: Arc::clone(nodes.list[index].name()),
            resources: terms.keys.resources().clone(),
            missing,
        });
        Some(NodeErrorKind::ClockRanAhead.into())
    }

    /// Whether a key that is not known from before may have been set in the last third of the
    /// lease, by a request that was under way for long.
    ///
    /// Another client may have been granted the lock there just before, and the node may have lost
    /// its data in between. That attempt takes a third of the TTL at most, so it ends before this
    /// lease does, unless this node extends it.
    fn may_be_set_late(&self, found: Duration, now: Instant) -> bool {
        let third = self.baselines.third;
        let is_last_third = saturating_add(now, third) > self.old_deadline;
        is_last_third && saturating_add(now, found) > saturating_add(self.old_deadline, third)
    }

    /// Notes that a node has acknowledged a repair, of a lease that now lasts until `until`.
    pub(crate) fn repaired(&self, index: usize, until: Instant, now: Instant) {
        if saturating_add(now, self.baselines.third) <= until {
            self.baselines.set(index, Some(until));
        }
    }
}

/// How much time a key lacks, beyond drift and rounding: its node had acknowledged to keep it until
/// `acknowledged`, and replied that it had `found` left. The reply was read at `read`.
///
/// The node may have set the key later than the request was sent, and looked at it earlier than the
/// reply was read. Both only leave the key more time, so a node whose clock is right is never
/// accused.
fn missing(acknowledged: Instant, found: Duration, read: Instant) -> Option<Duration> {
    // A key that lasts longer than the platform can count lacks nothing.
    let ends = read.checked_add(found.saturating_add(ROUNDING))?;
    let missing = acknowledged.saturating_duration_since(ends);
    (!missing.is_zero()).then_some(missing)
}

#[cfg(test)]
mod tests;
