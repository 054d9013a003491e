//! Applies the rules that hashes and sorted sets share: a missing key acts as an empty collection,
//! an empty collection is deleted, and a key of another type is an error.

use crate::embedded::keyspace::{Hash, Value};
use crate::embedded::reply::{Outcome, Reply, WRONG_TYPE};
use crate::embedded::server::View;
use crate::embedded::sorted_set::SortedSet;

pub(super) trait Collection: Default {
    fn in_value(value: &mut Value) -> Option<&mut Self>;
    fn into_value(self) -> Value;
    fn is_empty(&self) -> bool;
}

impl Collection for Hash {
    fn in_value(value: &mut Value) -> Option<&mut Self> {
        if let Value::Hash(hash) = value { Some(hash) } else { None }
    }

    fn into_value(self) -> Value {
        Value::Hash(self)
    }

    fn is_empty(&self) -> bool {
        Self::is_empty(self)
    }
}

impl Collection for SortedSet {
    fn in_value(value: &mut Value) -> Option<&mut Self> {
        if let Value::SortedSet(set) = value { Some(set) } else { None }
    }

    fn into_value(self) -> Value {
        Value::SortedSet(self)
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Returns the reply that `read` computes from the collection at `key`.
pub(super) fn read<C: Collection>(
    view: &mut View<'_>,
    key: &[u8],
    read: impl FnOnce(&C) -> Reply,
) -> Outcome {
    Ok(match view.entry(key) {
        Some(entry) => read(C::in_value(&mut entry.value).ok_or(WRONG_TYPE)?),
        None => read(&C::default()),
    })
}

/// Calls `update` on the collection at `key`. It must return the count to reply with, and whether
/// it wrote to the collection. Tracking clients are only notified of a write.
pub(super) fn update<C: Collection>(
    view: &mut View<'_>,
    key: &[u8],
    update: impl FnOnce(&mut C) -> (usize, bool),
) -> Outcome {
    let Some(entry) = view.entry(key) else {
        let mut collection = C::default();
        let (count, _) = update(&mut collection);
        if !collection.is_empty() {
            view.set(key, collection.into_value(), None);
        }
        return Ok(Reply::count(count));
    };
    let collection = C::in_value(&mut entry.value).ok_or(WRONG_TYPE)?;
    let (count, has_written) = update(collection);
    if collection.is_empty() {
        view.remove(key);
    } else if has_written {
        view.changed(key);
    }
    Ok(Reply::count(count))
}

/// Like [`update`], for a function that returns the number of items that it removed.
pub(super) fn remove<C: Collection>(
    view: &mut View<'_>,
    key: &[u8],
    remove: impl FnOnce(&mut C) -> usize,
) -> Outcome {
    update(view, key, |collection| {
        let removed = remove(collection);
        (removed, removed > 0)
    })
}
