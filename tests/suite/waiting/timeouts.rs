//! Tests how long a call waits while the lock is held or no quorum is available.

use std::time::Duration;

use futures::future::join;
use quorlock::{Error, Event, Redlock, Retry};
use quorlock_testkit::embedded::{EmbeddedNode, Reply};
use tokio::time::sleep;

use crate::support::waiters::queue_entries;
use crate::support::{
    BOUND, Events, MINUTE, MS, SOMEBODY, TTL, assert_no_residue, cluster, connected, eventually,
    owners, patient, pipes,
};

/// Awaits `work`, and returns the elapsed time on tokio's clock along with the output.
async fn timed<T>(work: impl IntoFuture<Output = T>) -> (Duration, T) {
    let start = tokio::time::Instant::now();
    let output = work.await;
    (start.elapsed(), output)
}

fn denials(events: &Events) -> usize {
    events.count(|event| matches!(event, Event::Denied { .. }))
}

#[tokio::test(start_paused = true)]
async fn g7_a_wait_ends_at_the_wait_timeout() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let guard = redlock.lock("invoice:42").await.unwrap();
    for limit in [1, 50, 300, 5_000].map(Duration::from_millis) {
        let (took, waited) = timed(redlock.lock("invoice:42").wait_for(limit)).await;
        let Err(Error::Held { waited, .. }) = waited else { panic!("{waited:?}") };
        assert_eq!(waited, took);
        // Tokio's timers have a resolution of one millisecond.
        assert!(
            (limit..limit + Duration::from_millis(2)).contains(&took),
            "{took:?} for {limit:?}"
        );
    }
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn g7_a_wait_ends_on_time_in_every_kind_of_pause() {
    fn occupy(node: &EmbeddedNode) {
        node.run(&["SET", "a", SOMEBODY, "PX", "3600000"]);
    }
    type Obstacle = fn(&EmbeddedNode);
    // The last column says whether the final probe and attempt can run into their request timeouts.
    let obstacles: [(&str, Obstacle, bool); 9] = [
        ("held", occupy, false),
        ("held, without tracking", |node| (occupy(node), node.refuse_tracking()).1, false),
        ("a foreign key", |node| drop(node.run(&["SET", "a", "data"])), false),
        ("rejected", |node| node.fail_with(Some("OOM not allowed".to_owned())), false),
        ("loading", |node| node.fail_with(Some("LOADING the dataset".to_owned())), false),
        ("down", EmbeddedNode::crash, false),
        ("quarantined", EmbeddedNode::wipe, false),
        ("frozen", EmbeddedNode::pause, true),
        ("slow", |node| (occupy(node), node.slow(300 * MS)).1, true),
    ];
    let request_timeout = TTL / 20;
    for (name, obstacle, times_out) in obstacles {
        for size in [1, 3] {
            for limit in [300, 2_700, 6_400].map(Duration::from_millis) {
                let (nodes, _net, builder) = pipes(size);
                let (redlock, _) = connected(builder.time_limit(request_timeout), size).await;
                nodes.iter().for_each(obstacle);
                let (took, outcome) = timed(redlock.lock("a").wait_for(limit)).await;
                let slack = if times_out { 2 * request_timeout } else { 10 * MS };
                assert!(outcome.is_err(), "{name}, {size} nodes, {limit:?}");
                assert!(took <= limit + slack, "{name}, {size} nodes: {took:?} for {limit:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_wait_timeout_of_zero_makes_one_attempt() {
    let (nodes, _net, builder) = pipes(5);
    let events = Events::default();
    let redlock = builder.observer(events.clone()).build().unwrap();
    let guard = redlock.lock("invoice:42").await.unwrap();
    let (took, held) = timed(redlock.lock("invoice:42").wait_for(Duration::ZERO)).await;
    assert!(matches!(held, Err(Error::Held { .. })), "{held:?}");
    assert_eq!((took, denials(&events)), (Duration::ZERO, 1));
    drop(guard);
    let free = redlock.lock("invoice:42").wait_for(Duration::ZERO).await;
    assert!(free.is_ok(), "a free lock should be acquired immediately: {free:?}");
    drop(free);

    nodes[..3].iter().for_each(|node| node.crash());
    sleep(BOUND).await;
    let (took, none) = timed(redlock.lock("invoice:42").wait_for(Duration::ZERO)).await;
    assert!(matches!(none, Err(Error::NoQuorum { .. })), "{none:?}");
    assert_eq!(took, Duration::ZERO);
}

#[tokio::test]
async fn g1_a_waiter_acquires_the_lock_after_it_is_released_and_not_before() {
    let (cluster, events) = (cluster(5).await, Events::default());
    let (holder, waiter) = (patient(&cluster), patient(&cluster).observer(events.clone()));
    let (holder, waiter) = (holder.build().unwrap(), waiter.build().unwrap());
    let guard = holder.lock("invoice:42").await.unwrap();
    let waiting = tokio::spawn(waiter.lock("invoice:42").into_future());
    eventually("the waiter is denied", async || denials(&events) >= 1).await;
    // The waiter refreshes its queue entry at least twice in this time.
    sleep(Duration::from_secs(2)).await;
    assert!(guard.is_valid() && !waiting.is_finished());
    guard.release().await.unwrap();
    let next = tokio::time::timeout(BOUND, waiting)
        .await
        .expect("the lock should be free")
        .unwrap()
        .unwrap();
    assert!(next.is_valid());
    next.release().await.unwrap();
    assert_no_residue(&waiter, &cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_wait_without_a_timeout_sees_the_release_within_the_longest_retry_delay() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let guard = redlock.lock("invoice:42").await.unwrap();
    let waiting = async {
        let got =
            redlock.lock("invoice:42").await.expect("a wait without a timeout should succeed");
        (tokio::time::Instant::now(), got)
    };
    let releasing = async {
        sleep(Duration::from_secs(15)).await;
        assert!(guard.is_valid());
        drop(guard);
        tokio::time::Instant::now()
    };
    let ((got_at, _next), released_at) = join(waiting, releasing).await;
    let handover = got_at - released_at;
    assert!(handover <= Retry::DEFAULT_LONGEST + Duration::from_millis(1), "{handover:?}");
}

#[tokio::test]
async fn g7_without_a_quorum_a_lock_gives_up_at_the_wait_timeout() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    redlock.lock("first").await.unwrap().release().await.unwrap();
    for index in 0..3 {
        cluster.node(index).crash().await.unwrap();
    }
    let limit = Duration::from_millis(300);
    let (took, none) = timed(redlock.lock("invoice:42").wait_for(limit)).await;
    let Err(Error::NoQuorum { needed: 3, total: 5, failures, .. }) = none else {
        panic!("{none:?}");
    };
    assert!(failures.len() >= 3, "{failures:?}");
    assert!(took >= limit, "the call should retry until the timeout: {took:?}");
    eventually("no key remains", async || owners(&cluster, "invoice:42", 0b111).await == "!!!--")
        .await;
}

/// This call is waiting for the nodes to recover, so it is not in a wait queue.
#[tokio::test(start_paused = true)]
async fn closing_the_handle_ends_a_wait_for_a_quorum() {
    // Close the handle between two attempts, and after the last attempt that fits within the wait
    // timeout.
    for wait_for in [10 * MINUTE, MINUTE / 2] {
        let (nodes, _net, builder) = pipes(3);
        let redlock = builder.retry(Retry::between(MINUTE, MINUTE)).build().unwrap();
        drop(redlock.lock("a").await.unwrap());
        nodes.iter().for_each(|node| node.fail_with(Some("LOADING not yet".to_owned())));
        let waiting = tokio::spawn(redlock.lock("a").wait_for(wait_for).into_future());
        sleep(Duration::from_secs(1)).await;
        let start = tokio::time::Instant::now();
        drop(redlock.close(Duration::ZERO).await);
        let ended = waiting.await.unwrap();
        assert!(matches!(ended, Err(Error::Closed)), "{ended:?}");
        assert_eq!(start.elapsed(), Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn g7_without_a_quorum_a_lock_gives_up_after_ten_seconds_by_default() {
    let (nodes, _net, builder) = pipes(5);
    let events = Events::default();
    let redlock = builder.observer(events.clone()).build().unwrap();
    redlock.lock("first").await.unwrap().release().await.unwrap();
    nodes[..3].iter().for_each(|node| node.crash());
    // Give the handle time to find out that it cannot reconnect.
    sleep(Duration::from_secs(1)).await;
    let (took, none) = timed(redlock.lock("invoice:42")).await;
    assert!(matches!(none, Err(Error::NoQuorum { .. })), "{none:?}");
    let ten = Duration::from_secs(10);
    assert!((ten..ten + Duration::from_millis(2)).contains(&took), "{took:?}");
    let attempts = events.count(|event| matches!(event, Event::AcquireFailed { .. }));
    // While too few nodes are connected, there is about one attempt per second.
    assert!((10..20).contains(&attempts), "{attempts} attempts");
}

#[tokio::test]
async fn a_wait_survives_a_temporary_outage_of_a_majority() {
    let (cluster, events) = (cluster(5).await, Events::default());
    let builder = patient(&cluster).without_quarantine();
    let redlock = builder.observer(events.clone()).build().unwrap();
    redlock.lock("first").await.unwrap().release().await.unwrap();
    for index in 0..3 {
        cluster.node(index).crash().await.unwrap();
    }
    let waiting = tokio::spawn(redlock.lock("invoice:42").wait_for(BOUND).into_future());
    let failed = |event: &Event| matches!(event, Event::AcquireFailed { .. });
    eventually("an attempt fails", async || events.count(failed) > 0).await;
    cluster.node(1).restart().await.unwrap();
    waiting.await.unwrap().expect("three nodes should be a quorum").release().await.unwrap();
}

#[tokio::test]
async fn closing_the_handle_ends_a_wait_for_a_held_lock() {
    let (cluster, events) = (cluster(5).await, Events::default());
    let redlock: Redlock = patient(&cluster).observer(events.clone()).build().unwrap();
    let guard = redlock.lock("invoice:42").await.unwrap();
    let waiting = tokio::spawn(redlock.lock("invoice:42").into_future());
    eventually("the waiter is denied", async || denials(&events) > 0).await;
    redlock.close(BOUND).await.unwrap();
    let ended =
        tokio::time::timeout(BOUND, waiting).await.expect("the call should return").unwrap();
    assert!(matches!(ended, Err(Error::Closed)), "{ended:?}");
    assert!(guard.is_valid(), "a held guard should stay valid");
}

#[tokio::test(start_paused = true)]
async fn g8_a_timeout_while_connecting_does_not_blame_the_healthy_node() {
    let (nodes, _net, builder) = pipes(3);
    nodes[0].slow(10 * MS);
    nodes[1].pause();
    nodes[2].pause();
    let error = builder.build().unwrap().lock("r").wait_for(Duration::ZERO).await.unwrap_err();
    assert!(matches!(&error, Error::NoQuorum { failures, .. } if failures.len() == 2), "{error}");
}

#[tokio::test(start_paused = true)]
async fn g7_long_attempts_on_a_single_server_end_with_the_default_wait() {
    let (nodes, _net, builder) = pipes(1);
    let (redlock, _) = connected(builder.ttl(MINUTE), 1).await;
    nodes[0].slow(15_000 * MS);
    let (took, outcome) = timed(redlock.lock("r")).await;
    assert!(outcome.is_err() && took < 12_000 * MS, "{outcome:?} after {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_call_without_a_wait_makes_an_attempt_although_others_are_queued() {
    let (redlock, events) = connected(pipes(1).2, 1).await;
    let _guard = redlock.lock("r").await.unwrap();
    tokio::spawn(redlock.lock("r").into_future());
    sleep(10 * MS).await;
    let denials = || events.count(|event| matches!(event, Event::Denied { .. }));
    let before = denials();
    redlock.lock("r").wait_for(Duration::ZERO).await.unwrap_err();
    assert_eq!(denials(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn g10_a_waiter_keeps_its_position_through_one_attempt_without_a_quorum() {
    let (nodes, _net, builder) = pipes(1);
    let (redlock, _) = connected(builder.retry(Retry::between(50 * MS, 50 * MS)), 1).await;
    nodes[0].run(&["SET", "r", SOMEBODY, "PX", "60000"]);
    tokio::spawn(redlock.lock("r").into_future());
    for _ in 0..2 {
        sleep(200 * MS).await;
        nodes[0].override_reply("set", Reply::Error("OOM command not allowed".to_owned()));
        nodes[0].run(&["SET", "r", SOMEBODY, "PX", "60000"]);
        sleep(10 * MS).await;
        assert_eq!(queue_entries(&nodes), 1);
        nodes[0].override_reply("unused", Reply::Int(0));
    }
    sleep(200 * MS).await;
    nodes[0].override_reply("set", Reply::Error("OOM command not allowed".to_owned()));
    nodes[0].run(&["DEL", "r"]);
    sleep(TTL / 4).await;
    assert_eq!(queue_entries(&nodes), 0, "repeated failures cost the position");
}
