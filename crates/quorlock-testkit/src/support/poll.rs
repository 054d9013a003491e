//! Waits for a condition in a test by polling it.

use std::panic::Location;
use std::time::{Duration, Instant};

/// The time between two polls.
const INTERVAL: Duration = Duration::from_millis(5);

/// Blocks until `check` returns a value. Returns `None` after `timeout`.
pub fn try_until<T>(timeout: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    while started.elapsed() < timeout {
        if let Some(found) = check() {
            return Some(found);
        }
        std::thread::sleep(INTERVAL);
    }
    None
}

/// Blocks until `check` returns a value.
///
/// # Panics
///
/// Panics after `timeout`, with a message that names the condition `what`.
#[track_caller]
pub fn until<T>(timeout: Duration, what: &str, check: impl FnMut() -> Option<T>) -> T {
    match try_until(timeout, check) {
        Some(found) => found,
        None => panic!("timed out after {timeout:?} waiting until {what}"),
    }
}

/// Waits until `condition` is true. This uses tokio's clock, so it also works in paused time.
///
/// # Panics
///
/// Panics after `timeout`, with a message that names the condition `what`.
#[track_caller]
pub fn eventually(
    timeout: Duration,
    what: &str,
    mut condition: impl AsyncFnMut() -> bool,
) -> impl Future<Output = ()> {
    let caller = Location::caller();
    async move {
        let polling = async {
            while !condition().await {
                tokio::time::sleep(INTERVAL).await;
            }
        };
        let result = tokio::time::timeout(timeout, polling).await;
        assert!(result.is_ok(), "{caller}: timed out after {timeout:?} waiting until {what}");
    }
}
