//! Tests calls for different sets of names that all contain one popular name.

use std::time::Duration;

use futures::future::join_all;
use quorlock::{Error, Redlock};
use quorlock_testkit::embedded::EmbeddedNode;
use quorlock_testkit::scaled;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::support::embedded::{clients, commands, forbid};
use crate::support::waiters::queue_keys;
use crate::support::{MS, pipes};

const ROUND_TRIP: Duration = Duration::from_millis(2);
const HOLD: Duration = Duration::from_millis(50);

/// Holds `name` and `shop` briefly, and returns when that began.
fn spawn_order(redlock: &Redlock, name: &str) -> JoinHandle<Instant> {
    let call = redlock.lock([name, "shop"]).run(async {
        let acquired_at = Instant::now();
        sleep(HOLD).await;
        acquired_at
    });
    tokio::spawn(async { call.await.expect("the call is served") })
}

async fn join_tasks<T>(tasks: Vec<JoinHandle<T>>) -> Vec<T> {
    join_all(tasks).await.into_iter().map(|it| it.expect("the task succeeds")).collect()
}

fn commands_per_call(nodes: &[EmbeddedNode], before: u64, calls: usize) -> usize {
    (commands(nodes) - before) as usize / nodes.len() / calls
}

#[tokio::test(start_paused = true)]
async fn a_release_wakes_about_one_call_per_handle() {
    // Waking every call costs six commands per call for each other call.
    for (size, handles, calls, most) in [(1, 1, scaled(40, 100), 50), (3, 4, 40, 80)] {
        let (nodes, _net, _) = pipes(size);
        let handles = clients(handles, &nodes, ROUND_TRIP).await;
        let (before, start) = (commands(&nodes), Instant::now());
        let handles_in_turn = handles.iter().cycle().take(calls).enumerate();
        let orders = handles_in_turn.map(|(index, it)| spawn_order(it, &index.to_string()));
        join_tasks(orders.collect()).await;
        let each = commands_per_call(&nodes, before, calls);
        assert!(each <= most, "{size} nodes: {each}");
        let longest = (HOLD + 10 * ROUND_TRIP) * calls as u32;
        assert!(start.elapsed() < longest, "{size} nodes: {:?}", start.elapsed());
        sleep(HOLD).await;
        assert_eq!(queue_keys(&nodes), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn readers_of_several_names_wait_cheaply_and_then_read_together() {
    let (nodes, _net, _) = pipes(1);
    let [readers, writers] = &clients(2, &nodes, ROUND_TRIP).await[..] else { unreachable!() };
    let first_writer = writers.lock("shop").await.unwrap();
    let mut reads = Vec::new();
    for index in 0..30 {
        let work = async { (Instant::now(), sleep(HOLD).await).0 };
        reads.push(tokio::spawn(readers.read([&*index.to_string(), "shop"]).run(work)));
        tokio::spawn(writers.lock("shop").run(async { sleep(HOLD / 5).await }));
    }
    sleep(HOLD).await;
    let before = commands(&nodes);
    drop(first_writer);
    let starts: Vec<_> = join_tasks(reads).await.into_iter().map(Result::unwrap).collect();
    let each = commands_per_call(&nodes, before, starts.len());
    assert!(each <= 30, "{each}");
    // One reader after the other would take at least two round trips each.
    let last = *starts.iter().max().unwrap();
    let together = starts.iter().filter(|start| last - **start <= 5 * ROUND_TRIP).count();
    assert!(together >= 15, "{together}");
}

/// The first handle has older calls for other sets, which must not cost its last call its position.
#[tokio::test(start_paused = true)]
async fn g10_calls_for_the_same_set_of_names_are_served_in_order_across_handles() {
    for (size, gap) in [(1, 200 * MS), (3, 200 * MS), (1, 3_000 * MS)] {
        let (nodes, _net, _) = pipes(size);
        let handles = clients(3, &nodes, ROUND_TRIP).await;
        for round in 0..3 {
            let shop = handles[2].lock("shop").await.unwrap();
            let mut orders = Vec::new();
            for (handle, name) in [(0, "x"), (0, "y"), (0, "z"), (0, "same"), (1, "same")] {
                orders.push(spawn_order(&handles[handle], name));
                sleep(gap).await;
            }
            drop(shop);
            let starts = join_tasks(orders).await;
            assert!(starts[3] < starts[4], "{size} nodes, {gap:?}, round {round}");
        }
    }
}

/// Only the older call watches `shop`, and it notifies the holder of a different queue.
#[tokio::test(start_paused = true)]
async fn g10_a_holder_does_not_keep_retaking_a_set_from_a_call_that_follows_another() {
    for (size, hold) in [(1, HOLD), (3, HOLD), (1, 1_000 * MS), (3, 4_000 * MS)] {
        let (nodes, _net, _) = pipes(size);
        let [redlock, other] = &clients(2, &nodes, ROUND_TRIP).await[..] else { unreachable!() };
        let shop = other.lock("shop").await.unwrap();
        let _older = spawn_order(redlock, "older");
        sleep(100 * MS).await;
        let order = spawn_order(redlock, "same");
        sleep(100 * MS).await;
        drop(shop);
        let start = Instant::now();
        while start.elapsed() < 3_000 * MS + 2 * hold {
            let _guard = other.lock(["same", "shop"]).await.unwrap();
            sleep(hold).await;
        }
        assert!(order.is_finished(), "{size} nodes, holds of {hold:?}");
    }
}

/// Retakes a free lock for almost five seconds, and counts the calls that need a second round trip.
async fn slow_retakes<L, G>(request: impl Fn() -> L) -> usize
where
    L: IntoFuture<Output = Result<G, Error>>,
{
    let start = Instant::now();
    let mut slow_calls = 0;
    while start.elapsed() < 4_700 * MS {
        let began = Instant::now();
        let _guard = request().await.expect("the lock is free");
        slow_calls += usize::from(began.elapsed() >= 2 * ROUND_TRIP);
        sleep(HOLD).await;
    }
    slow_calls
}

#[tokio::test(start_paused = true)]
async fn only_writers_of_several_names_look_for_followers_and_only_while_a_lock_is_wanted() {
    let (nodes, _net, _) = pipes(1);
    let [redlock, other] = &clients(2, &nodes, ROUND_TRIP).await[..] else { unreachable!() };
    let _shop = redlock.lock("shop").await.unwrap();
    let waiter = spawn_order(other, "unrelated");
    assert_eq!(slow_retakes(|| redlock.lock(["a", "b"])).await, 3);
    assert_eq!(slow_retakes(|| redlock.lock("c")).await, 0);
    assert_eq!(slow_retakes(|| redlock.read(["d", "e"])).await, 0);
    forbid(&nodes, "zadd");
    assert_eq!(slow_retakes(|| redlock.lock(["f", "g"])).await, 3);
    waiter.abort();
    sleep(2_000 * MS).await;
    assert_eq!(slow_retakes(|| redlock.lock(["h", "i"])).await, 0);
}

/// The older calls also need `stock`, whose holder may well be waiting for the younger call.
#[tokio::test(start_paused = true)]
async fn g10_a_call_does_not_wait_for_a_name_that_only_older_calls_need() {
    for size in [1, 3] {
        let (nodes, _net, _) = pipes(size);
        let [redlock, other] = &clients(2, &nodes, ROUND_TRIP).await[..] else { unreachable!() };
        let shop = other.lock("shop").await.unwrap();
        for index in 0..10 {
            tokio::spawn(redlock.lock(["shop", "stock", &format!("x{index}")]).into_future());
        }
        sleep(100 * MS).await;
        let _stock = redlock.lock("stock").await.unwrap();
        let order = spawn_order(redlock, "free");
        sleep(300 * MS).await;
        drop(shop);
        let released_at = Instant::now();
        let took = timeout(100 * HOLD, order).await.unwrap().unwrap() - released_at;
        assert!(took <= 8 * ROUND_TRIP, "{size} nodes: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn g10_the_next_call_watches_the_name_if_the_oldest_is_dropped_or_no_longer_polled() {
    for (is_dropped, longest) in [(true, 8 * ROUND_TRIP), (false, 3_000 * MS)] {
        let (nodes, _net, _) = pipes(1);
        let [redlock, other] = &clients(2, &nodes, ROUND_TRIP).await[..] else { unreachable!() };
        let shop = other.lock("shop").await.unwrap();
        let mut oldest = redlock.lock(["oldest", "shop"]).into_future();
        assert!(timeout(HOLD, &mut oldest).await.is_err());
        let order = spawn_order(redlock, "next");
        sleep(HOLD).await;
        let _unpolled = (!is_dropped).then_some(oldest);
        drop(shop);
        let released_at = Instant::now();
        let took = order.await.unwrap() - released_at;
        assert!(took <= longest, "{is_dropped}: {took:?}");
    }
}
