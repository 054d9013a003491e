//! Checks that repeated runs of the CLI do not increase the nodes' memory usage. Set
//! `QUORLOCK_ROUNDS` for a longer soak test.

use std::process::Stdio;

use quorlock_testkit::skip;
use rustix::process::Signal;

use crate::support::{Nodes, Started, rounds, text, try_until, until};

/// The `INFO` fields that must not grow at all.
const COUNTS: [&str; 3] =
    ["tracking_total_items", "tracking_total_keys", "number_of_cached_scripts"];
/// The allowed growth of `used_memory` in bytes, regardless of the number of rounds. A round that
/// leaks its tracking entries adds about 2,000 bytes.
const NOISE: u64 = 8192;
/// The size of a new connection's reply buffer on the server.
const REPLY_BUFFER_BYTES: u64 = 16 << 10;
/// The number of plain runs in a round.
const PLAIN_RUNS: usize = 30;

#[test]
fn the_memory_of_the_nodes_returns_to_a_constant() {
    let nodes = Nodes::with(3, "");
    if nodes.are_embedded() {
        return skip("embedded nodes do not report their memory");
    }
    // The first rounds load the scripts and size the server's tables.
    let run_and_forget = |number| {
        round(&nodes, number);
        // The history is meant to stay. It has its own bounds, which a short test does not reach.
        for name in ["soak", &format!("soak-{number}")] {
            assert!(nodes.quorlock(["history", "--forget", name]).status().unwrap().success());
        }
    };
    (0..2).for_each(run_and_forget);
    let counts = || COUNTS.map(|field| nodes.info(field)).concat();
    let (counts_before, memory) = (counts(), used_memory(&nodes));
    (2..2 + rounds(6)).for_each(run_and_forget);
    let counts = counts();
    let has_grown = counts.iter().zip(&counts_before).any(|(now, then)| now > then);
    assert!(!has_grown, "{COUNTS:?} of each node went from {counts_before:?} to {counts:?}");
    // A server frees closed connections and shrinks its buffers in the background.
    let is_back = || used_memory(&nodes).iter().zip(&memory).all(|(now, then)| *now < then + NOISE);
    let settled = try_until(|| is_back().then_some(()));
    assert!(settled.is_some(), "from {memory:?} to {:?}", used_memory(&nodes));
}

/// Returns each node's memory usage, excluding Lua garbage, statistics and closed connections.
fn used_memory(nodes: &Nodes) -> Vec<u64> {
    // On Redis 8, `used_memory` includes the Lua heap, which varies by more than 100 kB between
    // collections. This command resets that heap.
    nodes.query(&["SCRIPT", "FLUSH", "SYNC"]);
    // On a busy machine, ordinary commands are slow enough to be logged.
    nodes.query(&["SLOWLOG", "RESET"]);
    let samples = (0..5).map(|_| sample_memory(nodes));
    let lowest = |a: Vec<u64>, b: Vec<u64>| a.into_iter().zip(b).map(|(a, b)| a.min(b)).collect();
    samples.reduce(lowest).expect("there are samples")
}

/// Takes one reading of each node's memory usage.
fn sample_memory(nodes: &Nodes) -> Vec<u64> {
    // This frees the latency histograms, which take 24 kB for each command that was ever used.
    nodes.query(&["CONFIG", "RESETSTAT"]);
    let read = |info: redis::Value| {
        let info: redis::InfoDict = redis::from_redis_value(info).unwrap();
        let used: u64 = info.get("used_memory").unwrap();
        // On a busy machine, the connection that sends `INFO` can be idle for long enough that the
        // server shrinks its buffer. Such a low reading would make the later ones look like a leak.
        let shrinks: u64 = info.get("reply_buffer_shrinks").unwrap_or(0);
        if shrinks > 0 { used + REPLY_BUFFER_BYTES } else { used }
    };
    nodes.query(&["INFO"]).into_iter().map(read).collect()
}

/// Runs the CLI in every mode that reads or watches keys, on a lock name that is never used again.
fn round(nodes: &Nodes, number: usize) {
    let name = format!("soak-{number}");
    let start = |options: &str, script: &str| {
        let mut command = nodes.script(&format!("{options} {name}"), script);
        Started::new(command.stdin(Stdio::piped()).stderr(Stdio::null()))
    };
    let holder = start("--wait 20s", "echo held; exec cat");
    assert_eq!(holder.line(), "held");
    let waiters = ["--wait 20s", "--wait 20s", "--wait 20s", "--once 1"]
        .map(|options| start(options, "true"));
    assert_eq!(start("--wait 300ms", "true").wait().code(), Some(75));
    assert_eq!(start("--at-most 8", "true").wait().code(), Some(0));
    for process in waiters.iter().chain([&holder]).map(Started::process) {
        // Both processes of a run are killed, so that neither can clean up.
        let children = process.children();
        process.signal(Signal::STOP);
        children.into_iter().chain([process]).for_each(|process| process.signal(Signal::KILL));
    }
    let succeeds = |args: &[&str]| {
        let output = nodes.quorlock(args.iter().copied()).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", text(&output));
    };
    succeeds(&["run", "--once", "1", "soak-once", "--", "true"]);
    succeeds(&["status", &name]);
    (0..PLAIN_RUNS).for_each(|_| succeeds(&["run", "soak", "--", "true"]));
    let is_idle = || nodes.info("tracking_clients").iter().all(|clients| *clients == 0);
    until("all clients have disconnected", || is_idle().then_some(()));
    // Delete the lock of a killed run instead of waiting for it to expire.
    nodes.query(&["DEL", &name]);
    succeeds(&["status"]);
}
