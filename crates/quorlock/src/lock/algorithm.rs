//! Runs one round of the Redlock algorithm to acquire a lock.
//!
//! The steps are numbered as in the published algorithm
//! (<https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/>):
//!
//! 1. Read the clock.
//! 2. Try to set the keys on every node. quorlock contacts all nodes concurrently, with a single
//!    request timeout.
//! 3. The lock is acquired if a majority has set the keys in time. quorlock requires the *verdict*
//!    (the outcome of the vote) within a third of the TTL. In a longer round, a node could grant
//!    the lock, lose its data and still be counted (hazard H2 in `docs/internals/how-it-works.md`).
//! 4. Count the validity from step 1, because no key can have been set before then.
//! 5. If the lock was not acquired, roll back by deleting the keys on every node.
//!
//! [`acquire`] performs these steps with the following parts:
//!
//! | Part | Location |
//! |---|---|
//! | Encoding `SET name VALUE NX PX ttl` | `redis_node/protocol/command.rs` |
//! | Counting the majority | `Tally` in `quorum/verdict.rs` |
//! | Subtracting the clock drift from the TTL | `Validity` in `quorum/validity.rs` |
//! | Deleting the keys | [`Undo`] for a failed round, and `release.rs` for a held lock |
//!
//! A *fenced* attempt, which also obtains a fencing token, may need a second request. Each node
//! that grants the lock increases its counter, usually to the client's wall-clock time, and the
//! highest counter becomes the token. If some counters are lower, the second request asks those
//! nodes to raise them to the token. A node does so unless it has granted the lock to another
//! client in the meantime. The next holder's quorum shares a node with the current holder's quorum,
//! so the next token is larger. The proof is in `docs/internals/how-it-works.md`, and `crates/quorlock-model`
//! checks it.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{Failure, NodeError, NodeErrorKind, any_quarantined, rules_out_quorum};
use crate::lock::hold::Acquired;
use crate::quorum::fencing::{Counters, Fencing, FencingToken};
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{Fence, NodeRequest, Reply, Verb};
use crate::quorum::node::WakePolicy;
use crate::quorum::repeat::MissedQuorum;
use crate::quorum::spec::LockSpec;
use crate::quorum::verdict::{NodeSet, Verdict};
use crate::quorum::{Ballot, Broadcast, Nodes, fencing};
use crate::runtime::clock::saturating_add;

/// The reason why an attempt did not acquire the lock.
#[derive(Debug)]
pub(crate) enum AcquireFailure {
    /// Another client holds the lock or is competing for it.
    Denied {
        /// How long the round took, or `None` if it timed out before the replies decided it.
        took: Option<Duration>,
        /// The rollback (step 5) in progress. Its replies reveal whose keys are on each node.
        undo: Option<Broadcast>,
        /// The index of the first node that denied the lock.
        by: Option<usize>,
    },
    /// Too few nodes were able to vote.
    NoQuorum(Vec<NodeError>),
    /// So many nodes have a *foreign key* under the lock's name that no client can acquire the
    /// lock. A foreign key has no expiry, so it is not a lock and waiting for it is pointless.
    ForeignKey(Vec<NodeError>),
    /// A quorum granted the lock, but not within the time that step 3 allows.
    TooLate { took: Duration },
}

/// The shortcuts of an attempt whose caller has just been denied, and can try again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hurry {
    /// How long to wait for the remaining nodes if a quorum has replied but disagrees.
    pub(crate) split_timeout: Duration,
    /// Whether the attempt is a repeated poll of an overloaded handle. A node that denies it gets
    /// no rollback, which would only ask it about the holder, and costs much more than the poll.
    pub(crate) is_poll: bool,
}

