//! The published algorithm for one attempt, with its step numbers
//! (<https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/>):
//!
//! 1. read the clock
//! 2. try to set the keys on every node: here at the same time, with one time limit
//! 3. the lock is acquired if a majority has set them in time: here within a third of the TTL
//! 4. the validity counts from step 1
//! 5. otherwise delete the keys on every node
//!
//! An attempt with fencing may need a second request. The highest counter among the nodes is the
//! fencing token. Where nodes have counted this holder lower, they raise their counters to it,
//! unless another client has been counted since. So the next holder, whose quorum shares a node
//! with this one, gets a larger token (the proof is in `how-it-works.md`, the model in
//! `crates/quorlock-model`).

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{Failure, NodeError, NodeErrorKind, is_for_quarantine, leave_no_quorum};
use crate::hold::Acquired;
use crate::quorum::fencing::{Counters, Fencing, FencingToken};
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{Fence, NodeRequest, Reply, Verb};
use crate::quorum::node::WakePolicy;
use crate::quorum::spec::LockSpec;
use crate::quorum::verdict::{NodeSet, Verdict};
use crate::quorum::{Ballot, Broadcast, Nodes, fencing};
use crate::runtime::clock::saturating_add;

/// Why an attempt did not acquire the lock.
#[derive(Debug)]
pub(crate) enum AcquireFailure {
    /// Another client holds the lock, or competes for it.
    Denied {
        /// How long the replies took, if they decided it and not the time limit.
        took: Option<Duration>,
        /// The deletion of the keys (step 5), under way: its replies say what is there instead of
        /// the lock.
        undo: Option<Broadcast>,
        /// For how long no new reader is let in, where a reader was denied for that.
        held_back: Option<Duration>,
        /// The node that denied it first.
        by: Option<usize>,
    },
    NoQuorum(Vec<NodeError>),
    /// So many nodes hold a key without expiry that no client can acquire the lock.
    ForeignKey(Vec<NodeError>),
    /// A quorum granted the lock, and the verdict came too late to count.
    TooLate {
        took: Duration,
    },
}

/// Sends one request to every node and returns as soon as the replies decide. Unless the lock is
/// acquired, what was set is deleted in the background, also when the future is dropped.
///
/// `start` (step 1) is read before this is called, with no await in between.
// Not an `async fn`, whose future would hold its arguments twice.
pub(crate) fn acquire(
    nodes: &Arc<Nodes>,
    spec: &LockSpec,
    time_limit: Duration,
    lock_value: Arc<LockValue>,
    start: Instant,
) -> impl Future<Output = Result<Acquired, AcquireFailure>> + Send {
    let latest = spec.validity.verdict_by(start);
    async move {
        let undo = Undo::arm(nodes, spec, &lock_value);
        let needed = spec.fencing.needed(nodes.quorum());
        let fence = fence(nodes, spec);
        let request =
            NodeRequest { fence, time_limit, ..spec.request(Verb::Acquire, &lock_value, start) };
        let mut broadcast = nodes.ask(nodes.all(), request, WakePolicy::Decided { needed });
        let (ballot, counters) = (Ballot::needing(needed, nodes), Counters::default());
        let mut attempt =
            Attempt { undo, ballot, fence, counters, denied_by: None, held_back: None };
        let end = saturating_add(start, time_limit).min(latest);
        broadcast.until(end, |index, reply| attempt.record(index, reply)).await;
        let raising =
            CounterRaise { spec, time_limit, lock_value: &lock_value, counters: &attempt.counters };
        let mut rounds = 1;
        if let Some(goal) = raising.goal(&attempt.ballot) {
            // Boxed, since it is rare.
            Box::pin(raising.certify(goal, &mut broadcast, &mut attempt.ballot, latest)).await;
            rounds += 1;
        }
        attempt.conclude(start, end, latest, rounds)
    }
}

/// The fence counter that the request asks for, if the lock is to have a fencing token.
fn fence(nodes: &Nodes, spec: &LockSpec) -> Option<Fence> {
    matches!(spec.fencing, Fencing::Wanted { .. })
        .then(|| Fence::Count(fencing::proposal(nodes.clock.wall())))
}

/// One attempt while its replies arrive.
struct Attempt<'a> {
    undo: Undo<'a>,
    ballot: Ballot,
    fence: Option<Fence>,
    counters: Counters,
    denied_by: Option<usize>,
    held_back: Option<Duration>,
}

