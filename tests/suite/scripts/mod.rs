//! Tests single rules of the Lua scripts, by calling the scripts directly on an embedded node.

mod copies;
mod locks;
mod node_check;
mod queue;

use quorlock_testkit::embedded::{EmbeddedNode, Reply};

fn eval(node: &EmbeddedNode, script: &str, keys: &[&str], args: &[&str]) -> Reply {
    node.run(&[&["EVAL", script, &keys.len().to_string()], keys, args].concat())
}

#[track_caller]
fn items(reply: Reply) -> Vec<Reply> {
    let Reply::Array(items) = reply else { panic!("expected an array, but got {reply:?}") };
    items
}

/// Returns the node's Unix time in milliseconds.
fn now(node: &EmbeddedNode) -> i64 {
    let script = "local time = redis.call('TIME') return time[1] * 1000 + time[2] / 1000";
    eval(node, script, &[], &[]).int().expect("the script returns a number")
}

/// Returns a lock value or queue entry of the client with this number.
fn value_of(client: u8) -> String {
    format!("{client:08x}-0000-4000-8000-000000000000:{client:032x}")
}
