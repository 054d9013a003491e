//! Reads a lock's keys, and reads them again whenever they change, for a call at the front.
//!
//! Most locks are held only briefly, so the call starts with one node. That node may be slow or
//! have a key that its owner failed to release, so after a few round trips it watches all of them.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Instant;

use futures::FutureExt;
use futures::future::BoxFuture;

use crate::lock::wait::timing::node_timeout;
use crate::lock::wait::view::{NodeView, Reading, Sight, conclude, has_writer};
use crate::lock::wait::waiter_keys::Caller;
use crate::quorum::message::writer_intent_key;
use crate::quorum::node::{Found, KeyWatch};
use crate::quorum::verdict::NodeSet;
use crate::resources::Name;

/// What a call is waiting for on one node.
enum Pending {
    Nothing,
    /// The node's reply, which is `None` if it is unable to watch the keys.
    Reply(BoxFuture<'static, Option<KeyWatch>>),
    /// A notification that a key may have changed, or the time at which one expires.
    Change {
        notified: BoxFuture<'static, ()>,
        expires: Option<Instant>,
    },
}

impl Pending {
    fn expires(&self) -> Option<Instant> {
        match self {
            Self::Change { expires, .. } => *expires,
            Self::Nothing | Self::Reply(_) => None,
        }
    }
}

/// Watches the locks that a call would accept.
pub(super) struct Watch<'a> {
    caller: &'a Caller<'a>,
    /// The lock keys. For a reader, their writer-intent keys follow.
    keys: Vec<Name>,
    /// The node to start with, once one is known to have the keys.
    preferred: Option<usize>,
    /// When to start watching all nodes. This is set when the call first starts to watch.
    widen_at: Option<Instant>,
    watched: NodeSet,
    /// When the last of the watched nodes was added.
    watched_since: Instant,
    views: Vec<NodeView>,
    /// What the call is waiting for on each node.
    pending: Vec<Pending>,
    /// The node that [`refresh`](Self::refresh) has last read again, on behalf of all.
    sampled: Option<usize>,
}

impl<'a> Watch<'a> {
    pub(super) fn new(caller: &'a Caller<'a>) -> Self {
        let mut keys = caller.spec.keys.as_slice().to_vec();
        if caller.is_reader() {
            keys.extend(caller.spec.keys.as_slice().iter().map(writer_intent_key));
        }
        Self {
            caller,
            keys,
            preferred: None,
            widen_at: None,
            watched: NodeSet::EMPTY,
            watched_since: caller.started,
            views: vec![NodeView::Unknown; caller.nodes.len()],
            pending: caller.nodes.list.iter().map(|_| Pending::Nothing).collect(),
            sampled: None,
        }
    }

    pub(super) fn prefer(&mut self, node: usize) {
        self.preferred = Some(node);
    }

    /// Starts or continues watching. Begins with the node `fallback` unless a better one is known.
    pub(super) fn start(&mut self, fallback: usize) {
        let caller = self.caller;
        let timeout = node_timeout(caller.backoff_unit());
        let widen_at = *self.widen_at.get_or_insert_with(|| caller.after(timeout));
        let wanted = if widen_at <= caller.now() || self.views.contains(&NodeView::Unavailable) {
            caller.nodes.all()
        } else if self.watched.is_empty() {
            NodeSet::EMPTY.with(self.preferred.unwrap_or(fallback))
        } else {
            return;
        };
        for node in 0..caller.nodes.len() {
            if wanted.contains(node) && !self.watched.contains(node) {
                self.watched = self.watched.with(node);
                self.watched_since = caller.now();
                self.read(node);
            }
        }
    }

    /// Stops watching, and forgets what the nodes have said.
    pub(super) fn stop(&mut self) {
        if !self.watched.is_empty() {
            self.pending.fill_with(|| Pending::Nothing);
            self.sampled = None;
            self.watched = NodeSet::EMPTY;
            self.views.fill(NodeView::Unknown);
        }
    }

    /// Reads the keys again, which makes up for lost notifications and reminds the holder of the queue.
    ///
    /// If a writer has the lock's only key on every node, one node is enough, so the nodes take turns.
    pub(super) fn refresh(&mut self) {
        if self.sight() == Sight::Unknown && !self.has_had_time() {
            // On a slow network, starting over would discard every reply.
            return;
        }
        let is_single_key = self.caller.spec.keys.as_slice().len() == 1;
        if !is_single_key || !self.views.iter().all(NodeView::has_only_writers) {
            return self.stop();
        }
        let node = self.sampled.map_or(0, |last| (last + 1) % self.views.len());
        self.sampled = Some(node);
        self.views[node] = NodeView::Unknown;
        self.read(node);
    }

    /// Like [`stop`](Self::stop), but the call begins with one node again when it next starts.
    pub(super) fn reset(&mut self) {
        self.stop();
        self.widen_at = None;
    }

    pub(super) fn sight(&self) -> Sight {
        let Caller { spec, locks, nodes, .. } = self.caller;
        conclude(&self.views, self.watched.len(), locks.len(), spec.fencing.needed(nodes.quorum()))
    }

    pub(super) fn keys(&self) -> &[Name] {
        &self.keys
    }

