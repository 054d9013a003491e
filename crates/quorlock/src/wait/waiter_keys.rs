//! The keys that waiting calls have set on the nodes, each with the request that releases it.
//!
//! Such a mark is a place in a queue, or the bar by which a writer keeps new readers out. A call
//! releases its own when it ends. `close` releases those of all calls, since the process may end
//! before they are polled again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::quorum::Nodes;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::NodeRequest;
use crate::quorum::node::WakePolicy;
use crate::quorum::verdict::NodeSet;
use crate::runtime::{lock, opaque_debug};

/// A bar or a place that a call has asked for.
pub(crate) struct WaiterKey {
    /// The nodes that may have its key.
    pub(crate) on: NodeSet,
    /// The request that deletes it.
    pub(crate) release: NodeRequest,
}

impl WaiterKey {
    /// Deletes it in the background. A node that is not reached now gets the request when it is
    /// back.
    pub(crate) fn release(mut self, nodes: &Arc<Nodes>) {
        // Before the request, so that nothing that sets the key can follow it.
        self.release.lock_value.retire();
        self.release.asked = nodes.clock.now();
        drop(nodes.ask(self.on, self.release, WakePolicy::Each));
    }
}

/// The marks of a handle that are not released yet, by their tokens.
#[derive(Default)]
pub(crate) struct WaiterKeys(Mutex<BTreeMap<String, WaiterKey>>);

opaque_debug!(WaiterKeys);

impl WaiterKeys {
    /// Notes a mark before its key is set.
    pub(crate) fn add(&self, mark: WaiterKey) {
        lock(&self.0).insert(mark.release.lock_value.text(), mark);
    }

    /// The mark with this token; `None` if none was added, or `close` has released it.
    pub(crate) fn take(&self, lock_value: &LockValue) -> Option<WaiterKey> {
        lock(&self.0).remove(&lock_value.text())
    }

    pub(crate) fn release_all(&self, nodes: &Arc<Nodes>) {
        let all = std::mem::take(&mut *lock(&self.0));
        all.into_values().for_each(|mark| mark.release(nodes));
    }
}
