//! Tests the scripts for fenced locks, read locks and the history.

use std::time::Duration;

use quorlock::seam::scripts::{ACQUIRE_FENCED, HISTORY_WRITE, LEAVE, READ};
use quorlock_testkit::embedded::{ClockJump, EmbeddedNode, Reply};

use super::{eval, items, value_of};

#[tokio::test(start_paused = true)]
async fn a_fenced_lock_never_shortens_the_ttl_of_its_counter() {
    for (left, expected) in [("59999", 60_000), ("60001", 60_001)] {
        let node = EmbeddedNode::pipe("node");
        node.run(&["SET", "counter", "5", "PX", left]);
        let args = [&value_of(1), "1000", "6", "60000"];
        assert_eq!(eval(&node, ACQUIRE_FENCED, &["a", "counter"], &args), Reply::Int(1));
        assert_eq!(node.run(&["PTTL", "counter"]), Reply::Int(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn g1_the_readers_of_an_evicted_set_keep_excluding_writers() {
    let node = EmbeddedNode::pipe("node");
    let read = |reader, ttl| eval(&node, READ, &["a", "bar"], &[&value_of(reader), ttl, "acquire"]);
    // The first eight readers are stored in the lock's key.
    for reader in 1..=8 {
        read(reader, "1000");
    }
    read(9, "60000");
    assert_eq!(node.run(&["DEL", "quorlock:queue:a:reader-set"]), Reply::Int(1));
    read(10, "1000");
    for reader in (1..=8).chain([10]) {
        eval(&node, LEAVE, &["a"], &[&value_of(reader)]);
    }
    assert_eq!(node.run(&["PTTL", "a"]), Reply::Int(60_000));
}

#[tokio::test(start_paused = true)]
async fn a_new_attempt_comes_last_in_the_history_after_the_clock_was_set_back() {
    let node = EmbeddedNode::pipe("node");
    for entry in ["b", "a"] {
        let args = ["job", entry, "", "0", "", "60000", "10", "10", "0"];
        assert_eq!(eval(&node, HISTORY_WRITE, &["history", "index"], &args), Reply::Int(1));
        node.jump_clock(Duration::from_secs(1), ClockJump::Backward);
    }
    let entries = items(node.run(&["ZRANGE", "history", "0", "-1"]));
    assert_eq!(Vec::from_iter(entries.iter().filter_map(Reply::text)), ["b", "a"]);
}
