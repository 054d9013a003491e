//! Nodes that may have forgotten locks do not vote on new ones: new, restarted and flushed nodes,
//! how they come to vote, and from when their quarantine counts.

use crate::support::{
    BOUND, Events, MINUTE, cluster, connected, delete, eventually, holders, new_nodes, node_name,
    occupy, on, patient, pipes,
};
use futures::future::join_all;
use quorlock::seam::MEMBERSHIP_KEY_PREFIX;
use quorlock::seam::text::JOIN;
use quorlock::{Builder, Error, Event, NodeErrorKind, NodeStatus, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet, Role};
use quorlock_testkit::{Backend, Cluster, Node};
use std::time::Duration;

/// A handle on nodes that are joined before they vote.
fn joining(cluster: &Cluster) -> (Redlock, Events) {
    let events = Events::default();
    let redlock = patient(cluster).observer(events.clone()).build().expect("the settings are good");
    (redlock, events)
}

fn voting(redlock: &Redlock) -> usize {
    redlock.nodes().iter().filter(|(_, standing)| matches!(standing, NodeStatus::Voting)).count()
}

fn quarantined(redlock: &Redlock) -> usize {
    let nodes = redlock.nodes();
    nodes.iter().filter(|(_, standing)| matches!(standing, NodeStatus::Quarantined { .. })).count()
}

#[tokio::test]
async fn new_nodes_vote_when_no_lock_can_be_forgotten_any_more() {
    let cluster = new_nodes(3).await;
    let ttl = Duration::from_millis(1_500);
    let redlock = on(cluster.urls()).ttl(ttl).max_ttl(ttl).build().unwrap();
    let refused = redlock.try_lock("a").await.unwrap_err();
    let Error::Quarantined { ends_in, failures, .. } = &refused else { panic!("{refused}") };
    assert!(*ends_in <= ttl, "{ends_in:?}");
    assert!(failures.iter().all(|node| node.kind() == NodeErrorKind::Quarantined), "{refused}");
    assert!(refused.to_string().contains("its server started"), "{refused}");
    // Waiting is of use, and long enough is long enough.
    let guard = redlock.lock("a").wait_for(BOUND).await.unwrap();
    assert!(voting(&redlock) >= 2);
    guard.release().await.unwrap();
}

#[tokio::test]
async fn a_quarantine_that_outlasts_the_wait_is_told_at_once() {
    let cluster = new_nodes(3).await;
    let (redlock, _) = joining(&cluster);
    let rounds = tokio::time::timeout(BOUND, redlock.lock("a")).await.unwrap();
    assert!(matches!(rounds, Err(Error::Quarantined { .. })), "{rounds:?}");
}

#[tokio::test]
async fn brand_new_nodes_vote_at_once_when_somebody_says_that_they_are() {
    let cluster = new_nodes(3).await;
    let (other, events) = joining(&cluster);
    let refused = other.try_lock("a").await.unwrap_err();
    assert!(matches!(refused, Error::Quarantined { .. }), "{refused}");
    let (redlock, _) = joining(&cluster);
    redlock.bootstrap().await.unwrap();
    assert_eq!(voting(&redlock), 3);
    let guard = redlock.try_lock("a").await.unwrap().expect("it is free");
    // Whoever was there before is notified.
    eventually("the other handle sees it", async || voting(&other) == 3).await;
    assert!(other.try_lock("a").await.unwrap().is_none(), "held");
    assert_eq!(events.count(|event| matches!(event, Event::NodeQuarantined { .. })), 3);
    assert_eq!(events.count(|event| matches!(event, Event::NodeVotes { .. })), 3);
    // Once more is no harm, also while a lock is held.
    redlock.bootstrap().await.unwrap();
    guard.release().await.unwrap();
}

#[tokio::test]
async fn nodes_that_hold_anything_that_expires_are_not_taken_for_new() {
    let cluster = new_nodes(3).await;
    occupy(&cluster, 0b001, "a").await;
    let (redlock, _) = joining(&cluster);
    let refused = redlock.bootstrap().await.unwrap_err();
    let Error::NotNew { failures, .. } = &refused else { panic!("{refused}") };
    assert_eq!(failures.len(), 1, "{refused}");
    assert_eq!(failures[0].kind(), NodeErrorKind::InUse, "{refused}");
    assert_eq!(failures[0].node(), node_name(&cluster, 0));
    assert_eq!(quarantined(&redlock), 3, "nothing was changed");
    delete(&cluster, 0b001, "a").await;
    redlock.bootstrap().await.unwrap();
}

