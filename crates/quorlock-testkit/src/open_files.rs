//! Keeps the tests of one process within its limit on open files.
//!
//! The default soft limit is 256 on macOS and 1,024 on many Linux systems, which a few concurrent
//! tests exceed. The test kit raises it. If the hard limit is low as well, tests take turns.

use std::cell::RefCell;
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::platform;

/// The highest soft limit that every version of macOS accepts.
const WANTED: u64 = 10_240;
/// The files reserved for one test: its runtime, listeners, proxies and connections.
const PER_TEST: u64 = 128;
/// A test that has waited this long starts anyway, since the others may never drop their clusters.
const WAIT_AT_MOST: Duration = Duration::from_secs(300);
const POLL_EVERY: Duration = Duration::from_millis(10);

/// Raises the soft limit on open files, once, and returns the limit in effect.
pub(crate) fn raise_limit() -> u64 {
    static LIMIT: LazyLock<u64> = LazyLock::new(|| platform::raise_file_limit(WANTED));
    *LIMIT
}

/// How many tests can use clusters at the same time. At least two can, since one cluster may be
/// shared by all tests and never dropped.
pub(crate) fn concurrent_tests() -> usize {
    usize::try_from(raise_limit() / PER_TEST).unwrap_or(usize::MAX).clamp(2, Semaphore::MAX_PERMITS)
}

/// Waits until this test may start a cluster. All clusters of a thread share one permit, so a test
/// that needs several does not wait for itself.
pub(crate) async fn reserve() -> Option<Arc<SemaphorePermit<'static>>> {
    static TESTS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(concurrent_tests()));
    thread_local!(static HELD: RefCell<Weak<SemaphorePermit<'static>>> = RefCell::default());
    // This is real time even if the test has paused tokio's clock.
    let deadline = Instant::now() + WAIT_AT_MOST;
    while Instant::now() < deadline {
        let held = HELD.with_borrow(Weak::upgrade);
        if let Some(permit) = held.or_else(|| TESTS.try_acquire().ok().map(Arc::new)) {
            HELD.set(Arc::downgrade(&permit));
            return Some(permit);
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    None
}