/// Sends the acquire request to every node and returns as soon as the replies decide the outcome.
///
/// If the lock is not acquired, or the future is dropped, any keys that were set are deleted in the
/// background. The caller must read `start` (step 1) just before this call, with no await in
/// between.
// This is not an `async fn`, because its future would then store the arguments twice.
pub(crate) fn acquire(
    nodes: &Arc<Nodes>,
    spec: &LockSpec,
    time_limit: Duration,
    hurry: Option<&Hurry>,
    lock_value: Arc<LockValue>,
    start: Instant,
) -> impl Future<Output = Result<Acquired, AcquireFailure>> + Send {
    let latest = spec.validity.verdict_by(start);
    async move {
        let undo = Undo::arm(nodes, spec, &lock_value);
        let needed = spec.fencing.needed(nodes.quorum());
        let fence = fence(nodes, spec);
        let request = NodeRequest { fence, ..spec.request(Verb::Acquire, &lock_value, start) };
        let mut broadcast = nodes.ask(nodes.all(), request, WakePolicy::Decided { needed });
        let ballot = Ballot::needing(needed, nodes);
        let counters = Counters::default();
        let mut round =
            Round { undo, ballot, fence, counters, denied_by: None, denied: NodeSet::EMPTY };
        let end = saturating_add(start, time_limit).min(latest);
        let is_over = match hurry {
            Some(hurry) => {
                let soon = saturating_add(start, hurry.split_timeout).min(end);
                Box::pin(round.is_over_by(soon, &mut broadcast)).await
            }
            None => false,
        };
        if !is_over {
            broadcast.until(end, |index, reply| round.record(index, reply)).await;
        }
        let raising =
            CounterRaise { spec, time_limit, lock_value: &lock_value, counters: &round.counters };
        let mut rounds = 1;
        if let Some(goal) = raising.goal(&round.ballot) {
            // Boxed because the second request is rarely needed.
            Box::pin(raising.certify(goal, &mut broadcast, &mut round.ballot, latest)).await;
            rounds += 1;
        }
        round.conclude(start, end, latest, rounds, hurry.is_some_and(|hurry| hurry.is_poll))
    }
}

/// Returns the instruction to raise the fencing counters, if the lock needs a fencing token.
fn fence(nodes: &Nodes, spec: &LockSpec) -> Option<Fence> {
    matches!(spec.fencing, Fencing::Wanted { .. })
        .then(|| Fence::Count(fencing::proposal(nodes.clock.wall())))
}

/// The state of a round while its replies are arriving.
struct Round<'a> {
    undo: Undo<'a>,
    ballot: Ballot,
    fence: Option<Fence>,
    counters: Counters,
    /// The first node that denied the request, and all that have.
    denied_by: Option<usize>,
    denied: NodeSet,
}

impl Round<'_> {
    /// Counts one node's reply. Returns `Break` once the replies so far decide the round.
    fn record(&mut self, index: usize, reply: Reply) -> ControlFlow<Verdict> {
        let failure = match reply {
            Reply::Granted if self.fence.is_none() => None,
            Reply::Counted(counter) if self.fence.is_some() => {
                self.counters.note(index, counter);
                None
            }
            Reply::Denied | Reply::HeldBack { .. } => {
                self.denied_by.get_or_insert(index);
                self.denied = self.denied.with(index);
                // If the lock is acquired without this node, a repair sets the key there later.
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

    /// Counts the replies until `soon`. Returns whether they decide the round, or would make it a
    /// denial if no more arrived.
    async fn is_over_by(&mut self, soon: Instant, broadcast: &mut Broadcast) -> bool {
        broadcast.until(soon, |index, reply| self.record(index, reply)).await;
        let mut closed = self.ballot.tally;
        closed.close();
        self.ballot.tally.verdict() != Verdict::Pending || closed.verdict() == Verdict::Denied
    }

    /// Performs steps 3 to 5. `time_limit_end` is when the request timeout expires, and `latest` is
    /// the end of the time that step 3 allows for the whole round.
    fn conclude(
        mut self,
        start: Instant,
        time_limit_end: Instant,
        latest: Instant,
        rounds: usize,
        is_poll: bool,
    ) -> Result<Acquired, AcquireFailure> {
        let is_decided = self.ballot.tally.verdict() != Verdict::Pending;
        let verdict = self.ballot.close();
        let nodes = self.undo.nodes;
        let lock_value = self.undo.lock_value;
        // Read the clock again, because this process may have been paused since the last reply.
        let at = nodes.clock.now();
        let took = at.saturating_duration_since(start);
        debug_assert!(!lock_value.is_retired(), "the lock value was retired before the rollback");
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
            Verdict::Denied if is_poll => {
                // Dropping `undo` rolls back the attempt on the other nodes.
                for index in (0..nodes.len()).filter(|index| self.denied.contains(*index)) {
                    self.undo.exclude(index);
                }
                let took = is_decided.then_some(took);
                Err(AcquireFailure::Denied { took, undo: None, by: self.denied_by })
            }
            Verdict::Denied => Err(AcquireFailure::Denied {
                took: is_decided.then_some(took),
                undo: Some(self.undo.send()),
                by: self.denied_by,
            }),
            _ => Err(AcquireFailure::NoQuorum(self.ballot.errors(nodes, time_limit_end))),
        }
    }
}

/// Rolls back an attempt (step 5) by deleting the keys on every node that may have set them.
///
/// This is created before the first request is sent and also runs on drop, so an attempt that is
/// canceled at any await point leaves no keys behind (G4 in `docs/guarantees.md`).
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

    /// Skips a node that is known not to have run the request.
    fn exclude(&mut self, index: usize) {
        self.touched = self.touched.without(index);
    }

    /// Cancels the rollback, and returns the nodes that may hold the keys.
    fn disarm(mut self) -> NodeSet {
        std::mem::replace(&mut self.touched, NodeSet::EMPTY)
    }

    /// Queues the delete request for each node. The lock value is first *retired*: from then on, no
    /// request that could store this value in a key is sent.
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
            // The requests are only queued so far, and the caller may block this thread next. Make
            // sure that this does not stall the task that sends them.
            self.nodes.spawner.let_run();
        }
    }
}

