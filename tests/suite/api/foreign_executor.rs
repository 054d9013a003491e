//! Tests that calls finish under another executor's `block_on` inside a tokio task.
//!
//! tokio never refills its cooperative budget there, and failed calls spend all of it but one unit.
//! A call that then spent the last unit would leave every later timer and `select!` pending forever.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::task::coop::{has_budget_remaining, poll_proceed};

use crate::support::{MS, pipes};

/// Runs `call` with only one unit of the budget at each poll, and returns whether it spends that unit.
async fn spends_the_last_unit(call: impl IntoFuture) -> bool {
    let mut call = pin!(call.into_future());
    poll_fn(|cx| {
        while let Poll::Ready(unit) = poll_proceed(&mut Context::from_waker(Waker::noop()))
            && has_budget_remaining()
        {
            unit.made_progress();
        }
        let poll = call.as_mut().poll(cx);
        if has_budget_remaining() { poll.map(|_| false) } else { Poll::Ready(true) }
    })
    .await
}

/// Makes each call on a new handle, whose nodes are frozen if `$is_frozen` is `true`.
macro_rules! calls_that_spend_it {
    ($is_frozen:expr, $redlock:ident, $guard:ident, $lease:ident, [$($call:expr,)*]) => {{
        let mut calls = Vec::new();
        $(
            let (nodes, _net, builder) = pipes(3);
            let $redlock = builder.wait_for(20 * MS).build().unwrap();
            let $guard = $redlock.lock("held").await.unwrap();
            let $lease = $redlock.lock("leased").await.unwrap().into_lease().unwrap();
            if $is_frozen {
                nodes.iter().for_each(|node| node.pause());
            }
            if spends_the_last_unit($call).await {
                calls.push(stringify!($call));
            }
        )*
        calls
    }};
}

#[tokio::test(start_paused = true)]
#[expect(unused_variables, reason = "most calls need neither the guard nor the lease")]
async fn no_call_spends_the_last_unit_of_the_budget() {
    for is_frozen in [false, true] {
        let calls = calls_that_spend_it!(
            is_frozen,
            redlock,
            guard,
            lease,
            [
                redlock.lock("a"),
                redlock.lock("held"),
                redlock.lock("a").fenced(),
                redlock.lock("a").run(async {}),
                redlock.try_lock("a"),
                redlock.try_lock("held"),
                redlock.try_any_of(["held", "a"]),
                redlock.read("held"),
                redlock.try_read("a"),
                redlock.try_lock("a").run_job("1", async { Ok::<(), ()>(()) }),
                guard.extend(),
                guard.release(),
                redlock.successes("a", ["1"]),
                redlock.holders("a"),
                redlock.connect(),
                redlock.forget_job("a"),
                redlock.resume_lease(&lease),
                redlock.release_lease(&lease),
                redlock.close(Duration::from_secs(1)),
            ]
        );
        assert_eq!(calls, [""; 0], "frozen: {is_frozen}");
    }
}
