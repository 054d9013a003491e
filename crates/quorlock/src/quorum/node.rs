//! The interface to one node, and the inbox where the replies to one request wait for the task that
//! sent it.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use smallvec::SmallVec;

use crate::error::invalid_input::USUAL_NODES;
use crate::error::{Failure, NodeErrorKind};
use crate::holders::Holder;
use crate::node_status::NodeStatus;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{NodeRequest, Reply, Verb};
use crate::quorum::verdict::{Tally, Verdict, Vote};
use crate::resources::Name;
use crate::runtime::{lock, opaque_debug};

/// How long one attempt to connect may take: the stream, the login and the handshake together.
pub(crate) const CONNECT_LIMIT: Duration = Duration::from_secs(2);
/// How long a call may wait in all for the first connections of its handle. It ends the wait also
/// where the runtime that connects is blocked, or where another client is about to end a
/// quarantine.
pub(crate) const FIRST_CONNECTIONS: Duration = Duration::from_millis(2500);

/// Called when held locks should be renewed at once; see [`Node::on_data_loss`].
pub(crate) type OnDataLoss = Arc<dyn Fn() + Send + Sync>;

/// How quickly a node has to reconnect because a held lock cannot be renewed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Urgency {
    /// The time between the starts of two connection attempts.
    pub(crate) interval: Duration,
    /// When the usual backoff applies again.
    pub(crate) until: Instant,
}

/// One node, as the rounds see it.
pub(crate) trait Node: fmt::Debug + Send + Sync {
    /// `host:port/db`, without credentials.
    fn name(&self) -> &Arc<str>;

    /// Queues [the request](ReplyTo::request) for the node before it returns. Requests for the same
    /// keys are sent in the order of the calls. A
    /// [revoked](crate::quorum::message::NodeRequest::is_revoked) request is not sent; a release is
    /// sent until the node has confirmed it.
    fn ask(&self, to: ReplyTo);

    /// Whether the first attempt to connect has ended.
    fn is_settled(&self) -> bool;

    /// Resolves once the first attempt to connect has ended, with whether the node is connected
    /// then.
    fn connected(&self) -> BoxFuture<'static, bool>;

    /// Whether the node grants new locks.
    fn status(&self) -> NodeStatus {
        NodeStatus::Voting
    }

    /// Resolves with whether the node has kept its data for at least `max_ttl`, up to a moment after
    /// all replies that have been received so far.
    fn has_kept_its_data(&self) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(matches!(self.status(), NodeStatus::Voting)))
    }

    /// Makes the node reconnect without the usual backoff if it is, or becomes, disconnected.
    fn urge(&self, _urgency: Urgency) {}

    /// Reads `keys` and has the node notify this client when one of them changes. `None` where the
    /// node does not notify or does not reply.
    fn listen(&self, _keys: &[Name]) -> BoxFuture<'static, Option<Listening>> {
        Box::pin(std::future::ready(None))
    }

    /// Reports the holder of each of `keys` that the node has, without a secret. Its `resource` is
    /// the key, and `nodes` is 1.
    fn holders(&self, _keys: &[Name]) -> BoxFuture<'static, Result<Vec<Holder>, Failure>> {
        Box::pin(std::future::ready(Err(NodeErrorKind::Unclear.into())))
    }

    /// Counts the quarantine of the node from the start of its server process instead of from its
    /// first client, if this client may: it has written the node's membership record, and did not
    /// know the node before. Only for when no client could get a lock otherwise
    /// (`nobody_can_lock`).
    ///
    /// Resolves with whether this client wrote the record. If it did not, the client that did may
    /// still end the quarantine.
    fn count_from_start(&self) -> BoxFuture<'static, bool> {
        Box::pin(std::future::ready(false))
    }

    /// Ends the quarantine of a brand-new node at once. The node has to be connected.
    fn bootstrap(&self, _mode: Mode) -> BoxFuture<'static, Result<Acted, Failure>> {
        Box::pin(std::future::ready(Ok(Acted::Unchanged)))
    }

    /// Sends a command of an operator's tool, and resolves with the texts of the answer. The node
    /// has to be connected, and may be one that is refused.
    fn raw_command(&self, _command: &[&str]) -> BoxFuture<'static, Result<Vec<String>, Failure>> {
        Box::pin(std::future::ready(Err(NodeErrorKind::Unclear.into())))
    }

    /// Calls `callback` whenever the node is connected again after a restart or without its data:
    /// held locks can be repaired then. It is also called when the node reconnects after it was
    /// [urged](Self::urge) to.
    fn on_data_loss(&self, _callback: OnDataLoss) {}

    /// How many releases are pending: the node has not confirmed them, so their keys may still
    /// exist.
    fn pending_releases(&self) -> usize;

    /// Resolves when no release is pending.
    fn drained(&self) -> BoxFuture<'static, ()>;
}

