//! Connections: what a program learns of its nodes before its first lock, what a server may say at
//! the login, and what an ended connection costs.

use crate::support::fake_node::{FakeNode, Manner, PASSWORD, Scope, Verb};
use crate::support::{
    BOUND, Events, MAX_TTL, MINUTE, TTL, all_vote, by, cluster, cluster_in_plain, connected,
    eventually, node_names, pipes, proxied, redlock,
};
use quorlock::{Error, Event, LostReason, NodeErrorKind, NodeStatus, Redlock};
use quorlock_testkit::Cluster;
use quorlock_testkit::embedded::EmbeddedNode;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

fn voting(nodes: &[(String, NodeStatus)]) -> Vec<bool> {
    nodes.iter().map(|(_, standing)| matches!(standing, NodeStatus::Voting)).collect()
}

#[tokio::test]
async fn what_the_nodes_are_is_known_before_anybody_locks() {
    let cluster = cluster(5).await;
    let redlock = redlock(&cluster);
    assert!(!redlock.has_quorum(), "nobody has asked them");
    let nodes = redlock.connect().await.unwrap();
    assert_eq!(voting(&nodes), [true; 5], "{nodes:?}");
    assert_eq!(
        nodes.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>(),
        node_names(&cluster)
    );
    assert!(redlock.has_quorum());
    for node in cluster.nodes() {
        assert_eq!(node.keys().await.unwrap(), Vec::<String>::new(), "that locks nothing");
    }
    redlock.close(BOUND).await.unwrap();
    assert!(!redlock.has_quorum(), "there are no more locks from it");
    let closed = redlock.connect().await.unwrap_err();
    assert!(matches!(closed, Error::Closed), "{closed}");
}