/// Two of three nodes hold the lock, the third could not be reached. One of the two restarts and
/// has forgotten it, the third is back: so two nodes know of no lock.
async fn forgetful(cluster: &Cluster, holder: &Redlock, forget: impl AsyncFn(&Cluster)) {
    cluster.node(2).crash().await.expect("it is up");
    eventually("the third is gone", async || matches!(holder.nodes()[2].1, NodeStatus::Down(_)))
        .await;
    let guard = holder.lock("a").without_auto_renew().await.expect("two nodes vote");
    forget(cluster).await;
    cluster.node(2).restart().await.expect("it is down");
    eventually("one node is left that knows", async || holders(cluster, "a").await == "010").await;
    // Held until the test is over: a release would be one more reason for the lock to be free.
    std::mem::forget(guard);
}

async fn restarts(cluster: &Cluster) {
    cluster.node(0).wipe().await.expect("it answers");
    cluster.node(0).bounce().await.expect("it is up");
}

async fn is_flushed(cluster: &Cluster) {
    cluster.node(0).command(&["FLUSHALL"]).await.expect("it answers");
}

#[tokio::test]
async fn g1_a_node_that_restarts_empty_helps_nobody_to_a_second_lock() {
    let cluster = cluster(3).await;
    let (holder, _) = joining(&cluster);
    holder.bootstrap().await.unwrap();
    forgetful(&cluster, &holder, restarts).await;
    let (second, _) = joining(&cluster);
    // Connected with all of them: else the denial of the one that knows may be heard before the
    // third is asked.
    assert!(second.try_lock("b").await.is_err(), "only one votes");
    eventually("both are seen", async || quarantined(&second) == 2).await;
    let refused = second.try_lock("a").await;
    assert!(matches!(refused, Err(Error::Quarantined { .. })), "{refused:?}");
    // Without the quarantine the same two nodes make a second lock.
    let trusting = patient(&cluster).without_quarantine().build().unwrap();
    assert!(trusting.try_lock("a").await.unwrap().is_some(), "this is what the quarantine is for");
}

