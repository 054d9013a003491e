//! Keeps a handle in the nodes' queue while its next call takes over from one that has left.
//!
//! Between the removal of one entry and the arrival of the next, a later call of another client is at
//! the front, and could overtake the handle's older calls. A call therefore leaves the removal to its
//! successor, which sends both requests together.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::lock::wait::removals::RemovalGuard;
use crate::quorum::Nodes;
use crate::runtime::clock::saturating_add;

/// How long an entry waits for a successor that is not polled. This is enough for a busy runtime.
const LONGEST_DELAY: Duration = Duration::from_millis(10);

/// The entry of a call that has left. It is removed when this is dropped, or after [`LONGEST_DELAY`].
///
/// Dropping it sends a request, so the mutex of the local queues must not be locked at that time.
pub(super) struct LeftEntry {
    removal: Weak<RemovalGuard>,
    successor_started: Instant,
    _ends_timer: oneshot::Sender<()>,
}

impl LeftEntry {
    pub(super) fn new(
        nodes: &Nodes,
        removal: Arc<RemovalGuard>,
        successor_started: Instant,
    ) -> Self {
        let (sender, dropped) = oneshot::channel();
        let entry =
            Self { removal: Arc::downgrade(&removal), successor_started, _ends_timer: sender };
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
}

impl Drop for LeftEntry {
    fn drop(&mut self) {
        // Do not leave this to the task, which may run after the successor's request, or not at all.
        if let Some(removal) = self.removal.upgrade() {
            removal.send_with_successor(self.successor_started);
        }
    }
}
