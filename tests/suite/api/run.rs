//! Tests when `lock(..).run(work)` starts and stops the work, and what it returns.
//!
//! `release/cancellation.rs` checks that dropping the call at any point leaves no keys behind.

use std::cell::Cell;
use std::future::pending;
use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use quorlock::{Error, LostReason, Redlock};
use quorlock_testkit::embedded::EmbeddedNode;
use tokio::time::{Instant, advance, sleep};

use crate::support::{MS, TTL, margin, pipes};

async fn is_free(redlock: &Redlock) -> bool {
    redlock.try_lock("a").await.expect("the nodes reply").is_some()
}

#[tokio::test(start_paused = true)]
async fn work_runs_under_the_lock_and_not_before() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let other = redlock.lock("a").await.unwrap();
    let begun = Cell::new(false);
    let work = async {
        begun.set(true);
        is_free(&redlock).await
    };
    let ran = redlock.lock("a").run(work);
    let released = async {
        sleep(3 * TTL).await;
        assert!(!begun.get(), "the work started while the lock was held elsewhere");
        other.release().await.unwrap();
    };
    let (was_free, ()) = tokio::join!(ran, released);
    assert!(!was_free.unwrap(), "the lock is held while the work runs");
    assert!(is_free(&redlock).await, "the lock is released when the call returns");
}

#[tokio::test(start_paused = true)]
async fn work_does_not_start_if_another_client_holds_the_lock() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let guard = redlock.lock("a").await.unwrap();
    let never = || async { panic!("the work ran without the lock") };
    assert!(redlock.try_lock("a").run(never()).await.unwrap().is_none());
    assert!(redlock.try_lock("a").fenced().run(|_| never()).await.unwrap().is_none());
    let late = redlock.lock("a").wait_for(MS).run(never()).await.unwrap_err();
    assert!(matches!(late, Error::Held { .. }) && late.is_worth_retrying(), "{late}");
    guard.release().await.unwrap();
    assert_eq!(redlock.try_lock("a").run(async { 7 }).await.unwrap(), Some(7));
}

/// If this returned an error, a scheduler would run the finished job again.
#[tokio::test(start_paused = true)]
async fn work_that_finished_under_its_lock_succeeds_even_if_the_nodes_have_failed() {
    let faults: [fn(&EmbeddedNode); 3] =
        [EmbeddedNode::crash, EmbeddedNode::pause, EmbeddedNode::wipe];
    for (fault, count) in faults.iter().flat_map(|fault| [(fault, 1), (fault, 3), (fault, 5)]) {
        let (nodes, _net, builder) = pipes(5);
        let redlock = builder.build().unwrap();
        let job = || async {
            nodes[..count].iter().for_each(fault);
            "done"
        };
        assert_eq!(redlock.lock("a").run(job()).await.unwrap(), "done");
    }
}

/// Another client may have held the lock before the work finished.
#[tokio::test(start_paused = true)]
async fn work_that_blocks_its_thread_until_the_lock_expires_returns_lost() {
    let (_nodes, _net, builder) = pipes(5);
    let stalls = async { advance(2 * TTL).now_or_never() };
    let lost = builder.build().unwrap().lock("a").run(stalls).await.unwrap_err();
    assert!(matches!(lost, Error::Lost { .. }), "{lost}");
}

#[tokio::test(start_paused = true)]
async fn work_is_dropped_when_the_lock_is_lost_and_the_error_is_not_retryable() {
    let (nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let start = Instant::now();
    let work = async {
        nodes[..3].iter().for_each(EmbeddedNode::pause);
        pending::<()>().await;
    };
    let lost = redlock.lock("a").run(work).await.unwrap_err();
    assert!(matches!(lost, Error::Lost { reason: LostReason::Expired, .. }), "{lost}");
    assert!(!lost.is_worth_retrying(), "the work had already started");
    assert!(start.elapsed() <= TTL - margin(TTL), "{:?}", start.elapsed());
}

/// Otherwise, the work could still be writing after the next holder has started.
#[tokio::test(start_paused = true)]
async fn work_is_dropped_before_the_lock_is_released() {
    struct AssertLockedOnDrop<'a>(&'a [EmbeddedNode]);
    impl Drop for AssertLockedOnDrop<'_> {
        fn drop(&mut self) {
            assert!(self.0.iter().all(|node| node.keys().contains(&"a".to_owned())));
        }
    }
    let (nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let work = async {
        let _check = AssertLockedOnDrop(&nodes);
        pending::<()>().await;
    };
    let dropped = tokio::time::timeout(TTL, redlock.lock("a").run(work)).await;
    assert!(dropped.is_err(), "the work never finishes");
    assert!(is_free(&redlock).await, "dropping the call releases the lock");
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_the_work_releases_the_lock() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let ran = redlock.lock("a").run(async { panic!("deliberate panic") });
    assert!(AssertUnwindSafe(ran).catch_unwind().await.is_err());
    let ran = redlock
        .lock("a")
        .fenced()
        .run(|_| -> std::future::Ready<()> { panic!("deliberate panic") });
    assert!(AssertUnwindSafe(ran).catch_unwind().await.is_err());
    assert!(is_free(&redlock).await);
}

#[tokio::test(start_paused = true)]
async fn fenced_work_gets_the_token_of_its_lock() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap().fenced();
    let first = redlock.lock("a").run(async |token| token).await.unwrap();
    let second = redlock.try_lock("a").run(async |token| token).await.unwrap();
    assert!(second.is_some_and(|second| second > first), "{first:?}, then {second:?}");
}

/// A web server needs this, because a spawned task keeps running when its caller is dropped.
#[tokio::test(start_paused = true)]
async fn the_call_can_be_spawned_as_a_task() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let plain = tokio::spawn(redlock.lock("a").run(async { 1 })).await.unwrap().unwrap();
    let fenced = redlock.lock("a").fenced().run(|token| async move { token.get() });
    assert!(plain == 1 && tokio::spawn(fenced).await.unwrap().is_ok());
}
