//! Provokes the error replies from `replies.rs` on real servers.
//!
//! These tests check that a server sends the reply in the table, that the reply is classified
//! correctly, and that the client uses the node again after it recovers. Redirects and missing
//! commands would require a different server configuration file, so only fake nodes cover them.

use std::net::TcpListener;

use quorlock::NodeErrorKind::{self, Down, Misconfigured, Refused, Unclear};
use quorlock::seam::MEMBERSHIP_KEY_PREFIX;
use quorlock::{Error, NodeStatus, Redlock, Resources};
use quorlock_testkit::{Backend, Cluster, Node, skip};
use redis::aio::MultiplexedConnection;

use crate::support::{
    BOUND, MINUTE, TTL, all_vote, connected, eventually, holders, node_name, patient,
    plain_connection,
};

/// Returns `cluster` if it consists of real servers. Otherwise, prints why the test is skipped.
async fn real(cluster: Cluster) -> Option<Cluster> {
    if cluster.backend() == Backend::Embedded {
        skip("this test needs real servers");
        return None;
    }
    Some(cluster)
}

async fn run_commands(node: &Node, commands: &[&[&str]]) {
    for command in commands {
        node.command(command).await.expect("the command succeeds");
    }
}

/// Opens a separate connection, which the test can keep using when the node stops accepting new
/// clients.
async fn connect(node: &Node) -> MultiplexedConnection {
    plain_connection(&node.url()).await
}

async fn send(connection: &mut MultiplexedConnection, words: &[&str]) -> redis::RedisResult<()> {
    let mut command = redis::Cmd::new();
    command.arg(words);
    command.query_async(connection).await
}

/// Returns a port on which nothing is listening.
fn closed_port() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a loopback port is free");
    listener.local_addr().expect("the listener is bound").port().to_string()
}

