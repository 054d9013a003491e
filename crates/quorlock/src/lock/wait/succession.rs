//! Keeps a handle in the nodes' queue while its next call takes over from one that has left.
//!
//! Between the removal of one entry and the arrival of the next, a later call of another client would
//! be at the front, and could overtake the handle's older calls. A call therefore leaves the removal to
//! its successor, which sends both requests together.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::lock::wait::removals::RemovalGuard;
use crate::quorum::Nodes;
use crate::runtime::clock::saturating_add;

/// How long an entry waits for a successor that is not polled. This is enough for a busy runtime.
const LONGEST_DELAY: Duration = Duration::from_millis(10);

/// The entry of a call that has left. A task removes it if this is dropped, or kept for too long.
pub(super) struct LeftEntry {
    removal: Weak<RemovalGuard>,
    _wakes_task: oneshot::Sender<()>,
}

impl LeftEntry {
    pub(super) fn new(nodes: &Nodes, removal: Arc<RemovalGuard>) -> Self {
        let (sender, dropped) = oneshot::channel();
        let entry = Self { removal: Arc::downgrade(&removal), _wakes_task: sender };
        let deadline = saturating_add(nodes.clock.now(), LONGEST_DELAY);
        let clock = Arc::clone(&nodes.clock);
        nodes.spawner.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = clock.sleep_until(deadline) => {}
            }
            drop(removal);
        }));
        entry
    }

    /// Queues the removal now, ahead of the successor's requests.
    pub(super) fn remove(self) {
        if let Some(removal) = self.removal.upgrade() {
            removal.send();
        }
    }
}
