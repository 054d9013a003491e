//! Tests when a release that finds another holder counts as a loss.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join_all;
use quorlock::{Error, Event, LostReason};
use quorlock_testkit::command_proxy::{Action, intercept};
use quorlock_testkit::embedded::EmbeddedNode;
use tokio::time::sleep;

use crate::support::{MINUTE, MS, SOMEBODY, TTL, connected, pipes};

fn take_over(node: &EmbeddedNode, key: &str) {
    node.run(&["SET", key, SOMEBODY, "PX", "60000"]);
}

#[tokio::test(start_paused = true)]
async fn g5_run_reports_another_holder_on_a_quorum_but_not_on_fewer_nodes() {
    for (size, taken, is_lost) in [(1, 1, true), (3, 1, false), (3, 2, true), (5, 2, false)] {
        for (hold_at_least, has_native_delete) in [(0, false), (0, true), (1, false)] {
            let (nodes, _net, builder) = pipes(size);
            if has_native_delete {
                nodes.iter().for_each(|node| node.add_native_delete("delex"));
            }
            let (redlock, events) = connected(builder, size).await;
            let work = async {
                sleep(MS).await;
                nodes[..taken].iter().for_each(|node| take_over(node, "a"));
                // The release is decided by the first quorum that replies.
                nodes[taken..].iter().for_each(|node| node.slow(10 * MS));
            };
            let outcome = redlock.lock("a").hold_at_least(hold_at_least * TTL).run(work).await;
            let case = format!("{taken} of {size}, {hold_at_least}, {has_native_delete}");
            let reason = match outcome {
                Err(Error::Lost { reason, .. }) => Some(reason),
                other => other.map(|()| None).expect(&case),
            };
            assert_eq!(reason, is_lost.then_some(LostReason::MajorityGone), "{case}");
            let losses = events.count(|event| matches!(event, Event::Lost { .. }));
            assert_eq!(losses, usize::from(is_lost), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_release_that_arrives_after_the_deadline_does_not_report_the_next_holder() {
    let (nodes, net, builder) = pipes(1);
    let (redlock, events) = connected(builder, 1).await;
    let guard = redlock.lock("a").without_auto_renew().await.unwrap();
    sleep(guard.valid_for() - 30 * MS).await;
    net.hold("node-0");
    let next_holder = async {
        sleep(80 * MS).await;
        take_over(&nodes[0], "a");
        net.release("node-0");
    };
    let (report, ()) = tokio::join!(guard.release(), next_holder);
    assert!(report.unwrap().to_string().contains("held by another client"));
    assert_eq!(events.count(|event| matches!(event, Event::Lost { .. })), 0);
}

/// The proxy replies with an error although its server has run the release, and the next client
/// acquires the lock before the release is repeated in another form.
#[tokio::test(start_paused = true)]
async fn a_release_that_is_repeated_after_a_proxys_error_does_not_report_the_next_holder() {
    // The release of one lock is a native command, and that of several is a batch.
    for (names, has_native_delete) in [(&["a"][..], true), (&["a", "b"], false)] {
        let (nodes, net, builder) = pipes(1);
        if has_native_delete {
            nodes[0].add_native_delete("delex");
        }
        let is_armed = Arc::new(AtomicBool::new(false));
        let (node, armed) = (nodes[0].clone(), Arc::clone(&is_armed));
        let rule = move |_: &[String]| {
            if !armed.swap(false, Ordering::SeqCst) {
                return Action::Forward;
            }
            names.iter().for_each(|name| take_over(&node, name));
            Action::reject("ERR the connection to the server was lost")
        };
        let builder = builder.ttl(MINUTE).connector(intercept(&net, rule));
        let (redlock, events) = connected(builder, 1).await;
        let guards = join_all(names.iter().map(|name| redlock.lock(*name).into_future())).await;
        sleep(MS).await;
        is_armed.store(true, Ordering::SeqCst);
        for report in join_all(guards.into_iter().map(|guard| guard.unwrap().release())).await {
            let report = report.unwrap().to_string();
            assert!(report.contains("held by another client"), "{names:?}: {report}");
        }
        assert_eq!(events.count(|event| matches!(event, Event::Lost { .. })), 0, "{names:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_guard_does_not_report_another_holder() {
    let (nodes, _net, builder) = pipes(1);
    let (redlock, events) = connected(builder, 1).await;
    let guard = redlock.lock("a").await.unwrap();
    take_over(&nodes[0], "a");
    drop(guard);
    sleep(TTL).await;
    assert_eq!(events.count(|event| matches!(event, Event::Lost { .. })), 0);
}