/// A power failure can cost a lock and leave the marker, if the marker is older.
#[tokio::test(start_paused = true)]
async fn g1_a_marker_that_survived_a_restart_proves_nothing() {
    // A client that knew the last process notices the restart by itself. A new one cannot.
    for is_new in [false, true] {
        let (nodes, net, builder) = pipes(3);
        let mut redlock = builder.build().unwrap();
        redlock.lock("a").await.unwrap().release().await.unwrap();
        if is_new {
            redlock = crate::waiting::notifications::handle(&nodes, &net);
            // Until the connections of the old one have ended.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        nodes[0].crash_intact();
        nodes[0].restart().expect("a node without a port needs none");
        redlock.connect().await.unwrap();
        eventually("it is seen", async || quarantined(&redlock) == 1).await;
    }
}

#[tokio::test]
async fn a_held_lock_outlives_nodes_that_forget_one_after_the_other() {
    let cluster = cluster(3).await;
    let (holder, _) = connected(patient(&cluster), 3).await;
    let guard = holder.lock("a").without_auto_renew().await.expect("all nodes vote");
    for node in 0..3 {
        cluster.node(node).command(&["FLUSHALL"]).await.expect("it answers");
        eventually("it is seen", async || quarantined(&holder) == node + 1).await;
        guard.extend().await.expect("the other two hold it");
        eventually("it is repaired", async || holders(&cluster, "a").await == "111").await;
    }
    assert!(guard.is_valid());
    assert!(holder.try_lock("b").await.is_err(), "nobody votes on another one");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn g1_a_node_that_is_flushed_helps_nobody_to_a_second_lock() {
    for protocol in ["", "/?protocol=resp2"] {
        let cluster = cluster(3).await;
        let urls = || cluster.urls().into_iter().map(|url| format!("{url}{protocol}"));
        let builder = || on(urls()).ttl(MINUTE).time_limit(BOUND);
        let (holder, second) = (builder().build().unwrap(), builder().build().unwrap());
        holder.bootstrap().await.unwrap();
        // It is connected before, and learns of it from a connection that is still the same.
        drop(second.try_lock("b").await.unwrap());
        forgetful(&cluster, &holder, is_flushed).await;
        eventually("the third is back", async || {
            !matches!(second.nodes()[2].1, NodeStatus::Down(_))
        })
        .await;
        let refused = second.try_lock("a").await;
        // Where nobody tells of the flush, it is the vote itself that does not count, and the
        // denial of the one that knows may be heard before it.
        let is_void =
            !protocol.is_empty() && matches!(refused, Ok(None) | Err(Error::NoQuorum { .. }));
        let is_quarantined = matches!(refused, Err(Error::Quarantined { .. }));
        assert!(is_quarantined || is_void, "{protocol}: {refused:?}");
        eventually("it is seen", async || quarantined(&second) == 2).await;
        let trusting = patient(&cluster).without_quarantine().build().unwrap();
        assert!(trusting.try_lock("a").await.unwrap().is_some(), "this is what it is for");
    }
}

/// As nobody is where it is dead instead.
#[tokio::test(start_paused = true)]
async fn nobody_is_kept_by_a_node_in_quarantine_from_waiting_for_one_that_is_away() {
    let (nodes, net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    assert_eq!(redlock.connect().await.unwrap().len(), 3);
    nodes[1].wipe();
    net.partition(&nodes[2].name());
    eventually("both are seen", async || {
        // Silence is only heard by who asks.
        drop(redlock.try_lock("b").await);
        quarantined(&redlock) == 1 && matches!(redlock.nodes()[2].1, NodeStatus::Down(_))
    })
    .await;
    let comes_back = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        net.repair(&nodes[2].name());
    };
    let (taken, ()) =
        tokio::join!(redlock.lock("a").wait_for(Duration::from_secs(8)).into_future(), comes_back);
    taken.expect("two vote").release().await.unwrap();
    assert_eq!(quarantined(&redlock), 1, "it is not the quarantine that has ended");
}

/// A proxy may keep the connections of its clients while the server behind it restarts.
#[tokio::test(start_paused = true)]
async fn g1_a_node_that_restarts_behind_a_connection_that_stays_does_not_vote() {
    for is_fenced in [false, true] {
        let (nodes, _net, builder) = pipes(3);
        // Whoever is notified of changes has a connection to the server itself.
        nodes.iter().for_each(EmbeddedNode::know_resp2_only);
        let redlock = builder.ttl(MINUTE).build().unwrap();
        let guard = redlock.lock("a").without_auto_renew().await.unwrap();
        nodes.iter().take(2).for_each(EmbeddedNode::restart_unseen);
        let is_granted = if is_fenced {
            matches!(redlock.try_lock("a").fenced().await, Ok(Some(_)))
        } else {
            matches!(redlock.try_lock("a").await, Ok(Some(_)))
        };
        assert!(!is_granted, "fenced: {is_fenced}: two have the lock");
        assert!(guard.is_valid());
    }
}

/// Short, so that a real server is soon older.
const MAX_TTL: Duration = Duration::from_secs(1);
/// Its age is known to within two seconds.
const OLD: Duration = Duration::from_secs(3);

fn builder(cluster: &Cluster) -> Builder {
    on(cluster.urls()).ttl(MAX_TTL).max_ttl(MAX_TTL).time_limit(MAX_TTL / 2)
}

/// Nodes on which nobody has locked, and whose servers have run for longer than any lock lasts.
async fn old_nodes(size: usize) -> Cluster {
    let cluster = new_nodes(size).await;
    for node in cluster.nodes() {
        if let Some(node) = node.embedded() {
            node.has_run_for(OLD);
        }
        eventually("it is old", async || age(node).await >= OLD).await;
    }
    cluster
}

async fn age(node: &Node) -> Duration {
    let info = node.command(&["INFO", "server"]).await.expect("it answers");
    let info: String = redis::from_redis_value(info).expect("it is text");
    let secs = info.lines().find_map(|line| line.strip_prefix("uptime_in_seconds:"));
    Duration::from_secs(secs.expect("it says that").trim().parse().expect("it is a number"))
}

#[tokio::test]
async fn servers_that_have_run_for_long_grant_the_first_lock_that_anybody_asks_for() {
    for size in [1, 3] {
        let cluster = old_nodes(size).await;
        let redlock = builder(&cluster).build().unwrap();
        let guard = redlock.try_lock("a").await.unwrap().expect("nobody else is there");
        guard.release().await.unwrap();
        redlock.close(BOUND).await.unwrap();
    }
}

/// The nodes have kept what was on them by noon; the job is the first client that comes.
#[tokio::test(start_paused = true)]
async fn servers_that_restarted_at_noon_grant_the_lock_of_the_job_at_night() {
    let (nodes, connect) = old_pipes();
    connect().try_lock("a").await.unwrap().expect("it is free").release().await.unwrap();
    for node in &nodes {
        node.crash_intact();
        node.restart().expect("a node without a port needs none");
        node.has_run_for(10 * MINUTE);
    }
    let ran = connect().try_lock("a").run(async { "one run" }).await;
    assert_eq!(ran.unwrap(), Some("one run"));
}

#[tokio::test]
async fn of_twenty_clients_that_are_the_first_one_has_the_lock() {
    let cluster = old_nodes(3).await;
    let clients: Vec<_> = (0..20).map(|_| builder(&cluster).build().unwrap()).collect();
    let asked = clients.iter().map(async |redlock| redlock.lock("a").wait_for(2 * MAX_TTL).await);
    let outcomes = join_all(asked).await;
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 1, "{outcomes:?}");
    let are_held = outcomes.iter().flat_map(|outcome| outcome.as_ref().err());
    let are_held = are_held.filter(|error| matches!(error, Error::Held { .. })).count();
    assert_eq!(are_held, 19, "{outcomes:?}");
}

/// What a server shows from which it may have lost keys since it started.
#[tokio::test]
async fn servers_that_may_have_forgotten_something_wait_for_one_max_ttl_from_the_first_client() {
    for sign in [
        &["FLUSHALL"][..],
        &["FLUSHDB"],
        &["SWAPDB", "0", "1"],
        &["DEBUG", "JMAP"],
        &["REPLICAOF", "NO", "ONE"],
        &["CONFIG", "RESETSTAT"],
    ] {
        let cluster = new_nodes(1).await;
        if cluster.backend() == Backend::Embedded && !matches!(sign[0], "FLUSHALL" | "FLUSHDB") {
            eprintln!("skipped: embedded nodes do not know {sign:?}");
            continue;
        }
        // Refused or not, it is counted.
        drop(cluster.node(0).command(sign).await);
        eventually("it is old", async || age(cluster.node(0)).await >= OLD).await;
        let refused = builder(&cluster).build().unwrap().try_lock("a").await;
        let Err(Error::Quarantined { ends_in, .. }) = &refused else {
            panic!("{sign:?}: {refused:?}")
        };
        assert!(*ends_in > MAX_TTL / 2, "{sign:?}: {refused:?}");
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(sign[0]), "{sign:?}: {refused}");
    }
}

