//! Tests a `credentials` callback that takes longer than a connection attempt should.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorlock::Redlock;
use tokio::time::sleep;

use crate::support::{MINUTE, MS, pipes};

/// Returns a handle whose callback takes `delay` the first time, and the number of calls.
fn with_slow_callback(delay: Duration) -> (Redlock, Arc<AtomicUsize>) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&calls);
    let builder = pipes(1).2.credentials(move |_| {
        let is_first = counter.fetch_add(1, Ordering::SeqCst) == 0;
        async move {
            if is_first {
                sleep(delay).await;
            }
            Ok((String::new(), "token".to_owned()))
        }
    });
    (builder.build().expect("the settings should be valid"), calls)
}

#[tokio::test(start_paused = true)]
async fn connection_attempts_share_one_call_of_the_callback_for_up_to_thirty_seconds() {
    for (delay, expected) in [(3_000, 1), (29_900, 1), (30_100, 2)] {
        let (redlock, calls) = with_slow_callback(delay * MS);
        assert!(redlock.lock("a").wait_for(MINUTE).await.unwrap().is_valid());
        assert_eq!(calls.load(Ordering::SeqCst), expected, "{delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn g8_an_error_names_a_slow_callback() {
    let (redlock, _) = with_slow_callback(MINUTE);
    for wait in [Duration::ZERO, 5_000 * MS] {
        let error = redlock.lock("a").wait_for(wait).await.unwrap_err().to_string();
        assert!(error.contains("the `credentials` callback has not returned"), "{error}");
    }
}
