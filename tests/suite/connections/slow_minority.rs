//! Tests that no call waits for a minority of nodes whose replies always come too late.

use std::time::Duration;

use quorlock::Redlock;
use tokio::time::{Instant, sleep};

use crate::support::embedded::client;
use crate::support::{MS, TTL, pipes};

const ROUND_TRIP: Duration = Duration::from_millis(20);

async fn time(call: impl IntoFuture) -> Duration {
    let start = Instant::now();
    let _guard = call.await;
    start.elapsed()
}

/// Returns the time from another handle's release until a waiting call has the lock.
async fn handover(holder: &Redlock, waiter: &Redlock) -> Duration {
    let guard = holder.lock("held").await.expect("the lock is free");
    let call = tokio::spawn(waiter.lock("held").into_future());
    sleep(200 * MS).await;
    drop(guard);
    time(call).await
}

#[tokio::test(start_paused = true)]
async fn g3_a_slow_minority_adds_no_latency() {
    for (size, slow) in [(3, 1), (5, 1), (5, 2)] {
        let (nodes, _net, _) = pipes(size);
        let (holder, _) = client(&nodes, 2 * MS).await;
        let (redlock, net) = client(&nodes, ROUND_TRIP).await;
        for node in &nodes[..slow] {
            net.relay(&node.name()).slow(TTL / 20 * 7 / 10);
        }
        // The late replies show the handle that those nodes are slow.
        redlock.lock("warm-up").run(sleep(TTL / 4)).await.unwrap();

        let took = [
            time(redlock.lock("a")).await,
            time(redlock.try_lock("b")).await,
            time(redlock.read("c")).await,
            time(redlock.lock("d").fenced()).await,
            time(redlock.lock(["e", "f"])).await,
            time(redlock.any_of(["g", "h"])).await,
        ];
        assert_eq!(took, [ROUND_TRIP; 6], "{slow} of {size}");
        let handover = handover(&holder, &redlock).await;
        assert!(handover <= 8 * ROUND_TRIP, "{slow} of {size}: {handover:?}");
    }
}
