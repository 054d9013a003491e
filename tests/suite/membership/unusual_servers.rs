//! Tests servers that deny a command, omit an `INFO` field or show signs of data loss. The client
//! must not trust them, and must report the reason.

use std::sync::Arc;
use std::time::Duration;

use quorlock::seam::text;
use quorlock::{Builder, Error, NodeError, NodeErrorKind, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet, Reply, Role};
use tokio::time::{Instant, sleep};

use crate::support::{MINUTE, MS, SOMEBODY, TTL, pipes};
use crate::waiting::notifications::handle;

/// Returns a node that has run for an hour without a client, and a builder for it.
fn unused_node() -> (EmbeddedNode, Builder) {
    let node = EmbeddedNode::pipe("node");
    node.has_run_for(60 * MINUTE);
    let net = Arc::new(PipeNet::new([node.clone()]));
    let builder = Redlock::builder([node.url()]).ttl(TTL).max_ttl(MINUTE).connector(net);
    (node, builder)
}

fn deny(node: &EmbeddedNode, command: &'static str) {
    node.override_reply(command, Reply::Error("NOPERM this user has no permissions".to_owned()));
}

/// Returns the error with which the only node rejects a bootstrap.
async fn bootstrap_failure(redlock: &Redlock) -> NodeError {
    match redlock.bootstrap().await {
        Err(Error::NotNew { mut failures, .. }) if failures.len() == 1 => failures.remove(0),
        other => panic!("expected one refusal: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn uptime_does_not_shorten_the_quarantine_of_a_server_that_may_have_lost_keys() {
    let cases = [
        // A server at 10 Hz runs 600 cycles within `max_ttl`. The check requires at least half as
        // many.
        ("eventloop_cycles", "300", true),
        ("eventloop_cycles", "299", false),
        ("evicted_keys", "1", false),
        ("master_replid2", "00a0", false),
    ];
    for (field, value, is_trusted) in cases {
        let (node, builder) = unused_node();
        node.override_info("configured_hz", Some("10"));
        node.override_info(field, Some(value));
        let redlock = builder.build().unwrap();
        match redlock.try_lock("a").await {
            Ok(Some(_)) if is_trusted => {}
            Err(Error::Quarantined { .. }) if !is_trusted => {}
            other => panic!("{field}:{value}: {other:?}"),
        }
        sleep(MINUTE + TTL).await;
        assert!(redlock.try_lock("a").await.unwrap().is_some(), "{field}:{value}");
    }
}

#[tokio::test(start_paused = true)]
async fn bootstrap_refuses_a_server_without_a_run_id() {
    let (node, builder) = unused_node();
    node.override_info("run_id", None);
    let failure = bootstrap_failure(&builder.build().unwrap()).await;
    assert!(failure.to_string().contains("INFO reports no run_id"), "{failure}");
    assert_eq!(node.run(&["DBSIZE"]), Reply::Int(0));
}

#[tokio::test(start_paused = true)]
async fn bootstrap_leaves_a_membership_record_with_other_nodes_unchanged() {
    let (node, builder) = unused_node();
    EmbeddedNode::bootstrap(&[node.clone(), EmbeddedNode::pipe("other")], MINUTE);
    let record = || node.run(&["GET", quorlock::seam::MEMBERSHIP_KEY_PREFIX]);
    let before = record();
    assert!(matches!(before, Reply::Bulk(_)), "{before:?}");
    let failure = bootstrap_failure(&builder.build().unwrap()).await;
    assert_eq!(failure.kind(), NodeErrorKind::ConfigMismatch, "{failure}");
    assert!(failure.to_string().contains("other:6379"), "{failure}");
    assert_eq!(record(), before);
}

#[tokio::test(start_paused = true)]
async fn bootstrap_reports_a_node_that_is_down() {
    let (node, builder) = unused_node();
    node.crash();
    let failure = bootstrap_failure(&builder.build().unwrap()).await;
    assert!(failure.to_string().contains("refused"), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn a_fenced_lock_names_the_missing_permission_for_time() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    redlock.connect().await.unwrap();
    deny(&nodes[0], "time");
    let error = redlock.try_lock(["a", "b"]).fenced().await.unwrap_err();
    assert!(error.to_string().contains("TIME"), "{error}");
    assert!(nodes[0].keys().is_empty(), "{:?}", nodes[0].keys());
}

#[tokio::test(start_paused = true)]
async fn a_key_that_cannot_be_read_is_not_reported_as_lost() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    let guard = redlock.lock("a").await.unwrap();
    deny(&nodes[0], "get");
    let error = guard.extend().await.unwrap_err();
    assert!(matches!(error, Error::NoQuorum { .. }), "{error:?}");
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn releases_in_one_batch_stay_unconfirmed_if_the_keys_cannot_be_read() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    let mut guards = Vec::new();
    for index in 0..16 {
        guards.push(redlock.lock(format!("key-{index}")).await.unwrap());
    }
    deny(&nodes[0], "get");
    let reports = futures::future::join_all(guards.into_iter().map(quorlock::Guard::release)).await;
    let is_batch = |command: &String| command.matches("key-").count() > 1;
    assert!(nodes[0].log().iter().any(is_batch), "the releases were sent one by one");
    for report in reports {
        let report = report.unwrap();
        assert!(!report.is_confirmed(), "{report}");
    }
    assert_eq!(nodes[0].keys().len(), 16);
}

#[tokio::test(start_paused = true)]
async fn a_key_without_an_expiry_is_reported_to_readers_and_to_callers_that_do_not_wait() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    for node in &nodes {
        node.run(&["SET", "a", SOMEBODY]);
        node.slow(5 * MS);
    }
    let errors = [
        redlock.try_read("a").await.unwrap_err(),
        redlock.read("a").wait_for(MINUTE).await.unwrap_err(),
        redlock.read("a").wait_for(Duration::ZERO).await.unwrap_err(),
        redlock.lock("a").wait_for(Duration::ZERO).await.unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error, Error::ForeignKey { .. }), "{error:?}");
    }
    assert!(nodes.iter().all(|node| node.run(&["GET", "a"]) == Reply::Bulk(SOMEBODY.into())));
}

