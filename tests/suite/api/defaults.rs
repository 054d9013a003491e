//! Tests handles that have no settings and no observer. The shared fixtures have both.
//!
//! `docs/internals/testing.md` lists how the fixtures differ.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use quorlock::{Error, JobOutcome, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use tokio::time::{Instant, sleep};

use crate::support::waiters::spawn_waiter;
use crate::support::{MINUTE, MS, cluster_builder};

const SECOND: Duration = Duration::from_secs(1);

/// Returns nodes that have been running for an hour, and that nobody has bootstrapped.
fn running_nodes(count: usize) -> Vec<EmbeddedNode> {
    let nodes: Vec<_> = (0..count).map(|i| EmbeddedNode::pipe(format!("node-{i}"))).collect();
    for node in &nodes {
        node.has_run_for(60 * MINUTE);
    }
    nodes
}

/// Returns a handle that has not connected yet, and from which every node is `round_trip` away.
fn default_handle(nodes: &[EmbeddedNode], round_trip: Duration) -> Redlock {
    let net = PipeNet::new(nodes.iter().cloned());
    for node in nodes {
        net.relay(&node.name()).slow(round_trip / 2);
    }
    let builder = Redlock::builder(nodes.iter().map(EmbeddedNode::url));
    builder.connector(Arc::new(net)).build().expect("the defaults are valid")
}

#[tokio::test]
async fn a_default_handle_locks_the_bare_name_for_ten_seconds_over_tcp() {
    let cluster = cluster_builder(1).await.start().await.unwrap();
    cluster.bootstrap("", MINUTE).await.unwrap();
    let redlock = Redlock::builder(cluster.urls()).build().unwrap();
    let start = Instant::now();
    let guard = redlock.lock("r").await.unwrap();
    let left = cluster.node(0).command(&["PTTL", "r"]).await.unwrap();
    let left = Duration::from_millis(redis::from_redis_value(left).unwrap());
    assert!(left <= 10 * SECOND && left + start.elapsed() + MS >= 10 * SECOND, "{left:?}");
    drop(guard);
    redlock.close(MINUTE).await.unwrap();
    assert_eq!(cluster.node(0).get("r").await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_default_lock_is_held_and_awaited_beyond_max_ttl_and_then_handed_over() {
    for (count, can_track) in [(1, true), (1, false), (3, true), (3, false)] {
        println!("{count} nodes, tracking: {can_track}");
        let nodes = running_nodes(count);
        if !can_track {
            nodes.iter().for_each(EmbeddedNode::refuse_tracking);
        }
        let guard = default_handle(&nodes, 2 * MS).lock("r").await.unwrap();
        let waiter = spawn_waiter(&default_handle(&nodes, 2 * MS));
        sleep(MINUTE + SECOND).await;
        assert!(guard.is_valid() && !waiter.is_finished());
        let released = Instant::now();
        guard.release().await.unwrap();
        let handover = waiter.await.unwrap().0 - released;
        assert!(handover <= if can_track { 10 * MS } else { SECOND }, "{handover:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_default_handle_runs_a_job_once_and_signs_it_with_its_id() {
    // Only a single server may take longer than the request timeout.
    for (count, round_trip) in [(1, 2 * MS), (1, 800 * MS), (3, 2 * MS), (3, 400 * MS)] {
        println!("{count} nodes, round trip: {round_trip:?}");
        let nodes = running_nodes(count);
        let [first, second] = [(); 2].map(|()| default_handle(&nodes, round_trip));
        let work = || ready(Ok::<_, ()>(7));
        assert_eq!(first.lock("r").run_job("v1", work()).await.unwrap(), JobOutcome::Succeeded(7));
        assert_eq!(second.lock("r").run_job("v1", work()).await.unwrap(), JobOutcome::AlreadyDone);
        let success = second.successes("r", ["v1"]).await.unwrap().remove(0);
        assert_eq!((success.by, success.program), (Some(first.id()), None));
    }
}

#[tokio::test(start_paused = true)]
async fn g1_a_default_handle_waits_a_minute_for_nodes_that_have_restarted() {
    for count in [1, 3] {
        let nodes = running_nodes(count);
        for node in &nodes {
            node.bounce().unwrap();
        }
        let redlock = default_handle(&nodes, 2 * MS);
        let start = Instant::now();
        let refused = redlock.try_lock("r").await;
        assert!(matches!(refused, Err(Error::Quarantined { .. })), "{count} nodes: {refused:?}");
        let _guard = redlock.lock("r").wait_for(2 * MINUTE).await.unwrap();
        let waited = start.elapsed();
        assert!((MINUTE..MINUTE + 2 * SECOND).contains(&waited), "{count} nodes: {waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn g7_a_default_handle_gives_up_after_ten_seconds_without_a_quorum() {
    for count in [1, 3] {
        let nodes = running_nodes(count);
        nodes[count / 2..].iter().for_each(EmbeddedNode::crash);
        let start = Instant::now();
        let result = default_handle(&nodes, 2 * MS).lock("r").await;
        assert!(matches!(result, Err(Error::NoQuorum { .. })), "{count} nodes: {result:?}");
        let waited = start.elapsed();
        assert!((9 * SECOND..11 * SECOND).contains(&waited), "{count} nodes: {waited:?}");
    }
}
