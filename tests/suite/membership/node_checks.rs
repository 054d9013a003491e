//! Tests the check that precedes a node's first vote: what it costs, and changes that race with it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use quorlock::seam::MEMBERSHIP_KEY_PREFIX;
use quorlock::{Error, Event, NodeStatus};
use quorlock_testkit::command_proxy::{Action, intercept};
use quorlock_testkit::embedded::EmbeddedNode;
use tokio::time::sleep;

use crate::support::{Events, MINUTE, MS, pipes};

#[tokio::test(start_paused = true)]
async fn g1_a_flush_between_the_node_check_and_the_tracking_of_its_record_is_noticed() {
    let (nodes, net, builder) = pipes(1);
    let is_flushed = AtomicBool::new(false);
    let flush_once = move |words: &[String]| {
        if words == ["GET", MEMBERSHIP_KEY_PREFIX] && !is_flushed.swap(true, Ordering::Relaxed) {
            // Unlike `FLUSHALL`, this notifies only the clients that already track the record.
            nodes[0].run(&["DEL", MEMBERSHIP_KEY_PREFIX]);
            nodes[0].reset_counts();
        }
        Action::Forward
    };
    let redlock = builder.connector(intercept(&net, flush_once)).build().unwrap();
    redlock.connect().await.unwrap();
    assert!(!redlock.has_quorum());
    assert!(matches!(redlock.try_lock("a").await, Err(Error::Quarantined { .. })));
}

#[tokio::test(start_paused = true)]
async fn g1_a_flush_just_after_the_record_was_read_is_noticed_before_the_node_votes() {
    let (nodes, net, builder) = pipes(1);
    let is_flushed = AtomicBool::new(false);
    let rule = move |words: &[String]| {
        if words != ["GET", MEMBERSHIP_KEY_PREFIX] || is_flushed.swap(true, Ordering::Relaxed) {
            return Action::Forward;
        }
        let record = nodes[0].run(&["GET", MEMBERSHIP_KEY_PREFIX]);
        let record = record.text().unwrap();
        nodes[0].wipe();
        nodes[0].slow(MS);
        let notice = ">2\r\n$10\r\ninvalidate\r\n_\r\n";
        Action::Reply(format!("${}\r\n{record}\r\n{notice}", record.len()).into_bytes())
    };
    let events = Events::default();
    let redlock =
        builder.observer(events.clone()).connector(intercept(&net, rule)).build().unwrap();
    redlock.connect().await.unwrap();
    assert!(!redlock.has_quorum());
    assert_eq!(events.count(|event| matches!(event, Event::NodeVotes { .. })), 0);
}

#[tokio::test(start_paused = true)]
async fn a_check_of_a_new_node_sweeps_only_once_and_reads_only_the_other_records_first() {
    let (nodes, net, builder) = pipes(3);
    nodes[0].wipe();
    nodes[1..].iter().for_each(EmbeddedNode::crash);
    let reads = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&reads);
    let rule = Action::reject("ERR second sweep").when(move |words| {
        counter.fetch_add(usize::from(words == ["GET", MEMBERSHIP_KEY_PREFIX]), Ordering::Relaxed);
        words.iter().any(|it| it == "track") && !words.iter().any(|it| it.contains("cautious"))
    });
    let redlock = builder.connector(intercept(&net, rule)).build().unwrap();
    let status = redlock.connect().await.unwrap().remove(0).1;
    assert!(matches!(status, NodeStatus::Quarantined { .. }), "{status}");
    assert_eq!(reads.load(Ordering::Relaxed), 1, "the record is read only to track it");
}

#[tokio::test(start_paused = true)]
async fn a_slow_check_that_keeps_getting_replies_does_not_cast_doubt_on_the_connection() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    redlock.connect().await.unwrap();
    let doubts =
        || (nodes[0].accepted(), nodes[0].log().iter().filter(|it| it.starts_with("PING")).count());
    let before = doubts();
    nodes[0].slow(1_500 * MS);
    nodes[0].wipe();
    sleep(MINUTE / 6).await;
    assert_eq!(doubts(), before);
}

#[tokio::test(start_paused = true)]
async fn a_check_is_not_repeated_at_once_if_a_record_changes_during_its_replacement() {
    let (_nodes, net, builder) = pipes(1);
    let reads = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&reads);
    let rule = Action::Reply(b"$5\r\nother\r\n".to_vec()).when(move |words| {
        words == ["GET", MEMBERSHIP_KEY_PREFIX] && counter.fetch_add(1, Ordering::Relaxed) == 0
    });
    let redlock = builder.max_ttl(MINUTE).connector(intercept(&net, rule)).build().unwrap();
    redlock.connect().await.unwrap();
    assert!(!redlock.has_quorum());
    assert_eq!(reads.load(Ordering::Relaxed), 1);
}