/// The failures expected from the first three nodes, for a lock on one resource and for a lock on a
/// set of resources.
struct Expected {
    one: NodeErrorKind,
    set: NodeErrorKind,
    text: [&'static str; 2],
}

/// Asserts that the first three nodes fail as `expected`. Then fixes them with `heal`, and asserts
/// that they grant locks again and that the failed attempts left no keys.
async fn assert_reported_and_used_again(
    cluster: &Cluster,
    redlock: &Redlock,
    expected: Expected,
    heal: impl AsyncFn(&Node),
) {
    let Expected { one, set, text } = expected;
    let requested = [(Resources::from("one"), one), (Resources::from(["set", "two"]), set)];
    for ((requested, kind), text) in requested.into_iter().zip(text) {
        let error = redlock.try_lock(requested).await.expect_err(text);
        let Error::NoQuorum { failures, .. } = &error else { panic!("{text}: {error:?}") };
        let names: Vec<_> = (0..3).map(|index| node_name(cluster, index)).collect();
        let reported: Vec<_> = failures.iter().map(|failure| failure.node()).collect();
        assert_eq!(reported, names, "{error}");
        for failure in failures {
            assert_eq!(failure.kind(), kind, "{failure}");
            assert!(failure.to_string().contains(text), "{failure}");
        }
    }
    for node in &cluster.nodes()[..3] {
        heal(node).await;
    }
    let [text, _] = text;
    all_vote(redlock, cluster.len()).await;
    let guard = redlock.lock("again").await.expect(text);
    eventually("every node holds the lock", async || holders(cluster, "again").await == "11111")
        .await;
    guard.release().await.expect(text);
    redlock.close(BOUND).await.expect(text);
    for node in cluster.nodes() {
        assert_eq!(node.keys().await.expect("the node replies"), Vec::<String>::new(), "{text}");
    }
}

/// A server fault: the expected failures, the commands that cause it, and the command that ends it.
struct Row {
    expected: Expected,
    cause: Vec<Vec<String>>,
    fix: &'static str,
}

fn row(
    [one, set]: [NodeErrorKind; 2],
    text: [&'static str; 2],
    cause: &str,
    fix: &'static str,
) -> Row {
    let commands = |text: &str| -> Vec<Vec<String>> {
        text.split("; ").map(|line| line.split(' ').map(str::to_owned).collect()).collect()
    };
    Row { expected: Expected { one, set, text }, cause: commands(cause), fix }
}

/// Returns the faults to test.
///
/// A script can be rejected partway through, so its outcome is `Unclear`. A missing permission is
/// still reported as `Misconfigured`, because a retry would fail in the same way.
fn rows() -> Vec<Row> {
    vec![
        row(
            [Refused, Unclear],
            ["OOM command not allowed"; 2],
            "CONFIG SET maxmemory-policy noeviction; CONFIG SET maxmemory 1",
            "CONFIG SET maxmemory 0",
        ),
        row(
            [Refused, Unclear],
            ["NOREPLICAS Not enough good replicas"; 2],
            "CONFIG SET min-replicas-to-write 1",
            "CONFIG SET min-replicas-to-write 0",
        ),
        row(
            [Misconfigured; 2],
            ["NOPERM", "command"],
            "ACL SETUSER default -set",
            "ACL SETUSER default +set",
        ),
    ]
}

#[tokio::test]
async fn refusals_by_real_servers_are_reported_and_the_nodes_are_used_again() {
    for row in rows() {
        let Some(cluster) = real(crate::support::open_cluster(5).await).await else { return };
        let info = cluster.node(0).command(&["INFO", "server"]).await.unwrap();
        let info: String = redis::from_redis_value(info).unwrap();
        if row.fix.contains("min-replicas") && info.contains("redis_version:6.2.") {
            skip("scripts ignore `min-replicas-to-write` on some Redis 6.2 releases");
            continue;
        }
        let (redlock, _) = connected(patient(&cluster), 5).await;
        for node in &cluster.nodes()[..3] {
            for line in &row.cause {
                let words: Vec<_> = line.iter().map(String::as_str).collect();
                run_commands(node, &[&words]).await;
            }
        }
        let words: Vec<_> = row.fix.split(' ').collect();
        let heal = async |node: &Node| {
            send(&mut connect(node).await, &words).await.expect("the command succeeds");
        };
        assert_reported_and_used_again(&cluster, &redlock, row.expected, heal).await;
    }
}

/// This includes a replica that serves no stale data, and so rejects the node check because it has
/// no master. A replica may have lost its locks, so it is quarantined when it is promoted.
#[tokio::test]
async fn real_servers_that_become_replicas_are_reported_and_quarantined_after_promotion() {
    for serves_stale_data in ["yes", "no"] {
        let Some(cluster) = real(crate::support::open_cluster(5).await).await else { return };
        let (redlock, _) = connected(patient(&cluster), 5).await;
        let stale = ["CONFIG", "SET", "replica-serve-stale-data", serves_stale_data];
        let port = closed_port();
        for node in &cluster.nodes()[..3] {
            run_commands(node, &[&stale, &["REPLICAOF", "127.0.0.1", &port]]).await;
        }
        let error = redlock.try_lock("one").await.expect_err("replicas reject writes");
        let Error::NoQuorum { failures, .. } = &error else { panic!("{error:?}") };
        assert!(failures.iter().all(|failure| failure.kind() == Refused), "{error}");
        assert!(error.to_string().contains("READONLY You can't write"), "{error}");
        let count = |is: fn(&NodeStatus) -> bool| {
            redlock.nodes().iter().filter(|(_, status)| is(status)).count()
        };
        let is_replica = |status: &NodeStatus| matches!(status, NodeStatus::Refused(error) if error.kind() == NodeErrorKind::Replica);
        eventually("the replicas are detected", async || count(is_replica) == 3).await;
        for node in &cluster.nodes()[..3] {
            send(&mut connect(node).await, &["REPLICAOF", "NO", "ONE"]).await.unwrap();
        }
        let is_quarantined = |status: &NodeStatus| matches!(status, NodeStatus::Quarantined { .. });
        eventually("the promoted nodes are quarantined", async || count(is_quarantined) == 3).await;
        redlock.close(BOUND).await.expect("no release is pending");
    }
}

/// The membership records on nodes 0 and 1 have a different `run_id`, as they would after a
/// restart. `durable_nodes` lets node 1 vote anyway. Node 0 was a replica, so its record could have
/// been copied from its master.
#[tokio::test]
async fn g1_a_promoted_real_replica_is_quarantined_even_with_durable_nodes() {
    let Some(cluster) = real(crate::support::open_cluster(3).await).await else { return };
    // Wait until the client that bootstrapped the nodes has disconnected. It would be notified of
    // the changed membership records, and it does not use `durable_nodes`.
    for node in cluster.nodes() {
        let is_alone = async || {
            let list = node.command(&["CLIENT", "LIST"]).await.expect("the node replies");
            let list: String = redis::from_redis_value(list).expect("the reply is a string");
            !list.contains("name=quorlock:")
        };
        eventually("no quorlock client is connected", is_alone).await;
    }
    let promoted = ["REPLICAOF", "127.0.0.1", &closed_port()];
    run_commands(cluster.node(0), &[&promoted, &["REPLICAOF", "NO", "ONE"]]).await;
    for node in &cluster.nodes()[..2] {
        let record = node.command(&["GET", MEMBERSHIP_KEY_PREFIX]).await.expect("the node replies");
        let record: String = redis::from_redis_value(record).expect("the reply is a string");
        let mut words: Vec<_> = record.split(' ').collect();
        words[1] = "another-run:another-id";
        run_commands(node, &[&["SET", MEMBERSHIP_KEY_PREFIX, &words.join(" ")]]).await;
    }
    let redlock = patient(&cluster).durable_nodes().build().expect("the settings are valid");
    drop(redlock.lock("a").await.expect("two nodes vote"));
    let status = |index: usize| redlock.nodes()[index].1.clone();
    eventually("node 0 is quarantined", async || {
        matches!(status(0), NodeStatus::Quarantined { .. })
    })
    .await;
    assert!(matches!(status(1), NodeStatus::Voting), "{:?}", status(1));
}

#[tokio::test]
async fn real_servers_that_cannot_save_refuse_and_are_used_again() {
    let Some(cluster) = real(crate::support::open_cluster(5).await).await else { return };
    if cluster.backend() != Backend::Processes {
        return skip("the test cannot access a container's directory");
    }
    let (redlock, _) = connected(patient(&cluster), 5).await;
    for node in &cluster.nodes()[..3] {
        let dir = node.command(&["CONFIG", "GET", "dir"]).await.unwrap();
        let dir: Vec<String> = redis::from_redis_value(dir).unwrap();
        // Make saving fail by creating a directory in place of the snapshot file.
        std::fs::create_dir(std::path::Path::new(&dir[1]).join("dump.rdb")).unwrap();
        // Connect first, because a node that has failed to save rejects even `PING`.
        let other = connect(node).await;
        run_commands(node, &[&["CONFIG", "SET", "save", "3600 1000000"], &["BGSAVE"]]).await;
        eventually("the save has failed", async || {
            let reply = send(&mut other.clone(), &["PING"]).await;
            reply.is_err_and(|error| error.code() == Some("MISCONF"))
        })
        .await;
    }
    let expected = Expected { one: Refused, set: Unclear, text: ["MISCONF "; 2] };
    let heal = async |node: &Node| {
        let on = ["CONFIG", "SET", "stop-writes-on-bgsave-error", "no"];
        send(&mut connect(node).await, &on).await.expect("the command succeeds");
    };
    assert_reported_and_used_again(&cluster, &redlock, expected, heal).await;
}

#[tokio::test]
async fn real_servers_busy_with_a_script_refuse_and_are_used_again() {
    let Some(cluster) = real(crate::support::open_cluster(5).await).await else { return };
    let (redlock, _) = connected(patient(&cluster), 5).await;
    for node in &cluster.nodes()[..3] {
        run_commands(node, &[&["CONFIG", "SET", "lua-time-limit", "1"]]).await;
        let mut script = connect(node).await;
        tokio::spawn(async move { send(&mut script, &["EVAL", "while true do end", "0"]).await });
        let other = connect(node).await;
        eventually("the node replies with BUSY", async || {
            let reply = send(&mut other.clone(), &["PING"]).await;
            reply.is_err_and(|error| error.code() == Some("BUSY"))
        })
        .await;
    }
    let expected = Expected { one: Refused, set: Refused, text: ["BUSY "; 2] };
    let heal = async |node: &Node| {
        send(&mut connect(node).await, &["SCRIPT", "KILL"]).await.expect("the script is killed");
    };
    assert_reported_and_used_again(&cluster, &redlock, expected, heal).await;
}

#[tokio::test]
async fn real_servers_at_maxclients_are_reported_and_used_again() {
    let Some(cluster) = real(crate::support::open_cluster(5).await).await else { return };
    let mut ours = Vec::new();
    for node in &cluster.nodes()[..3] {
        let mut connection = connect(node).await;
        send(&mut connection, &["CONFIG", "SET", "maxclients", "1"]).await.unwrap();
        ours.push(connection);
    }
    let redlock = patient(&cluster).build().unwrap();
    let error = redlock.try_lock("one").await.unwrap_err();
    let Error::NoQuorum { failures, .. } = &error else { panic!("{error:?}") };
    assert_eq!(failures.len(), 3, "{error}");
    for failure in failures {
        assert_eq!(failure.kind(), Down, "{failure}");
        assert!(failure.to_string().contains("max number of clients"), "{failure}");
    }
    // The error is temporary, so `lock` waits.
    let waiting = tokio::spawn(redlock.lock("one").wait_for(MINUTE).into_future());
    for connection in &mut ours {
        send(connection, &["CONFIG", "SET", "maxclients", "1000"]).await.unwrap();
    }
    waiting.await.unwrap().unwrap().release().await.unwrap();
    // Send a `CONFIG` command through the cluster, so that the test kit does not reuse these nodes
    // for another test.
    run_commands(cluster.node(0), &[&["CONFIG", "RESETSTAT"]]).await;
    redlock.close(BOUND).await.unwrap();
}

/// Covers a missing permission, a wrong password and an unknown user.
#[tokio::test]
async fn real_servers_that_reject_the_user_fail_the_call_immediately() {
    let Some(cluster) = real(crate::support::open_cluster(5).await).await else { return };
    for node in cluster.nodes() {
        let user = ["ACL", "SETUSER", "app", "on", ">open-sesame", "~*", "+@all", "-set"];
        run_commands(node, &[&user]).await;
    }
    for (login, text) in [
        ("app:open-sesame", "NOPERM"),
        ("app:open-barley", "WRONGPASS invalid username-password pair"),
        ("nobody:open-sesame", "WRONGPASS invalid username-password pair"),
    ] {
        let urls = cluster.urls();
        let urls = urls.iter().map(|url| url.replace("redis://", &format!("redis://{login}@")));
        let redlock =
            Redlock::builder(urls).without_quarantine().ttl(TTL).time_limit(BOUND).build().unwrap();
        // If the error were treated as temporary, this call would wait for ten minutes.
        let error = redlock.lock("one").wait_for(10 * MINUTE).await.unwrap_err();
        let Error::NoQuorum { failures, .. } = &error else { panic!("{error:?}") };
        assert!(failures.len() >= 3, "{error}");
        for failure in failures {
            assert_eq!(failure.kind(), Misconfigured, "{failure}");
            assert!(failure.to_string().contains(text), "{failure}");
        }
        let shown = format!("{error} {error:?}");
        assert!(!shown.contains("open-") && !shown.contains(login), "{shown}");
    }
}