impl Attempt<'_> {
    fn record(&mut self, index: usize, reply: Reply) -> ControlFlow<Verdict> {
        let failure = match reply {
            Reply::Granted if self.fence.is_none() => None,
            Reply::Counted(counter) if self.fence.is_some() => {
                self.counters.note(index, counter);
                None
            }
            Reply::Denied | Reply::HeldBack { .. } => {
                if let Reply::HeldBack { left } = reply {
                    self.held_back = self.held_back.max(Some(left));
                }
                self.denied_by.get_or_insert(index);
                // If the lock is acquired without this node, the keeper sets the key there later.
                self.undo.lock_value.note_gap(index);
                Some(reply.into_failure())
            }
            other => Some(other.into_failure()),
        };
        if failure.as_ref().is_some_and(Failure::is_not_applied) {
            self.undo.exclude(index);
        }
        self.ballot.record(index, failure)
    }

    /// Steps 3 to 5. `time_limit_end` is the deadline of the replies, `latest` that of the verdict.
    fn conclude(
        mut self,
        start: Instant,
        time_limit_end: Instant,
        latest: Instant,
        rounds: usize,
    ) -> Result<Acquired, AcquireFailure> {
        let is_decided = self.ballot.tally.verdict() != Verdict::Pending;
        let verdict = self.ballot.close();
        let (nodes, lock_value) = (self.undo.nodes, self.undo.lock_value);
        // Read again after the majority: this process may have stood still since the last reply.
        let at = nodes.clock.now();
        let took = at.saturating_duration_since(start);
        debug_assert!(!lock_value.is_retired(), "only the undo deletes the keys of an attempt");
        debug_assert!(verdict != Verdict::Won || self.ballot.tally.granted() >= nodes.quorum());
        match verdict {
            Verdict::Won if at < latest => Ok(Acquired {
                lock_value: Arc::clone(lock_value),
                at,
                until: self.undo.spec.validity.deadline(start),
                touched: self.undo.disarm(),
                granted: self.ballot.granted,
                took,
                votes: self.ballot.tally.granted(),
                margin: self.ballot.margin(nodes),
                fencing: self.counters.highest(),
                rounds,
            }),
            Verdict::Won => Err(AcquireFailure::TooLate { took }),
            Verdict::Denied => Err(AcquireFailure::Denied {
                took: is_decided.then_some(took),
                undo: Some(self.undo.send()),
                held_back: self.held_back,
                by: self.denied_by,
            }),
            _ => Err(AcquireFailure::NoQuorum(self.ballot.errors(nodes, time_limit_end))),
        }
    }
}

/// Step 5: deletes the keys on every node that has or may have set them. Armed before the first
/// request is sent, so that an attempt that is dropped at any await leaves nothing behind.
struct Undo<'a> {
    nodes: &'a Arc<Nodes>,
    spec: &'a LockSpec,
    lock_value: &'a Arc<LockValue>,
    touched: NodeSet,
}

impl<'a> Undo<'a> {
    fn arm(nodes: &'a Arc<Nodes>, spec: &'a LockSpec, lock_value: &'a Arc<LockValue>) -> Self {
        Self { nodes, spec, lock_value, touched: nodes.all() }
    }

    /// This node has certainly set nothing.
    fn exclude(&mut self, index: usize) {
        self.touched = self.touched.without(index);
    }

    /// Deletes nothing. Returns the nodes that hold the keys or may hold them.
    fn disarm(mut self) -> NodeSet {
        std::mem::replace(&mut self.touched, NodeSet::EMPTY)
    }

    /// Retires the token, so that no key is set to it any more, and puts the request to delete onto
    /// the queue of each node.
    fn send(&mut self) -> Broadcast {
        let touched = std::mem::replace(&mut self.touched, NodeSet::EMPTY);
        self.lock_value.retire();
        let request = self.spec.request(Verb::Undo, self.lock_value, self.nodes.clock.now());
        self.nodes.ask(touched, request, WakePolicy::Each)
    }
}

impl Drop for Undo<'_> {
    fn drop(&mut self) {
        if !self.touched.is_empty() {
            drop(self.send());
            // The thread may block next, and the requests are still on the queues.
            self.nodes.spawner.let_run();
        }
    }
}

