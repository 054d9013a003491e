//! Reads a lock's keys on one node to find out what a waiting call is waiting for.

use std::future::pending;

use futures::future::BoxFuture;

use crate::quorum::message::{Access, writer_intent_key};
use crate::quorum::node::{Found, KeyWatch};
use crate::quorum::notice::QueueId;
use crate::resources::{Keys, Name};
use crate::wait::timing::Timing;
use crate::wait::waiter_keys::Caller;

/// How many slots (round trips) to wait for a node to reply before reading the keys on the next.
const READ_TIMEOUT_SLOTS: u32 = 8;

/// Watches the locks that a call would accept.
pub(crate) struct Watch<'a> {
    caller: &'a Caller<'a>,
    locks: &'a [Keys],
    /// The lock keys. For a reader, their writer-intent keys follow.
    keys: Vec<Name>,
    /// The node to read first, once one is known to work.
    node: Option<usize>,
    /// The index of a lock that was free when the keys were last read.
    free_lock: Option<usize>,
    /// Whether the next node had none of the keys when it was last read.
    was_free_on_next_node: bool,
}

/// The result of reading the keys.
pub(crate) struct Snapshot {
    /// The key that the call has to wait for, or `Free` if there is none.
    pub(crate) obstacle: Found,
    /// Whether readers hold any of the keys.
    pub(crate) has_readers: bool,
    /// Resolves when one of the existing keys may have changed.
    pub(crate) changed: BoxFuture<'static, ()>,
}

impl<'a> Watch<'a> {
    pub(crate) fn new(caller: &'a Caller<'a>, locks: &'a [Keys]) -> Self {
        let mut keys = caller.spec.keys.as_slice().to_vec();
        if caller.spec.access == Access::Shared {
            keys.extend(caller.spec.keys.as_slice().iter().map(writer_intent_key));
        }
        Self { caller, locks, keys, node: None, free_lock: None, was_free_on_next_node: false }
    }

    /// Prepares for a new wait after the node `denied_by` was the first to deny an attempt.
    ///
    /// That node has the keys, and it is probably the nearest, so it is the best one to watch.
    pub(crate) fn restart(&mut self, denied_by: Option<usize>) {
        self.node = denied_by.or(self.node);
        self.free_lock = None;
    }

    /// Watches `node` unless a better one is known.
    pub(crate) fn suggest(&mut self, node: usize) {
        self.node.get_or_insert(node);
    }

    pub(crate) fn free_lock(&self) -> Option<usize> {
        self.free_lock
    }

    /// Reads the keys and subscribes to their next change. Returns `None` if no node can report
    /// changes. The holders are told about the `queue` in which the call waits.
    pub(crate) async fn read(
        &mut self,
        timing: &Timing,
        queue: Option<QueueId>,
    ) -> Option<Snapshot> {
        let spec = self.caller.spec;
        let KeyWatch { found, changed } = self.listen(timing, queue).await?;
        let has_readers = found.iter().any(Found::has_readers);
        let obstacle = if spec.access == Access::Shared {
            Found::longest(found.into_iter().filter(|found| !found.has_readers()))
        } else {
            let states = states(self.locks, &spec.keys, &found);
            self.free_lock = pick_free(&states, self.caller.entropy.unit());
            Found::shortest(states)
        };
        Some(Snapshot { obstacle, has_readers, changed })
    }

    /// Resolves when the keys are free or have changed on a second node, and watches that node from
    /// then on.
    ///
    /// The watched node may be frozen, or have a key that its owner failed to release. Most locks
    /// are held only briefly, so this sends nothing at first.
    pub(crate) async fn changed_on_next_node(&mut self, timing: &Timing) {
        self.caller.sleep(timing.slot.saturating_mul(READ_TIMEOUT_SLOTS)).await;
        let nodes = &self.caller.nodes.list;
        let watched = self.node.unwrap_or_default();
        for (index, node) in
            nodes.iter().enumerate().cycle().skip(watched).take(nodes.len()).skip(1)
        {
            let Some(watch) = node.listen(&self.keys, None).await else { continue };
            // The holder may not have this node. Believing it twice in a row would be a busy loop.
            let was_free = std::mem::replace(&mut self.was_free_on_next_node, is_free(&watch));
            if was_free || !self.was_free_on_next_node {
                watch.changed.await;
            }
            self.node = Some(index);
            return;
        }
        pending().await
    }