/// Three nodes behind pipes that have run for long, and on which nobody has locked.
fn old_pipes() -> (Vec<EmbeddedNode>, impl Fn() -> Redlock) {
    let nodes: Vec<_> = (0..3).map(|i| EmbeddedNode::pipe(format!("node-{i}"))).collect();
    let net = PipeNet::new(nodes.iter().cloned());
    let urls: Vec<_> = nodes.iter().map(EmbeddedNode::url).collect();
    let connect = move || {
        let builder = Redlock::builder(urls.clone()).connector(std::sync::Arc::new(net.clone()));
        builder.build().expect("the settings are good")
    };
    (nodes, connect)
}

#[tokio::test(start_paused = true)]
async fn what_a_server_does_not_count_or_has_forgotten_to_count_is_no_proof() {
    let signs: [fn(&EmbeddedNode); 4] = [
        EmbeddedNode::wipe_uncounted,
        EmbeddedNode::wipe_by_promotion,
        |node| {
            node.wipe();
            node.reset_counts();
        },
        |node| {
            node.set_role(Role::Replica);
            node.set_role(Role::Master);
        },
    ];
    for (number, sign) in signs.into_iter().enumerate() {
        let (nodes, connect) = old_pipes();
        nodes.iter().take(2).for_each(sign);
        let refused = connect().try_lock("a").await;
        assert!(matches!(refused, Err(Error::Quarantined { .. })), "{number}: {refused:?}");
    }
}

