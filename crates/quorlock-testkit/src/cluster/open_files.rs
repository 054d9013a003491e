//! Keeps the tests of one process within its limit on open files.
//!
//! The default soft limit is 256 on macOS and 1,024 on many Linux systems, which a few concurrent
//! tests exceed. The test kit raises it. If the hard limit is low as well, tests take turns.

use std::cell::RefCell;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::platform;

/// The highest soft limit that every version of macOS accepts.
const WANTED: u64 = 10_240;
/// The number of file descriptors reserved for one test. Ten clients of five embedded nodes behind
/// proxies need 220.
const PER_TEST: u64 = 256;
/// If no test has had a turn for this long, the waiting ones start anyway, since the running ones may never
/// drop their clusters.
const MAX_WAIT: Duration = Duration::from_mins(5);
const POLL_EVERY: Duration = Duration::from_millis(10);

/// Raises the soft limit on open files, once, and returns the limit in effect.
pub(crate) fn raise_limit() -> u64 {
    static LIMIT: LazyLock<u64> = LazyLock::new(|| platform::raise_file_limit(WANTED));
    *LIMIT
}

/// Returns the number of tests that can use clusters at the same time.
pub(crate) fn concurrent_tests() -> usize {
    usize::try_from(raise_limit() / PER_TEST).unwrap_or(usize::MAX).clamp(1, Semaphore::MAX_PERMITS)
}

/// One test's share of the open files. It is released when the test's last cluster is dropped or
/// its thread exits, so a cluster in a `static` does not block the other tests.
#[derive(Debug)]
pub(crate) struct Reservation(Mutex<Option<SemaphorePermit<'static>>>);

/// Releases the reservation of a thread when the thread exits.
struct ThreadReservation(RefCell<Weak<Reservation>>);

impl Drop for ThreadReservation {
    fn drop(&mut self) {
        if let Some(reservation) = self.0.get_mut().upgrade() {
            *reservation.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
    }
}

/// Waits until this test may start a cluster. All clusters of a thread share one reservation, so a
/// test that needs several does not wait for itself.
pub(crate) async fn reserve() -> Option<Arc<Reservation>> {
    static TESTS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(concurrent_tests()));
    static LAST_TURN: Mutex<Option<Instant>> = Mutex::new(None);
    thread_local!(static HELD: ThreadReservation = const { ThreadReservation(RefCell::new(Weak::new())) });
    let last_turn = || LAST_TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let new = || {
        let permit = TESTS.try_acquire().ok()?;
        *last_turn() = Some(Instant::now());
        Some(Arc::new(Reservation(Mutex::new(Some(permit)))))
    };
    // This is real time even if the test has paused tokio's clock.
    let started = Instant::now();
    while Instant::now() < deadline(started, *last_turn()) {
        if let Some(reservation) = HELD.with(|held| held.0.borrow().upgrade()).or_else(new) {
            HELD.with(|held| held.0.replace(Arc::downgrade(&reservation)));
            return Some(reservation);
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    None
}

/// Returns when a waiting test starts without a reservation. Turns are not taken in order, so a long wait
/// alone does not show that the running tests are stuck.
fn deadline(started: Instant, last_turn: Option<Instant>) -> Instant {
    started.max(last_turn.unwrap_or(started)) + MAX_WAIT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_turn_of_another_test_postpones_the_deadline() {
        let earlier = Instant::now();
        let later = earlier + MAX_WAIT;
        assert_eq!(deadline(earlier, Some(later)), later + MAX_WAIT);
        assert_eq!(deadline(later, Some(earlier)), later + MAX_WAIT);
        assert_eq!(deadline(earlier, None), earlier + MAX_WAIT);
    }
}
