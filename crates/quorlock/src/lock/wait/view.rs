//! Combines what several nodes have said about a lock's keys into what a waiting call can conclude.

use crate::quorum::node::{Found, HolderId};
use crate::resources::Keys;

/// What a call knows about the keys on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NodeView {
    /// The node has not been asked, or has not replied.
    Unknown,
    /// The node is unreachable, or cannot report changes.
    Unavailable,
    /// The lock's only key has changed, which most likely means that its holder has released it.
    /// Acting on that instead of reading the key again saves a round trip in every handover.
    Released,
    Read(Reading),
}

impl NodeView {
    /// Returns whether the node has shown a writer, and no readers.
    pub(super) fn has_only_writers(&self) -> bool {
        matches!(self, Self::Read(reading) if reading.has_writer && !reading.has_readers)
    }
}

/// The state of the keys on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reading {
    /// For each lock that the call accepts, the key that it has to wait for longest, or `Free`.
    pub(super) locks: Vec<Found>,
    pub(super) has_readers: bool,
    /// Whether any key is held by something other than readers.
    pub(super) has_writer: bool,
    /// For each key, whether it is a writer's lock or writer-intent key.
    writers: Vec<bool>,
}

impl Reading {
    /// Interprets the keys for a reader. `found` includes the writer-intent keys.
    pub(super) fn for_reader(found: &[Found]) -> Self {
        let obstacles = found.iter().filter(|found| !found.has_readers()).cloned();
        Self::new(vec![Found::longest(obstacles)], found)
    }

    /// Interprets the keys for a writer that accepts any one of `locks`. `found` has the state of
    /// each key in `all`, which is the union of the locks.
    pub(super) fn for_writer(locks: &[Keys], all: &Keys, found: &[Found]) -> Self {
        let state = |lock: &Keys| {
            let keys = lock.as_slice().iter();
            let positions = keys.filter_map(|key| all.as_slice().binary_search(key).ok());
            Found::longest(positions.filter_map(|position| found.get(position).cloned()))
        };
        Self::new(locks.iter().map(state).collect(), found)
    }

    fn new(locks: Vec<Found>, found: &[Found]) -> Self {
        let has_readers = found.iter().any(Found::has_readers);
        let has_writer = found.iter().any(|found| *found != Found::Free && !found.has_readers());
        let expires = |found: &Found| matches!(found, Found::Held { left: Some(_), .. });
        let writers = found.iter().map(|found| expires(found) && !found.has_readers()).collect();
        Self { locks, has_readers, has_writer, writers }
    }

    /// Returns the held lock that expires first, or `Free` if none is held.
    pub(super) fn next_to_expire(&self) -> Found {
        Found::shortest(self.locks.iter().filter(|lock| **lock != Found::Free).cloned())
    }
}

/// What a call can conclude from the nodes that it watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Sight {
    /// More replies are needed.
    Unknown,
    /// No node can report changes.
    NoNotifications,
    /// The locks with these indices seem to be free.
    Free(Vec<usize>),
    Blocked(Obstacles),
}

/// What keeps a call from the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Obstacles {
    /// The owner of one of the keys.
    pub(super) holder: HolderId,
    /// Whether so many nodes have the keys that the others cannot form a quorum.
    pub(super) is_decisive: bool,
    pub(super) has_readers: bool,
    /// Whether something other than readers holds a key on every node that has replied.
    pub(super) has_writer: bool,
    /// Whether a key has no expiry, and therefore is not a lock.
    pub(super) has_foreign_key: bool,
}