impl AcquireFailure {
    /// The initial state of a call that has not sent a request yet because other calls on its
    /// handle were already waiting.
    pub(crate) const UNKNOWN_HOLDER: Self = Self::Denied { took: None, undo: None, by: None };

    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Self::Denied { .. })
    }

    /// Returns `true` for a denial that the replies decided, and for [`Self::UNKNOWN_HOLDER`].
    pub(crate) fn is_prompt_denial(&self) -> bool {
        matches!(self, Self::Denied { took: Some(_), .. } | Self::Denied { by: None, .. })
    }

    /// Returns `true` if there was no quorum and at least one node was in quarantine.
    pub(crate) fn involves_quarantine(&self) -> bool {
        matches!(self, Self::NoQuorum(failures) if any_quarantined(failures))
    }

    /// Returns `true` if there was no quorum and at least one node was not connected.
    pub(crate) fn involves_disconnect(&self) -> bool {
        matches!(self, Self::NoQuorum(failures) if failures.iter().any(is_connection_error))
    }

    /// Returns the nodes that may grant the lock once connections are restored. Only nodes that
    /// failed with something other than a connection error are left out.
    pub(crate) fn granted_or_disconnected(&self, nodes: &Nodes) -> NodeSet {
        let Self::NoQuorum(failures) = self else { return nodes.all() };
        let others = failures.iter().filter(|failure| !is_connection_error(failure));
        let index = |failure: &NodeError| {
            nodes.list.iter().position(|node| **node.name() == *failure.node())
        };
        others.filter_map(index).fold(nodes.all(), NodeSet::without)
    }

    /// Returns `true` if so many nodes failed permanently that fewer than `needed` remain.
    pub(crate) fn is_final(&self, needed: usize, nodes: &Nodes) -> bool {
        matches!(self, Self::NoQuorum(failures) if rules_out_quorum(failures, needed, nodes.len()))
    }
}

impl MissedQuorum for AcquireFailure {
    fn node_failures(&self) -> &[NodeError] {
        match self {
            Self::NoQuorum(failures) => failures,
            _ => &[],
        }
    }
}

fn is_connection_error(failure: &NodeError) -> bool {
    matches!(failure.kind(), NodeErrorKind::Down | NodeErrorKind::Disconnected)
}

/// The second request of a fenced attempt, which raises lower counters to the fencing token.
pub(crate) struct CounterRaise<'a> {
    pub(crate) spec: &'a LockSpec,
    /// The request timeout, which starts again for the second request.
    pub(crate) time_limit: Duration,
    pub(crate) lock_value: &'a Arc<LockValue>,
    pub(crate) counters: &'a Counters,
}

impl CounterRaise<'_> {
    /// Returns the fencing token if a second request is needed, that is, if enough nodes granted
    /// the lock but some of their counters are below the token.
    pub(crate) fn goal(&self, ballot: &Ballot) -> Option<FencingToken> {
        let highest = self.counters.highest()?;
        let is_below = self.counters.below(highest).next().is_some();
        (is_below && ballot.tally.verdict() == Verdict::Won).then_some(highest)
    }

    /// Raises the lower counters to `highest`, and waits until the outcome is decided, the request
    /// timeout expires or `latest` is reached.
    ///
    /// A node whose grant arrives during this wait also counts, unless its counter is above the
    /// token. Such a node may have granted the lock to a later holder.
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
            ballot.withdraw_grant(index);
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
