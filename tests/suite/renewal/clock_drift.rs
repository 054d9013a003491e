//! Tests renewals on nodes whose clocks drift or jump.
//!
//! If a renewal finds that a key has less time left than expected, the node's vote does not count
//! and the node is reported. The tests run in paused time, and each node has its own clock.

use std::time::Duration;

use quorlock::{Error, Event, Guard, LostReason, NodeErrorKind, Redlock};
use quorlock_testkit::embedded::{ClockJump, EmbeddedNode};
use tokio::time::{Instant, sleep};

use crate::support::{BOUND, Events, TTL, margin, pipes};

/// Long enough for all replies in flight to arrive.
const SETTLE_TIME: Duration = Duration::from_millis(10);

/// Acquires a lock on five nodes. It also extends the lock so that all five confirm it, because an
/// acquisition waits for only three.
async fn held_lock(auto_renew: bool) -> (Vec<EmbeddedNode>, Redlock, Events, Guard) {
    let (nodes, _, builder) = pipes(5);
    let events = Events::default();
    let redlock = builder.observer(events.clone()).build().expect("the settings should be valid");
    let request = redlock.lock("invoice:42");
    let guard = if auto_renew { request.await } else { request.without_auto_renew().await };
    let guard = guard.expect("the lock should be free");
    guard.extend().await.expect("all nodes should be healthy");
    sleep(SETTLE_TIME).await;
    (nodes, redlock, events, guard)
}

fn jump(nodes: &[EmbeddedNode], by: Duration, direction: ClockJump) {
    nodes.iter().for_each(|node| node.jump_clock(by, direction));
}

/// Returns the sorted names of the nodes whose clocks were reported as having run ahead.
fn reported_nodes(events: &Events) -> Vec<String> {
    let node = |event| match event {
        Event::ClockAnomaly { node, missing, .. } => {
            assert!(missing > TTL / 4 && missing < TTL, "{missing:?}");
            Some(node.to_string())
        }
        _ => None,
    };
    let mut nodes: Vec<_> = events.all().into_iter().filter_map(node).collect();
    nodes.sort();
    nodes
}

fn names(nodes: std::ops::Range<usize>) -> Vec<String> {
    nodes.map(|index| format!("node-{index}:6379/0")).collect()
}

#[tokio::test(start_paused = true)]
async fn a_minority_whose_clocks_jump_ahead_is_reported_and_the_lock_survives() {
    for count in 1..=2 {
        let (nodes, redlock, events, guard) = held_lock(false).await;
        jump(&nodes[..count], TTL / 2, ClockJump::Forward);
        guard.extend().await.expect("the other nodes should be a quorum");
        let until = guard.valid_until();
        sleep(SETTLE_TIME).await;
        assert_eq!(reported_nodes(&events), names(0..count));
        // The expiry that those nodes just set is the baseline for the next extension.
        guard.extend().await.expect("all nodes should be healthy");
        sleep(SETTLE_TIME).await;
        assert!(guard.valid_until() > until);
        assert_eq!(reported_nodes(&events), names(0..count));
        guard.release().await.expect("a quorum should be healthy");
        redlock.close(BOUND).await.expect("all nodes should be healthy");
        assert!(nodes.iter().all(|node| node.keys().is_empty()));
    }
}

#[tokio::test(start_paused = true)]
async fn g5_an_extension_fails_and_the_deadline_is_unchanged_if_a_majority_of_clocks_jump_ahead() {
    let (nodes, _, events, guard) = held_lock(false).await;
    let (until, left) = (guard.valid_until(), guard.valid_for());
    jump(&nodes[..3], TTL / 2, ClockJump::Forward);
    let extended = guard.extend().await;
    let Err(Error::NoQuorum { failures, needed: 3, .. }) = &extended else {
        panic!("{extended:?}")
    };
    let ran_ahead = failures.iter().filter(|error| error.kind() == NodeErrorKind::ClockRanAhead);
    assert_eq!(ran_ahead.count(), 3, "{failures:?}");
    assert_eq!(reported_nodes(&events), names(0..3));
    assert_eq!(
        (guard.is_valid(), guard.valid_until()),
        (true, until),
        "the guard should be unchanged"
    );
    let begun = Instant::now();
    assert_eq!(guard.lost().await, LostReason::Expired);
    assert_eq!(begun.elapsed(), left - margin(TTL));
}

#[tokio::test(start_paused = true)]
async fn g5_the_lock_is_lost_by_its_old_deadline_if_a_majority_of_clocks_run_too_fast() {
    let (nodes, _, events, guard) = held_lock(true).await;
    let left = guard.valid_for();
    nodes[..3].iter().for_each(|node| node.set_clock_rate(2.0));
    let begun = Instant::now();
    assert_eq!(guard.lost().await, LostReason::Expired);
    assert_eq!(begun.elapsed(), left - margin(TTL));
    let failed = events.count(|event| matches!(event, Event::ExtendFailed { .. }));
    let extended = events.count(|event| matches!(event, Event::Extended { .. }));
    assert!(failed > 5 && extended == 1, "{failed} renewals failed, {extended} succeeded");
}

#[tokio::test(start_paused = true)]
async fn a_lock_survives_one_clock_jump_on_a_majority_if_its_keys_do_not_expire() {
    let (nodes, _, events, guard) = held_lock(true).await;
    jump(&nodes[2..], TTL / 2, ClockJump::Forward);
    sleep(5 * TTL).await;
    assert!(guard.is_valid());
    assert_eq!(reported_nodes(&events), names(2..5));
    assert_eq!(events.count(|event| matches!(event, Event::ExtendFailed { .. })), 1);
}

#[tokio::test(start_paused = true)]
async fn clocks_that_jump_back_or_stay_within_the_drift_allowance_are_not_reported() {
    let (nodes, _, events, guard) = held_lock(true).await;
    nodes.iter().zip([0.5, 0.9, 0.999, 1.001, 1.01]).for_each(|(n, rate)| n.set_clock_rate(rate));
    for _ in 0..20 {
        sleep(TTL / 2).await;
        jump(&nodes[1..3], TTL / 2, ClockJump::Backward);
    }
    assert!(guard.is_valid());
    assert_eq!(reported_nodes(&events), Vec::<String>::new());
    assert_eq!(events.count(|event| matches!(event, Event::ExtendFailed { .. })), 0);
}

#[tokio::test(start_paused = true)]
async fn a_resumed_lease_has_no_baseline_for_checking_clocks_until_its_first_renewal() {
    let (nodes, redlock, events, guard) = held_lock(false).await;
    let lease = guard.into_lease().expect("the lock should still be held");
    jump(&nodes, TTL / 2, ClockJump::Forward);
    let guard = redlock.resume_lease(&lease).await.expect("every node should still hold the lock");
    assert_eq!(reported_nodes(&events), Vec::<String>::new());
    jump(&nodes, TTL / 2, ClockJump::Forward);
    let extended = guard.extend().await;
    assert!(matches!(extended, Err(Error::NoQuorum { .. })), "{extended:?}");
    assert!(reported_nodes(&events).len() >= 3);
}
