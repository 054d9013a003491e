//! Tests that a blocked program keeps its lock through faults, with the default TTL (G5).
//!
//! The watchdog then has to drive every kind of timer and socket. The test's own runtime injects the
//! faults, and each holder blocks another one.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use quorlock::{Builder, Error, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, Reply};
use quorlock_testkit::proxy::Proxy;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::blocked_workers::runtime;
use crate::support::intermediaries::Forwarder;
use crate::support::other_process::OtherProcess;
use crate::support::{BOUND, MINUTE, TTL, builder_for, cluster, eventually, holders};

/// Longer than the default TTL.
const OUTLAST: Duration = Duration::from_secs(11);

/// Holds the lock `a` on a runtime that is blocked until `meanwhile` has finished.
pub(crate) async fn hold_while_blocked(
    builder: Builder,
    meanwhile: impl Future,
) -> Result<(), Error> {
    let redlock = builder.wait_for(MINUTE).build()?;
    let (holding, is_holding) = oneshot::channel();
    let (unblock, unblocked) = mpsc::channel::<()>();
    let (finished, result) = oneshot::channel();
    thread::spawn(move || {
        let work = async move {
            let _ = holding.send(());
            let _ = unblocked.recv();
        };
        drop(finished.send(runtime(0).block_on(redlock.lock("a").run(work))));
    });
    if is_holding.await.is_ok() {
        meanwhile.await;
    }
    drop(unblock);
    result.await.expect("the holder should not panic")
}

async fn new_node() -> EmbeddedNode {
    let node = EmbeddedNode::tcp().await.expect("a port should be free");
    EmbeddedNode::bootstrap(std::slice::from_ref(&node), MINUTE);
    node
}

#[tokio::test]
async fn g5_a_blocked_holder_replaces_a_closed_or_silent_connection() {
    let check = async |fault: fn(&Proxy)| {
        let node = new_node().await;
        let proxy = Proxy::start(node.url()["redis://".len()..].parse().unwrap()).await.unwrap();
        let meanwhile = async {
            fault(&proxy);
            // This leaves a gap in the old connection.
            let sent = proxy.requests();
            eventually("a request is sent", async || proxy.requests() > sent).await;
            sleep(Duration::from_millis(100)).await;
            proxy.repair();
            sleep(OUTLAST).await;
        };
        hold_while_blocked(Redlock::builder([proxy.url()]), meanwhile).await.unwrap();
        assert!(proxy.accepted() > 1);
    };
    tokio::join!(check(|proxy| proxy.reset()), check(|proxy| proxy.drop_requests()));
}

#[tokio::test]
async fn g5_a_blocked_holder_reconnects_over_ipv6() {
    if std::net::TcpListener::bind("[::1]:0").is_err() {
        return quorlock_testkit::skip("this machine has no IPv6 loopback address");
    }
    let node = new_node().await;
    let proxy = Proxy::start(node.url()["redis://".len()..].parse().unwrap()).await.unwrap();
    let ipv6 = Forwarder::from("[::1]:0", proxy.addr()).await;
    let meanwhile = async {
        proxy.reset();
        sleep(OUTLAST).await;
    };
    let builder = Redlock::builder([format!("redis://{}", ipv6.address)]);
    hold_while_blocked(builder, meanwhile).await.unwrap();
    assert!(proxy.accepted() > 1);
}

#[cfg(unix)]
#[tokio::test]
async fn g5_a_blocked_holder_reconnects_to_a_unix_socket() {
    let (node, directory) = (new_node().await, tempfile::tempdir().unwrap());
    let path = directory.path().join("socket");
    let listener = tokio::net::UnixListener::bind(&path).unwrap();
    let forward = async || {
        let (mut client, _) = listener.accept().await.unwrap();
        drop(tokio::io::copy_bidirectional(&mut client, &mut node.connect().unwrap()).await);
    };
    let (close, closed) = oneshot::channel();
    let serve = async {
        tokio::select! { biased; _ = closed => {}, () = forward() => {} }
        loop {
            forward().await;
        }
    };
    let meanwhile = async {
        close.send(()).unwrap();
        sleep(OUTLAST).await;
    };
    let builder = Redlock::builder([format!("unix://{}", path.display())]);
    tokio::select! {
        biased;
        () = serve => {}
        result = hold_while_blocked(builder, meanwhile) => result.unwrap(),
    }
}

#[tokio::test]
async fn g5_a_blocked_holder_repairs_a_restarted_node_and_ignores_a_frozen_one() {
    let cluster = cluster(3).await;
    let meanwhile = async {
        cluster.node(0).bounce().await.unwrap();
        eventually("the key is repaired", async || holders(&cluster, "a").await == "111").await;
        cluster.node(1).pause().await.unwrap();
        sleep(OUTLAST).await;
        cluster.node(1).resume().await.unwrap();
    };
    hold_while_blocked(builder_for(cluster.urls()), meanwhile).await.unwrap();
}

#[tokio::test]
async fn g1_a_blocked_holder_begins_to_keep_a_copy_after_the_first_eviction() {
    let node = new_node().await;
    node.set_max_memory(1 << 30);
    node.set_eviction_policy("volatile-lru");
    let has_copy = async || node.run(&["ZSCORE", "quorlock:queue::copies", "1:a"]) != Reply::Nil;
    let meanwhile = async {
        node.run(&["SET", "page", "", "EX", "100"]);
        node.evict(|key| key == "page");
        Redlock::builder([node.url()]).build().unwrap().connect().await.unwrap();
        eventually("the lock has a copy", &has_copy).await;
        assert_eq!(node.evict(|_| true), ["a"]);
        sleep(OUTLAST).await;
    };
    hold_while_blocked(Redlock::builder([node.url()]), meanwhile).await.unwrap();
}

#[tokio::test]
async fn a_child_that_is_forked_during_a_block_neither_hangs_nor_repeats_events() {
    let cluster = cluster(1).await;
    let limit = BOUND.as_millis().to_string();
    let options = [("--resource", "a"), ("--ttl", "4000"), ("--time-limit", &limit)];
    let mut parent = OtherProcess::start("blocked", &cluster.urls(), &options);
    parent.expect("acquired").await;
    sleep(TTL + TTL / 4).await;
    for line in ["fork and drop", "fork and drive"].repeat(50) {
        parent.send_line(line).await;
        parent.expect("child saw 0 renewals").await;
    }
    parent.send_line("release").await;
    parent.expect("released").await;
    assert_eq!(parent.end().await, ["the watchdog logged 0 lines"]);
}
