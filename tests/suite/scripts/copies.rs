//! Tests the script that restores evicted keys from their copies.

use quorlock::seam::scripts::{COMMAND, with_copies};
use quorlock_testkit::embedded::{EmbeddedNode, Reply};

use super::{eval, now, value_of};

const COPIES: &str = "base:copies";
/// When the clients began to copy locks.
const STARTED: &str = "1000";

/// Returns a node that has evicted keys, and whose clients keep copies of their locks.
fn full_cache() -> EmbeddedNode {
    let node = EmbeddedNode::pipe("node");
    node.run(&["SET", "base:evictions", "01 1000"]);
    node.run(&["ZADD", COPIES, &format!("-{STARTED}"), ""]);
    node
}

fn wrapped(node: &EmbeddedNode, command: &[&str], role: &str) -> Reply {
    let args = [command, &["base", "60000", "10", role, ""]].concat();
    eval(node, &with_copies(COMMAND), &command[1..2], &args)
}

#[tokio::test(start_paused = true)]
async fn g1_a_lock_is_refused_if_the_copies_have_a_gap() {
    let set = ["SET", "a", "value", "NX", "PX", "1000"];
    assert!(matches!(wrapped(&full_cache(), &set, STARTED), Reply::Status(_)));
    let gaps: [&[&str]; 3] =
        [&["DEL", "base:evictions"], &["DEL", COPIES], &["ZADD", COPIES, "-2000", ""]];
    for gap in gaps {
        let node = full_cache();
        node.run(gap);
        assert_eq!(wrapped(&node, &set, STARTED), Reply::Int(-2), "{gap:?}");
        assert_eq!(node.run(&["EXISTS", "a"]), Reply::Int(0));
    }
}

#[tokio::test(start_paused = true)]
async fn g1_an_evicted_writer_is_restored_without_the_readers_that_took_its_key() {
    let node = full_cache();
    let (writer, expiry) = (value_of(1), now(&node) + 5000);
    let score = (expiry as f64 / 1000.0).to_string();
    node.run(&["ZADD", COPIES, &score, "1:a", &score, &format!("1:a {writer}")]);
    let readers = format!("00000000-0000-0000-0000-000000000000\n{expiry} {}", value_of(2));
    node.run(&["SET", "a", &readers, "PX", "5000"]);
    assert_eq!(wrapped(&node, &["GET", "a"], "").text(), Some(&*writer));
}

#[tokio::test(start_paused = true)]
async fn a_history_can_be_read_although_its_copies_cannot() {
    let node = full_cache();
    node.run(&["SET", "base:history-copies", "not a sorted set"]);
    node.run(&["ZADD", "quorlock:history:a", "1", "entry"]);
    assert_eq!(wrapped(&node, &["ZSCORE", "quorlock:history:a", "entry"], "").text(), Some("1"));
}
