//! Shuts down a handle by waiting for its remaining guards and releases.

use std::time::{Duration, Instant};

use futures::future::{join, join_all};

use crate::error::Error;
use crate::handle::Redlock;
use crate::lock::client::Client;
use crate::observe::Event;
use crate::resources::Resources;
use crate::runtime::clock::saturating_add;

/// How long `close` waits for guards to be dropped. It does not wait for its full timeout, because
/// the caller may be keeping a guard on purpose.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// How often `close` checks whether the guards are gone. Polling avoids the cost of sending a
/// notification on every release.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Redlock {
    /// Closes the handle and its clones, and waits up to `limit` for the nodes to confirm all
    /// releases and completion records.
    ///
    /// Call this before the runtime shuts down, so that other clients do not have to wait for your
    /// locks to expire. Calls that are waiting for a lock return [`Error::Closed`].
    ///
    /// Aborting a task does not drop its guards immediately, so `close` waits up to one second for
    /// live guards to be dropped, and then for their releases. If a task may block its thread for
    /// longer than that, await its `JoinHandle` first.
    ///
    /// A guard that is still alive afterwards stays valid and is still renewed. That is not an
    /// error, but `close` reports it with [`Event::HeldAfterClose`], and
    /// [`held_locks`](Self::held_locks) lists it. Call `close` again after dropping such a guard, to
    /// wait for its release.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Undrained`], listing the nodes that still have unconfirmed releases. It is
    /// enough to log this error, because the keys on those nodes will expire.
    ///
    /// # Cancel safety
    ///
    /// The handle is closed when the future is first polled. Dropping the future only stops the
    /// wait.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), quorlock::Error> {
    /// # let redlock = quorlock::Redlock::in_memory();
    /// let job = tokio::spawn(redlock.lock("import").run(std::future::pending::<()>()));
    /// // At shutdown:
    /// job.abort();
    /// if let Err(error) = redlock.close(std::time::Duration::from_secs(5)).await {
    ///     eprintln!("{error}"); // This is harmless, because the keys will expire.
    /// }
    /// assert!(redlock.held_locks().is_empty());
    /// # Ok(()) }
    /// ```
    pub fn close(&self, limit: Duration) -> impl Future<Output = Result<(), Error>> + use<> {
        let client = self.client.clone();
        async move { close(&client, limit).await }
    }

    /// Returns the resources of each lock that this handle and its clones have acquired, and have
    /// not yet released or found to be lost, in no particular order.
    ///
    /// Use this after [`close`](Self::close) to find guards that outlived the shutdown. Read guards
    /// that share a lock are listed once. This method does not contact the nodes.
    ///
    /// The list can include a lock that has just become invalid, so it does not prove that work is
    /// protected. Use [`Guard::is_valid`](crate::Guard::is_valid) to check a lock.
    pub fn held_locks(&self) -> Vec<Resources> {
        if self.client.nodes.connection_task.process().is_forked_child() {
            return Vec::new();
        }
        self.client.renewer.resources()
    }
}

async fn close(client: &Client, limit: Duration) -> Result<(), Error> {
    let nodes = &client.nodes;
    if nodes.connection_task.process().is_forked_child() {
        // The locks and releases belong to the parent process.
        return Ok(());
    }
    client.closing.close();
    // Waiting calls have not noticed the close yet, so remove their keys for them.
    client.waiter_keys.release_all(nodes);
    let start = nodes.clock.now();
    let drained = || join_all(nodes.list.iter().map(|node| node.drained()));
    let finished = async {
        // Draining restarts connections whose runtime has ended, so it begins right away.
        join(until_unused(client, saturating_add(start, GRACE_PERIOD)), drained()).await;
        drained().await;
    };
    tokio::select! {
        biased;
        () = finished => {}
        () = nodes.clock.sleep_until(saturating_add(start, limit)) => {}
    }
    for resources in client.renewer.resources() {
        nodes.events.emit(|| Event::HeldAfterClose { resources });
    }
    let pending = nodes.list.iter().filter(|node| node.pending_releases() > 0);
    let nodes: Vec<_> = pending.map(|node| node.name().to_string()).collect();
    if nodes.is_empty() { Ok(()) } else { Err(Error::Undrained { nodes }) }
}

/// Waits until no lock is held and no attempt is waiting for replies, or until `end`.
async fn until_unused(client: &Client, end: Instant) {
    let clock = &client.nodes.clock;
    let connection_task = &client.nodes.connection_task;
    let is_in_use = || connection_task.has_operations() || client.renewer.has_locks();
    let mut was_in_use = is_in_use();
    let mut keeps_waiting = was_in_use;
    while keeps_waiting && clock.now() < end {
        clock.sleep_until(saturating_add(clock.now(), POLL_INTERVAL)).await;
        // On another thread, there is a brief gap between the end of an attempt and the
        // creation of its guard or its rollback. The handle must therefore appear unused twice
        // in a row.
        let is_in_use = is_in_use();
        keeps_waiting = is_in_use || was_in_use;
        was_in_use = is_in_use;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use crate::in_memory::InMemory;
    use crate::observe::Observer;
    use crate::runtime::lock;

    use super::*;

    #[derive(Default)]
    struct Reported(Mutex<Vec<Resources>>);

    impl Observer for Reported {
        fn observe(&self, event: &Event) {
            if let Event::HeldAfterClose { resources } = event {
                lock(&self.0).push(resources.clone());
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn close_reports_the_guards_that_are_still_alive() {
        let reported = Arc::new(Reported::default());
        let redlock = InMemory::new().builder().observer(Arc::clone(&reported)).build().unwrap();
        let kept = redlock.lock("kept").await.unwrap();
        let dropped = redlock.lock("dropped").await.unwrap();
        let (closed, ()) = join(redlock.close(Duration::MAX), async move { drop(dropped) }).await;
        closed.unwrap();
        assert_eq!(*lock(&reported.0), ["kept".into()]);
        assert_eq!(redlock.held_locks(), ["kept".into()]);
        drop(kept);
        assert!(redlock.held_locks().is_empty());
    }
}
