//! Tests that a wrong estimate of the round-trip time neither stops a call nor changes its result.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use quorlock::Redlock;
use quorlock_testkit::embedded::EmbeddedNode;
use tokio::time::{Instant, sleep, timeout};

use crate::support::embedded::{client, clients, cut};
use crate::support::waiters::{home, rounds};
use crate::support::{MAX_TTL, MS, pipes};

const SECOND: Duration = Duration::from_secs(1);
const HOLD: Duration = Duration::from_millis(150);

/// Lets one waiter start near each of the working nodes. The queue's home node is down.
async fn wait_with_opposite_latencies(size: usize) {
    let (nodes, ..) = pipes(size);
    let home = home(&nodes).await;
    let (holder, _) = client(&nodes, Duration::ZERO).await;
    let guard = holder.lock("r").await.expect("the lock should be free");
    let mut waiters = Vec::new();
    for near in (0..size).filter(|node| *node != home) {
        let (redlock, net) = client(&nodes, 20 * MS).await;
        net.relay(&nodes[near].name()).slow(Duration::ZERO);
        cut(&net, &nodes[home]);
        waiters.push(redlock);
    }
    sleep(SECOND).await;
    // The waiters may collide a few times, but they must not need a refresh to start trying.
    let attempts_after_the_release = async {
        sleep(HOLD - MS).await;
        let before = rounds(&nodes);
        sleep(60 * MS).await;
        rounds(&nodes) - before
    };
    let (handover, attempts) =
        join(first_handover(guard, HOLD, &waiters), attempts_after_the_release).await;
    assert!(
        attempts > 0 && handover <= 4 * SECOND,
        "{size} nodes: {attempts} attempts, {handover:?}"
    );
}

async fn first_handover(guard: quorlock::Guard, hold: Duration, waiters: &[Redlock]) -> Duration {
    let released = Instant::now() + hold;
    let calls = waiters.iter().map(|it| it.lock("r").run(async move { released.elapsed() }));
    let release = async {
        tokio::time::sleep_until(released).await;
        drop(guard);
    };
    let (served, ()) = join(timeout(10 * SECOND, join_all(calls)), release).await;
    let served = served.expect("every waiter should be served");
    served.into_iter().flatten().min().expect("the calls should succeed")
}

#[tokio::test(start_paused = true)]
async fn g10_waiters_that_the_remaining_nodes_rank_in_opposite_orders_take_a_free_lock() {
    for size in [3, 5] {
        wait_with_opposite_latencies(size).await;
    }
}

#[tokio::test(start_paused = true)]
async fn g10_waiters_that_are_each_first_on_one_of_three_healthy_nodes_take_a_free_lock() {
    let (nodes, ..) = pipes(3);
    let home = home(&nodes).await;
    let (holder, _) = client(&nodes, Duration::ZERO).await;
    let guard = holder.lock("r").await.unwrap();
    let waiters = clients(3, &nodes, Duration::ZERO).await;
    let (cut_off, net) = client(&nodes, Duration::ZERO).await;
    cut(&net, &nodes[home]);
    let dispute = async {
        // A later call that cannot reach the home node keeps the queue spread.
        sleep(SECOND).await;
        tokio::spawn(async move { drop(cut_off.lock("r").await) });
        sleep(2 * SECOND).await;
        // Each node ranks another waiter first, by more than any tolerance.
        let promote = "local entry = redis.call('ZRANGE', KEYS[1], ARGV[1], ARGV[1])[1] \
                       return redis.call('ZADD', KEYS[1], '1', entry)";
        for (rank, node) in nodes.iter().enumerate() {
            let queue = node.keys().into_iter().find(|key| key.ends_with(":waiters")).unwrap();
            let command = ["EVAL", promote, "1", &queue, &rank.to_string()];
            let reply = node.run(&command);
            assert_eq!(reply.int(), Some(0), "{reply:?}, with the keys {:?}", node.keys());
        }
    };
    let (handover, ()) = join(first_handover(guard, 5 * SECOND, &waiters), dispute).await;
    assert!(handover <= 2 * SECOND, "{handover:?}");
}

/// Returns a node, and two handles with the default TTL and request timeout.
async fn two_handles() -> (EmbeddedNode, [Redlock; 2]) {
    let (mut nodes, net, first) = pipes(1);
    let second = Redlock::builder([nodes[0].url()]).max_ttl(MAX_TTL).connector(Arc::new(net));
    let handles =
        [first, second].map(|it| it.ttl(10 * SECOND).build().expect("the settings are valid"));
    join_all(handles.iter().map(Redlock::connect)).await;
    (nodes.remove(0), handles)
}

async fn during_a_pause<T>(
    node: &EmbeddedNode,
    pause: Duration,
    call: impl IntoFuture<Output = T>,
) -> T {
    node.pause();
    let resume = async {
        sleep(pause).await;
        node.resume();
    };
    join(call.into_future(), resume).await.0
}

#[tokio::test(start_paused = true)]
async fn g8_a_recently_contended_lock_is_not_reported_as_held_if_the_server_pauses() {
    let (node, handles) = two_handles().await;
    join_all(handles.iter().map(|it| it.lock("r").run(async { sleep(100 * MS).await }))).await;
    sleep(SECOND).await;
    let call = handles[0].lock("r").wait_for(100 * MS);
    assert!(during_a_pause(&node, 150 * MS, call).await.unwrap().is_valid());
}

#[tokio::test(start_paused = true)]
async fn g10_a_call_does_not_sleep_through_a_release_after_an_earlier_pause_of_the_server() {
    for (hold, expected) in [(30, 30), (370, 370), (380, 500), (495, 500)] {
        let (node, [holder, waiter]) = two_handles().await;
        drop(during_a_pause(&node, 400 * MS, waiter.lock("other")).await.unwrap());
        let guard = holder.lock("r").await.unwrap();
        tokio::spawn(async move {
            sleep(hold * MS).await;
            drop(guard);
        });
        let begun = Instant::now();
        let _guard = waiter.lock("r").wait_for(500 * MS).await.unwrap();
        assert_eq!(begun.elapsed(), expected * MS);
    }
}

/// The writer's release reaches one node late, and another node is slow.
#[tokio::test(start_paused = true)]
async fn g10_a_reader_does_not_wait_for_a_slow_node_to_settle_a_split_vote() {
    let (nodes, ..) = pipes(3);
    let home = home(&nodes).await;
    let [late, slow] = [1, 2].map(|offset| nodes[(home + offset) % 3].name());
    let (writer, writer_net) = client(&nodes, Duration::ZERO).await;
    let (reader, net) = client(&nodes, Duration::ZERO).await;
    let guard = writer.lock("r").await.unwrap();
    net.relay(&late).slow(MS);
    net.relay(&slow).slow(40 * MS);
    let waiting = tokio::spawn(reader.read("r").into_future());
    sleep(10 * MS).await;
    writer_net.relay(&late).slow(5 * MS);
    drop(guard);
    let read = timeout(40 * MS, waiting).await.expect("the fast nodes should be enough");
    assert!(read.unwrap().unwrap().is_valid());
}
