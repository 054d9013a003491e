//! Tests fenced locks that are acquired at the same time, and so share one script call.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use quorlock::Error;
use quorlock_testkit::embedded::{ClockJump, EmbeddedNode};
use tokio::time::{Instant, sleep};

use crate::support::{MS, pipes};
use crate::waiting::notifications::commands;
use crate::waiting::progress::client;

fn names(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|number| format!("lock-{number}"))
}

#[tokio::test(start_paused = true)]
async fn concurrent_fenced_locks_take_one_command_per_node_for_every_64() {
    let (nodes, ..) = pipes(3);
    // The nodes start at a date in the past, from which the client's proposals are implausible.
    let years = Duration::from_secs(50 * 365 * 86_400);
    nodes.iter().for_each(|node| node.jump_clock(years, ClockJump::Forward));
    let (redlock, _) = client(&nodes, 2 * MS).await;
    drop(redlock.lock("warm-up").await.unwrap());
    for (count, batches) in [(1, 1), (64, 1), (65, 2)] {
        sleep(10 * MS).await;
        let before = commands(&nodes);
        let locks = names(count).map(|name| redlock.lock(name).fenced().into_future());
        let guards: Vec<_> = FuturesUnordered::from_iter(locks).collect().await;
        assert!(guards.iter().all(Result::is_ok));
        assert_eq!(commands(&nodes) - before, 3 * batches, "{count} locks");
    }
}

#[tokio::test(start_paused = true)]
async fn g2_each_lock_in_a_batch_gets_its_own_result() {
    const HIGH: u64 = 1 << 52;
    let (nodes, ..) = pipes(3);
    let (redlock, _) = client(&nodes, 2 * MS).await;
    for node in &nodes {
        node.run(&["SET", "lock-1", "somebody", "PX", "60000"]);
        node.run(&["SET", "quorlock:fence:lock-2", &HIGH.to_string(), "PX", "60000"]);
        node.run(&["SET", "quorlock:fence:lock-3", "not a number", "PX", "60000"]);
    }
    let all = join_all(names(4).map(|name| redlock.try_lock(name).fenced().into_future())).await;
    let [Ok(Some(ordinary)), Ok(None), Ok(Some(ahead)), Err(damaged)] = &all[..] else {
        panic!("{all:?}");
    };
    assert!(ordinary.fencing_token().get() < HIGH);
    assert_eq!(ahead.fencing_token().get(), HIGH + 1);
    assert!(matches!(damaged, Error::NoQuorum { .. }), "{damaged}");
    let counter = nodes[0].run(&["GET", "quorlock:fence:lock-3"]);
    assert_eq!(counter.text(), Some("not a number"));
    assert!(!nodes[0].keys().contains(&"lock-3".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn after_a_script_flush_fenced_locks_return_to_one_round_trip() {
    let (nodes, ..) = pipes(3);
    let (redlock, _) = client(&nodes, 2 * MS).await;
    nodes.iter().for_each(EmbeddedNode::flush_scripts);
    drop(redlock.lock("first").fenced().await.unwrap());
    let begun = Instant::now();
    drop(redlock.lock("second").fenced().await.unwrap());
    assert_eq!(begun.elapsed(), 2 * MS);
}