/// What a node says about the keys of a lock.
pub(crate) struct Listening {
    /// The keys as they are now, in the order in which they were given.
    pub found: Vec<Found>,
    /// Resolves when a key that was held has changed since, or may have. The key may have changed
    /// back by then. Changes to keys that were missing or had no expiry may go unreported.
    pub changed: BoxFuture<'static, ()>,
}

impl fmt::Debug for Listening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listening").field("found", &self.found).finish_non_exhaustive()
    }
}

/// The client that holds a lock: the part of the key's value before the secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HolderId(Vec<u8>);

impl HolderId {
    /// Takes the client's UUID from the value of a lock key, or as many bytes of what another
    /// library has written.
    pub(crate) fn of_value(value: &[u8]) -> Self {
        Self(value.iter().copied().take(uuid::fmt::Hyphenated::LENGTH).collect())
    }

    /// Whether it stands for readers, who share the lock. Their value is described in
    /// `readers.lua`.
    pub(crate) fn are_readers(&self) -> bool {
        uuid::Uuid::try_parse_ascii(&self.0).is_ok_and(|client| client.is_nil())
    }
}

/// The state of a lock key on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// It does not exist.
    Free,
    /// It exists.
    Held {
        /// Its holder.
        by: HolderId,
        /// How long until it expires; `None` if it has no expiry.
        left: Option<Duration>,
    },
}

impl Found {
    /// Whether readers share the key.
    pub(crate) fn has_readers(&self) -> bool {
        matches!(self, Self::Held { by, .. } if by.are_readers())
    }

    /// The key among these that lasts longest: a lock on all of them is free when that one is.
    pub(crate) fn longest(all: impl IntoIterator<Item = Self>) -> Self {
        all.into_iter().max_by_key(Self::order).unwrap_or(Self::Free)
    }

    /// The one among these that lasts shortest.
    pub(crate) fn shortest(all: impl IntoIterator<Item = Self>) -> Self {
        all.into_iter().min_by_key(Self::order).unwrap_or(Self::Free)
    }

    fn order(&self) -> (u8, Duration) {
        match self {
            Self::Free => (0, Duration::ZERO),
            Self::Held { left: Some(left), .. } => (1, *left),
            Self::Held { left: None, .. } => (2, Duration::ZERO),
        }
    }
}

/// Whether a change is made or only tried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The node says what would happen and changes nothing.
    DryRun,
    /// The node makes the change.
    Apply,
}

/// The outcome of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Acted {
    /// The change was made, or would be.
    Done,
    /// Nothing was to be changed.
    Unchanged,
}

/// When the waiting task is woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WakePolicy {
    /// By every reply.
    Each,
    /// Once enough nodes have succeeded, or too many have not; by every reply from then on.
    Decided {
        /// How many nodes have to succeed.
        needed: usize,
    },
}

/// Receives replies that no task waits for. The task that reads the connections calls it, so it
/// must not block. A task for late replies would be a good part of what an extend costs.
pub(crate) type OnReply = Arc<dyn Fn(usize, Reply) + Send + Sync>;

/// Called when a node does not hold a lease that a quorum holds. The task that reads the
/// connections calls it, so it must not block.
#[derive(Clone)]
pub(crate) struct OnGap(pub(crate) Arc<dyn Fn(&LockValue) + Send + Sync>);

opaque_debug!(OnGap Inbox);

/// One request and the replies to it, in the order of arrival. All nodes share it, so that a
/// request is one allocation.
pub(crate) struct Inbox {
    request: NodeRequest,
    replies: Replies,
}

#[expect(clippy::large_enum_variant, reason = "the small one is rare")]
enum Replies {
    Own(Mutex<InboxState>),
    /// The replies go into the inbox of an earlier request.
    Forwarded(Arc<Inbox>),
}

