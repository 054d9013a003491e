//! Renews a held lock (a *lease*), and restores the lock's keys on nodes that have lost them.
//!
//! A renewal asks every node to extend the keys, and the deadline moves only if a quorum does so in
//! time. The *audit* (`audit.rs`) discards a node's vote if its keys expire too early or may have
//! been set too late. There are three entry points, each of which runs one [`extend_round`]:
//! `extend` for a guard, `extend_on_quorum` for a resumed lease, and `extend_and_repair` for the
//! renewal task.
//!
//! A *gap* is a node that does not have the keys although a quorum does. Gaps are recorded in the
//! [`LockValue`], and cause the renewal task to renew the lease early. Once that renewal has
//! confirmed the quorum, a *repair* sets the keys on the node again. No caller waits for a repair:
//! a callback handles its replies, on the task that reads from the connections.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::error::{Error, LostReason, NodeError};
use crate::lock::hold::audit::{Audit, Baselines, Judgment};
use crate::lock::hold::{HeldLease, no_quorum};
use crate::observe::Event;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{Reply, Verb};
use crate::quorum::node::{Urgency, WakePolicy};
use crate::quorum::spec::{LockSpec, Validity};
use crate::quorum::verdict::{NodeSet, Verdict};
use crate::quorum::{Ballot, Broadcast, Nodes};
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// The delay between finding a gap and renewing the lease to repair it. The delay doubles after
/// each failed repair. Most gaps exist because another client's release has not reached the node
/// yet, and that release usually arrives within this time.
const FIRST_RETRY: Duration = Duration::from_millis(5);

/// The bounds on the reconnect interval while renewals are failing. Within them, the interval is a
/// hundredth of the TTL.
const RECONNECT_INTERVAL: [Duration; 2] = [Duration::from_millis(10), Duration::from_secs(1)];

impl HeldLease {
    /// Renews the lease on behalf of its guard. Does nothing if the deadline has already reached
    /// the limit on how long the lock may be held (`max_hold`).
    ///
    /// # Errors
    ///
    /// Returns `Lost` if the lease has ended, `NoQuorum` if too few nodes extended the keys, and
    /// `TooLate` if the round took too long. After the last two, the lease remains valid until its
    /// old deadline.
    pub(crate) async fn extend(&self, validity: Validity) -> Result<(), Error> {
        if self.life.is_at_hold_end() && self.life.is_valid() {
            return Ok(());
        }
        self.extend_on_quorum(validity).await
    }

    /// Like [`extend`](Self::extend), but always contacts the nodes, so success proves that a
    /// quorum holds the lease.
    pub(crate) async fn extend_on_quorum(&self, validity: Validity) -> Result<(), Error> {
        self.run_round(validity, NodeSet::EMPTY).await
    }

    /// Renews the lease on behalf of the renewal task, and repairs its known gaps.
    ///
    /// A lock that was requested `without_auto_renew` is repaired too, but only in the first third
    /// of its TTL, and its deadline does not move.
    pub(crate) async fn extend_and_repair(&self) -> Result<(), Error> {
        let validity = self.spec.validity;
        let validity = if self.is_repair_only() { validity.zero() } else { validity };
        let gaps = self.lock_value.take_gaps();
        if gaps.is_empty() {
            self.failed_repairs.store(0, Ordering::Relaxed);
            return self.extend(validity).await;
        }
        self.failed_repairs.fetch_add(1, Ordering::Relaxed);
        self.run_round(validity, gaps).await
    }

