//! Runs a background task in such a way that another thread can move it to a free worker.
//!
//! One blocked worker can stall a tokio task although other workers are idle. A task that was woken
//! on that worker waits in its LIFO slot, from which no other worker can steal. And if that worker
//! was the last to drive I/O and timers, no other worker takes that over until it is woken.
//!
//! [`MovableTask::move_to_free_worker`] ends both stalls. It spawns a new tokio task, which wakes an
//! idle worker and takes the future away from the tokio task that has polled it so far (its *host*).

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;

use crate::runtime::clock::Spawner;
use crate::runtime::{lock, opaque_debug};

/// How many hosts may wait for each worker. This bounds the memory while all workers are blocked.
const MAX_HOSTS_PER_WORKER: usize = 8;

/// Starts a background task, and refers to it while it runs.
#[derive(Default)]
pub(crate) struct MovableTask {
    running: Mutex<Weak<Running>>,
    can_move: AtomicBool,
}

opaque_debug!(MovableTask);

impl MovableTask {
    /// Spawns `future`. On a runtime with only one worker, it becomes an ordinary task.
    pub(crate) fn spawn(&self, spawner: &dyn Spawner, future: BoxFuture<'static, ()>) {
        let runtime = spawner.multi_threaded_runtime();
        self.can_move.store(runtime.is_some(), Ordering::Relaxed);
        let Some(runtime) = runtime else { return spawner.spawn(future) };
        let host = Host::new(future);
        let running = Arc::new(Running { runtime, host: Mutex::new(Arc::downgrade(&host)) });
        *lock(&self.running) = Arc::downgrade(&running);
        spawner.spawn(Box::pin(running.run(host)));
    }

    /// Returns whether the task was last spawned on a runtime with several workers.
    pub(crate) fn can_move(&self) -> bool {
        self.can_move.load(Ordering::Relaxed)
    }

    /// Has the next free worker poll the task. Call this from a thread outside the runtime.
    pub(crate) fn move_to_free_worker(&self) {
        let Some(running) = lock(&self.running).upgrade() else { return };
        let runtime = &running.runtime;
        let max_hosts = MAX_HOSTS_PER_WORKER * runtime.metrics().num_workers();
        if Arc::strong_count(&running) <= max_hosts {
            drop(runtime.spawn(Arc::clone(&running).take_over()));
        }
    }
}

/// The state that the hosts of one future share. Each host has one reference to it.
struct Running {
    runtime: Handle,
    /// The current host. Its tokio task owns it, so the future is dropped with the runtime.
    host: Mutex<Weak<Mutex<Host>>>,
}

impl Running {
    async fn run(self: Arc<Self>, host: Arc<Mutex<Host>>) {
        poll_fn(|cx| lock(&host).poll(cx)).await;
    }

    async fn take_over(self: Arc<Self>) {
        if let Some(host) = self.replace_host() {
            self.run(host).await;
        }
    }

    /// Moves the future to a new host, unless it has finished or is being polled right now.
    fn replace_host(&self) -> Option<Arc<Mutex<Host>>> {
        let mut current = lock(&self.host);
        let old = current.upgrade()?;
        let mut old = old.try_lock().ok()?;
        let new = Host::new(old.future.take()?);
        *current = Arc::downgrade(&new);
        // Let the old host finish.
        old.waker.wake_by_ref();
        Some(new)
    }
}

struct Host {
    /// `None` once the future has finished or moved.
    future: Option<BoxFuture<'static, ()>>,
    waker: Waker,
}

impl Host {
    fn new(future: BoxFuture<'static, ()>) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { future: Some(future), waker: Waker::noop().clone() }))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(future) = &mut self.future else { return Poll::Ready(()) };
        self.waker.clone_from(cx.waker());
        let poll = future.poll_unpin(cx);
        if poll.is_ready() {
            self.future = None;
        }
        poll
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};
    use std::time::Duration;

    use super::*;
    use crate::runtime::clock::TokioSpawner;

    #[test]
    fn moves_leave_no_tasks_behind_and_do_not_pile_up_while_all_workers_are_blocked() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
        let tasks = || runtime.metrics().num_alive_tasks();
        let (alive, dropped) = mpsc::channel::<()>();
        let future = std::future::pending().map(|()| drop(alive));
        let task = MovableTask::default();
        runtime.block_on(async { task.spawn(&TokioSpawner::default(), Box::pin(future)) });
        let barrier = Arc::new(Barrier::new(3));
        for barrier in [Arc::clone(&barrier), Arc::clone(&barrier)] {
            runtime.spawn(async move { [barrier.wait(), barrier.wait()] });
        }
        barrier.wait();
        (0..1_000).for_each(|_| task.move_to_free_worker());
        let while_blocked = tasks();
        barrier.wait();
        assert_eq!(while_blocked, 2 + 2 * MAX_HOSTS_PER_WORKER);

        for _ in (0..2_000).take_while(|_| tasks() > 1) {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(tasks(), 1);
        assert_eq!(dropped.try_recv(), Err(mpsc::TryRecvError::Empty));
        drop(runtime);
        assert_eq!(dropped.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }
}
