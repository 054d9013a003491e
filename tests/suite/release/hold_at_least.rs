//! `hold_at_least`: a lock that is released early stays on the nodes until its time is over, and no
//! longer.

use std::sync::Arc;
use std::time::Duration;

use quorlock::{Error, Event, Guard, InvalidInput, NodeRelease, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use tokio::time::{Instant, sleep};

use crate::faults::processes::OtherProcess;
use crate::support::{
    BOUND, Events, MAX_TTL, SOMEBODY, TTL, cluster, eventually, holders, pipes, pttls,
};

const LEAST: Duration = Duration::from_secs(10);
/// The clock drift that is added to what is left of it, and a little for timers.
const SLACK: Duration = Duration::from_millis(110);

/// One more handle on the nodes.
fn handle(nodes: &[EmbeddedNode], net: &PipeNet) -> Redlock {
    let builder = Redlock::builder(nodes.iter().map(EmbeddedNode::url)).ttl(TTL).max_ttl(MAX_TTL);
    builder.connector(Arc::new(net.clone())).build().expect("the settings are good")
}

/// How long the key of `a` still lasts on each node.
fn left(nodes: &[EmbeddedNode]) -> Vec<Duration> {
    let pttl = |node: &EmbeddedNode| node.run(&["PTTL", "a"]).int().expect("a number");
    nodes.iter().map(|node| Duration::from_millis(pttl(node).try_into().unwrap_or(0))).collect()
}

/// Takes the lock, has `end` give it up early, and returns after how long another client gets it.
async fn free_after(end: impl AsyncFnOnce(Guard, &Redlock)) -> Duration {
    let (nodes, net, _) = pipes(5);
    let [redlock, other] = [(); 2].map(|()| handle(&nodes, &net));
    let begun = Instant::now();
    let guard = redlock.lock("a").hold_at_least(LEAST).await.expect("it is free");
    sleep(LEAST / 4).await;
    // Without the release the keys would last for this long from now on.
    guard.extend_for(10 * LEAST).await.expect("it is held");
    end(guard, &redlock).await;
    drop(other.lock("a").await.expect("it is free in time"));
    begun.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_given_up_early_is_free_when_its_time_is_over_and_not_a_ttl_later() {
    let all = [
        ("released", free_after(async |guard, _| _ = guard.release().await.unwrap()).await),
        ("dropped", free_after(async |guard, _| drop(guard)).await),
        (
            "transferred and given back",
            free_after(async |guard, redlock| {
                let lease = guard.into_lease().unwrap();
                redlock.release_lease(&lease).await.unwrap();
            })
            .await,
        ),
        (
            "transferred, resumed and released",
            free_after(async |guard, redlock| {
                let written = serde_json::to_string(&guard.into_lease().unwrap()).unwrap();
                let lease = serde_json::from_str(&written).unwrap();
                redlock.resume_lease(&lease).await.unwrap().release().await.unwrap();
            })
            .await,
        ),
    ];
    for (how, after) in all {
        // The time of day, by which a lease is transferred, runs on while the test computes.
        assert!(after + SLACK >= LEAST && after <= LEAST + SLACK, "{how}: free after {after:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_is_started_again_a_moment_later_does_not_run_twice() {
    let (nodes, net, _) = pipes(3);
    let mut runs = 0;
    for _ in 0..5 {
        let machine = handle(&nodes, &net);
        let ran = machine.try_lock("a").hold_at_least(LEAST).run(async { runs += 1 });
        ran.await.unwrap();
        machine.close(BOUND).await.unwrap();
        sleep(LEAST / 6).await;
    }
    assert_eq!(runs, 1);
}

#[tokio::test(start_paused = true)]
async fn a_lock_whose_work_failed_is_free_at_once_and_so_is_one_whose_time_is_over() {
    let (nodes, _net, builder) = pipes(3);
    let events = Events::default();
    let redlock = builder.observer(events.clone()).build().unwrap();
    let free_in = || {
        let free_in = |event| match event {
            Event::Released { free_in, .. } => Some(free_in),
            _ => None,
        };
        events.all().into_iter().rev().find_map(free_in).unwrap()
    };
    let lock = || redlock.lock("a").hold_at_least(LEAST);
    let failed = lock().await.unwrap().release_now().await.unwrap();
    assert!(failed.deleted() >= 2 && free_in().is_zero(), "{failed}");
    let failed = lock().fenced().await.unwrap().release_now().await.unwrap();
    assert!(failed.deleted() >= 2 && free_in().is_zero(), "{failed}");
    let guard = lock().await.unwrap();
    sleep(LEAST).await;
    let late = guard.release().await.unwrap();
    assert!(late.deleted() >= 2 && free_in().is_zero(), "{late}");

    let guard = lock().fenced().await.unwrap();
    sleep(LEAST / 4).await;
    let early = guard.release().await.unwrap();
    let expire = early.nodes().filter(|(_, node)| matches!(node, NodeRelease::Expires)).count();
    assert!(expire >= 2 && early.deleted() == 0 && early.is_confirmed(), "{early}");
    assert_eq!(free_in(), LEAST * 3 / 4);
    redlock.close(BOUND).await.unwrap();
    assert!(left(&nodes).iter().all(|left| *left >= LEAST * 3 / 4), "{:?}", left(&nodes));
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_did_not_get_the_lock_keeps_no_other_client_out() {
    let (nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    for node in &nodes[..3] {
        node.run(&["SET", "a", SOMEBODY, "PX", "60000"]);
    }
    let denied = redlock.try_lock("a").hold_at_least(LEAST).await.unwrap();
    assert!(denied.is_none());
    redlock.close(BOUND).await.unwrap();
    assert!(nodes[3..].iter().all(|node| node.keys().is_empty()));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_gets_the_lock_later_keeps_it_for_as_long_as_the_others() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    nodes[2].run(&["SET", "a", SOMEBODY, "PX", "100"]);
    let guard = redlock.lock("a").hold_at_least(LEAST).await.unwrap();
    sleep(TTL).await;
    let left = left(&nodes);
    assert!(left.iter().all(|left| (LEAST - TTL..=LEAST).contains(left)), "{left:?}");
    drop(guard);
}

#[tokio::test]
async fn the_lock_of_a_killed_process_stays_until_its_time_is_over() {
    let cluster = cluster(3).await;
    let least = LEAST.as_millis().to_string();
    let options = [("--resource", "a"), ("--ttl", "1000"), ("--hold-at-least", &least)];
    let mut holder = OtherProcess::start("hold", &cluster.urls(), &options);
    holder.expect("acquired").await;
    eventually("all hold it", async || holders(&cluster, "a").await == "111").await;
    let asked = Instant::now();
    holder.kill().await;
    let (left, since) = (pttls(&cluster, "a").await, asked.elapsed());
    let bounds = (LEAST - since - BOUND / 4).as_millis()..=(LEAST + SLACK).as_millis();
    assert!(left.iter().all(|left| bounds.contains(&left.unsigned_abs().into())), "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn a_time_for_which_no_node_keeps_a_lock_is_refused() {
    let (_nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    let error = redlock.lock("a").hold_at_least(MAX_TTL).await.unwrap_err();
    let Error::InvalidInput(InvalidInput::HoldAtLeastTooLong { longest, .. }) = error else {
        panic!("{error}")
    };
    assert!(redlock.lock("a").hold_at_least(Duration::MAX).await.is_err());
    let guard = redlock.lock("a").hold_at_least(longest).await.unwrap();
    guard.release_now().await.unwrap();
}
