//! The inbox that carries the nodes' replies back to the requesting task.

use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use smallvec::SmallVec;

use crate::error::NodeErrorKind;
use crate::error::invalid_input::USUAL_NODES;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{NodeRequest, Reply, Verb};
use crate::quorum::verdict::{Tally, Verdict, Vote};
use crate::runtime::{lock, opaque_debug};

/// Determines which replies wake the waiting task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WakePolicy {
    /// Every reply wakes the task.
    Each,
    /// The task is first woken when enough nodes have succeeded or too many have failed. After
    /// that, every reply wakes it.
    Decided {
        /// How many nodes must succeed.
        needed: usize,
    },
}

/// A callback for replies that no task is waiting for. It runs on the event loop, so it must not
/// block. Spawning a task for late replies instead would add considerably to the cost of a renewal.
pub(crate) type OnReply = Arc<dyn Fn(usize, Reply) + Send + Sync>;

/// A callback for gaps. A gap is a node that does not hold a lock although a quorum does. The
/// callback runs on the event loop, so it must not block.
#[derive(Clone)]
pub(crate) struct OnGap(pub(crate) Arc<dyn Fn(&LockValue) + Send + Sync>);

opaque_debug!(OnGap Inbox);

/// A request and its replies, in order of arrival. All nodes share the inbox, so a request needs
/// only one allocation.
pub(crate) struct Inbox {
    request: NodeRequest,
    replies: Replies,
}

#[expect(clippy::large_enum_variant, reason = "the small variant is rarely used")]
enum Replies {
    Own(Mutex<InboxState>),
    /// Replies are delivered to the inbox of an earlier request.
    Forwarded(Arc<Inbox>),
}

struct InboxState {
    arrived: SmallVec<(usize, Reply), USUAL_NODES>,
    /// The number of replies that have not arrived yet.
    outstanding: usize,
    /// Decides when to wake the waiting task, so that it is not woken for replies that cannot
    /// decide the round. If this is `None`, every reply wakes it.
    ///
    /// This tally does not produce the verdict. The task does that with its own `Ballot`, which may
    /// reject a reply that counts as a success here, for example because the node's clock is wrong
    /// or its fencing counter is too low.
    tally: Option<Tally>,
    waiter: Option<Waker>,
    recipient: Recipient,
}

/// The destination of future replies.
enum Recipient {
    /// The waiting task.
    Waiter,
    Handler(OnReply),
    /// The round has ended, but the lock may have been acquired without the remaining nodes. Their
    /// replies are recorded in the lock value; see [`Inbox::note_late`].
    OnGap(OnGap),
    Nobody,
}

impl Inbox {
    /// Creates an inbox that expects replies from `count` nodes.
    pub(crate) fn new(request: NodeRequest, count: usize, wake: WakePolicy) -> Self {
        let tally = match wake {
            WakePolicy::Each => None,
            WakePolicy::Decided { needed } => Some(Tally::new(needed.min(count), count)),
        };
        let arrived = SmallVec::new();
        let waiter = None;
        let recipient = Recipient::Waiter;
        let state = InboxState { arrived, outstanding: count, tally, waiter, recipient };
        Self { request, replies: Replies::Own(Mutex::new(state)) }
    }

    /// Creates the inbox for a follow-up request to one node, which forwards its reply to `self`.
    /// From then on, every reply wakes the waiting task.
    pub(crate) fn for_follow_up(self: &Arc<Self>, request: NodeRequest) -> Self {
        let mut state = self.state();
        state.outstanding += 1;
        state.tally = None;
        drop(state);
        Self { request, replies: Replies::Forwarded(Arc::clone(self)) }
    }

    pub(crate) fn request(&self) -> &NodeRequest {
        &self.request
    }

