//! Lets the watchdog's thread poll a background task while the task's runtime is blocked.
//!
//! The thread is then the task's *stand-in*. Nothing is handed over: the task keeps its runtime, its
//! waker, its timers and its sockets, and merely gets additional polls. A blocked runtime reports
//! neither expired timers nor ready sockets, so the stand-in wakes each of them before it polls the
//! task. They then read the clock or make their system call themselves.
//!
//! # Rules for the renewal task and the connection task
//!
//! - **Sleep only with `Clock`, and use sockets only through `SocketWire`.** A stand-in cannot drive
//!   any other timer or socket, so a blocked program would lose its locks. To add another kind, give it
//!   a [`Wait`], or use [`or_check`].
//! - Do not make a renewal wait for a spawned task, which needs a worker. `spawn_blocking` works.
//! - Run none of the application's code, which could wait for the blocked thread. See [`defer`].

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use futures::future::BoxFuture;

use crate::runtime::lock;

tokio::task_local! {
    static CURRENT: Arc<StandIn>;
}

/// What the stand-in shares with the timers and sockets of one task.
#[derive(Default)]
pub(crate) struct StandIn {
    is_polling: AtomicBool,
    /// The waker of each [`Wait`]. Polling the task would not reach those in a `FuturesUnordered`.
    waits: Mutex<BTreeMap<u64, Waker>>,
    deferred: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl StandIn {
    /// Makes the timers and sockets of `task` report to this stand-in.
    pub(crate) fn attach(self: &Arc<Self>, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(CURRENT.scope(Arc::clone(self), task))
    }

    /// Wakes the task's timers and sockets, and calls `poll`, which must poll the task.
    pub(crate) fn poll(&self, poll: impl FnOnce()) {
        lock(&self.waits).values().for_each(Waker::wake_by_ref);
        self.is_polling.store(true, Ordering::Relaxed);
        poll();
        self.is_polling.store(false, Ordering::Relaxed);
    }

    /// Makes the call that the stand-in has [deferred](defer).
    pub(crate) fn catch_up(&self) {
        let Some(call) = lock(&self.deferred).take() else { return };
        call();
    }
}

/// Returns whether a stand-in is polling the current task.
pub(crate) fn is_polling() -> bool {
    CURRENT.try_with(|stand_in| stand_in.is_polling.load(Ordering::Relaxed)) == Ok(true)
}

/// Leaves `call` to the next worker that polls the current task, in place of any earlier call.
pub(crate) fn defer(call: impl FnOnce() + Send + 'static) {
    let _ = CURRENT.try_with(|stand_in| *lock(&stand_in.deferred) = Some(Box::new(call)));
}

/// Awaits `future`, which depends on the runtime. A stand-in also calls `check`, which must not.
pub(crate) fn or_check<F: Future>(
    mut future: Pin<&mut F>,
    check: impl Fn() -> Option<F::Output>,
) -> impl Future<Output = F::Output> {
    let mut wait = Wait::default();
    poll_fn(move |cx| match future.as_mut().poll(cx) {
        Poll::Pending if wait.must_check(cx) => check().map_or(Poll::Pending, Poll::Ready),
        poll => poll,
    })
}

/// The part of a timer or socket through which a stand-in wakes it.
#[derive(Default)]
pub(crate) struct Wait(Option<Entry>);

impl Wait {
    /// Records that the runtime has returned `Pending`, and returns whether a stand-in is polling.
    #[inline]
    pub(crate) fn must_check(&mut self, cx: &Context<'_>) -> bool {
        let register = |stand_in: &Arc<StandIn>| {
            if !self.0.as_ref().is_some_and(|entry| entry.waker.will_wake(cx.waker())) {
                let mut waits = lock(&stand_in.waits);
                let key = waits.last_key_value().map_or(0, |(last, _)| last + 1);
                waits.insert(key, cx.waker().clone());
                drop(waits);
                let entry =
                    Entry { stand_in: Arc::clone(stand_in), key, waker: cx.waker().clone() };
                self.0 = Some(entry);
            }
            stand_in.is_polling.load(Ordering::Relaxed)
        };
        CURRENT.try_with(register) == Ok(true)
    }
}

/// Keeps a waker in [`StandIn::waits`].
struct Entry {
    stand_in: Arc<StandIn>,
    key: u64,
    waker: Waker,
}

impl Drop for Entry {
    fn drop(&mut self) {
        lock(&self.stand_in.waits).remove(&self.key);
    }
}
