//! Checks what the library guide says about streams of waiting calls, and about a lock's throughput.

use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use quorlock::Redlock;
use quorlock_testkit::scaled;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::support::embedded::{client, clients};
use crate::support::{MS, pipes};

const ROUND_TRIP: Duration = Duration::from_millis(2);
const HOLD: Duration = Duration::from_millis(100);
/// The number of calls that the stream runs at a time.
const WIDTH: u32 = 4;

/// Holds a customer's name and a shared one, and returns how long the call has waited.
async fn serve(redlock: Redlock, customer: String) -> Duration {
    let started = Instant::now();
    let work = async {
        let waited = started.elapsed();
        sleep(HOLD).await;
        waited
    };
    redlock.lock([customer.as_str(), "shop"]).run(work).await.expect("the node is healthy")
}

/// Returns the longest wait of the requests that share a handle with a stream whose loop body awaits.
async fn longest_wait_beside_a_stream(spawns_calls: bool) -> Duration {
    let (nodes, _, _) = pipes(1);
    let (redlock, _) = client(&nodes, ROUND_TRIP).await;
    let handle = redlock.clone();
    let calls = stream::iter(0..20).map(move |index| {
        let call = serve(handle.clone(), format!("batch:{index}"));
        if spawns_calls {
            tokio::spawn(call).map(|it| it.expect("the call succeeds")).boxed()
        } else {
            call.boxed()
        }
    });
    let batch = tokio::spawn(async move {
        let mut results = calls.buffer_unordered(WIDTH as usize);
        while results.next().await.is_some() {
            sleep(1_000 * MS).await;
        }
    });
    let mut requests = JoinSet::new();
    for index in 0..40 {
        sleep(50 * MS).await;
        requests.spawn(serve(redlock.clone(), format!("request:{index}")));
        sleep(420 * MS).await;
    }
    batch.await.expect("the batch succeeds");
    let longest = requests.join_all().await.into_iter().max().unwrap_or_default();
    println!("spawns_calls: {spawns_calls}, longest wait: {longest:?}");
    longest
}

#[tokio::test(start_paused = true)]
async fn spawning_the_calls_of_a_slow_stream_keeps_it_from_delaying_other_calls() {
    // A request can be behind all of the stream's calls, and one other request.
    let limit = (WIDTH + 1) * (HOLD + 8 * ROUND_TRIP);
    assert!(longest_wait_beside_a_stream(true).await <= limit);
    assert!(longest_wait_beside_a_stream(false).await > limit);
}

#[tokio::test(start_paused = true)]
async fn each_caller_takes_its_work_and_about_two_round_trips() {
    let callers: u32 = scaled(40, 100);
    for work in [Duration::ZERO, 6 * MS] {
        let (nodes, _, _) = pipes(1);
        let handles = clients(4, &nodes, ROUND_TRIP).await;
        let started = Instant::now();
        let mut calls = JoinSet::new();
        for (_, redlock) in (0..callers).zip(handles.iter().cycle()) {
            calls.spawn(redlock.lock("popular").run(async move { sleep(work).await }));
        }
        assert!(calls.join_all().await.iter().all(Result::is_ok));
        let handover = started.elapsed() / callers - work;
        println!("work: {work:?}, handover: {handover:?}");
        assert!(handover <= ROUND_TRIP * 5 / 2);
    }
}