/// Draws the conclusion from `views`, of which `watched` belong to nodes that the call watches. The
/// call accepts any one of `locks` locks, and needs a grant from `needed` nodes.
pub(super) fn conclude(views: &[NodeView], watched: usize, locks: usize, needed: usize) -> Sight {
    let unavailable = views.iter().filter(|view| **view == NodeView::Unavailable).count();
    if unavailable == views.len() {
        return Sight::NoNotifications;
    }
    let readings = || {
        views.iter().filter_map(|view| match view {
            NodeView::Read(reading) => Some(reading),
            _ => None,
        })
    };
    let released = views.iter().filter(|view| **view == NodeView::Released).count();
    let free_on = |lock: usize| readings().filter(|it| it.locks[lock] == Found::Free).count();
    // If too few nodes are watched to form a quorum, believe those that are.
    let enough = needed.min(watched.saturating_sub(unavailable)).max(1);
    let free: Vec<_> = (0..locks).filter(|lock| released + free_on(*lock) >= enough).collect();
    if !free.is_empty() {
        return Sight::Free(free);
    }
    let keys = || readings().flat_map(|reading| &reading.locks);
    let Some(Found::Held { by, .. }) = keys().find(|found| **found != Found::Free) else {
        return Sight::Unknown;
    };
    let held_on = |lock: usize| readings().count() - free_on(lock);
    Sight::Blocked(Obstacles {
        holder: by.clone(),
        is_decisive: (0..locks).all(|lock| held_on(lock) > views.len() - needed),
        has_readers: readings().any(|reading| reading.has_readers),
        has_writer: readings().all(|reading| reading.has_writer),
        has_foreign_key: keys().any(|found| matches!(found, Found::Held { left: None, .. })),
    })
}

/// Returns whether writers hold the key with this index on enough nodes to block a call that needs
/// `needed` of them. Returns `None` if too few nodes have replied to tell.
pub(super) fn has_writer(views: &[NodeView], key: usize, needed: usize) -> Option<bool> {
    let mut held = 0;
    let mut free = 0;
    for view in views {
        if let NodeView::Read(reading) = view {
            let is_held = reading.writers.get(key) == Some(&true);
            held += usize::from(is_held);
            free += usize::from(!is_held);
        }
    }
    if held > views.len() - needed {
        return Some(true);
    }
    (free >= needed).then_some(false)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::NodeView::{Released, Unavailable, Unknown};
    use super::*;

    fn held(secs: Option<u64>) -> Found {
        Found::Held { by: HolderId::from_value(b"another"), left: secs.map(Duration::from_secs) }
    }

    /// Returns the view of a node on which the locks marked with `x` are held.
    fn read(locks: &str) -> NodeView {
        let state = |lock| if lock == 'x' { held(Some(1)) } else { Found::Free };
        let found: Vec<_> = locks.chars().map(state).collect();
        NodeView::Read(Reading::new(found.clone(), &found))
    }

    fn is_decisive(views: &[NodeView]) -> bool {
        match conclude(views, 3, 1, 2) {
            Sight::Blocked(obstacles) => obstacles.is_decisive,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_lock_is_free_if_a_quorum_or_the_only_watched_node_says_so() {
        assert_eq!(conclude(&[read("-"), Unknown, Unknown], 1, 1, 2), Sight::Free(vec![0]));
        assert_eq!(conclude(&[read("-"), Unknown, Unknown], 3, 1, 2), Sight::Unknown);
        assert_eq!(conclude(&[read("-"), read("x"), Released], 3, 1, 2), Sight::Free(vec![0]));
        let slots = [read("-x-"), read("--x"), read("xx-")];
        assert_eq!(conclude(&slots, 3, 3, 2), Sight::Free(vec![0, 2]));
    }

    #[test]
    fn an_unreachable_node_might_grant_the_lock_to_another_client() {
        assert!(is_decisive(&[read("x"), read("x"), Unavailable]));
        assert!(!is_decisive(&[read("x"), read("-"), Unavailable]));
    }

    #[test]
    fn a_key_has_a_writer_only_if_the_other_nodes_cannot_form_a_quorum() {
        let views = [read("x--"), read("xx-"), Unknown];
        assert_eq!(
            [0, 1, 2].map(|key| has_writer(&views, key, 2)),
            [Some(true), None, Some(false)]
        );
    }

    #[test]
    fn a_lock_on_several_names_is_held_until_its_last_key_expires() {
        let keys = |names: &[&str]| Keys::parse(names.into(), "x/").unwrap();
        let locks = [keys(&["c"]), keys(&["a", "b"])];
        let all = keys(&["a", "b", "c"]);
        let read = |found: [Found; 3]| Reading::for_writer(&locks, &all, &found).locks;
        assert_eq!(read([Found::Free, Found::Free, held(None)]), [held(None), Found::Free]);
        assert_eq!(read([held(Some(9)), held(Some(5)), Found::Free]), [Found::Free, held(Some(9))]);
    }
}
