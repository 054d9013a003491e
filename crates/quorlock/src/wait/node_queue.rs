//! Maintains a call's entry in the wait queue that one node stores for all clients.
//!
//! All clients rank the nodes in the same order for a given queue, and use the first one that
//! works. If that node fails, they move to the next. An entry is ordered by how long its call has
//! waited, so the queue on the new node has the same order. `queue.lua` describes the stored data.

use std::time::Instant;

use crate::error::NodeErrorKind;
use crate::quorum::message::{Access, NodeRequest, Reply, Verb};
use crate::quorum::node::WakePolicy;
use crate::quorum::notice::QueueId;
use crate::quorum::spec::LockSpec;
use crate::quorum::verdict::NodeSet;
use crate::runtime::clock::saturating_add;
use crate::wait::timing::ENTRY_TTL;
use crate::wait::waiter_keys::{Caller, WaiterKey};

/// The position of a call in the queue on a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    /// The node that stores the queue.
    pub(crate) node: usize,
    /// Whether it is this call's turn.
    pub(crate) is_front: bool,
    /// Whether the queue has other entries.
    pub(crate) has_others: bool,
    /// When the first entry expires unless it is refreshed.
    pub(crate) first_expires: Instant,
}

/// A call's entry in the queue on a node. Dropping it removes the entry in the background.
pub(crate) struct NodeEntry<'a> {
    caller: &'a Caller<'a>,
    pub(super) queue: QueueId,
    /// The node that may have the entry, and the guard that removes it.
    stored: Option<(usize, WaiterKey<'a>)>,
    was_front: bool,
}

impl<'a> NodeEntry<'a> {
    /// Creates the entry without sending anything.
    pub(crate) fn new(caller: &'a Caller<'a>, queue: QueueId) -> Self {
        Self { caller, queue, stored: None, was_front: false }
    }

    /// Adds or extends the entry, and returns its position. Returns `None` if no node stores the
    /// queue.
    pub(crate) async fn refresh(&mut self) -> Option<Position> {
        let caller = self.caller;
        for node in ranking(self.queue, &caller.nodes.names) {
            if caller.slow_nodes.contains(node, caller.now()) {
                continue;
            }
            let reply = tokio::select! {
                biased;
                reply = self.enqueue(node) => reply,
                () = caller.sleep(caller.spec.time_limit) => {
                    caller.slow_nodes.insert(node, saturating_add(caller.now(), ENTRY_TTL));
                    continue;
                }
            };
            match reply {
                Some(Reply::Queued { is_front, has_others, first_left }) => {
                    self.was_front = is_front;
                    let first_expires = saturating_add(caller.now(), first_left);
                    return Some(Position { node, is_front, has_others, first_expires });
                }
                // The user lacks an ACL permission, and will lack it on the other nodes too.
                Some(Reply::Failed(it)) if it.kind() == NodeErrorKind::Misconfigured => break,
                _ => {}
            }
        }
        self.leave();
        None
    }

    /// Removes the entry in the background. The next refresh restores it, with the same position.
    pub(crate) fn leave(&mut self) {
        self.stored = None;
        self.was_front = false;
    }

    /// Sends the entry to `node`. If that succeeds, removes it from any other node. Returns `None` if
    /// `node` cannot store the queue.
    async fn enqueue(&mut self, node: usize) -> Option<Reply> {
        let caller = self.caller;
        let on = NodeSet::EMPTY.with(node);
        let host = caller.nodes.list.get(node)?;
        if !host.connected().await || !host.can_store_queues() {
            return None;
        }
        let keys = self.queue.keys(&caller.spec.keys);
        let spec = LockSpec { keys, access: Access::Exclusive, ..caller.spec.clone() };
        let mut new = None;
        let key = match &self.stored {
            Some((stored_on, key)) if *stored_on == node => key,
            _ => &*new.insert(WaiterKey::register(caller, &spec, on, Verb::Dequeue)),
        };
        let verb = Verb::Enqueue {
            waited_us: u64::try_from(caller.waited().as_micros()).unwrap_or(u64::MAX),
            is_reader: caller.spec.access == Access::Shared,
            was_front: self.was_front,
        };
        let request =
            NodeRequest { ttl: ENTRY_TTL, ..spec.request(verb, &key.value, caller.now()) };
        let (_, reply) = caller.nodes.ask(on, request, WakePolicy::Each).next().await?;
        if let (Some(key), Reply::Queued { .. }) = (new, &reply) {
            self.stored = Some((node, key));
        }
        Some(reply)
    }
}

/// Returns the indices of the nodes in the order in which they are asked to store `queue`. The order
/// does not depend on how a client lists the nodes, and it spreads different queues over all of them.
fn ranking(queue: QueueId, names: &[impl Ord]) -> Vec<usize> {
    let mut nodes: Vec<_> = (0..names.len()).collect();
    nodes.sort_by_key(|node| &names[*node]);
    let first = queue.0.checked_rem(names.len() as u64).unwrap_or_default();
    nodes.rotate_left(usize::try_from(first).unwrap_or_default());
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_clients_rank_the_nodes_alike_however_they_list_them() {
        let ranked = |queue, names: [&'static str; 3]| {
            ranking(QueueId(queue), &names).into_iter().map(|node| names[node]).collect::<Vec<_>>()
        };
        assert_eq!(ranked(4, ["a", "b", "c"]), ["b", "c", "a"]);
        assert_eq!(ranked(4, ["c", "a", "b"]), ["b", "c", "a"]);
        assert_eq!(ranked(5, ["c", "a", "b"]), ["c", "a", "b"]);
    }
}