struct InboxState {
    arrived: SmallVec<[(usize, Reply); USUAL_NODES]>,
    /// How many replies are still to come.
    outstanding: usize,
    /// Decides when the waiting task is woken; `None` where every reply wakes it.
    ///
    /// It decides nothing else. The verdict is the task's, by a `Ballot`: a success here can be a
    /// failure there, for a wrong clock or a low fence counter. Without it, the task would be woken
    /// for replies that cannot decide.
    tally: Option<Tally>,
    waiter: Option<Waker>,
    recipient: Recipient,
}

/// Who receives the replies that arrive from now on.
enum Recipient {
    /// The waiting task.
    Waiter,
    Handler(OnReply),
    /// The token, since the lock may have been acquired without these nodes; see
    /// [`Inbox::note_late`].
    OnGap(OnGap),
    Nobody,
}

impl Inbox {
    /// For the replies of `count` nodes.
    pub(crate) fn new(request: NodeRequest, count: usize, wake: WakePolicy) -> Self {
        let tally = match wake {
            WakePolicy::Each => None,
            WakePolicy::Decided { needed } => Some(Tally::new(needed.min(count), count)),
        };
        let (arrived, waiter, recipient) = (SmallVec::new(), None, Recipient::Waiter);
        let state = InboxState { arrived, outstanding: count, tally, waiter, recipient };
        Self { request, replies: Replies::Own(Mutex::new(state)) }
    }

    /// For one more request to one node, whose reply arrives in this inbox. From now on every reply
    /// wakes the waiting task.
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

    /// Whether every reply has arrived and has been taken.
    pub(crate) fn is_done(&self) -> bool {
        let state = self.state();
        state.outstanding == 0 && state.arrived.is_empty()
    }

    /// The next reply, also one that has woken no task; `None` when all have been taken.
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

    /// Ends the wait. Replies that are still to come are dropped, unless
    /// [`forward_to`](Self::forward_to) has given them to a handler; `on_gap` is called for
    /// denials.
    pub(crate) fn close(&self, on_gap: Option<&OnGap>) {
        let mut state = self.state();
        if matches!(state.recipient, Recipient::Waiter) {
            state.recipient = match on_gap {
                Some(on_gap) if state.outstanding > 0 => Recipient::OnGap(on_gap.clone()),
                _ => Recipient::Nobody,
            };
        }
        // A pending release may keep the inbox for long.
        let (arrived, waiter) = (std::mem::take(&mut state.arrived), state.waiter.take());
        drop(state);
        for (index, reply) in &arrived {
            // `on_gap` need not be called: the keeper looks for gaps when it takes over the new
            // lease.
            self.note_late(*index, reply);
        }
        drop(waiter);
    }

    /// Notes in the token whether a node that replied after the verdict has the keys.
    fn note_late(&self, index: usize, reply: &Reply) {
        let NodeRequest { verb, lock_value, .. } = &self.request;
        if reply.is_denial() {
            lock_value.note_gap(index);
        } else if matches!(verb, Verb::Acquire | Verb::Certify) && reply.is_success() {
            lock_value.note_late_grant(index);
        }
    }

    /// Ends the wait. `handler` receives the replies that have arrived and those that are still to
    /// come.
    pub(crate) fn forward_to(&self, handler: OnReply) {
        let mut state = self.state();
        if state.outstanding > 0 {
            state.recipient = Recipient::Handler(Arc::clone(&handler));
        }
        let (arrived, waiter) = (std::mem::take(&mut state.arrived), state.waiter.take());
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
                    // Frees the handler after the last reply.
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

/// A request to one node, and the way back for its reply. Dropped without a reply, it reports that
/// the connection is broken.
#[derive(Debug)]
#[must_use = "a task may wait for the reply"]
pub(crate) struct ReplyTo {
    inbox: Arc<Inbox>,
    index: usize,
    is_awaited: bool,
}

impl ReplyTo {
    /// For the reply of node `index`.
    pub(crate) fn inbox(inbox: &Arc<Inbox>, index: usize) -> Self {
        Self { inbox: Arc::clone(inbox), index, is_awaited: true }
    }

    /// For the same request, sent again. Its reply is dropped.
    pub(crate) fn nobody(inbox: Arc<Inbox>) -> Self {
        Self { inbox, index: 0, is_awaited: false }
    }

    pub(crate) fn shared(&self) -> &Arc<Inbox> {
        &self.inbox
    }

    /// The request.
    pub(crate) fn request(&self) -> &NodeRequest {
        self.inbox.request()
    }

    /// Delivers the reply.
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
