//! Makes a synchronous program wait for its releases, which would be lost if it exited first.
//!
//! A guard has to wait when it is dropped, because a handle in a `static` never is.

use std::ops::Deref;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::runtime::Handle;

use crate::handle::Redlock;
use crate::runtime::own_thread::RuntimeThread;
use crate::runtime::spawner::Spawner;

/// The longest wait for replies. A slower node has still been sent the release by then.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The reference that each blocking handle, request and guard has to the background thread.
#[derive(Clone)]
pub(super) struct Background {
    shared: Arc<Shared>,
    /// Whether dropping this value waits for a quorum to reply to the releases.
    is_for_guard: bool,
}

impl Background {
    pub(super) fn new(thread: Arc<RuntimeThread>, redlock: Redlock) -> Self {
        Self { shared: Arc::new(Shared { thread, redlock }), is_for_guard: false }
    }

    pub(super) fn for_guard(mut self) -> Self {
        self.is_for_guard = true;
        self
    }

    /// Undoes [`for_guard`](Self::for_guard), because the guard ends without being dropped.
    pub(super) fn without_guard(mut self) -> Self {
        self.is_for_guard = false;
        self
    }
}

impl Deref for Background {
    type Target = Arc<RuntimeThread>;

    fn deref(&self) -> &Self::Target {
        &self.shared.thread
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if self.is_for_guard {
            self.shared.wait_for_releases(self.shared.redlock.client.nodes.quorum());
        }
    }
}

struct Shared {
    thread: Arc<RuntimeThread>,
    redlock: Redlock,
}

impl Shared {
    /// Blocks until `needed` nodes have replied to the releases so far, or the others are down.
    fn wait_for_releases(&self, mut needed: usize) {
        let nodes = &self.redlock.client.nodes;
        if Handle::try_current().is_ok() || nodes.connection_task.process().is_forked_child() {
            return;
        }
        let mut replies: FuturesUnordered<_> =
            nodes.list.iter().map(|node| node.releases_answered()).collect();
        let (done, wait) = mpsc::channel::<()>();
        // `block_on` would panic for a value in a thread-local, if tokio's are destroyed first.
        self.thread.spawn(Box::pin(async move {
            while needed > 0
                && let Some(has_replied) = replies.next().await
            {
                needed -= usize::from(has_replied);
            }
            drop(done);
        }));
        let _ = wait.recv_timeout(MAX_WAIT);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let client = &self.redlock.client;
        // `close` has already waited for as long as the program wanted.
        if !client.closing.is_closed() {
            self.wait_for_releases(client.nodes.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use crate::in_memory::InMemory;

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the wait is in real time")]
    fn a_forked_child_does_not_wait_for_the_thread() {
        let redlock = InMemory::new().builder().build_blocking().unwrap();
        let (_resume, resumed) = mpsc::channel::<()>();
        redlock.thread.spawn(Box::pin(async move { resumed.recv().unwrap_or_default() }));
        let time_to_drop = |_| {
            let start = Instant::now();
            drop(redlock.thread.clone().for_guard());
            start.elapsed()
        };
        assert!(time_to_drop(0) >= MAX_WAIT);
        redlock.client.nodes.connection_task.process().fork();
        assert!((0..10).map(time_to_drop).min() < Some(MAX_WAIT));
    }
}
