//! `lock(..).run(work)`: when the work is begun, how it ends, and what is returned. That nothing
//! stays behind wherever the call is dropped is shown in `residue.rs`.

use std::cell::Cell;
use std::future::pending;
use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use quorlock::{Error, LostReason, Redlock};
use quorlock_testkit::embedded::EmbeddedNode;
use tokio::time::{Instant, advance, sleep};

use crate::support::{MS, TTL, margin, pipes};

async fn is_free(redlock: &Redlock) -> bool {
    redlock.try_lock("a").await.expect("the nodes answer").is_some()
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
        assert!(!begun.get(), "the lock is still held by another");
        other.release().await.unwrap();
    };
    let (was_free, ()) = tokio::join!(ran, released);
    assert!(!was_free.unwrap(), "the lock is held while the work runs");
    assert!(is_free(&redlock).await, "the lock is released when the call returns");
}

#[tokio::test(start_paused = true)]
async fn work_whose_lock_another_client_holds_is_not_begun() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let guard = redlock.lock("a").await.unwrap();
    let never = || async { panic!("the lock is held by another") };
    assert!(redlock.try_lock("a").run(never()).await.unwrap().is_none());
    assert!(redlock.try_lock("a").fenced().run(|_| never()).await.unwrap().is_none());
    let late = redlock.lock("a").wait_for(MS).run(never()).await.unwrap_err();
    assert!(matches!(late, Error::Held { .. }) && late.is_worth_retrying(), "{late}");
    guard.release().await.unwrap();
    assert_eq!(redlock.try_lock("a").run(async { 7 }).await.unwrap(), Some(7));
}

/// Else a scheduler would run a finished job again.
#[tokio::test(start_paused = true)]
async fn work_that_ended_under_its_lock_is_no_failure_whatever_has_become_of_the_nodes() {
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

/// Another client may have had the lock before this work ended.
#[tokio::test(start_paused = true)]
async fn work_that_holds_up_its_thread_until_the_lock_is_over_is_told_as_lost() {
    let (_nodes, _net, builder) = pipes(5);
    let stalls = async { advance(2 * TTL).now_or_never() };
    let lost = builder.build().unwrap().lock("a").run(stalls).await.unwrap_err();
    assert!(matches!(lost, Error::Lost { .. }), "{lost}");
}

#[tokio::test(start_paused = true)]
async fn work_is_dropped_at_the_notice_of_loss_which_says_that_it_was_begun() {
    let (nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let start = Instant::now();
    let work = async {
        nodes[..3].iter().for_each(EmbeddedNode::pause);
        pending::<()>().await;
    };
    let lost = redlock.lock("a").run(work).await.unwrap_err();
    assert!(matches!(lost, Error::Lost { reason: LostReason::Expired, .. }), "{lost}");
    assert!(!lost.is_worth_retrying(), "the work was begun");
    assert!(start.elapsed() <= TTL - margin(TTL), "{:?}", start.elapsed());
}

/// Work that still writes while the next holder begins would be two holders.
#[tokio::test(start_paused = true)]
async fn work_is_gone_before_the_lock_is_released() {
    struct Last<'a>(&'a [EmbeddedNode]);
    impl Drop for Last<'_> {
        fn drop(&mut self) {
            assert!(self.0.iter().all(|node| node.keys().contains(&"a".to_owned())));
        }
    }
    let (nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let work = async {
        let _last = Last(&nodes);
        pending::<()>().await;
    };
    let dropped = tokio::time::timeout(TTL, redlock.lock("a").run(work)).await;
    assert!(dropped.is_err(), "it never ends by itself");
    assert!(is_free(&redlock).await, "the lock is released where the call is dropped");
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_the_work_releases_the_lock() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let ran = redlock.lock("a").run(async { panic!("as planned") });
    assert!(AssertUnwindSafe(ran).catch_unwind().await.is_err());
    let ran =
        redlock.lock("a").fenced().run(|_| -> std::future::Ready<()> { panic!("as planned") });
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

/// As a web server needs it: the task goes on where its caller is dropped.
#[tokio::test(start_paused = true)]
async fn the_call_can_be_a_task_of_its_own() {
    let (_nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let plain = tokio::spawn(redlock.lock("a").run(async { 1 })).await.unwrap().unwrap();
    let fenced = redlock.lock("a").fenced().run(|token| async move { token.get() });
    assert!(plain == 1 && tokio::spawn(fenced).await.unwrap().is_ok());
}
