//! Tests how long a release waits while some nodes cannot grant locks.

use std::time::Duration;

use quorlock::{Guard, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use tokio::time::{Instant, sleep};

use crate::support::embedded::{client, cut};
use crate::support::{MS, TTL, pipes};

const ROUND_TRIP: Duration = Duration::from_millis(2);

/// Returns a writer's handle and its lock, once a renewal has repaired every reachable node.
async fn hold(nodes: &[EmbeddedNode]) -> (Redlock, PipeNet, Guard) {
    let (writer, net) = client(nodes, ROUND_TRIP).await;
    let guard = writer.lock("r").await.expect("the lock is free");
    sleep(TTL).await;
    (writer, net, guard)
}

#[tokio::test(start_paused = true)]
async fn a_reader_gets_a_released_lock_although_a_node_is_down_or_in_quarantine() {
    let faults = [("down", EmbeddedNode::crash as fn(&_)), ("in quarantine", EmbeddedNode::wipe)];
    for (count, (state, fault)) in [3, 5].into_iter().flat_map(|it| faults.map(|f| (it, f))) {
        let (nodes, _, _) = pipes(count);
        nodes[..count / 2].iter().for_each(fault);
        let (reader, _) = client(&nodes, ROUND_TRIP).await;
        let (_writer, net, guard) = hold(&nodes).await;
        net.relay(&nodes[count - 1].name()).slow(20 * MS);
        assert!(guard.release().await.unwrap().is_confirmed());
        let read = reader.try_read("r").await;
        assert!(read.is_ok(), "{count} nodes, {state}: {read:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn g3_a_node_that_has_missed_the_lock_but_is_back_makes_up_for_a_frozen_one() {
    let (nodes, _, _) = pipes(3);
    let (writer, net) = client(&nodes, ROUND_TRIP).await;
    cut(&net, &nodes[0]);
    sleep(10 * MS).await;
    let guard = writer.lock("r").ttl(30 * TTL).await.unwrap();
    net.repair(&nodes[0].name());
    while !writer.nodes()[0].1.may_grant() {
        sleep(MS).await;
    }
    nodes[1].pause();
    let started = Instant::now();
    assert!(guard.release().await.unwrap().is_confirmed());
    assert!(started.elapsed() <= 2 * ROUND_TRIP, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_release_does_not_wait_for_a_node_that_could_not_complete_a_quorum_anyway() {
    let (nodes, _, _) = pipes(3);
    let (_writer, _, guard) = hold(&nodes).await;
    for node in &nodes[..2] {
        node.wipe();
        sleep(TTL).await;
    }
    nodes[2].pause();
    let started = Instant::now();
    assert!(guard.release().await.unwrap().is_confirmed());
    assert!(started.elapsed() <= 2 * ROUND_TRIP, "{:?}", started.elapsed());
}
