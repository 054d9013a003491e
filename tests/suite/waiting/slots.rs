//! Tests that the free locks of `any_of` calls are taken concurrently, and in order (G10).

use std::cell::RefCell;
use std::time::Duration;

use futures::future::join_all;
use quorlock::Redlock;
use quorlock_testkit::embedded::Reply;
use tokio::time::{Instant, sleep, timeout};

use crate::support::embedded::clients;
use crate::support::{MS, pipes};

const ROUND_TRIP: Duration = Duration::from_millis(20);

fn slots(count: usize) -> Vec<String> {
    (0..count).map(|slot| format!("slot#{slot}")).collect()
}

/// Starts `tasks` calls on the given handles, one round trip apart, while all `count` slots are
/// held. Then releases the slots, and returns when each call acquired one, if it did.
async fn release_all(handles: &[Redlock], tasks: usize, count: usize) -> Vec<Option<Duration>> {
    let holder = &handles[0];
    let held = join_all(slots(count).into_iter().map(|slot| holder.lock(slot).into_future())).await;
    let mut calls = Vec::new();
    for redlock in handles[1..].iter().cycle().take(tasks) {
        let call = redlock.any_of(slots(count));
        calls.push(tokio::spawn(async move { (call.await, Instant::now()) }));
        sleep(ROUND_TRIP).await;
    }
    sleep(10 * ROUND_TRIP).await;
    drop(held);
    let released = Instant::now();
    let outcomes = join_all(calls.into_iter().map(|call| timeout(40 * ROUND_TRIP, call))).await;
    let delay = |(_, at): (_, Instant)| at - released;
    outcomes.into_iter().map(|outcome| outcome.ok()?.ok().map(delay)).collect()
}

#[tokio::test(start_paused = true)]
async fn g10_slots_that_are_released_together_go_to_the_oldest_calls_together() {
    let (nodes, ..) = pipes(3);
    let handles = clients(4, &nodes, ROUND_TRIP).await;
    let delays = release_all(&handles, 12, 8).await;
    let is_prompt = |delay: &Option<Duration>| delay.is_some_and(|it| it <= 4 * ROUND_TRIP);
    assert!(delays[..8].iter().all(is_prompt), "{delays:?}");
    assert_eq!(delays[8..], [None; 4]);
}

#[tokio::test(start_paused = true)]
async fn g10_one_handle_takes_free_slots_together_without_a_queue_too() {
    let (nodes, ..) = pipes(3);
    for node in &nodes {
        node.override_reply("subscribe", Reply::Error("NOPERM no channels".to_owned()));
    }
    let handles = clients(2, &nodes, ROUND_TRIP).await;
    let delays = release_all(&handles, 8, 8).await;
    assert!(delays.iter().all(|it| it.is_some_and(|it| it <= 8 * ROUND_TRIP)), "{delays:?}");
}

#[tokio::test(start_paused = true)]
async fn with_a_slot_always_free_calls_settle_on_one_round_trip() {
    for (tasks, count, hold) in [(16, 32, 200 * MS), (16, 32, 5 * MS), (16, 16, 200 * MS)] {
        let (nodes, ..) = pipes(1);
        let handles = clients(4, &nodes, ROUND_TRIP).await;
        let settled = Instant::now() + 60 * ROUND_TRIP;
        let waits = RefCell::new(Vec::new());
        let task = async |redlock: &Redlock| {
            loop {
                let began = Instant::now();
                let _guard = redlock.any_of(slots(count)).await.unwrap();
                waits.borrow_mut().extend((began > settled).then(|| began.elapsed()));
                sleep(hold).await;
            }
        };
        drop(
            timeout(80 * ROUND_TRIP, join_all(handles.iter().cycle().take(tasks).map(task))).await,
        );
        let waits = waits.into_inner();
        assert!(waits.len() >= tasks, "{tasks} tasks, {count} slots: {waits:?}");
        assert!(
            waits.iter().all(|wait| *wait == ROUND_TRIP),
            "{tasks} tasks, {count} slots: {waits:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn g10_a_call_prefers_a_slot_that_stays_free_to_those_that_others_keep_retaking() {
    let names = slots(32);
    // The call picks its slots at random, so it may be lucky once. On new nodes, every handle would
    // get the same seed.
    let (nodes, ..) = pipes(1);
    for _ in 0..10 {
        let handles = clients(1, &nodes, ROUND_TRIP).await;
        let set = |name: &str| drop(nodes[0].run(&["SET", name, "somebody", "PX", "60000"]));
        names.iter().for_each(|name| set(name));
        let call = tokio::spawn(handles[0].any_of(names.clone()).into_future());
        sleep(10 * ROUND_TRIP + 5 * MS).await;

        // The first slot stays free. The others take turns in four groups, each of which is free for
        // less than a round trip, so an attempt at one of them always fails.
        nodes[0].run(&["DEL", &names[0]]);
        for step in 0..25 {
            for (index, name) in names.iter().enumerate().skip(1) {
                if index % 4 == step % 4 {
                    nodes[0].run(&["DEL", name]);
                } else {
                    set(name);
                }
            }
            sleep(8 * MS).await;
        }
        assert!(call.is_finished(), "the call should have taken the free slot");
    }
}
