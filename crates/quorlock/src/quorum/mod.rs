//! Sends one request to all nodes at once, and counts their replies as votes.
//!
//! Every round, whether it acquires, extends or releases, has the same three steps:
//!
//! 1. [`Nodes::ask`] queues the request for each node, and returns a [`Broadcast`].
//! 2. [`Broadcast::until`] passes each reply to a closure of the round, in the order of arrival. In
//!    between, replies wait in an [`Inbox`], which wakes the task only when they may decide.
//! 3. The closure records the reply in a [`Ballot`], and ends the wait once that has a [`Verdict`].

pub(crate) mod completion;
pub(crate) mod fencing;
pub(crate) mod lock_value;
pub(crate) mod membership;
pub(crate) mod message;
pub(crate) mod node;
pub(crate) mod spec;
pub(crate) mod verdict;

use std::future::poll_fn;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use self::lock_value::LockValue;
use self::message::{NodeRequest, Reply};
use self::node::{FIRST_CONNECTIONS, Inbox, Node, OnGap, OnReply, ReplyTo, WakePolicy};
use self::verdict::{NodeSet, Tally, Verdict, Vote, quorum};
use crate::error::{Failure, NodeError, NodeErrorKind, describe_pause, pause};
use crate::holders::Reports;
use crate::observe::EventSink;
use crate::resources::Name;
use crate::runtime::clock::{Clock, Spawner, saturating_add};
use crate::runtime::event_loop::WriteCoalescer;

/// All configured nodes, with what every round needs.
#[derive(Debug)]
pub(crate) struct Nodes {
    pub(crate) list: Vec<Box<dyn Node>>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) spawner: Arc<dyn Spawner>,
    pub(crate) events: EventSink,
    /// Shared with the task that serves the connections.
    pub(crate) coalescer: WriteCoalescer,
    pub(crate) names: Arc<[Arc<str>]>,
    /// Has the keeper repair a lease on the nodes that do not hold it.
    pub(crate) on_gap: Option<OnGap>,
}

impl Nodes {
    pub(crate) fn new(
        list: Vec<Box<dyn Node>>,
        clock: Arc<dyn Clock>,
        spawner: Arc<dyn Spawner>,
        events: EventSink,
        coalescer: WriteCoalescer,
    ) -> Self {
        let names = list.iter().map(|node| Arc::clone(node.name())).collect();
        Self { list, clock, spawner, events, coalescer, names, on_gap: None }
    }

    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn quorum(&self) -> usize {
        quorum(self.list.len())
    }

    pub(crate) fn all(&self) -> NodeSet {
        NodeSet::first(self.list.len())
    }

    /// Reports that a node does not hold the lease of `lock_value` while a quorum does.
    pub(crate) fn report_gap(&self, lock_value: &LockValue, index: usize) {
        lock_value.note_gap(index);
        if let Some(OnGap(notify)) = &self.on_gap {
            notify(lock_value);
        }
    }

    /// Queues the request for each of `which` before it returns.
    pub(crate) fn ask(
        self: &Arc<Self>,
        which: NodeSet,
        request: NodeRequest,
        wake: WakePolicy,
    ) -> Broadcast {
        let inbox = Arc::new(Inbox::new(request, which.len(), wake));
        for (index, node) in self.list.iter().enumerate() {
            if which.contains(index) {
                node.ask(ReplyTo::inbox(&inbox, index));
            }
        }
        let is_awaited = matches!(wake, WakePolicy::Decided { .. });
        if is_awaited {
            // While several operations wait for replies, their requests leave together.
            self.coalescer.begin_operation();
        }
        Broadcast { nodes: Arc::clone(self), inbox, is_awaited }
    }

    /// Whether the first attempt to connect has ended for every node.
    pub(crate) fn are_settled(&self) -> bool {
        self.list.iter().all(|node| node.is_settled())
    }

    /// Waits until `needed` nodes are connected or every first attempt to connect has ended, for
    /// [`FIRST_CONNECTIONS`] at most.
    ///
    /// Called before a round starts, so that a short TTL is not used up by connecting.
    pub(crate) async fn connect(&self, needed: usize) {
        if !self.are_settled() {
            let end = saturating_add(self.clock.now(), FIRST_CONNECTIONS);
            let unsettled = self.list.iter().filter(|node| !node.is_settled());
            let first_attempts = join_all(unsettled.map(|node| node.connected()));
            tokio::select! {
                biased;
                _ = self.connected(self.all(), needed, end) => {}
                // A node that is reconnecting counts toward `needed`, but is not waited for.
                _ = first_attempts => {}
            }
        }
    }