    /// Returns whether a writer holds `keys()[key]`, if enough nodes have replied to tell.
    pub(super) fn has_writer(&self, key: usize) -> Option<bool> {
        let Caller { spec, nodes, .. } = self.caller;
        has_writer(&self.views, key, spec.fencing.needed(nodes.quorum()))
    }

    /// Returns whether all nodes have had time to reply, and yet the call cannot tell that it is
    /// waiting for another lock holder.
    pub(super) fn is_inconclusive(&self) -> bool {
        if !self.is_wide() || !self.has_had_time() {
            return false;
        }
        match self.sight() {
            Sight::Blocked(it) => {
                !it.is_decisive || it.has_foreign_key && self.caller.locks.len() == 1
            }
            Sight::Unknown | Sight::NoNotifications => true,
            Sight::Free(_) => false,
        }
    }

    /// Returns whether an attempt would be denied, and would tell the call nothing new.
    ///
    /// That is the case if the call has read the keys on every node that can grant it the lock. If
    /// there are too few such nodes, or a key is not a lock, an attempt must report the error.
    pub(super) fn expects_denial(&self) -> bool {
        let Caller { spec, nodes, .. } = self.caller;
        let Sight::Blocked(obstacles) = self.sight() else { return false };
        let mut usable_nodes = 0;
        for (node, view) in nodes.list.iter().zip(&self.views) {
            if !node.status().may_grant() {
                continue;
            }
            if !matches!(view, NodeView::Read(_)) {
                return false;
            }
            usable_nodes += 1;
        }
        usable_nodes >= spec.fencing.needed(nodes.quorum()) && !obstacles.has_foreign_key
    }

    /// Resolves when the sight may have changed, or [`start`](Self::start) has more to do.
    pub(super) async fn changed(&mut self) {
        let is_narrow = !self.watched.is_empty() && !self.is_wide();
        let widen_at = self.widen_at.filter(|at| is_narrow && *at > self.caller.now());
        let timer = self.pending.iter().filter_map(Pending::expires).chain(widen_at).min();
        let caller = self.caller;
        tokio::select! {
            biased;
            () = poll_fn(|cx| self.poll_nodes(cx)) => {}
            () = caller.sleep_until(timer) => self.record_expiries(),
        }
    }

    /// Returns whether the watched nodes should have replied by now.
    fn has_had_time(&self) -> bool {
        let watched_for = self.caller.now().saturating_duration_since(self.watched_since);
        watched_for >= self.caller.backoff_unit().saturating_mul(2)
    }

    fn is_wide(&self) -> bool {
        self.watched == self.caller.nodes.all()
    }

    /// Prepares to read the keys on a node. Nothing is sent until [`changed`](Self::changed) is polled.
    fn read(&mut self, index: usize) {
        let node = &self.caller.nodes.list[index];
        // Telling the holders about the queue needs the same permissions as the queue itself.
        let queue = node.can_store_queues().then_some(self.caller.queue);
        self.pending[index] = Pending::Reply(node.listen(&self.keys, queue));
    }

    /// Records what has happened on each node. Returns `Ready` if anything has.
    fn poll_nodes(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut any = Poll::Pending;
        for node in 0..self.pending.len() {
            let poll = match &mut self.pending[node] {
                Pending::Nothing => Poll::Pending,
                Pending::Reply(reply) => reply.poll_unpin(cx).map(|it| self.record_reply(node, it)),
                Pending::Change { notified, .. } => {
                    notified.poll_unpin(cx).map(|()| self.record_change(node))
                }
            };
            if poll.is_ready() {
                any = poll;
            }
        }
        any
    }

    fn record_reply(&mut self, node: usize, reply: Option<KeyWatch>) {
        let caller = self.caller;
        let Some(KeyWatch { found, changed }) = reply else {
            self.pending[node] = Pending::Nothing;
            self.views[node] = NodeView::Unavailable;
            return;
        };
        let reading = if caller.is_reader() {
            Reading::for_reader(&found)
        } else {
            Reading::for_writer(caller.locks, &caller.spec.keys, &found)
        };
        let expires = match reading.next_to_expire() {
            Found::Held { left, .. } => left.map(|left| caller.after(left)),
            Found::Free => None,
        };
        let is_sample = self.sampled == Some(node) && self.views[node] == NodeView::Unknown;
        self.pending[node] = Pending::Change { notified: changed, expires };
        self.views[node] = NodeView::Read(reading);
        if is_sample && !self.views[node].has_only_writers() {
            // The notifications of the other nodes may have been lost.
            self.stop();
        }
    }

    fn record_change(&mut self, node: usize) {
        self.read(node);
        let is_single_key = self.caller.spec.keys.as_slice().len() == 1;
        // In the other cases, the last reading remains the best guess until the node replies.
        if is_single_key && matches!(&self.views[node], NodeView::Read(last) if !last.has_readers) {
            self.views[node] = NodeView::Released;
        }
    }

    fn record_expiries(&mut self) {
        let now = self.caller.now();
        for node in 0..self.pending.len() {
            if self.pending[node].expires().is_some_and(|at| at <= now) {
                self.record_change(node);
            }
        }
    }
}
