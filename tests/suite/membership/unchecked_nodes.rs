//! Tests that a client leaves no key without a copy on a full cache that it has not been able to check.

use std::sync::Arc;
use std::time::Duration;

use quorlock::Redlock;
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet, Reply};
use tokio::time::sleep;

const TTL: Duration = Duration::from_millis(600);

#[tokio::test(start_paused = true)]
async fn g1_a_node_gets_no_repair_until_its_first_check_has_succeeded() {
    let nodes = ["n0", "n1", "n2"].map(EmbeddedNode::pipe);
    EmbeddedNode::bootstrap(&nodes, TTL);
    let new_handle = || {
        let builder = Redlock::builder(nodes.iter().map(EmbeddedNode::url)).ttl(TTL).max_ttl(TTL);
        builder.connector(Arc::new(PipeNet::new(nodes.iter().cloned()))).build().unwrap()
    };
    let cache = &nodes[2];
    cache.set_max_memory(1 << 30);
    cache.set_eviction_policy("volatile-lru");
    cache.run(&["SET", "page", "", "EX", "100"]);
    cache.evict(|_| true);
    // This check begins the copies, and their quarantine.
    new_handle().connect().await.unwrap();
    sleep(Duration::from_secs(60)).await;

    cache.fail_with(Some("OOM command not allowed when used memory > 'maxmemory'.".to_owned()));
    let redlock = new_handle();
    redlock.connect().await.unwrap();
    cache.fail_with(None);
    let _guard = redlock.lock("r").await.unwrap();

    let has_key = || cache.run(&["EXISTS", "r"]) == Reply::Int(1);
    let has_copy = || cache.run(&["ZSCORE", "quorlock:queue::copies", "1:r"]) != Reply::Nil;
    for step in 0..30 {
        sleep(TTL / 6).await;
        assert_eq!(has_key(), has_copy(), "step {step}");
    }
    assert!(has_key(), "the node is repaired after its next check");
}

#[tokio::test(start_paused = true)]
async fn g1_a_lease_is_not_resumed_without_its_copy_after_a_failed_first_check() {
    let cache = EmbeddedNode::pipe("n0");
    EmbeddedNode::bootstrap(std::slice::from_ref(&cache), TTL);
    let new_handle = || {
        let builder = Redlock::builder([cache.url()]).ttl(TTL).max_ttl(TTL);
        builder.connector(Arc::new(PipeNet::new([cache.clone()]))).build().unwrap()
    };
    cache.set_max_memory(1 << 30);
    cache.set_eviction_policy("volatile-lru");
    cache.run(&["SET", "page", "", "EX", "100"]);
    cache.evict(|_| true);
    let first = new_handle();
    let _ = first.connect().await;
    sleep(Duration::from_secs(60)).await;
    let lease = first.lock("r").await.unwrap().into_lease().unwrap();
    let rival = new_handle();
    rival.connect().await.unwrap();

    sleep(TTL / 2).await;
    cache.fail_with(Some("OOM command not allowed when used memory > 'maxmemory'.".to_owned()));
    let second = new_handle();
    let _ = second.connect().await;
    cache.fail_with(None);
    let resumed = second.resume_lease(&lease).await;

    // The copy from the first handle has expired by then.
    sleep(TTL * 3 / 5).await;
    cache.evict(|_| true);
    let is_granted = rival.try_lock("r").await.is_ok();
    assert!(!(is_granted && resumed.is_ok_and(|guard| guard.is_valid())));
}