    /// Waits until `needed` nodes `of` a set are connected. Returns `false` when too few are after
    /// the attempts that are under way, or at `end`.
    pub(crate) async fn connected(&self, of: NodeSet, needed: usize, end: Instant) -> bool {
        let nodes = self.list.iter().enumerate().filter(|(index, _)| of.contains(*index));
        let mut attempts: FuturesUnordered<_> = nodes.map(|(_, node)| node.connected()).collect();
        let connected = async {
            let mut connected = 0;
            while let Some(is_connected) = attempts.next().await {
                connected += usize::from(is_connected);
                if connected >= needed {
                    return true;
                }
            }
            false
        };
        tokio::select! {
            biased;
            are_connected = connected => are_connected,
            () = self.clock.sleep_until(end) => false,
        }
    }

    /// Who holds `keys`, as all nodes report it that answer by `end`.
    ///
    /// # Errors
    ///
    /// Why nodes did not answer, if those that did are no quorum.
    pub(crate) async fn holders(
        &self,
        keys: &[Name],
        end: Instant,
    ) -> Result<Reports, Vec<NodeError>> {
        let (mut ballot, mut reports) = (Ballot::new(self), Reports::default());
        let ask = async |index: usize| (index, self.list[index].holders(keys).await);
        let mut answers: FuturesUnordered<_> = (0..self.len()).map(ask).collect();
        let mut timer = self.clock.sleep_until(end);
        loop {
            let answer = tokio::select! {
                biased;
                answer = answers.next() => answer,
                () = &mut timer => None,
            };
            let Some((index, answer)) = answer else { break };
            // Not only a quorum is waited for: the others have keys as well.
            let _ = match answer {
                Ok(found) => {
                    reports.holders.extend(found);
                    reports.answered += 1;
                    ballot.record(index, None)
                }
                Err(failure) => ballot.record(index, Some(failure)),
            };
        }
        match ballot.close() {
            Verdict::Won => Ok(reports),
            _ => Err(ballot.errors(self, end)),
        }
    }
}

/// The wait for the replies to a request that was sent to many nodes. Dropping it ends the wait:
/// the nodes still receive the request.
#[derive(Debug)]
pub(crate) struct Broadcast {
    nodes: Arc<Nodes>,
    inbox: Arc<Inbox>,
    /// Whether an operation waits for the verdict.
    is_awaited: bool,
}

impl Broadcast {
    /// Ends the wait. `handler` receives all replies that have not been taken.
    pub(crate) fn forward_to(self, handler: OnReply) {
        self.inbox.forward_to(handler);
    }

    /// Sends one more request to one node. Its reply arrives among the others.
    pub(crate) fn ask_one(&mut self, index: usize, request: NodeRequest) {
        let inbox = Arc::new(self.inbox.for_follow_up(request));
        self.nodes.list[index].ask(ReplyTo::inbox(&inbox, index));
    }

    /// Sends the same request again to some nodes. Replies that are still to come are not lost.
    pub(crate) fn ask_again(&mut self, which: NodeSet) {
        for index in (0..self.nodes.len()).filter(|index| which.contains(*index)) {
            self.ask_one(index, self.inbox.request().clone());
        }
    }

    /// Whether every reply has arrived and has been taken.
    pub(crate) fn is_done(&self) -> bool {
        self.inbox.is_done()
    }

    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        Arc::clone(&self.nodes.clock)
    }

    /// The next reply in the order of arrival; `None` after the last.
    pub(crate) async fn next(&mut self) -> Option<(usize, Reply)> {
        poll_fn(|cx| self.inbox.poll_next(cx)).await
    }

    /// Passes replies to `handle` until it breaks with a verdict, all have arrived, or `end` has
    /// passed. After a verdict other than won it also passes on the replies that have arrived by
    /// then, so that the error of a failed round names every node that is known to be down.
    ///
    /// A reply that has arrived is passed on even after `end`: the caller judges whether it came in
    /// time.
    pub(crate) fn until(
        &mut self,
        end: Instant,
        mut handle: impl FnMut(usize, Reply) -> ControlFlow<Verdict>,
    ) -> impl Future<Output = ()> {
        let Self { nodes, inbox, .. } = &*self;
        let mut timer = None;
        // An `async fn` would store each of these twice, and they are most of the size of a lock's
        // future.
        poll_fn(move |cx| {
            loop {
                let Poll::Ready(reply) = inbox.poll_next(cx) else {
                    let timer = timer.get_or_insert_with(|| nodes.clock.sleep_until(end));
                    return timer.poll_unpin(cx);
                };
                let Some((index, reply)) = reply else { return Poll::Ready(()) };
                match handle(index, reply) {
                    ControlFlow::Continue(()) => {}
                    ControlFlow::Break(Verdict::Won) => return Poll::Ready(()),
                    ControlFlow::Break(_) => break,
                }
            }
            // The round has failed. Takes the replies that are there, and waits for no more.
            let no_wake = Context::from_waker(Waker::noop());
            while let Poll::Ready(Some((index, reply))) = inbox.poll_next(&no_wake) {
                // What failed stays failed. These replies add reasons, and may turn a denial into a
                // missing quorum.
                let _ = handle(index, reply);
            }
            Poll::Ready(())
        })
    }
}

