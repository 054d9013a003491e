//! Tests a queue on a single slow server, where each call gets its own longer timeout.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::{MS, pipes};

const SECOND: Duration = Duration::from_secs(1);

/// The other calls time out because little of their `wait_for` is left, or because their TTL is short.
#[tokio::test(start_paused = true)]
async fn g7_the_timeouts_of_other_calls_do_not_fail_a_queued_call() {
    let mut failures = Vec::new();
    for (round_trip, other_ttl) in [(700, 10), (900, 2)] {
        let (nodes, net, builder) = pipes(1);
        let redlock = builder.ttl(10 * SECOND).build().unwrap();
        let guard = redlock.lock("a").ttl(30 * SECOND).await.unwrap();
        let mut queued: JoinSet<_> = (0..20).map(|_| redlock.lock("a").run(async {})).collect();
        sleep(SECOND).await;

        net.relay(&nodes[0].name()).slow(round_trip * MS / 2);
        let mut others = JoinSet::new();
        for _ in 0..50 {
            let other = redlock.lock("a").ttl(other_ttl * SECOND).wait_for(5 * SECOND);
            others.spawn(other.run(async {}));
            sleep(500 * MS).await;
        }
        drop(guard);
        while let Some(joined) = queued.join_next().await {
            if let Err(error) = joined.unwrap() {
                failures.push(format!("{round_trip} ms, other calls' TTL {other_ttl} s: {error}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