#[tokio::test(start_paused = true)]
async fn nodes_that_cannot_be_reached_are_named_and_found_when_they_are_back() {
    let (nodes, net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let (dead, hung) = (&nodes[..2], nodes[2].name());
    dead.iter().for_each(EmbeddedNode::crash);
    net.partition(&hung);
    let start = tokio::time::Instant::now();
    let seen = redlock.connect().await.unwrap();
    assert!(start.elapsed() <= Duration::from_secs(3), "{:?}", start.elapsed());
    assert_eq!(voting(&seen), [false, false, false, true, true], "{seen:?}");
    assert!(seen[..3].iter().all(|(_, standing)| matches!(standing, NodeStatus::Down(_))));
    assert!(!redlock.has_quorum());
    let again = tokio::time::Instant::now();
    redlock.connect().await.unwrap();
    assert_eq!(again.elapsed(), Duration::ZERO, "the first attempts are over");
    net.repair(&hung);
    eventually("a third one votes", async || redlock.has_quorum()).await;
    assert!(redlock.try_lock("a").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn g7_waiting_for_the_first_connections_does_not_include_a_reconnect() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.ttl(Duration::from_secs(1)).build().unwrap();
    nodes[0].pause();
    redlock.lock("a").await.unwrap().release().await.unwrap();
    sleep(Duration::from_millis(100)).await;
    // Node 0 is still on its first connection attempt, and node 1 hangs while reconnecting.
    nodes[1].bounce().unwrap();
    nodes[1].pause();
    sleep(Duration::from_millis(1)).await;
    let start = tokio::time::Instant::now();
    let end_first_attempt = async {
        sleep(Duration::from_millis(100)).await;
        nodes[0].crash();
    };
    let (result, ()) = tokio::join!(biased; redlock.try_lock("a").into_future(), end_first_attempt);
    assert!(matches!(result, Err(Error::NoQuorum { .. })), "{result:?}");
    assert!(start.elapsed() < Duration::from_millis(200), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn nodes_that_were_never_reached_get_no_release() {
    let (nodes, net, builder) = pipes(5);
    let (hung, dead) = (nodes[0].name(), &nodes[1]);
    net.partition(&hung);
    dead.crash();
    let redlock = builder.build().unwrap();
    for _ in 0..3 {
        redlock.lock("a").await.unwrap().release().await.unwrap();
    }
    let start = tokio::time::Instant::now();
    redlock.close(MINUTE).await.unwrap();
    assert!(start.elapsed() < Duration::from_millis(100), "{:?}", start.elapsed());
}

/// Else a deployment on new nodes would wait at its first lock.
#[tokio::test(start_paused = true)]
async fn a_quarantine_passes_from_when_a_client_is_connected_also_where_nobody_locks() {
    let (nodes, _net, builder) = pipes(3);
    nodes.iter().for_each(EmbeddedNode::crash);
    nodes.iter().for_each(|node| node.restart().unwrap());
    let redlock = builder.build().unwrap();
    let seen = redlock.connect().await.unwrap();
    let is_quarantined = |(_, standing): &(String, NodeStatus)| matches!(standing, NodeStatus::Quarantined { ends_in, .. } if *ends_in <= MAX_TTL);
    assert!(seen.iter().all(is_quarantined), "{seen:?}");
    assert!(!redlock.has_quorum());
    sleep(MAX_TTL).await;
    eventually("they vote", async || redlock.has_quorum()).await;
}

#[tokio::test(start_paused = true)]
async fn connecting_goes_on_where_nobody_waits_for_it() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    assert!(futures::FutureExt::now_or_never(redlock.connect()).is_none());
    eventually("all are connected", async || nodes.iter().all(|node| node.connections() > 0)).await;
    eventually("all vote", async || voting(&redlock.nodes()) == [true; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn what_a_handle_says_holds_for_each_request_that_does_not_say_otherwise() {
    let (_nodes, _net, builder) = pipes(3);
    let seconds = Duration::from_secs;
    let redlock = builder.wait_for(seconds(3)).max_hold(seconds(20)).build().unwrap();
    let guard = redlock.lock("a").await.unwrap();
    let start = tokio::time::Instant::now();
    let held = redlock.lock("a").await.unwrap_err();
    let took = start.elapsed();
    assert!(matches!(held, Error::Held { .. }), "{held}");
    assert!(took <= seconds(3) && took > seconds(2), "{took:?}");
    // Longer than the other holds it.
    let next = redlock.lock("a").fenced().wait_for(MINUTE).max_hold(MINUTE).await.unwrap();
    assert!(!guard.is_valid(), "its time is over");
    assert_eq!(guard.lost().await, LostReason::MaxHold);
    let held = start.elapsed();
    assert!(held <= seconds(21), "{held:?}");
    sleep(seconds(30)).await;
    assert!(next.is_valid(), "it may hold for longer");
    let endless = redlock.lock("a").wait_for(Duration::MAX).max_hold(Duration::MAX).await.unwrap();
    assert!(!next.is_valid());
    sleep(10 * MINUTE).await;
    assert!(endless.is_valid());
}

/// What is said at the door, and what of it the error has to repeat.
const DOORS: &[(&str, Manner, &str)] = &[
    ("silent", Manner::Hangs(b""), "no answer within the time limit"),
    ("half a reply and silence", Manner::Hangs(b"+O"), "no answer within the time limit"),
    ("the end", Manner::Closes(b""), "not connected ("),
    ("full", Manner::Closes(b"-ERR max number of clients reached\r\n"), "max number of clients"),
    ("a password repeated", Manner::Says(b"-ERR what is open-sesame\r\n"), "it repeated the pass"),
    ("another answer", Manner::Says(b":1\r\n"), "it answered a number, which is no answer"),
    ("half a reply and the end", Manner::Closes(b"+O"), "not connected ("),
    ("another protocol", Manner::Says(b"HTTP/1.1 400 Bad Request\r\n\r\n"), "not connected ("),
    ("a string of 64 MiB", Manner::Huge(64 << 20), "not connected ("),
];

/// A handle on fakes and others that are not connected yet.
async fn handle(others: &Cluster, manner: Manner) -> (Vec<FakeNode>, Redlock, Events) {
    let fakes = FakeNode::start_some(5 - others.len()).await;
    fakes.iter().for_each(|fake| fake.answers(Scope::Everything, manner));
    let urls = fakes.iter().map(FakeNode::url).chain(others.urls());
    let events = Events::default();
    let builder = Redlock::builder(urls).without_quarantine().ttl(MINUTE).time_limit(BOUND);
    let builder = builder.observer(events.clone());
    (fakes, builder.build().expect("the settings are good"), events)
}

/// Once they let us in they are used, and no event has leaked the password.
async fn let_in(name: &str, fakes: &[FakeNode], redlock: &Redlock, events: &Events) {
    fakes.iter().for_each(|fake| fake.answers(Scope::Everything, Manner::Well));
    eventually(&format!("{name}: used"), async || {
        drop(redlock.try_lock("used").await);
        fakes.iter().all(|fake| fake.count(Verb::Acquire, "used") > 0)
    })
    .await;
    redlock.close(BOUND).await.expect("every release is confirmed");
    assert!(!format!("{:?}", events.all()).contains(PASSWORD), "{name}");
}

#[tokio::test]
async fn a_majority_that_does_not_let_us_in_is_told_and_used_when_it_does() {
    let others = cluster_in_plain(2).await;
    for (name, manner, says) in DOORS {
        let (fakes, redlock, events) = handle(&others, *manner).await;
        let error = redlock.try_lock(*name).await.unwrap_err();
        let Error::NoQuorum { failures, .. } = &error else { panic!("{name}: {error:?}") };
        for fake in &fakes {
            let failure = failures.iter().find(|failure| failure.node() == fake.name()).unwrap();
            let said = failure.to_string();
            assert_eq!(failure.kind(), NodeErrorKind::Down, "{name}: {said}");
            assert!(said.contains(says), "{name}: {said}");
            assert_eq!(fake.count(Verb::Acquire, name), 0, "{name}");
            assert_eq!(fake.count(Verb::Release, name), 0, "{name}");
        }
        let shown = format!("{error} {error:?} {redlock:?}");
        assert!(!shown.contains(PASSWORD), "{name}: {shown}");
        let_in(name, &fakes, &redlock, &events).await;
    }
}

#[tokio::test]
async fn a_minority_that_does_not_let_us_in_is_not_waited_for() {
    let others = cluster_in_plain(3).await;
    for (name, manner, _) in DOORS {
        let (fakes, redlock, events) = handle(&others, *manner).await;
        let guard = redlock.lock(*name).await.unwrap();
        let is_in = |fake: &FakeNode| events.is_connected(&fake.name());
        assert!(!fakes.iter().any(is_in), "{name}");
        guard.release().await.unwrap();
        let_in(name, &fakes, &redlock, &events).await;
    }
}

/// A server that knows the older protocol only, or something that stands before it.
#[tokio::test]
async fn a_node_that_takes_no_greeting_is_used_without() {
    for manner in [
        Manner::Closes(b""),
        Manner::Says(b"-ERR unknown command 'HELLO', with args beginning with: '3' \r\n"),
        Manner::Says(b"-NOPROTO unsupported protocol version\r\n"),
    ] {
        let fakes = FakeNode::start_some(3).await;
        fakes.iter().for_each(|fake| fake.answers(Scope::Greetings, manner));
        let builder = Redlock::builder(fakes.iter().map(FakeNode::url)).without_quarantine();
        let redlock = builder.time_limit(BOUND).build().unwrap();
        drop(redlock.try_lock("a").await.unwrap().expect("nobody has it"));
        redlock.close(BOUND).await.expect("every release is confirmed");
    }
}

/// Who changes a password tells it to the clients first.
#[tokio::test(start_paused = true)]
async fn a_password_that_is_not_asked_for_yet_is_no_mistake() {
    let (nodes, net, _) = pipes(3);
    let urls = nodes.iter().map(|node| node.url().replace("://", "://:open-sesame@"));
    let redlock = Redlock::builder(urls).max_ttl(MAX_TTL).connector(Arc::new(net));
    let redlock = redlock.ttl(TTL).build().unwrap();
    drop(redlock.try_lock("a").await.unwrap().expect("nobody has it"));
    redlock.close(BOUND).await.expect("every release is confirmed");
}

#[tokio::test]
async fn connections_that_have_ended_cost_no_lock_and_raise_no_alarm() {
    let cluster = proxied(5).await;
    let (redlock, events) = connected(by(&cluster, cluster.urls()), 5).await;
    for round in 0..20 {
        all_vote(&redlock, 5).await;
        // One that ends at once was of no use, and is a reason for an alarm.
        sleep(Duration::from_millis(100)).await;
        (0..5).for_each(|index| cluster.proxy(index).reset());
        sleep(Duration::from_millis(round)).await;
        let guard = redlock.try_lock("a").await.unwrap_or_else(|error| panic!("{round}: {error}"));
        guard.expect("nobody else is there").release().await.unwrap();
    }
    let downs = events.count(|event| matches!(event, Event::NodeDown { .. }));
    assert_eq!(downs, 0, "all nodes are well");
}

/// Names are looked up on threads for blocking work, of which a runtime has so many and no more.
#[test]
fn connections_that_end_while_no_name_can_be_looked_up_cost_no_lock() {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.max_blocking_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let cluster = proxied(5).await;
        let urls = cluster.urls().into_iter().map(|url| url.replace("127.0.0.1", "localhost"));
        let (redlock, _) = connected(by(&cluster, urls).ttl(TTL), 5).await;
        let guard = redlock.lock("a").await.unwrap();
        let (free, is_free) = std::sync::mpsc::channel::<()>();
        let busy = spawn_blocking(move || is_free.recv().is_err());
        sleep(Duration::from_millis(100)).await;
        (0..5).for_each(|index| cluster.proxy(index).reset());
        sleep(TTL + TTL / 2).await;
        let is_valid = guard.is_valid();
        drop(free);
        assert!(busy.await.unwrap() && is_valid, "all nodes are well");
        guard.release().await.unwrap();
    });
}