    fn state(&self) -> MutexGuard<'_, InboxState> {
        match &self.replies {
            Replies::Own(state) => lock(state),
            Replies::Forwarded(other) => other.state(),
        }
    }

    /// Returns `true` if every reply has arrived and been consumed.
    pub(crate) fn is_done(&self) -> bool {
        let state = self.state();
        state.outstanding == 0 && state.arrived.is_empty()
    }

    /// Polls for the next reply, whether or not its arrival woke the task. Returns `None` once all
    /// replies have been consumed.
    pub(crate) fn poll_next(&self, cx: &Context<'_>) -> Poll<Option<(usize, Reply)>> {
        let mut state = self.state();
        if !state.arrived.is_empty() {
            return Poll::Ready(Some(state.arrived.remove(0)));
        }
        if state.outstanding == 0 {
            return Poll::Ready(None);
        }
        match &mut state.waiter {
            Some(waiter) => waiter.clone_from(cx.waker()),
            waiter => *waiter = Some(cx.waker().clone()),
        }
        Poll::Pending
    }

    /// Stops waiting for replies.
    ///
    /// Later replies are dropped, unless [`forward_to`](Self::forward_to) has redirected them to a
    /// handler. If `on_gap` is given, they are first recorded in the lock value, and `on_gap` is
    /// called for each denial.
    pub(crate) fn close(&self, on_gap: Option<&OnGap>) {
        let mut state = self.state();
        if matches!(state.recipient, Recipient::Waiter) {
            state.recipient = match on_gap {
                Some(on_gap) if state.outstanding > 0 => Recipient::OnGap(on_gap.clone()),
                _ => Recipient::Nobody,
            };
        }
        // Free these now, because a pending release can keep the inbox alive for a long time.
        let arrived = std::mem::take(&mut state.arrived);
        let waiter = state.waiter.take();
        drop(state);
        for (index, reply) in &arrived {
            // There is no need to call `on_gap`: the renewal task checks for gaps when it takes
            // over the new lock.
            self.note_late(*index, reply);
        }
        drop(waiter);
    }

    /// Records in the lock value whether a node that replied after the verdict holds the keys.
    fn note_late(&self, index: usize, reply: &Reply) {
        let NodeRequest { verb, lock_value, .. } = &self.request;
        if reply.is_denial() {
            lock_value.note_gap(index);
        } else if matches!(verb, Verb::Acquire | Verb::Certify) && reply.is_success() {
            lock_value.note_late_grant(index);
        }
    }

    /// Stops waiting, and passes all buffered and future replies to `handler`.
    pub(crate) fn forward_to(&self, handler: OnReply) {
        let mut state = self.state();
        if state.outstanding > 0 {
            state.recipient = Recipient::Handler(Arc::clone(&handler));
        }
        let arrived = std::mem::take(&mut state.arrived);
        let waiter = state.waiter.take();
        drop(state);
        drop(waiter);
        for (index, reply) in arrived {
            handler(index, reply);
        }
    }

    fn deliver(&self, index: usize, reply: Reply) {
        let mut state = self.state();
        state.outstanding = state.outstanding.saturating_sub(1);
        match &state.recipient {
            Recipient::Waiter => {}
            Recipient::Handler(handler) => {
                let handler = Arc::clone(handler);
                if state.outstanding == 0 {
                    // Free the handler after the last reply.
                    state.recipient = Recipient::Nobody;
                }
                drop(state);
                return handler(index, reply);
            }
            Recipient::OnGap(on_gap) => {
                self.note_late(index, &reply);
                if reply.is_denial() {
                    let OnGap(notify) = on_gap.clone();
                    drop(state);
                    notify(&self.request.lock_value);
                }
                return;
            }
            Recipient::Nobody => return,
        }
        if let Some(tally) = &mut state.tally {
            tally.record(if reply.is_success() { Vote::Granted } else { Vote::Failed });
        }
        state.arrived.push((index, reply));
        let may_decide = state.tally.is_none_or(|tally| tally.verdict() != Verdict::Pending);
        let waiter = if may_decide { state.waiter.take() } else { None };
        drop(state);
        if let Some(waiter) = waiter {
            waiter.wake();
        }
    }
}

/// A request to one node, together with the destination of its reply.
///
/// If it is dropped without a reply, it delivers a `Disconnected` failure, so that the waiting task
/// always receives a reply from every node.
#[derive(Debug)]
#[must_use = "a task may be waiting for the reply"]
pub(crate) struct ReplyTo {
    inbox: Arc<Inbox>,
    index: usize,
    is_awaited: bool,
}

impl ReplyTo {
    /// Creates a `ReplyTo` that delivers the reply of node `index` to `inbox`.
    pub(crate) fn inbox(inbox: &Arc<Inbox>, index: usize) -> Self {
        Self { inbox: Arc::clone(inbox), index, is_awaited: true }
    }

    /// Creates a `ReplyTo` that discards the reply, for resending the request in `inbox`.
    pub(crate) fn nobody(inbox: Arc<Inbox>) -> Self {
        Self { inbox, index: 0, is_awaited: false }
    }

    /// Returns whether the reply goes to the request's caller.
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    pub(crate) fn shared(&self) -> &Arc<Inbox> {
        &self.inbox
    }

    pub(crate) fn request(&self) -> &NodeRequest {
        self.inbox.request()
    }

    /// Delivers `reply` to the inbox.
    pub(crate) fn send(mut self, reply: Reply) {
        self.deliver(reply);
    }

    fn deliver(&mut self, reply: Reply) {
        if std::mem::take(&mut self.is_awaited) {
            self.inbox.deliver(self.index, reply);
        }
    }
}

impl Drop for ReplyTo {
    fn drop(&mut self) {
        if self.is_awaited {
            self.deliver(Reply::Failed(NodeErrorKind::Disconnected.into()));
        }
    }
}

#[cfg(test)]
mod tests;
