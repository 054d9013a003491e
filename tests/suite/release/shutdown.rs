//! Tests that aborting a task and then closing the handle releases the task's lock before the
//! runtime shuts down.

#![expect(deprecated, reason = "`run_once` is released, so it must keep working")]

use std::future::pending;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use quorlock::{Builder, Error, Redlock};
use tokio::runtime::Builder as Runtime;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep};

use crate::support::{BOUND, MINUTE, MS, cluster, holders, patient, pipes};

/// Delays the end of an aborted task, as a busy worker thread would.
struct SlowDrop;

impl Drop for SlowDrop {
    fn drop(&mut self) {
        std::thread::sleep(50 * MS);
    }
}

async fn work(started: UnboundedSender<()>) -> Result<(), Error> {
    let _state = SlowDrop;
    started.send(()).expect("the test should be waiting");
    pending().await
}

/// The ways in which a task can hold a lock.
const WAYS: [&str; 5] = ["lead", "run", "run_once", "guard", "read"];

fn hold(
    way: &'static str,
    redlock: Redlock,
    started: UnboundedSender<()>,
) -> BoxFuture<'static, ()> {
    let request = redlock.lock(way);
    match way {
        "lead" => request.lead(move |_| work(started.clone())).map(drop).boxed(),
        "run" => request.run(work(started)).map(drop).boxed(),
        "run_once" => request.run_once("1", work(started)).map(drop).boxed(),
        "read" => redlock.read(way).run(work(started)).map(drop).boxed(),
        _ => Box::pin(async move {
            let _guard = request.await.expect("the lock should be free");
            drop(work(started).await);
        }),
    }
}

/// Simulates a service that starts a runtime, holds a lock in a task, and then shuts down.
fn serve(mut runtime: Runtime, builder: Builder, way: &'static str) {
    runtime.enable_all().build().expect("the runtime should start").block_on(async {
        let redlock = builder.build().expect("the settings should be valid");
        let (started, mut has_started) = unbounded_channel();
        let task = tokio::spawn(hold(way, redlock.clone(), started));
        has_started.recv().await.expect("the task should acquire the lock");
        task.abort();
        redlock.close(BOUND).await.expect("every release should be confirmed");
    });
}

#[tokio::test]
async fn g4_abort_and_close_release_the_lock_on_both_kinds_of_runtime() {
    let cluster = cluster(3).await;
    for way in WAYS {
        for runtime in [Runtime::new_current_thread, Runtime::new_multi_thread] {
            let builder = patient(&cluster);
            tokio::task::spawn_blocking(move || serve(runtime(), builder, way)).await.unwrap();
            assert_eq!(holders(&cluster, way).await, "000", "{way}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn g4_abort_and_close_roll_back_an_attempt_whose_replies_are_still_in_flight() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.ttl(MINUTE).build().unwrap();
    redlock.connect().await.unwrap();
    nodes.iter().for_each(|node| node.slow(20 * MS));
    let task = tokio::spawn(redlock.lock("a").into_future());
    sleep(10 * MS).await;
    assert!(nodes.iter().all(|node| node.keys() == ["a"]));
    task.abort();
    redlock.close(BOUND).await.unwrap();
    assert!(nodes.iter().all(|node| node.keys().is_empty()));
}

#[tokio::test(start_paused = true)]
async fn close_returns_promptly_while_the_caller_still_holds_a_guard() {
    let second = Duration::from_secs(1);
    for (limit, most) in [(Duration::MAX, second), (100 * MS, 100 * MS), (Duration::ZERO, MS)] {
        let (_nodes, _net, builder) = pipes(3);
        let redlock = builder.build().unwrap();
        let guard = redlock.lock("a").await.unwrap();
        let start = Instant::now();
        redlock.close(limit).await.unwrap();
        assert!(start.elapsed() <= most + 2 * MS, "{:?}", start.elapsed());
        assert!(guard.is_valid());
    }
}
