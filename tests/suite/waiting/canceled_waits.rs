//! Tests what the other calls notice when a caller drops a waiting call.

use std::time::Duration;

use futures::future::join_all;
use quorlock_testkit::{sampled, scaled};
use tokio::time::{Instant, sleep, timeout};

use crate::support::embedded::clients;
use crate::support::waiters::spawn_waiter;
use crate::support::{MS, pipes};

const ROUND_TRIP: Duration = Duration::from_millis(20);
const HOLD: Duration = Duration::from_millis(50);
const LIMIT: Duration = Duration::from_millis(500);

/// Returns how many calls an overloaded lock serves once every call has to wait for its whole limit.
async fn served(handles: usize, cancels: bool) -> usize {
    let (nodes, _net, _) = pipes(1);
    let handles = clients(handles, &nodes, ROUND_TRIP).await;
    let overloaded_from = Instant::now() + 2 * LIMIT;
    let mut calls = Vec::new();
    for redlock in handles.iter().cycle().take(scaled(300, 600)) {
        let request = redlock.lock("r");
        calls.push(tokio::spawn(async move {
            let guard = if cancels {
                timeout(LIMIT, request).await.ok()?
            } else {
                request.wait_for(LIMIT).await
            };
            guard.ok()?.run(sleep(HOLD)).await.ok()?;
            Some(Instant::now())
        }));
        sleep(ROUND_TRIP / 2).await;
    }
    let ends = join_all(calls).await.into_iter().filter_map(|it| it.expect("the task succeeds"));
    ends.filter(|end| *end >= overloaded_from).count()
}

#[tokio::test(start_paused = true)]
async fn g10_canceled_waits_do_not_leave_an_overloaded_lock_free() {
    for handles in sampled(2, [1, 10]) {
        let with_wait_for = served(handles, false).await;
        let with_timeout = served(handles, true).await;
        assert!(with_wait_for >= 20, "{handles} handles: {with_wait_for}");
        assert!(
            with_timeout * 5 >= with_wait_for * 4,
            "{handles} handles: {with_timeout} against {with_wait_for}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn g10_a_call_that_is_canceled_while_the_lock_is_held_does_not_change_the_order() {
    let (nodes, _net, _) = pipes(3);
    let handles = clients(3, &nodes, ROUND_TRIP).await;
    let guard = handles[2].lock("r").await.unwrap();
    let mut waiters = Vec::new();
    for handle in [0, 1, 0] {
        waiters.push(spawn_waiter(&handles[handle]));
        sleep(10 * ROUND_TRIP).await;
    }
    waiters.remove(0).abort();
    sleep(3 * ROUND_TRIP + MS).await;
    drop(guard);
    for waiter in waiters {
        drop(timeout(LIMIT, waiter).await.expect("it is this call's turn").unwrap());
    }
}
