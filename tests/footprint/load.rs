//! Generates load by acquiring and releasing many locks concurrently, and counts the resulting
//! events.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::{StreamExt, stream};
use quorlock::{Event, Guard, Observer, Redlock};

use crate::Outcome;

/// The number of concurrent operations.
pub(crate) const CONCURRENCY: usize = 64;
/// The number of cycles after which all buffers and tables have reached their working size.
pub(crate) const WARM_UP: u64 = 2_000;

/// Acquires and releases `count` locks, and returns how many of those cycles failed.
pub(crate) async fn cycles(redlock: &Redlock, count: u64) -> u64 {
    let cycle = async |number: u64| {
        // There are far more names than concurrent cycles, so the cycles do not contend.
        let resource = format!("cycle-{}", number % 1_000);
        match redlock.lock(resource).await {
            Ok(guard) => {
                u64::from(!guard.release().await.is_ok_and(|report| report.is_confirmed()))
            }
            Err(_) => 1,
        }
    };
    let failed = stream::iter(0..count).map(cycle).buffer_unordered(CONCURRENCY);
    failed.fold(0, async |sum, failed| sum + failed).await
}

/// Acquires `count` locks and appends their guards to `guards`.
pub(crate) async fn take(redlock: &Redlock, count: u64, guards: &mut Vec<Guard>) -> Outcome {
    let lock = |number: u64| redlock.lock(format!("held-{number:06}")).into_future();
    let mut locks = stream::iter(0..count).map(lock).buffer_unordered(CONCURRENCY);
    while let Some(guard) = locks.next().await {
        guards.push(guard?);
    }
    Ok(())
}

/// An observer that only counts events, so that it allocates no memory itself.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) denied: AtomicU64,
    pub(crate) extended: AtomicU64,
    pub(crate) downs: AtomicU64,
    pub(crate) connected: AtomicU64,
    pub(crate) forgotten: AtomicU64,
    /// The number of releases that were pending for the most recently connected node.
    pub(crate) owed: AtomicU64,
}

impl Counts {
    pub(crate) fn new() -> Arc<Self> {
        Arc::default()
    }
}

impl Observer for Counts {
    fn observe(&self, event: &Event) {
        let count = |counter: &AtomicU64| {
            counter.fetch_add(1, Ordering::SeqCst);
        };
        match event {
            Event::Denied { .. } => count(&self.denied),
            Event::Extended { .. } => count(&self.extended),
            Event::NodeDown { .. } => count(&self.downs),
            Event::NodeConnected { owed, .. } => {
                count(&self.connected);
                self.owed.store(*owed as u64, Ordering::SeqCst);
            }
            Event::OwedReleaseDropped { .. } => count(&self.forgotten),
            _ => {}
        }
    }
}

pub(crate) fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::SeqCst)
}