    /// Tries the nodes in order, starting with the preferred one, until one of them replies.
    async fn listen(&mut self, timing: &Timing, queue: Option<QueueId>) -> Option<KeyWatch> {
        let nodes = &self.caller.nodes.list;
        let preferred = self.node.unwrap_or_default();
        let mut free = None;
        for (index, node) in nodes.iter().enumerate().cycle().skip(preferred).take(nodes.len()) {
            let watch = tokio::select! {
                biased;
                watch = node.listen(&self.keys, queue) => watch,
                () = self.caller.sleep(timing.slot.saturating_mul(READ_TIMEOUT_SLOTS)) => None,
            };
            let Some(watch) = watch else { continue };
            if index == preferred || !is_free(&watch) {
                self.node = Some(index);
                return Some(watch);
            }
            // This node may never have had the keys, so believe it only if no other node has them.
            free = Some(watch);
        }
        free
    }
}

fn is_free(watch: &KeyWatch) -> bool {
    watch.found.iter().all(|found| *found == Found::Free)
}

/// Returns the state of each of `locks`. `found` has the state of each key in `all`, which is the
/// union of the locks.
fn states(locks: &[Keys], all: &Keys, found: &[Found]) -> Vec<Found> {
    let state = |lock: &Keys| {
        let keys = lock.as_slice().iter();
        let positions = keys.filter_map(|key| all.as_slice().binary_search(key).ok());
        Found::longest(positions.filter_map(|position| found.get(position).cloned()))
    };
    locks.iter().map(state).collect()
}

/// Returns the index of a free lock. The choice depends on the random number `unit`, so that clients
/// that read the keys at the same time request different locks.
fn pick_free(states: &[Found], unit: f64) -> Option<usize> {
    let free: Vec<_> = (0..states.len()).filter(|lock| states[*lock] == Found::Free).collect();
    free.get(nth(unit, free.len())).copied()
}

/// Maps a random number in `[0, 1)` to an index in `0..count`.
pub(crate) fn nth(unit: f64, count: usize) -> usize {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        clippy::cast_sign_loss,
        reason = "`count` is at most 64"
    )]
    let nth = (unit * count as f64) as usize;
    nth
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::quorum::node::HolderId;

    fn held(secs: Option<u64>) -> Found {
        Found::Held { by: HolderId::from_value(b"another"), left: secs.map(Duration::from_secs) }
    }

    #[test]
    fn one_of_the_free_locks_is_chosen_at_random() {
        let states = [Found::Free, held(Some(1)), Found::Free, held(None)];
        assert_eq!(
            [0.0, 0.49, 0.5, 0.99].map(|unit| pick_free(&states, unit)),
            [0, 0, 2, 2].map(Some)
        );
        assert_eq!(pick_free(&[held(None)], 0.5), None);
    }

    #[test]
    fn a_lock_on_several_names_is_held_until_its_last_key_expires() {
        let keys = |names: &[&str]| Keys::parse(names.into(), "x/").unwrap();
        let locks = [keys(&["c"]), keys(&["a", "b"])];
        let read = |found: [Found; 3]| states(&locks, &keys(&["a", "b", "c"]), &found);
        assert_eq!(read([Found::Free, Found::Free, held(None)]), [held(None), Found::Free]);
        assert_eq!(read([held(Some(9)), held(Some(5)), Found::Free]), [Found::Free, held(Some(9))]);
    }
}