/// A standby that has idled for an hour looks exactly like a node that nobody has used for an hour.
#[tokio::test(start_paused = true)]
async fn g1_an_old_server_that_takes_the_name_of_a_node_under_a_held_lock_does_not_vote() {
    let (nodes, net, builder) = pipes(3);
    let holder = builder.ttl(MINUTE).build().unwrap();
    net.partition("node-2");
    let guard = holder.lock("a").without_auto_renew().await.unwrap();
    assert!(nodes[2].keys().iter().all(|key| key != "a"), "two of three hold it");
    net.repair("node-2");
    nodes[1].crash();
    let standby = EmbeddedNode::pipe("node-1");
    net.add("node-1", standby.clone());
    let urls: Vec<_> = nodes.iter().map(EmbeddedNode::url).collect();
    let builder = Redlock::builder(urls).max_ttl(crate::support::MAX_TTL);
    let second = builder.connector(std::sync::Arc::new(net)).build().unwrap();
    second.connect().await.unwrap();
    let refused = second.try_lock("a").await;
    assert!(!matches!(refused, Ok(Some(_))), "{refused:?}");
    let standing = &second.nodes()[1].1;
    assert!(matches!(standing, NodeStatus::Quarantined { .. }), "{standing}");
    assert!(guard.is_valid());
}

#[tokio::test(start_paused = true)]
async fn the_age_of_a_server_is_believed_to_two_seconds() {
    let (nodes, connect) = old_pipes();
    for node in &nodes {
        node.bounce().expect("a node without a port needs none");
        node.has_run_for(MINUTE + Duration::from_secs(1));
    }
    let refused = connect().try_lock("a").await;
    let Err(Error::Quarantined { ends_in, .. }) = refused else { panic!("{refused:?}") };
    assert!(ends_in <= Duration::from_secs(1), "{ends_in:?}");
}

/// Only he could have seen that its name was given to another server.
#[tokio::test(start_paused = true)]
async fn who_knew_a_node_before_does_not_count_its_quarantine_from_the_start() {
    let (nodes, connect) = old_pipes();
    let redlock = connect();
    redlock.try_lock("a").await.unwrap().expect("it is free").release().await.unwrap();
    for node in &nodes {
        node.crash();
    }
    eventually("they are gone", async || {
        redlock.nodes().iter().all(|(_, standing)| matches!(standing, NodeStatus::Down(_)))
    })
    .await;
    for node in &nodes {
        node.restart().expect("a node without a port needs none");
        node.has_run_for(10 * MINUTE);
    }
    let is_seen = || {
        let nodes = redlock.nodes();
        nodes.iter().all(|(_, standing)| matches!(standing, NodeStatus::Quarantined { .. }))
    };
    eventually("they are back", async || is_seen()).await;
    let refused = redlock.try_lock("a").await;
    assert!(matches!(refused, Err(Error::Quarantined { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn only_who_has_written_a_marker_counts_from_the_start() {
    let node = EmbeddedNode::pipe("node");
    let look = |offer: &str| {
        let said = node.run(&[
            "EVAL",
            JOIN,
            "1",
            MEMBERSHIP_KEY_PREFIX,
            "node:6379/0",
            "60000",
            "",
            offer,
        ]);
        assert!(said.text().is_none(), "{said:?}");
        let marker = node.run(&["GET", MEMBERSHIP_KEY_PREFIX]);
        marker.text().expect("it is written").to_owned()
    };
    let written = look("");
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(look("1 somebody else's"), written);
    assert_ne!(look(&written), written);
}