    /// Runs one renewal round and applies its outcome to the lease.
    async fn run_round(&self, validity: Validity, gaps: NodeSet) -> Result<(), Error> {
        let now = self.now();
        let old_deadline = match self.life.held_until() {
            Some(until) if now < until => until,
            _ => return Err(self.life.lost_error()),
        };
        // Even a short renewal must last until the old deadline, because repairs use the same TTL.
        let validity = validity.covering(old_deadline.saturating_duration_since(now));
        let spec = LockSpec { validity, hold_at_least: self.free_in(), ..self.spec.clone() };
        self.note_key_ttl(spec.key_ttl());
        let Self { nodes, lock_value, baselines, life, .. } = self;
        let latest = self.spec.validity.verdict_by(now);
        match extend_round(nodes, &spec, lock_value, baselines, now, old_deadline, gaps).await {
            Ok(_) if life.is_valid() && self.now() >= latest => {
                self.report_failure(&[]);
                Err(Error::TooLate {
                    resources: life.resources().clone(),
                    took: self.now().saturating_duration_since(now),
                    validity: self.spec.validity.length(),
                })
            }
            Ok(mut extended) if life.move_deadline(extended.until) => {
                if validity.ttl() <= self.spec.validity.third() * 2 {
                    // Do not repair with a TTL this short. The node may have granted the lock to
                    // another client and then lost its data, and that client may still be waiting
                    // for our keys on the other nodes to expire. A key that is set late must
                    // therefore not count as a vote. The next renewal recognizes such a key by its
                    // long remaining time (`audit.rs`), so it would wrongly count a short-lived
                    // one.
                    extended.missing = NodeSet::EMPTY;
                }
                if !extended.missing.is_empty() {
                    let mut footprint = lock(&self.footprint);
                    footprint.touched = footprint.touched.union(extended.missing);
                }
                repair(nodes, &spec, lock_value, extended);
                nodes.events.emit(|| Event::Extended {
                    resources: life.resources().clone(),
                    valid_for: life.valid_for(),
                });
                Ok(())
            }
            Ok(_) => Err(life.lost_error()),
            Err(ExtendFailure::MajorityGone(failures)) => {
                // Do not report a failed renewal after the loss has been reported.
                if life.is_valid() {
                    self.report_failure(&failures);
                }
                life.lose(LostReason::MajorityGone);
                Err(life.lost_error())
            }
            Err(ExtendFailure::NoQuorum(_)) if !life.is_valid() => Err(life.lost_error()),
            Err(ExtendFailure::NoQuorum(failures)) => {
                self.reconnect_before(old_deadline);
                self.report_failure(&failures);
                Err(no_quorum(nodes, &self.spec, failures))
            }
        }
    }

    /// Asks the nodes to reconnect quickly enough for a renewal before `deadline`.
    fn reconnect_before(&self, deadline: Instant) {
        let [shortest, longest] = RECONNECT_INTERVAL;
        let interval = (self.spec.validity.ttl() / 100).clamp(shortest, longest);
        self.nodes.list.iter().for_each(|node| node.urge(Urgency { interval, until: deadline }));
    }

    fn report_failure(&self, failures: &[NodeError]) {
        self.nodes.events.emit(|| Event::ExtendFailed {
            resources: self.life.resources().clone(),
            valid_for: self.life.valid_for(),
            failures: failures.to_vec(),
        });
    }

    /// Returns when the renewal task should renew the lease to repair its gaps, or `None` if there
    /// are no gaps.
    pub(crate) fn repair_at(&self, now: Instant) -> Option<Instant> {
        self.lock_value.has_gaps().then(|| {
            let failed = self.failed_repairs.load(Ordering::Relaxed);
            saturating_add(now, FIRST_RETRY.saturating_mul(1 << failed.min(20)))
        })
    }
}

/// The reason why a renewal round failed.
#[derive(Debug)]
pub(crate) enum ExtendFailure {
    /// So many nodes lack the keys that the rest cannot form a quorum. The lease is lost.
    MajorityGone(Vec<NodeError>),
    /// Too few nodes confirmed the keys. The lease remains valid until its old deadline.
    NoQuorum(Vec<NodeError>),
}