impl Drop for Broadcast {
    fn drop(&mut self) {
        if self.is_awaited {
            self.nodes.coalescer.end_operation();
        }
        self.inbox.close(self.nodes.on_gap.as_ref().filter(|_| self.is_awaited));
    }
}

/// The votes of one round: which nodes have granted, and why the others have not.
pub(crate) struct Ballot {
    pub(crate) tally: Tally,
    /// The nodes that have not voted.
    pub(crate) awaited: NodeSet,
    /// The nodes that have granted so far.
    pub(crate) granted: NodeSet,
    failures: Vec<(usize, Failure)>,
    /// The nodes that had not voted when the time limit ended. A node that the round did not wait
    /// for is not blamed.
    silent: NodeSet,
}

impl Ballot {
    /// A ballot that is won by a quorum.
    pub(crate) fn new(nodes: &Nodes) -> Self {
        Self::needing(nodes.quorum(), nodes)
    }

    /// A ballot that is won by `needed` grants.
    pub(crate) fn needing(needed: usize, nodes: &Nodes) -> Self {
        Self {
            tally: Tally::new(needed, nodes.len()),
            awaited: nodes.all(),
            granted: NodeSet::EMPTY,
            failures: Vec::new(),
            silent: NodeSet::EMPTY,
        }
    }

    /// Drops the grant of a node that votes again.
    pub(crate) fn take_back_grant(&mut self, index: usize) {
        self.tally.take_back_grant();
        self.granted = self.granted.without(index);
        self.awaited = self.awaited.with(index);
    }

    /// Counts a vote, which is a grant without `failure`. Breaks as soon as the votes decide.
    pub(crate) fn record(
        &mut self,
        index: usize,
        failure: Option<Failure>,
    ) -> ControlFlow<Verdict> {
        self.awaited = self.awaited.without(index);
        self.tally.record(match failure.as_ref().map(Failure::kind) {
            None => Vote::Granted,
            Some(
                NodeErrorKind::HeldByAnother | NodeErrorKind::ForeignKey | NodeErrorKind::KeyGone,
            ) => Vote::Denied,
            Some(_) => Vote::Failed,
        });
        match failure {
            None => self.granted = self.granted.with(index),
            Some(failure) => self.failures.push((index, failure)),
        }
        match self.tally.verdict() {
            Verdict::Pending => ControlFlow::Continue(()),
            verdict => ControlFlow::Break(verdict),
        }
    }

    /// How many more nodes could have failed without a change of the verdict.
    pub(crate) fn margin(&self, nodes: &Nodes) -> usize {
        nodes.len().saturating_sub(self.failures.len()).saturating_sub(self.tally.needed())
    }

    /// The final verdict. If the votes have not decided, those that are missing count as failed.
    pub(crate) fn close(&mut self) -> Verdict {
        if self.tally.verdict() == Verdict::Pending {
            self.silent = self.awaited;
            self.tally.close();
        }
        self.tally.verdict()
    }

    /// Why each node did not grant, in the order of the list. `end` is when the time limit of the
    /// round ended.
    pub(crate) fn errors(self, nodes: &Nodes, end: Instant) -> Vec<NodeError> {
        let late = nodes.clock.now().saturating_duration_since(end);
        // After a pause of this process the replies may have arrived without being read.
        let silence = pause(late).map_or_else(
            || NodeErrorKind::NoAnswer.into(),
            |span| Failure::with_source(NodeErrorKind::NoAnswer, describe_pause(span)),
        );
        let silent = (0..nodes.len())
            .filter(|index| self.silent.contains(*index))
            .map(|index| (index, silence.clone()));
        let mut failures: Vec<(usize, Failure)> = self.failures.into_iter().chain(silent).collect();
        failures.sort_by_key(|(index, _)| *index);
        failures
            .into_iter()
            .map(|(index, failure)| NodeError::new(nodes.list[index].name(), failure))
            .collect()
    }
}