/// To the client, this looks like competitors that always withdraw before it can see them.
#[tokio::test(start_paused = true)]
async fn try_lock_gives_up_on_a_split_vote_that_never_resolves() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    redlock.connect().await.unwrap();
    for node in &nodes {
        node.override_reply("set", Reply::Nil);
        node.slow(50 * MS);
    }
    let start = Instant::now();
    let error = redlock.try_lock("a").await.unwrap_err();
    let Error::NoQuorum { failures, .. } = &error else { panic!("{error:?}") };
    let kinds: Vec<_> = failures.iter().map(NodeError::kind).collect();
    assert_eq!(kinds, [NodeErrorKind::HeldByAnother; 3]);
    assert!(error.to_string().contains("held by another client"), "{error}");
    assert_eq!(start.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_without_permission_to_watch_a_key_falls_back_to_polling() {
    let (nodes, net, builder) = pipes(1);
    deny(&nodes[0], "getrange");
    let guard = handle(&nodes, &net).lock("a").await.unwrap();
    let redlock = builder.build().unwrap();
    let release = async {
        sleep(5 * TTL).await;
        guard.release().await.unwrap();
    };
    let (acquired, ()) = tokio::join!(redlock.lock("a").wait_for(MINUTE).into_future(), release);
    assert!(acquired.unwrap().is_valid());
    let log = nodes[0].log();
    // The client tries once to watch the key, and once to read it when the wait has become long.
    assert_eq!(log.iter().filter(|command| command.starts_with("GETRANGE")).count(), 2);
}

/// A client never sends this script to such a server, unless the server changes after the check.
#[tokio::test(start_paused = true)]
async fn the_bootstrap_script_checks_the_run_id_itself() {
    let (node, _builder) = unused_node();
    node.override_info("run_id", None);
    let reply = node.run(&["EVAL", text::BOOTSTRAP, "1", "record", "node", "1000", "0", ""]);
    assert!(matches!(&reply, Reply::Error(line) if line.starts_with("UNFIT")), "{reply:?}");
    assert_eq!(node.run(&["DBSIZE"]), Reply::Int(0));
}

#[tokio::test(start_paused = true)]
async fn bootstrap_refuses_a_server_that_hides_its_clients_or_its_keys() {
    let cases = [
        ("client", Reply::Error("NOPERM denied".into()), "other clients may hold locks"),
        (
            "info",
            Reply::Error("ERR command is not allowed from script".into()),
            "server may hold locks",
        ),
        ("eval", Reply::Array(vec![Reply::Int(1)]), &NodeErrorKind::Unclear.to_string()),
    ];
    for (command, reply, reason) in cases {
        let (node, builder) = unused_node();
        // The node stays in quarantine, so there is something to bootstrap.
        node.reset_counts();
        let redlock = builder.build().unwrap();
        redlock.connect().await.unwrap();
        node.override_reply(command, reply);
        let failure = bootstrap_failure(&redlock).await;
        assert!(failure.to_string().contains(reason), "{command}: {failure}");
        assert!(!redlock.has_quorum(), "{command}");
    }
}

/// After a failover, the address of the node may lead to the new primary.
#[tokio::test(start_paused = true)]
async fn a_client_without_quarantine_reconnects_to_a_node_that_has_become_a_replica() {
    let (node, builder) = unused_node();
    let redlock = builder.without_quarantine().build().unwrap();
    redlock.connect().await.unwrap();
    node.set_role(Role::Replica);
    redlock.try_lock("a").await.unwrap_err();
    let accepted = node.accepted();
    node.set_role(Role::Master);
    sleep(MINUTE).await;
    assert_eq!(node.accepted(), accepted + 1);
    assert!(redlock.try_lock("a").await.unwrap().is_some());
}
