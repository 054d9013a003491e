//! Tests when a waiting writer blocks new readers, and what that costs.

use std::time::Duration;

use quorlock::Error;
use quorlock_testkit::embedded::EmbeddedNode;
use tokio::time::{sleep, timeout};

use crate::support::embedded::{client, clients, handle};
use crate::support::waiters::spawn_waiter;
use crate::support::{MINUTE, MS, pipes};

const INTENT_KEY: &str = "quorlock:bar:r";

fn blocks_readers(node: &EmbeddedNode) -> bool {
    node.run(&["EXISTS", INTENT_KEY]).int() == Some(1)
}

#[tokio::test(start_paused = true)]
async fn g10_a_writer_stops_blocking_readers_when_an_older_reader_displaces_it() {
    let (nodes, ..) = pipes(3);
    let others = clients(2, &nodes, Duration::ZERO).await;
    let (reader, net) = client(&nodes, Duration::ZERO).await;
    let _held = others[0].read("r").ttl(MINUTE).await.unwrap();
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(100 * MS));
    let reading = tokio::spawn(reader.read("r").ttl(MINUTE).into_future());
    sleep(20 * MS).await;
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(Duration::ZERO));
    spawn_waiter(&others[1]);
    drop(timeout(1_500 * MS, reading).await.expect("the reader is admitted").unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_writer_with_a_short_ttl_blocks_readers_for_twenty_seconds() {
    let (nodes, net, _) = pipes(1);
    let _reading = handle(&nodes, &net).read("r").ttl(MINUTE).await.unwrap();
    tokio::spawn(handle(&nodes, &net).lock("r").ttl(1_000 * MS).into_future());
    for step in 1..40 {
        sleep(500 * MS).await;
        assert!(blocks_readers(&nodes[0]), "after {:?}", step * 500 * MS);
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_does_not_renew_its_block_for_every_renewal_by_a_reader() {
    let (nodes, net, _) = pipes(1);
    let reading = handle(&nodes, &net).read("r").await.unwrap();
    spawn_waiter(&handle(&nodes, &net));
    for _ in 0..10 {
        sleep(5 * MS).await;
        reading.extend().await.unwrap();
    }
    let left = nodes[0].run(&["PTTL", INTENT_KEY]).int().unwrap();
    assert!((2_400..=2_450).contains(&left), "{left} ms");
}

#[tokio::test(start_paused = true)]
async fn g10_a_writer_without_notifications_keeps_blocking_readers_during_a_long_read() {
    let (nodes, ..) = pipes(1);
    nodes[0].refuse_tracking();
    let handles = clients(2, &nodes, Duration::ZERO).await;
    let _reading = handles[0].read("r").ttl(MINUTE).await.unwrap();
    spawn_waiter(&handles[1]);
    sleep(6_000 * MS).await;
    assert!(blocks_readers(&nodes[0]));
}

#[tokio::test(start_paused = true)]
async fn g8_a_writer_that_waits_for_readers_reports_a_foreign_key_that_replaces_them() {
    let (nodes, net, _) = pipes(1);
    let _reading = handle(&nodes, &net).read("r").ttl(MINUTE).await.unwrap();
    let writer = tokio::spawn(handle(&nodes, &net).lock("r").into_future());
    sleep(100 * MS).await;
    nodes[0].run(&["SET", "r", "not a lock"]);
    let outcome = timeout(5_000 * MS, writer).await.unwrap().unwrap();
    assert!(matches!(outcome, Err(Error::ForeignKey { .. })), "{outcome:?}");
}
