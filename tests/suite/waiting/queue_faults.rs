//! Tests that one faulty node does not stall the wait queue or scramble its order.

use std::time::Duration;

use quorlock_testkit::embedded::EmbeddedNode;
use tokio::time::{Instant, sleep, timeout};

use crate::support::embedded::handle;
use crate::support::waiters::{Crowd, FALLBACK_POLL, queue_entries, queue_keys};
use crate::support::{MS, pipes};

/// Lets ten handles wait, applies `fault` to the node that stores their queue, and releases the lock
/// after `delay`. Returns the order of the handles, and how long it took to serve them.
async fn serve_after(fault: impl Fn(&EmbeddedNode), delay: Duration) -> (Vec<usize>, Duration) {
    let (nodes, net, _) = pipes(5);
    let guard = handle(&nodes, &net).lock("r").ttl(60_000 * MS).await.expect("the lock is free");
    let mut crowd = Crowd::wait(10, &nodes, &net).await;
    let host = nodes.iter().find(|node| !queue_keys(std::slice::from_ref(node)).is_empty());
    fault(host.expect("one node should store the queue"));
    sleep(delay).await;
    let entries = nodes.chunks(1).map(queue_entries).max();
    assert_eq!(entries, Some(10), "every waiter should be in one queue");
    drop(guard);
    let released = Instant::now();
    (crowd.until_served().await.0, released.elapsed())
}

fn in_order() -> Vec<usize> {
    (0..10).collect()
}

#[tokio::test(start_paused = true)]
async fn g10_a_leftover_key_on_the_node_with_the_queue_barely_delays_a_handover() {
    let fault = |node: &EmbeddedNode| drop(node.run(&["SET", "r", "old", "PX", "60000"]));
    let (order, took) = serve_after(fault, 20 * MS).await;
    assert_eq!(order, in_order());
    assert!(took < FALLBACK_POLL[0], "no handover should wait for the timer: {took:?}");
}

/// The leftover key hides the release from a waiter that watches its node.
#[tokio::test(start_paused = true)]
async fn g10_a_leftover_key_on_the_watched_node_barely_delays_a_handover() {
    for watched in 0..5 {
        let (nodes, net, _) = pipes(5);
        // This node replies first, so the waiter watches it after its attempt is denied.
        for (index, node) in nodes.iter().enumerate() {
            net.relay(&node.name()).slow(if index == watched { MS } else { 2 * MS });
        }
        nodes[watched].run(&["SET", "r", "old", "PX", "60000"]);
        let guard = handle(&nodes, &net).lock("r").ttl(60_000 * MS).await.unwrap();
        let mut crowd = Crowd::wait(1, &nodes, &net).await;
        sleep(100 * MS).await;
        drop(guard);
        let released = Instant::now();
        crowd.until_served().await;
        let took = released.elapsed();
        assert!(took < 100 * MS, "node {watched}: the handover waited for the timer: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn g10_the_queue_moves_away_from_a_node_that_rejects_writes() {
    let fault = |node: &EmbeddedNode| node.fail_with(Some("MISCONF no disk".to_owned()));
    assert_eq!(serve_after(fault, 4 * FALLBACK_POLL[1]).await.0, in_order());
}

#[tokio::test(start_paused = true)]
async fn g10_the_queue_moves_away_from_a_node_that_replies_too_late() {
    let (nodes, net, builder) = pipes(3);
    let (redlock, time_limit) = (builder.time_limit(100 * MS).build().unwrap(), 100 * MS);
    let holder = handle(&nodes, &net);
    let guard = holder.lock("r").await.unwrap();
    let waiters: Vec<_> = (0..20).map(|_| tokio::spawn(redlock.lock("r").run(sleep(MS)))).collect();
    sleep(MS).await;
    let host = nodes.iter().find(|node| !queue_keys(std::slice::from_ref(node)).is_empty());
    host.unwrap().slow(time_limit + 20 * MS);
    drop(guard);
    let all = futures::future::join_all(waiters);
    timeout(5 * time_limit, all).await.expect("only the first handover should wait for the node");
}

/// A handle that kept avoiding the node would stay in a different queue than all other clients.
#[tokio::test(start_paused = true)]
async fn g10_the_queue_returns_to_a_slow_node_that_has_recovered() {
    let (nodes, net, builder) = pipes(3);
    let hosts = || -> Vec<usize> {
        (0..nodes.len()).filter(|node| !queue_keys(&nodes[*node..=*node]).is_empty()).collect()
    };
    let redlock = builder.time_limit(100 * MS).build().unwrap();
    let holder = handle(&nodes, &net);
    let _guard = holder.lock("r").await.unwrap();
    let _waiter = tokio::spawn(redlock.lock("r").into_future());
    sleep(MS).await;
    let [first] = hosts()[..] else { panic!("one node should store the queue") };

    nodes[first].slow(120 * MS);
    sleep(2 * FALLBACK_POLL[1]).await;
    assert!(hosts().iter().any(|node| *node != first), "the queue should have moved");

    nodes[first].slow(Duration::ZERO);
    sleep(5 * FALLBACK_POLL[1]).await;
    assert_eq!(hosts(), [first]);
}
