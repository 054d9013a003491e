//! Tracks what waiting calls have stored on the nodes, so that it is always removed.
//!
//! A waiting call can store two things: an entry in a wait queue, and a writer-intent key. Each call
//! removes its own when it finishes. `close` removes those of all calls, because the process may
//! exit before the calls are polled again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::quorum::Nodes;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{NodeRequest, Verb};
use crate::quorum::node::WakePolicy;
use crate::quorum::spec::LockSpec;
use crate::quorum::verdict::NodeSet;
use crate::runtime::clock::saturating_add;
use crate::runtime::{Entropy, lock, opaque_debug};
use crate::wait::timing::SlowNodes;

/// A waiting call, together with the parts of its handle that it needs.
pub(crate) struct Caller<'a> {
    pub(crate) spec: &'a LockSpec,
    /// When the call began, which determines its position in the queue.
    pub(crate) started: Instant,
    pub(crate) client: Uuid,
    pub(crate) nodes: &'a Arc<Nodes>,
    pub(crate) entropy: &'a Entropy,
    pub(crate) waiter_keys: &'a WaiterKeys,
    pub(crate) slow_nodes: &'a SlowNodes,
}

impl Caller<'_> {
    pub(crate) fn now(&self) -> Instant {
        self.nodes.clock.now()
    }

    pub(crate) fn waited(&self) -> Duration {
        self.now().saturating_duration_since(self.started)
    }

    /// Sleeps for `span`. A span of zero does not use the timer, which would round it up.
    pub(crate) async fn sleep(&self, span: Duration) {
        if !span.is_zero() {
            self.nodes.clock.sleep_until(saturating_add(self.now(), span)).await;
        }
    }
}

/// A guard for a queue entry or writer-intent key. Dropping it removes the key in the background.
pub(crate) struct WaiterKey<'a> {
    caller: &'a Caller<'a>,
    /// The value that identifies the key's owner on the nodes.
    pub(crate) value: Arc<LockValue>,
}

impl<'a> WaiterKey<'a> {
    /// Creates the guard for a key that is about to be stored on the nodes `on`. `remove` is the verb
    /// that removes the key.
    pub(crate) fn register(
        caller: &'a Caller<'a>,
        spec: &LockSpec,
        on: NodeSet,
        remove: Verb,
    ) -> Self {
        let value = Arc::new(LockValue::new(caller.client, caller.entropy.bytes()));
        let request = spec.request(remove, &value, caller.now());
        lock(&caller.waiter_keys.0).insert(value.text(), Removal { on, request });
        Self { caller, value }
    }
}

impl Drop for WaiterKey<'_> {
    fn drop(&mut self) {
        let removal = lock(&self.caller.waiter_keys.0).remove(&self.value.text());
        if let Some(removal) = removal {
            removal.send(self.caller.nodes);
        }
    }
}

/// The removals that a handle has yet to send, indexed by their lock values.
#[derive(Default)]
pub(crate) struct WaiterKeys(Mutex<BTreeMap<String, Removal>>);

opaque_debug!(WaiterKeys);

impl WaiterKeys {
    pub(crate) fn release_all(&self, nodes: &Arc<Nodes>) {
        let all = std::mem::take(&mut *lock(&self.0));
        all.into_values().for_each(|removal| removal.send(nodes));
    }
}

struct Removal {
    on: NodeSet,
    request: NodeRequest,
}

impl Removal {
    /// Queues the request. An unreachable node receives it when it reconnects.
    fn send(mut self, nodes: &Arc<Nodes>) {
        // Retire the value first, so that no request that stores the key can follow the removal.
        self.request.lock_value.retire();
        self.request.asked = nodes.clock.now();
        drop(nodes.ask(self.on, self.request, WakePolicy::Each));
    }
}
