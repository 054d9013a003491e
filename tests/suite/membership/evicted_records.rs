//! Tests that a lookup copies a completion record to the other nodes while its own node keeps evicting it.

use std::sync::Arc;
use std::time::Duration;

use quorlock::{JobOutcome, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet, Reply};
use tokio::time::sleep;

const RECORD: &str = "quorlock:done:report monday";

#[tokio::test(start_paused = true)]
async fn g9_a_record_that_is_evicted_during_its_lookup_is_still_repaired() {
    let max_ttl = Duration::from_secs(60);
    let nodes = ["n0", "n1", "n2"].map(EmbeddedNode::pipe);
    EmbeddedNode::bootstrap(&nodes, max_ttl);
    nodes[0].set_max_memory(1 << 30);
    nodes[0].set_eviction_policy("volatile-lru");
    let net = PipeNet::new(nodes.iter().cloned());
    net.relay("n0").slow(Duration::from_millis(5));
    let builder = Redlock::builder(nodes.iter().map(EmbeddedNode::url)).max_ttl(max_ttl);
    let redlock = builder.connector(Arc::new(net)).build().unwrap();
    let run = async || redlock.lock("report").run_job("monday", async { Ok::<_, ()>(()) }).await;
    assert_eq!(run().await.unwrap(), JobOutcome::Succeeded(()));
    sleep(Duration::from_secs(1)).await;

    for node in &nodes[1..] {
        assert_eq!(node.run(&["DEL", RECORD]), Reply::Int(1));
    }
    let cache = nodes[0].clone();
    let evictions = tokio::spawn(async move {
        loop {
            cache.evict(|key| key == RECORD);
            sleep(Duration::from_millis(1)).await;
        }
    });
    assert_eq!(run().await.unwrap(), JobOutcome::AlreadyDone);
    sleep(Duration::from_secs(1)).await;
    evictions.abort();

    for node in &nodes[1..] {
        assert_eq!(node.run(&["EXISTS", RECORD]), Reply::Int(1), "{}", node.name());
    }
}
