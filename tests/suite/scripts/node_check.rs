//! Tests the script that checks a node.

use std::time::Duration;

use quorlock::seam::MEMBERSHIP_KEY_PREFIX;
use quorlock::seam::scripts::JOIN;
use quorlock_testkit::embedded::{ClockJump, EmbeddedNode, Reply};

use super::{eval, items, now};

const COPIES: &str = "quorlock:queue::copies";
const HISTORY_COPIES: &str = "quorlock:queue::history-copies";

#[track_caller]
fn check(node: &EmbeddedNode) -> Vec<Reply> {
    let reply =
        items(eval(node, JOIN, &[MEMBERSHIP_KEY_PREFIX], &["node:6379/0", "60000", "", ""]));
    assert_eq!(reply[0].text(), Some("joined"));
    reply
}

fn cache() -> EmbeddedNode {
    let node = EmbeddedNode::pipe("node");
    node.set_max_memory(1000);
    node.set_eviction_policy("volatile-lru");
    node
}

/// Returns a cache whose clients keep copies of their locks.
fn full_cache() -> EmbeddedNode {
    let node = cache();
    node.set_used_memory(1000);
    check(&node);
    node
}

/// Adds the copy of a lock that lasts for an hour, as version 0.3.0 stores it.
fn add_long_copy(node: &EmbeddedNode) {
    let score = (now(node) / 1000 + 3600).to_string();
    node.run(&["ZADD", COPIES, &score, "1:a", &score, "1:a value"]);
}

/// Returns the seconds for which that copy still lasts.
fn life_of_copy(node: &EmbeddedNode) -> Option<i64> {
    let expiry: f64 = node.run(&["ZSCORE", COPIES, "1:a value"]).text()?.parse().ok()?;
    Some((expiry - now(node) as f64 / 1000.0).round() as i64)
}

#[tokio::test(start_paused = true)]
async fn g1_a_server_that_hides_its_statistics_cannot_prove_that_it_has_lost_nothing() {
    let hidden = "INFO reports no uptime or no command statistics";
    for (field, value, expected) in [
        ("uptime_in_seconds", Some("3600"), "start"),
        ("uptime_in_seconds", Some("0"), hidden),
        ("uptime_in_seconds", None, hidden),
        ("cmdstat_info", None, hidden),
    ] {
        let node = EmbeddedNode::pipe("node");
        node.has_run_for(Duration::from_hours(1));
        node.override_info(field, value);
        assert_eq!(check(&node)[7].text(), Some(expected), "{field}: {value:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_that_hides_its_use_of_memory_is_not_nearly_full() {
    let node = cache();
    node.override_info("used_memory", None);
    check(&node);
    assert_eq!(node.run(&["EXISTS", COPIES]), Reply::Int(0));
}

#[tokio::test(start_paused = true)]
async fn g1_a_long_copy_is_shortened_to_max_ttl() {
    let node = full_cache();
    add_long_copy(&node);
    check(&node);
    assert_eq!(life_of_copy(&node), Some(60));
}

#[tokio::test(start_paused = true)]
async fn a_long_copy_is_found_behind_a_page_of_other_copies() {
    let node = full_cache();
    let fill = "for i = 1, 5000 do redis.call('ZADD', KEYS[1], ARGV[1], '1:quorlock:' .. i) end";
    eval(&node, fill, &[COPIES], &[&(now(&node) / 1000 + 600).to_string()]);
    add_long_copy(&node);
    // The microseconds of the clock choose the page.
    for _ in 0..2 {
        check(&node);
        node.jump_clock(Duration::from_micros(1), ClockJump::Forward);
    }
    assert_eq!(life_of_copy(&node), Some(60));
}

#[tokio::test(start_paused = true)]
async fn expired_copies_of_histories_are_removed_although_there_are_no_other_copies() {
    let node = cache();
    node.run(&["ZADD", HISTORY_COPIES, &(now(&node) - 1).to_string(), "copy"]);
    check(&node);
    assert_eq!(node.run(&["EXISTS", HISTORY_COPIES]), Reply::Int(0));
}
