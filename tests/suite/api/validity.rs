//! Checks that every type with `is_valid` reports an expiry to work that never yields.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Instant, SystemTime};

use futures::future::BoxFuture;
use quorlock::seam::Clock;
use quorlock::{Builder, Error, InMemory, JobRun, Term};
use tokio::time::{sleep, timeout};

use super::scheduled_jobs::due_job;
use crate::support::{BOUND, MINUTE};

/// A clock that can skip a TTL without waking a timer, so that no task notices the expiry first.
#[derive(Debug, Default)]
struct SkippingClock {
    skips: AtomicU32,
}

impl SkippingClock {
    /// Acts as work that blocks for a whole TTL, and checks its lock before and afterward.
    #[track_caller]
    fn expect_expiry(&self, is_valid: impl Fn() -> bool) {
        assert!(is_valid(), "the lock should be valid at first");
        self.skips.fetch_add(1, Ordering::Relaxed);
        assert!(!is_valid(), "the lock should have expired");
    }

    fn skips(&self) -> u32 {
        self.skips.load(Ordering::Relaxed)
    }
}

impl Clock for SkippingClock {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std() + self.skips() * MINUTE
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }

    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        Box::pin(sleep(deadline.saturating_duration_since(self.now())))
    }
}

fn clock_and_builder() -> (Arc<SkippingClock>, Builder) {
    let clock = Arc::new(SkippingClock::default());
    let builder = InMemory::new().builder().ttl(MINUTE).clock(Arc::<SkippingClock>::clone(&clock));
    (clock, builder)
}

#[tokio::test(start_paused = true)]
async fn every_async_guard_reports_an_expiry_while_its_work_blocks() {
    let (clock, builder) = clock_and_builder();
    let redlock = builder.build().unwrap();
    let plain = redlock.lock("plain").await.unwrap();
    clock.expect_expiry(|| plain.is_valid());
    let fenced = redlock.lock("fenced").fenced().await.unwrap();
    clock.expect_expiry(|| fenced.is_valid());
    let reader = redlock.read("read").await.unwrap();
    clock.expect_expiry(|| reader.is_valid());
}

#[test]
fn every_blocking_guard_reports_an_expiry_while_its_work_blocks() {
    let (clock, builder) = clock_and_builder();
    let redlock = builder.build_blocking().unwrap();
    let plain = redlock.lock("plain").acquire().unwrap();
    clock.expect_expiry(|| plain.is_valid());
    let fenced = redlock.lock("fenced").fenced().acquire().unwrap();
    clock.expect_expiry(|| fenced.is_valid());
    let reader = redlock.read("read").acquire().unwrap();
    clock.expect_expiry(|| reader.is_valid());
}

#[tokio::test(start_paused = true)]
async fn a_term_reports_an_expiry_while_its_work_blocks() {
    let (clock, builder) = clock_and_builder();
    let redlock = builder.build().unwrap();
    let work = async |term: Term| {
        // A leader that has lost its lock can be elected again.
        if clock.skips() == 0 {
            clock.expect_expiry(|| term.is_valid());
        }
    };
    let _ = timeout(BOUND, redlock.lead_with_state("leader", work)).await;
    assert_eq!(clock.skips(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_scheduled_run_reports_an_expiry_while_its_work_blocks() {
    let (clock, builder) = clock_and_builder();
    let job = due_job(&builder.build().unwrap(), "job").max_attempts(1);
    // `run_until` catches panics, so a failed assertion in the work would not fail the test.
    let has_passed = Cell::new(false);
    let work = async |run: JobRun| {
        clock.expect_expiry(|| run.is_valid());
        has_passed.set(true);
        Ok::<_, Error>(())
    };
    job.run_until(sleep(BOUND), work, drop).await;
    assert!(has_passed.get());
}
