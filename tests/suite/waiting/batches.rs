//! Tests that a batch of calls in one task neither fails nor needs more polls per call as it grows.
//!
//! tokio's budget lets 128 waits of a task finish per poll, and `join_all` then polls every ready call again.
//! A batch therefore takes quadratic time if its waits count toward that budget.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join_all, try_join_all};
use quorlock::JobOutcome;
use quorlock_testkit::scaled;
use tokio::time::{sleep, timeout};

use crate::support::call_kinds::{Kind, SECOND_NAME_SUFFIX};
use crate::support::{MS, SOMEBODY, all_vote, pipes};

const SECOND: Duration = Duration::from_secs(1);

/// The sizes of a batch within tokio's budget, and of one that is three times as large as that budget.
const SMALL: u32 = 32;
const LARGE: u32 = 384;

const KINDS: [Kind; 6] =
    [Kind::Exclusive, Kind::WaitFor(SECOND), Kind::Fenced, Kind::Read, Kind::AnyOf, Kind::Job];

/// Why the calls of a batch have to wait.
#[derive(Clone, Copy, Debug)]
enum Obstacle {
    NoQuorum,
    Quarantine,
    OneHeldName,
    DistinctHeldNames,
}

async fn count_polls<T>(polls: &Cell<u32>, call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    poll_fn(|cx| {
        polls.set(polls.get() + 1);
        call.as_mut().poll(cx)
    })
    .await
}

/// Returns how often each call is polled when all of their timers are due together, as in a busy task.
async fn polls_per_call(kind: Kind, obstacle: Obstacle, size: u32) -> f64 {
    let (nodes, net, builder) = pipes(1);
    let node = &nodes[0];
    net.relay(&node.name()).slow(5 * MS);
    let redlock = builder.ttl(10 * SECOND).build().unwrap();
    redlock.connect().await.unwrap();
    all_vote(&redlock, 1).await;
    let name = |number: u32| match obstacle {
        Obstacle::OneHeldName => "shared".to_owned(),
        _ => number.to_string(),
    };
    match obstacle {
        Obstacle::NoQuorum => node.fail_with(Some("OOM command not allowed".into())),
        Obstacle::Quarantine => node.wipe(),
        Obstacle::OneHeldName | Obstacle::DistinctHeldNames => {
            for name in (0..size).map(name) {
                node.run(&["SET", &name, SOMEBODY, "PX", "600000"]);
                node.run(&["SET", &(name + SECOND_NAME_SUFFIX), SOMEBODY, "PX", "600000"]);
            }
        }
    }

    let polls = Cell::new(0);
    let call = |number| count_polls(&polls, kind.call(&redlock, name(number)));
    let mut batch = pin!(join_all((0..size).map(call)));
    timeout(100 * MS, &mut batch).await.unwrap_err();
    sleep(SECOND).await;
    polls.set(0);
    // This is too short for any reply to arrive.
    drop(timeout(MS, &mut batch).await);
    f64::from(polls.get()) / f64::from(size)
}

async fn assert_linear(kinds: &[Kind], obstacle: Obstacle) {
    // At the small scale, each obstacle has one kind of call.
    for &kind in kinds.iter().cycle().skip(obstacle as usize).take(scaled(1, kinds.len())) {
        let small = polls_per_call(kind, obstacle, SMALL).await;
        let large = polls_per_call(kind, obstacle, LARGE).await;
        assert!(small >= 1.0, "{kind:?}: every call should have been due, but got {small} polls");
        // A call that fails may yield once, which adds up to 0.68. Quadratic growth adds at least 1.
        assert!(large < small + 0.75, "{kind:?}: {small} polls per call became {large}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_misses_a_quorum_takes_linear_time() {
    assert_linear(&KINDS, Obstacle::NoQuorum).await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_waits_for_one_name_takes_linear_time() {
    assert_linear(&KINDS, Obstacle::OneHeldName).await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_waits_for_distinct_names_takes_linear_time() {
    assert_linear(&KINDS, Obstacle::DistinctHeldNames).await;
}

#[tokio::test(start_paused = true)]
async fn a_batch_of_jobs_in_a_quarantine_takes_linear_time() {
    assert_linear(&[Kind::Job], Obstacle::Quarantine).await;
}

#[tokio::test(start_paused = true)]
async fn a_job_that_has_its_lock_succeeds_although_other_calls_fill_the_connection() {
    const MAX_IN_FLIGHT: u32 = 8192;
    let (nodes, net, builder) = pipes(1);
    net.relay(&nodes[0].name()).slow(10 * MS);
    let redlock = builder.ttl(10 * SECOND).build().unwrap();
    let guards = try_join_all(["a", "b"].map(|name| redlock.lock(name).into_future())).await;
    let mut job = pin!(redlock.lock("job").run_job("1", async { Ok::<(), ()>(()) }));
    while !nodes[0].keys().contains(&"job".to_owned()) {
        timeout(MS, &mut job).await.unwrap_err();
    }

    // The grant is on its way back. Releases keep the connection full even after it has arrived.
    for _ in 0..MAX_IN_FLIGHT {
        drop(redlock.successes("other", ["1"]).now_or_never());
    }
    drop(guards.unwrap());
    let refusal = redlock.successes("other", ["1"]).await.unwrap_err();
    assert!(refusal.to_string().contains("too many commands"), "{refusal}");
    assert_eq!(job.await.unwrap(), JobOutcome::Succeeded(()));
}
