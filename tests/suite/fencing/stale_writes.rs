//! Tests a holder that is paused until its lock expires, and then writes to the protected store.
//!
//! No lock can prevent such a write, but a store that checks fencing tokens rejects it (guarantee
//! G2).

use quorlock_testkit::{Cluster, Node, manual_page};

use crate::support::other_process::OtherProcess;
use crate::support::{cluster, eventually, holders};

const RESOURCE: &str = "invoice:42";
const NODES: usize = 5;

/// A store that remembers the highest token it has seen, and rejects writes with a lower token.
#[derive(Default)]
struct Store {
    highest: u64,
    writer: &'static str,
    refused: usize,
}

impl Store {
    fn write(&mut self, writer: &'static str, token: u64) {
        if token < self.highest {
            self.refused += 1;
            return;
        }
        (self.highest, self.writer) = (token, writer);
    }
}

fn start(cluster: &Cluster, fenced: &str) -> OtherProcess {
    // Tokens are the last line of defense, so let nodes that have lost their data vote.
    let no_quarantine = ("--quarantine", "off");
    let options = [("--resource", RESOURCE), ("--ttl", "600"), ("--fenced", fenced), no_quarantine];
    OtherProcess::start("hold", &cluster.urls(), &options)
}

/// Returns the token that `process` writes with, skipping any `acquired` and `lost` lines.
async fn written(process: &mut OtherProcess) -> u64 {
    loop {
        let line = process.read_line().await;
        if let Some(token) = line.strip_prefix("write ") {
            return token.parse().expect("the token is a number");
        }
        assert!(line.starts_with("acquired") || line.starts_with("lost"), "{line}");
    }
}

/// Injects a fault that depends on `iteration`. The cycle is: no fault, one frozen node, one node
/// that restarts empty, and two unavailable nodes.
async fn inject_fault(iteration: usize, cluster: &Cluster) {
    let nodes: [&Node; 2] =
        [&cluster.nodes()[iteration % NODES], &cluster.nodes()[(iteration + 2) % NODES]];
    match iteration % 4 {
        0 => {}
        1 => nodes[0].pause().await.expect("the node is running"),
        2 => {
            nodes[0].crash().await.expect("the node is running");
            nodes[0].restart().await.expect("the node restarts");
        }
        _ => {
            nodes[0].pause().await.expect("the node is running");
            nodes[1].crash().await.expect("the node is running");
        }
    }
}

async fn heal(iteration: usize, cluster: &Cluster) {
    let nodes: [&Node; 2] =
        [&cluster.nodes()[iteration % NODES], &cluster.nodes()[(iteration + 2) % NODES]];
    if iteration % 4 == 1 || iteration % 4 == 3 {
        nodes[0].resume().await.expect("the node was paused");
    }
    if iteration % 4 == 3 {
        nodes[1].restart().await.expect("the node was down");
    }
}

/// Pauses a holder until a second client has acquired the lock and written to `store`. Then resumes
/// the first holder, which writes too.
async fn stale_write(iteration: usize, cluster: &Cluster, fenced: &str, store: &mut Store) {
    let mut stale = start(cluster, fenced);
    stale.expect("acquired").await;
    eventually("every node holds the lock", async || holders(cluster, RESOURCE).await == "11111")
        .await;
    stale.stall();
    inject_fault(iteration, cluster).await;
    let mut later = start(cluster, fenced);
    later.expect("acquired").await;
    later.send_line("write").await;
    store.write("later holder", written(&mut later).await);
    stale.send_line("write").await;
    stale.resume();
    store.write("stale holder", written(&mut stale).await);
    heal(iteration, cluster).await;
    later.send_line("release").await;
    later.end().await;
    stale.end().await;
    eventually("no key remains", async || holders(cluster, RESOURCE).await == "00000").await;
}

#[tokio::test]
async fn g2_a_fenced_store_rejects_writes_from_a_paused_holder() {
    let (cluster, mut store) = (cluster(NODES).await, Store::default());
    for iteration in 0..8 {
        stale_write(iteration, &cluster, "true", &mut store).await;
        assert_eq!((store.writer, store.refused), ("later holder", iteration + 1));
    }
}

/// This is the control for the previous test, which proves nothing unless this test passes.
#[tokio::test]
async fn without_a_token_a_paused_holder_overwrites_a_later_write() {
    let (cluster, mut store) = (cluster(NODES).await, Store::default());
    for iteration in 0..2 {
        stale_write(iteration, &cluster, "false", &mut store).await;
        assert_eq!((store.writer, store.refused), ("stale holder", 0));
    }
}

#[tokio::test]
async fn the_script_in_the_manual_rejects_an_older_token() {
    let doc = manual_page("library.md");
    let script = doc.split("```lua\n").nth(1).expect("the page has a Lua block");
    let script = script.split("```").next().expect("the block is closed");
    let cluster = cluster(1).await;
    let write = async |value: &str, token: &str| {
        let words = ["EVAL", script, "2", "row", "row:fence", value, token];
        cluster.nodes()[0].command(&words).await.expect("the script runs")
    };
    for (value, token, written) in [("a", "33", 1), ("b", "33", 1), ("c", "34", 1), ("d", "33", 0)]
    {
        assert_eq!(write(value, token).await, redis::Value::Int(written), "{value}");
    }
    assert_eq!(cluster.nodes()[0].get("row").await.unwrap().as_deref(), Some("c"));
    cluster.nodes()[0].command(&["DEL", "row", "row:fence"]).await.unwrap();
}
