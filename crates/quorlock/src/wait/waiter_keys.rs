//! Tracks the temporary keys that waiting calls have set on the nodes, so that they can be deleted.
//!
//! There are two kinds of waiter key: an entry in a node's wait queue, and a writer-intent key that
//! blocks new readers. Each call deletes its own keys when it finishes. `close` deletes the keys of
//! all calls, because the process may exit before those calls are polled again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::quorum::Nodes;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::NodeRequest;
use crate::quorum::node::WakePolicy;
use crate::quorum::verdict::NodeSet;
use crate::runtime::{lock, opaque_debug};

/// A queue entry or writer-intent key that a call has requested.
pub(crate) struct WaiterKey {
    /// The nodes that may have the key.
    pub(crate) on: NodeSet,
    /// The request that deletes the key.
    pub(crate) release: NodeRequest,
}

impl WaiterKey {
    /// Deletes the key in the background. An unreachable node receives the request when it
    /// reconnects.
    pub(crate) fn release(mut self, nodes: &Arc<Nodes>) {
        // Retire the value first, so that no request that sets the key can follow the delete.
        self.release.lock_value.retire();
        self.release.asked = nodes.clock.now();
        drop(nodes.ask(self.on, self.release, WakePolicy::Each));
    }
}

/// The waiter keys of a handle that have not been released yet, indexed by their lock values.
#[derive(Default)]
pub(crate) struct WaiterKeys(Mutex<BTreeMap<String, WaiterKey>>);

opaque_debug!(WaiterKeys);

impl WaiterKeys {
    /// Registers a key. This must be called before the key is set on any node.
    pub(crate) fn add(&self, key: WaiterKey) {
        lock(&self.0).insert(key.release.lock_value.text(), key);
    }

    /// Removes and returns the key with this lock value. Returns `None` if it was never added or
    /// `close` has already released it.
    pub(crate) fn take(&self, lock_value: &LockValue) -> Option<WaiterKey> {
        lock(&self.0).remove(&lock_value.text())
    }

    pub(crate) fn release_all(&self, nodes: &Arc<Nodes>) {
        let all = std::mem::take(&mut *lock(&self.0));
        all.into_values().for_each(|key| key.release(nodes));
    }
}
