//! Tests the script for the wait queue.

use std::time::Duration;

use quorlock::seam::scripts::QUEUE;
use quorlock_testkit::embedded::{ClockJump, EmbeddedNode, Reply};

use super::{eval, items, now, value_of};

const ORDER: &str = "q:1:order";
const KEYS: [&str; 5] = ["q:1:waiters", "q:1:writers", "q:1:expiries", ORDER, "q:1:spread"];
const WRITER: &str = "0";
const READER: &str = "1";

/// Adds or refreshes the entry of a client, and returns the state of the queue.
#[track_caller]
fn enter(node: &EmbeddedNode, client: u8, kind: &str, spread: &str, report: &str) -> Vec<Reply> {
    let entry = format!("{}:1", value_of(client));
    items(eval(node, QUEUE, &KEYS, &[&entry, "3000", "0", kind, spread, report, "0"]))
}

#[tokio::test(start_paused = true)]
async fn readers_without_a_writer_are_all_at_the_front() {
    let node = EmbeddedNode::pipe("node");
    for client in [1, 2] {
        assert_eq!(enter(&node, client, READER, "0", "nothing")[0], Reply::Int(2));
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_first_waiter_can_report_readers() {
    let node = EmbeddedNode::pipe("node");
    enter(&node, 1, WRITER, "0", "nothing");
    assert_eq!(enter(&node, 2, WRITER, "0", "readers")[1], Reply::Int(0));
    assert_eq!(node.run(&["GET", ORDER]), Reply::Nil);
    assert_eq!(enter(&node, 1, WRITER, "0", "readers")[1], Reply::Int(3));
}

#[tokio::test(start_paused = true)]
async fn the_waiter_that_spreads_the_queue_is_told_for_how_long() {
    let node = EmbeddedNode::pipe("node");
    for (requested, expected) in [("499", 0), ("500", 500), ("999", 500), ("1000", 1000)] {
        assert_eq!(enter(&node, 1, WRITER, requested, "nothing")[5], Reply::Int(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn setting_the_clock_back_does_not_prolong_a_doubt_about_the_order() {
    let node = EmbeddedNode::pipe("node");
    enter(&node, 1, WRITER, "0", "inconclusive");
    node.jump_clock(Duration::from_secs(10), ClockJump::Backward);
    enter(&node, 1, WRITER, "0", "nothing");
    assert_eq!(node.run(&["GET", ORDER]).text(), Some(&*(now(&node) + 500).to_string()));
}
