//! Tests the cost and the fairness of a wait that lasts for more than five seconds.

use std::time::Duration;

use quorlock::{Error, Redlock, Retry};
use quorlock_testkit::embedded::EmbeddedNode;
use quorlock_testkit::sampled;
use tokio::time::{Instant, sleep, timeout};

use crate::support::embedded::{clients, commands, forbid, handle_with_retry};
use crate::support::waiters::spawn_waiter;
use crate::support::{MS, SOMEBODY, pipes};

const SECOND: Duration = Duration::from_secs(1);

/// Returns three nodes without client tracking, on which another client holds `r`, and a handle.
fn held_without_tracking(retry: Retry) -> (Vec<EmbeddedNode>, Redlock) {
    let (nodes, net, _) = pipes(3);
    nodes.iter().for_each(EmbeddedNode::refuse_tracking);
    on_all(&nodes, &["SET", "r", SOMEBODY, "PX", "600000"]);
    let redlock = handle_with_retry(retry, &nodes, &net);
    (nodes, redlock)
}

fn on_all(nodes: &[EmbeddedNode], command: &[&str]) {
    nodes.iter().for_each(|node| drop(node.run(command)));
}

/// Returns how many commands the first node receives in the next second.
async fn commands_in_a_second(nodes: &[EmbeddedNode]) -> u64 {
    let before = commands(&nodes[..1]);
    sleep(SECOND).await;
    commands(&nodes[..1]) - before
}

/// Deletes the holder's keys, and returns how long the `waiter` takes to acquire the lock.
async fn handover(nodes: &[EmbeddedNode], waiter: impl Future) -> Duration {
    let released = Instant::now();
    on_all(nodes, &["DEL", "r"]);
    waiter.await;
    released.elapsed()
}

#[tokio::test(start_paused = true)]
async fn after_five_seconds_a_waiter_without_tracking_only_reads_the_key() {
    let (nodes, redlock) = held_without_tracking(Retry::DEFAULT);
    let waiter = spawn_waiter(&redlock);
    sleep(4 * SECOND).await;
    assert!(commands_in_a_second(&nodes).await > 20);
    sleep(2 * SECOND).await;
    let before = nodes[0].commands();
    sleep(10 * SECOND).await;
    assert_eq!(nodes[0].commands() - before, 50, "four readings and one claim per second");
    assert!(handover(&nodes, async { waiter.await.unwrap() }).await <= 250 * MS);
}

#[tokio::test(start_paused = true)]
async fn a_long_wait_keeps_making_attempts_with_a_retry_policy_or_without_getrange() {
    for retry in [Retry::between(MS, 50 * MS), Retry::DEFAULT] {
        let (nodes, redlock) = held_without_tracking(retry);
        if retry == Retry::DEFAULT {
            forbid(&nodes, "getrange");
        }
        let waiter = spawn_waiter(&redlock);
        sleep(7 * SECOND).await;
        assert!(commands_in_a_second(&nodes).await > 20);
        assert!(handover(&nodes, async { waiter.await.unwrap() }).await <= 110 * MS);
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_wait_without_tracking_still_reports_a_foreign_key() {
    let (nodes, redlock) = held_without_tracking(Retry::DEFAULT);
    let waiter = tokio::spawn(redlock.lock("r").into_future());
    sleep(7 * SECOND).await;
    on_all(&nodes, &["SET", "r", "data"]);
    // Only the attempt after the next refresh gets a rollback, which reveals the key.
    let result = timeout(2 * SECOND, waiter).await.unwrap().unwrap();
    assert!(matches!(result, Err(Error::ForeignKey { .. })), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn g10_a_holder_that_starts_to_loop_overtakes_a_long_waiter_at_most_twice() {
    for hold in [5 * MS, 300 * MS] {
        let (nodes, ..) = pipes(3);
        nodes.iter().for_each(EmbeddedNode::refuse_tracking);
        let handles = clients(2, &nodes, 2 * MS).await;
        let mut guard = handles[0].lock("r").await.unwrap();
        let waiter = tokio::spawn(handles[1].lock("r").run(async {}));
        sleep(7 * SECOND).await;
        for _ in 0..3 {
            drop(guard);
            guard = handles[0].lock("r").await.unwrap();
            sleep(hold).await;
        }
        assert!(waiter.is_finished(), "with holds of {hold:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiter_with_tracking_reads_the_key_on_one_node_per_second() {
    let (nodes, net, _) = pipes(3);
    on_all(&nodes, &["SET", "r", SOMEBODY, "PX", "600000"]);
    let waiter = spawn_waiter(&handle_with_retry(Retry::DEFAULT, &nodes, &net));
    let readings =
        |node: usize| nodes[node].log().iter().filter(|it| it.starts_with("GETRANGE")).count();
    sleep(7 * SECOND).await;
    let before = [0, 1, 2].map(readings);
    sleep(30 * SECOND).await;
    assert_eq!([0, 1, 2].map(readings), before.map(|count| count + 10));
    assert_eq!(handover(&nodes, async { waiter.await.unwrap() }).await, Duration::ZERO);
}

/// With one handle, calls grow old in its own queue. With many, they do so while they poll.
#[tokio::test(start_paused = true)]
async fn g10_the_backlog_behind_a_long_hold_clears_without_tracking() {
    for (count, hold, interval) in sampled(2, [(1, 20 * MS, 200 * MS), (16, 300 * MS, 500 * MS)]) {
        let (nodes, ..) = pipes(1);
        nodes[0].refuse_tracking();
        let handles = clients(count, &nodes, 2 * MS).await;
        on_all(&nodes, &["SET", "r", SOMEBODY, "PX", "7000"]);
        let mut calls = Vec::new();
        for redlock in handles.iter().cycle().take(80) {
            calls.push(tokio::spawn(redlock.lock("r").run(async move { sleep(hold).await })));
            sleep(interval).await;
        }
        let waiting = calls.iter().filter(|call| !call.is_finished()).count();
        assert!(waiting <= 1, "{waiting} calls of {count} handles are still waiting");
    }
}

#[tokio::test(start_paused = true)]
async fn g10_an_outranked_call_claims_priority_as_soon_as_the_older_call_has_left() {
    let (nodes, redlock) = held_without_tracking(Retry::between(5 * MS, 5 * MS));
    let _waiter = spawn_waiter(&redlock);
    sleep(2 * SECOND).await;
    let claim = nodes[0].keys().into_iter().find(|key| key != "r").expect("the call has a claim");
    for round in 0..5 {
        on_all(&nodes, &["SET", &claim, "1 older", "PX", "60000"]);
        sleep(100 * MS).await;
        on_all(&nodes, &["DEL", &claim]);
        sleep(50 * MS).await;
        assert!(nodes[0].keys().contains(&claim), "round {round}");
    }
}
