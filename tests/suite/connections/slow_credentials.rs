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
async fn connection_attempts_share_one_call_of_the_callback_for_five_seconds() {
    for (delay, expected) in [(3_000, 1), (4_900, 1), (60_000, 2)] {
        let (redlock, calls) = with_slow_callback(delay * MS);
        assert!(redlock.lock("a").await.unwrap().is_valid());
        assert_eq!(calls.load(Ordering::SeqCst), expected, "{delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn every_call_of_the_callback_may_take_thirty_seconds() {
    for (delay, succeeds) in [(29_900, true), (30_100, false)] {
        let builder = pipes(1).2.credentials(move |_| async move {
            sleep(delay * MS).await;
            Ok((String::new(), "token".to_owned()))
        });
        let outcome = builder.build().unwrap().lock("a").wait_for(MINUTE).await;
        assert_eq!(outcome.is_ok(), succeeds, "{delay} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_survives_a_reconnection_whose_first_call_of_the_callback_hangs() {
    for ttl in [1_000 * MS, 5_000 * MS, 10_000 * MS] {
        let (_nodes, net, builder) = pipes(1);
        let calls = AtomicUsize::new(0);
        let builder = builder.credentials(move |_| {
            let hangs = calls.fetch_add(1, Ordering::SeqCst) == 1;
            async move {
                if hangs {
                    sleep(MINUTE).await;
                }
                Ok((String::new(), "token".to_owned()))
            }
        });
        let redlock = builder.build().unwrap();
        let guard = redlock.lock("a").ttl(ttl).await.unwrap();
        sleep(ttl * 3 / 10).await;
        net.relay("node-0").reset();
        sleep(MINUTE).await;
        assert!(guard.is_valid(), "{ttl:?}");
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