/// Asks every node to extend the keys, and waits for the verdict.
///
/// The wait ends at `old_deadline` at the latest. Another client may hold the lock after that, so a
/// later reply must not revive the lease (G6 in `docs/guarantees.md`). The new deadline counts from
/// `start`, which the caller must read before this call.
///
/// `gaps` is the set of nodes that are known to lack the keys. The round waits for their replies
/// even after the verdict, because a node is repaired only if it replies before this function
/// returns.
pub(crate) async fn extend_round(
    nodes: &Arc<Nodes>,
    spec: &LockSpec,
    lock_value: &Arc<LockValue>,
    baselines: &Arc<Baselines>,
    start: Instant,
    old_deadline: Instant,
    gaps: NodeSet,
) -> Result<Extended, ExtendFailure> {
    let audit = Audit::begin(nodes, lock_value, baselines, start, old_deadline);
    let wake = WakePolicy::Decided { needed: nodes.quorum() };
    let mut replies = nodes.ask(nodes.all(), spec.request(Verb::Extend, lock_value, start), wake);
    let ballot = Ballot::new(nodes);
    let missing = NodeSet::EMPTY;
    let unchecked = NodeSet::EMPTY;
    let mut votes = Votes { nodes, spec, audit: &audit, ballot, gaps, missing, unchecked };
    let left = old_deadline.saturating_duration_since(start);
    // A round that also waits for gaps must leave enough time for another round.
    let left = if gaps.is_empty() { left } else { left / 2 };
    let end = saturating_add(start, spec.time_limit.min(left));
    loop {
        replies.until(end, |index, reply| votes.record(lock_value, index, reply)).await;
        // The check is boxed because it is rare.
        if !votes.needs_check() || Box::pin(votes.check(end)).await == Verdict::Won {
            break;
        }
    }
    let Votes { mut ballot, missing, .. } = votes;
    match ballot.close() {
        Verdict::Won => {
            let until = spec.validity.deadline(start);
            Ok(Extended { until, missing, late: replies, audit })
        }
        _ if ballot.tally.is_definitely_denied() => {
            Err(ExtendFailure::MajorityGone(ballot.errors(nodes, end)))
        }
        _ => Err(ExtendFailure::NoQuorum(ballot.errors(nodes, end))),
    }
}

/// The votes of one renewal while its replies are arriving.
struct Votes<'a> {
    nodes: &'a Nodes,
    spec: &'a LockSpec,
    audit: &'a Audit,
    ballot: Ballot,
    /// The nodes whose replies are awaited even after the round is won.
    gaps: NodeSet,
    /// The nodes that have lost the keys.
    missing: NodeSet,
    /// The nodes whose replies count only if they have not lost their data.
    unchecked: NodeSet,
}

impl Votes<'_> {
    /// Counts a reply. Returns `Break` when there is no reason to wait for more.
    fn record(
        &mut self,
        lock_value: &LockValue,
        index: usize,
        reply: Reply,
    ) -> ControlFlow<Verdict> {
        match reply {
            // The node is repaired as soon as the renewal has succeeded.
            Reply::Missing => self.missing = self.missing.with(index),
            // The other client's key must disappear first, so leave the repair to a later renewal.
            Reply::HeldByAnother => lock_value.note_gap(index),
            _ => {}
        }
        match self.audit.judge(self.nodes, self.spec, index, reply) {
            Judgment::Counts => _ = self.ballot.record(index, None),
            Judgment::Fails(failure) => _ = self.ballot.record(index, Some(failure)),
            Judgment::NeedsCheck => self.unchecked = self.unchecked.with(index),
        }
        let Ballot { tally, awaited, .. } = &self.ballot;
        match tally.verdict() {
            Verdict::Won if awaited.intersection(self.gaps).is_empty() => {
                ControlFlow::Break(Verdict::Won)
            }
            // Checking these nodes may win the round without the remaining replies.
            Verdict::Pending if tally.granted() + self.unchecked.len() >= tally.needed() => {
                ControlFlow::Break(Verdict::Won)
            }
            // Even if the round can no longer be won, keep waiting until the replies prove that the
            // lease is lost.
            verdict if tally.is_definitely_denied() => ControlFlow::Break(verdict),
            _ => ControlFlow::Continue(()),
        }
    }

    fn needs_check(&self) -> bool {
        !self.unchecked.is_empty() && self.ballot.tally.verdict() == Verdict::Pending
    }

    /// Asks the unchecked nodes whether they have kept their data, and counts their votes until the
    /// round is decided or `end` has passed.
    async fn check(&mut self, end: Instant) -> Verdict {
        let nodes = self.nodes;
        let unchecked = std::mem::replace(&mut self.unchecked, NodeSet::EMPTY);
        let check = async |index: usize| (index, nodes.list[index].has_kept_its_data().await);
        let checks = (0..nodes.len()).filter(|index| unchecked.contains(*index)).map(check);
        let mut checks: FuturesUnordered<_> = checks.collect();
        let mut timer = nodes.clock.sleep_until(end);
        loop {
            let checked = tokio::select! {
                biased;
                checked = checks.next() => checked,
                () = &mut timer => None,
            };
            let Some((index, has_data)) = checked else { break };
            let failure = self.audit.checked(self.spec, index, has_data);
            if self.ballot.record(index, failure).is_break() {
                break;
            }
        }
        self.ballot.tally.verdict()
    }
}

