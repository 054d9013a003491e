//! Reads a lock's keys, and reads them again whenever they change, for a call at the front.
//!
//! Most locks are held only briefly, so the call starts with one node. That node may be slow or
//! have a key that its owner failed to release, so after a few round trips it watches all of them.

use std::time::Instant;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use crate::quorum::message::writer_intent_key;
use crate::quorum::node::{Found, KeyWatch};
use crate::quorum::verdict::NodeSet;
use crate::resources::Name;
use crate::wait::timing::node_timeout;
use crate::wait::view::{NodeView, Reading, Sight, conclude};
use crate::wait::waiter_keys::Caller;

/// Something that has happened on a node.
enum Event {
    /// The node has replied, or is unable to.
    Read(Option<KeyWatch>),
    /// A key may have changed or expired.
    Changed,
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
    /// The next event of each watched node.
    events: FuturesUnordered<BoxFuture<'a, (usize, Event)>>,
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
            events: FuturesUnordered::new(),
        }
    }

    pub(super) fn prefer(&mut self, node: usize) {
        self.preferred = Some(node);
    }

    /// Starts or continues watching. Begins with the node `fallback` unless a better one is known.
    pub(super) fn start(&mut self, fallback: usize) {
        let caller = self.caller;
        let timeout = node_timeout(caller.slot());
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
            self.events.clear();
            self.watched = NodeSet::EMPTY;
            self.views.fill(NodeView::Unknown);
        }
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

    /// Returns whether all nodes have had time to reply, and yet the call cannot tell that it is
    /// waiting for another lock holder.
    pub(super) fn is_inconclusive(&self) -> bool {
        let watched_for = self.caller.now().saturating_duration_since(self.watched_since);
        if !self.is_wide() || watched_for < self.caller.slot().saturating_mul(2) {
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
        tokio::select! {
            biased;
            Some((node, event)) = self.events.next() => self.record(node, event),
            () = self.caller.sleep_until(widen_at) => {}
        }
    }

    fn is_wide(&self) -> bool {
        self.watched == self.caller.nodes.all()
    }

    fn read(&mut self, index: usize) {
        let caller = self.caller;
        let keys = self.keys.clone();
        let read = async move {
            let node = caller.nodes.list.get(index)?;
            // Telling the holders about the queue needs the same permissions as the queue itself.
            node.listen(&keys, node.can_store_queues().then_some(caller.queue)).await
        };
        self.events.push(read.map(move |watch| (index, Event::Read(watch))).boxed());
    }

    fn record(&mut self, node: usize, event: Event) {
        let caller = self.caller;
        self.views[node] = match event {
            Event::Read(None) => NodeView::Unavailable,
            Event::Read(Some(KeyWatch { found, changed })) => {
                let reading = if caller.is_reader() {
                    Reading::for_reader(&found)
                } else {
                    Reading::for_writer(caller.locks, &caller.spec.keys, &found)
                };
                self.await_change(node, &reading, changed);
                NodeView::Read(reading)
            }
            Event::Changed => {
                self.read(node);
                let is_single_key = caller.spec.keys.as_slice().len() == 1;
                match &self.views[node] {
                    NodeView::Read(last) if is_single_key && !last.has_readers => {
                        NodeView::Released
                    }
                    // The last reading remains the best guess until the node replies.
                    _ => return,
                }
            }
        };
    }

    fn await_change(&self, node: usize, reading: &Reading, changed: BoxFuture<'static, ()>) {
        let caller = self.caller;
        let expires = match reading.next_to_expire() {
            Found::Held { left, .. } => left.map(|left| caller.after(left)),
            Found::Free => None,
        };
        let event = async move {
            tokio::select! {
                biased;
                () = changed => {}
                () = caller.sleep_until(expires) => {}
            }
            (node, Event::Changed)
        };
        self.events.push(event.boxed());
    }
}