impl AcquireFailure {
    /// The state of a call that has sent no request yet, since other calls of its handle were
    /// waiting.
    pub(crate) const UNKNOWN_HOLDER: Self =
        Self::Denied { took: None, undo: None, held_back: None, by: None };

    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Self::Denied { .. })
    }

    /// Whether nodes in quarantine are among those that did not grant the lock.
    pub(crate) fn is_for_quarantine(&self) -> bool {
        matches!(self, Self::NoQuorum(failures) if is_for_quarantine(failures))
    }

    /// Whether nodes without a connection are among those that did not grant the lock.
    pub(crate) fn is_for_connections(&self) -> bool {
        matches!(self, Self::NoQuorum(failures) if failures.iter().any(is_for_connection))
    }

    /// The nodes that have granted the lock, or had no connection.
    pub(crate) fn granted_or_disconnected(&self, nodes: &Nodes) -> NodeSet {
        let Self::NoQuorum(failures) = self else { return nodes.all() };
        let others = failures.iter().filter(|failure| !is_for_connection(failure));
        let index = |failure: &NodeError| {
            nodes.list.iter().position(|node| **node.name() == *failure.node())
        };
        others.filter_map(index).fold(nodes.all(), NodeSet::without)
    }

    /// Whether the nodes that will refuse every time leave fewer than are needed.
    pub(crate) fn is_final(&self, needed: usize, nodes: &Nodes) -> bool {
        matches!(self, Self::NoQuorum(failures) if leave_no_quorum(failures, needed, nodes.len()))
    }

    /// Whether the failure of the attempt before this one is the better reason to report: this one
    /// had less than its time limit, and has found out nothing new. `is_untried`: there was no
    /// attempt before, since other calls were waiting.
    pub(crate) fn is_less_informative(&self, is_untried: bool) -> bool {
        let Self::NoQuorum(failures) = self else { return false };
        let is_expected = |failure: &NodeError| {
            matches!(failure.kind(), NodeErrorKind::NoAnswer | NodeErrorKind::HeldByAnother)
        };
        !is_untried || failures.iter().all(is_expected)
    }
}

fn is_for_connection(failure: &NodeError) -> bool {
    matches!(failure.kind(), NodeErrorKind::Down | NodeErrorKind::Disconnected)
}

/// The counters of one attempt, and what the second request needs.
pub(crate) struct CounterRaise<'a> {
    pub(crate) spec: &'a LockSpec,
    /// Of the second request as well.
    pub(crate) time_limit: Duration,
    pub(crate) lock_value: &'a Arc<LockValue>,
    pub(crate) counters: &'a Counters,
}

impl CounterRaise<'_> {
    /// The fencing token, if a quorum has granted the lock and some of its counters are lower.
    pub(crate) fn goal(&self, ballot: &Ballot) -> Option<FencingToken> {
        let highest = self.counters.highest()?;
        let is_below = self.counters.below(highest).next().is_some();
        (is_below && ballot.tally.verdict() == Verdict::Won).then_some(highest)
    }

    /// Lets the nodes with lower counters raise them, until enough counters equal the token or the
    /// time limit is over, and no longer than until `latest`.
    ///
    /// Grants of the first request that arrive late count as well. A node with a higher counter
    /// does not: it may have granted the lock to a later holder.
    pub(crate) async fn certify(
        self,
        highest: FencingToken,
        broadcast: &mut Broadcast,
        ballot: &mut Ballot,
        latest: Instant,
    ) {
        let clock = broadcast.clock();
        let now = clock.now();
        for (index, counter) in self.counters.below(highest) {
            ballot.take_back_grant(index);
            broadcast.ask_one(index, self.raise(counter, highest, now));
        }
        let end = saturating_add(now, self.time_limit).min(latest);
        let mut timer = clock.sleep_until(end);
        loop {
            let reply = tokio::select! {
                biased;
                reply = broadcast.next() => reply,
                () = &mut timer => None,
            };
            let Some((index, reply)) = reply else { return };
            let failure = match reply {
                Reply::Counted(counter) if counter < highest.get() => {
                    broadcast.ask_one(index, self.raise(counter, highest, clock.now()));
                    continue;
                }
                Reply::Counted(counter) if counter == highest.get() => None,
                Reply::Counted(_) => Some(NodeErrorKind::HeldByAnother.into()),
                Reply::Granted => None,
                other => Some(other.into_failure()),
            };
            if ballot.record(index, failure).is_break() {
                return;
            }
        }
    }

    fn raise(&self, granted: u64, to: FencingToken, now: Instant) -> NodeRequest {
        let fence = Some(Fence::Raise { granted, to: to.get() });
        let request = self.spec.request(Verb::Certify, self.lock_value, now);
        NodeRequest { fence, time_limit: self.time_limit, ..request }
    }
}

#[cfg(test)]
mod tests;