/// A renewal that a quorum has granted. It takes effect only if the lease is still valid.
#[derive(Debug)]
pub(crate) struct Extended {
    /// The new deadline.
    pub(crate) until: Instant,
    /// The nodes that reported during the round that they have lost the keys.
    pub(crate) missing: NodeSet,
    /// The replies that are still outstanding.
    pub(crate) late: Broadcast,
    pub(crate) audit: Box<Audit>,
}

/// Sets the keys again on the nodes that have lost them, and records any gaps that the outstanding
/// replies reveal.
///
/// A repair requires a renewal that a quorum has just granted, and never counts as a vote. It
/// therefore cannot bring back a lease that has lost its majority (G6 in `docs/guarantees.md`). For
/// the same reason, a node that replies late is left for the next renewal, because the majority may
/// be gone by the time its reply arrives.
pub(crate) fn repair(
    nodes: &Arc<Nodes>,
    spec: &LockSpec,
    lock_value: &Arc<LockValue>,
    extended: Extended,
) {
    let Extended { missing, late, audit, until } = extended;
    if missing.is_empty() && late.is_done() {
        return;
    }
    // The callbacks below hold `nodes` weakly. The nodes own the requests, which own the callbacks,
    // so a strong reference would form a cycle. If the nodes have been dropped, so has the lease.
    let lease = Arc::new((Arc::downgrade(nodes), spec.clone(), Arc::clone(lock_value), audit));
    if !missing.is_empty() {
        let request = spec.request(Verb::Repair, lock_value, nodes.clock.now());
        let lease = Arc::clone(&lease);
        let replies = nodes.ask(missing, request, WakePolicy::Each);
        replies.forward_to(Arc::new(move |index, reply| {
            let (nodes, spec, lock_value, audit) = &*lease;
            let Some(nodes) = nodes.upgrade() else { return };
            match reply {
                Reply::Granted => {
                    audit.repaired(index, until, nodes.clock.now());
                    nodes.events.emit(|| Event::Repaired {
                        resources: spec.keys.resources().clone(),
                        node: Arc::clone(nodes.list[index].name()),
                    });
                }
                // Another client has taken the key in the meantime.
                Reply::Denied => nodes.report_gap(lock_value, index),
                _ => {}
            }
        }));
    }
    late.forward_to(Arc::new(move |index, reply| {
        let (nodes, spec, lock_value, audit) = &*lease;
        let Some(nodes) = nodes.upgrade() else { return };
        let is_gap = matches!(reply, Reply::Missing | Reply::HeldByAnother);
        // The reply is too late to count as a vote, but it can still reveal a clock anomaly.
        drop(audit.judge(&nodes, spec, index, reply));
        if is_gap {
            nodes.report_gap(lock_value, index);
        }
    }));
}

#[cfg(test)]
mod tests;
