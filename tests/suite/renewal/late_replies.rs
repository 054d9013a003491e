//! What comes too late: answers after the round or the deadline, and requests that arrive when a
//! node has lost its data. None makes a second holder, revives a guard or leaves a key.

use crate::support::{
    BOUND, Events, MAX_TTL, MINUTE, MS, SOMEBODY, TTL, assert_no_residue, builder, cluster,
    eventually, node_name, owners, patient, pipes, proxied,
};
use futures::FutureExt;
use quorlock::{Builder, Error, Event, Guard, LostReason, NodeErrorKind, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

/// Sends what the work sends at its first poll, stops this thread past the deadline, as a debugger
/// or an overbooked machine does, and only then looks at the answers, which other threads have
/// brought. Work that is done at its first poll was never stalled: it is begun anew.
async fn stalled<T, F: Future<Output = T>>(begin: impl Fn() -> F) -> T {
    loop {
        let mut work = Box::pin(begin());
        if work.as_mut().now_or_never().is_none() {
            std::thread::sleep(TTL / 2);
            return work.await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g1_a_client_stalled_past_its_deadline_while_acquiring_gets_no_guard() {
    let cluster = cluster(5).await;
    let redlock = builder(&cluster).ttl(TTL / 2).time_limit(BOUND).build().unwrap();
    redlock.lock("first").await.unwrap().release().await.unwrap();
    let tried = stalled(|| redlock.try_lock("invoice:42").into_future()).await;
    assert!(matches!(tried, Err(Error::TooLate { .. })), "{tried:?}");
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn g6_a_client_stalled_past_its_deadline_while_extending_revives_nothing() {
    let cluster = cluster(5).await;
    let redlock = builder(&cluster).ttl(TTL / 2).time_limit(BOUND).build().unwrap();
    let guard = redlock.lock("invoice:42").without_auto_renew().await.unwrap();
    let extended = stalled(|| guard.extend()).await;
    assert!(matches!(extended, Err(Error::Lost { .. })), "{extended:?}");
    assert!(!guard.is_valid() && guard.valid_until().is_none());
    assert_eq!(guard.lost().await, LostReason::Expired);
    drop(guard);
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test(start_paused = true)]
async fn g1_answers_kept_back_for_a_third_of_the_ttl_make_no_guard() {
    let (nodes, net, builder) = pipes(5);
    let redlock = builder.time_limit(5 * TTL).build().unwrap();
    redlock.lock("first").await.unwrap().release().await.unwrap();
    nodes.iter().for_each(|node| net.hold(&node.name()));
    let start = Instant::now();
    let tried = redlock.try_lock("invoice:42").await;
    assert!(matches!(tried, Err(Error::NoQuorum { .. })), "{tried:?}");
    let took = start.elapsed();
    assert!(took >= TTL / 3 && took < TTL / 2, "it is not waited for longer: {took:?}");
    nodes.iter().for_each(|node| net.release(&node.name()));
    redlock.close(BOUND).await.unwrap();
    assert!(nodes.iter().all(|node| node.keys().is_empty()));
}

#[tokio::test(start_paused = true)]
async fn g6_an_extend_answered_after_the_old_deadline_revives_nothing() {
    let (nodes, net, builder) = pipes(5);
    let redlock = builder.time_limit(5 * TTL).build().unwrap();
    let guard = redlock.lock("invoice:42").without_auto_renew().await.unwrap();
    let deadline = guard.valid_until().unwrap();
    sleep(TTL * 3 / 4).await;
    nodes.iter().for_each(|node| net.hold(&node.name()));
    let extended = guard.extend().await;
    assert!(matches!(extended, Err(Error::Lost { .. })), "{extended:?}");
    assert!(Instant::now().into_std() >= deadline);
    // The keys are still there: now the nodes extend them, and say so.
    nodes.iter().for_each(|node| net.release(&node.name()));
    sleep(TTL / 2).await;
    assert!(
        nodes.iter().all(|node| node.keys() == ["invoice:42"]),
        "it came in time for the nodes"
    );
    assert!(!guard.is_valid() && guard.valid_for().is_zero());
    assert_eq!(guard.lost().await, LostReason::Expired);
    assert!(matches!(guard.extend().await, Err(Error::Lost { .. })));
    drop(guard);
    redlock.close(BOUND).await.unwrap();
    assert!(nodes.iter().all(|node| node.keys().is_empty()));
}

#[tokio::test]
async fn g4_commands_held_on_the_wire_and_delivered_after_the_round_leave_no_key() {
    let cluster = proxied(5).await;
    let redlock = builder(&cluster).time_limit(TTL / 4).ttl(MINUTE).build().unwrap();
    drop(redlock.lock("first").await.unwrap().release().await);
    (0..5).for_each(|index| cluster.proxy(index).hold());
    let tried = redlock.try_lock("invoice:42").await;
    let Err(Error::NoQuorum { failures, .. }) = tried else { panic!("{tried:?}") };
    assert!(
        failures.iter().all(|failure| failure.kind() == NodeErrorKind::NoAnswer),
        "{failures:?}"
    );
    assert_eq!(failures.len(), 5);
    (0..5).for_each(|index| cluster.proxy(index).release());
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn g4_commands_delivered_after_their_connection_was_given_up_leave_no_key() {
    let (cluster, events) = (proxied(5).await, Events::default());
    let redlock = builder(&cluster).time_limit(TTL / 4).ttl(MINUTE).observer(events.clone());
    let redlock = redlock.build().unwrap();
    // A lock waits for a quorum only, and a node that was never asked needs no release.
    redlock.connect().await.unwrap();
    (0..5).for_each(|index| cluster.proxy(index).hold());
    assert!(redlock.try_lock("invoice:42").await.is_err());
    events.until_only_gone(&cluster, 0b1_1111).await;
    (0..5).for_each(|index| cluster.proxy(index).release());
    assert_no_residue(&redlock, &cluster).await;
    let owed = |index| {
        let name = node_name(&cluster, index);
        events.count(|event| {
            matches!(event, Event::NodeConnected { node, owed: 1.., .. } if **node == *name)
        })
    };
    assert!((0..5).all(|index| owed(index) == 1), "it was pending on each: {:?}", events.all());
}

#[tokio::test]
async fn a_grant_that_comes_after_the_lock_was_won_is_one_more_node_that_holds_it() {
    let (cluster, events) = (proxied(5).await, Events::default());
    let redlock = patient(&cluster).observer(events.clone());
    let redlock = redlock.build().unwrap();
    redlock.lock("first").await.unwrap().release().await.unwrap();
    eventually("all are connected", async || {
        (0..5).all(|index| events.is_connected(&node_name(&cluster, index)))
    })
    .await;
    (0..2).for_each(|index| cluster.proxy(index).hold());
    let guard = redlock.lock("invoice:42").await.unwrap();
    assert_eq!(owners(&cluster, "invoice:42", 0).await, "--ooo");
    (0..2).for_each(|index| cluster.proxy(index).release());
    eventually("all hold it", async || owners(&cluster, "invoice:42", 0).await == "ooooo").await;
    guard.release().await.unwrap();
    assert_no_residue(&redlock, &cluster).await;
}

/// Three nodes, and two clients that reach them over networks of their own.
struct Scene {
    nodes: Vec<EmbeddedNode>,
    nets: [PipeNet; 2],
    clients: [Redlock; 2],
    begun: Instant,
}

impl Scene {
    /// `time_limit` is that of the second client.
    async fn new(ttl: Duration, time_limit: Duration) -> Self {
        let (nodes, net, _) = pipes(3);
        let nets = [net, PipeNet::new(nodes.iter().cloned())];
        let client = |net: &PipeNet, set: fn(Builder, Duration) -> Builder| {
            let urls = nodes.iter().map(EmbeddedNode::url);
            let builder = Redlock::builder(urls).ttl(ttl).max_ttl(MAX_TTL);
            set(builder.connector(Arc::new(net.clone())), time_limit)
                .build()
                .expect("the settings are good")
        };
        let clients = [client(&nets[0], |it, _| it), client(&nets[1], Builder::time_limit)];
        for client in &clients {
            client.connect().await.expect("all nodes are well");
            drop(client.lock("warm-up").await.expect("it is free"));
        }
        sleep(10 * MS).await;
        Self { nodes, nets, clients, begun: Instant::now() }
    }

    async fn until(&self, moment: Duration) {
        sleep_until(self.begun + moment).await;
    }

    /// The second client asks for the lock: node 2 grants it and is flushed. The request to node 1
    /// arrives when the key of the first client has expired there.
    async fn compete(&self) -> JoinHandle<Result<Option<Guard>, Error>> {
        let [_, net] = &self.nets;
        net.hold("node-1");
        let trying = tokio::spawn(self.clients[1].try_lock("a").into_future());
        sleep(5 * MS).await;
        assert!(self.nodes[2].keys().contains(&"a".to_owned()), "it has granted the lock");
        net.partition("node-2");
        self.nodes[2].wipe();
        let (net, node) = (net.clone(), self.nodes[1].clone());
        drop(tokio::spawn(async move {
            while node.run(&["EXISTS", "a"]).int() == Some(1) {
                sleep(MS).await;
            }
            net.release("node-1");
        }));
        trying
    }

    async fn assert_alone(&self, first: &Guard, second: JoinHandle<Result<Option<Guard>, Error>>) {
        let second = second.await.expect("no panic");
        let is_held = matches!(&second, Ok(Some(second)) if second.is_valid());
        assert!(!is_held || !first.is_valid(), "two holders after {:?}", self.begun.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn g1_an_attempt_that_takes_nearly_a_ttl_wins_nothing_beside_a_holder() {
    let scene = Scene::new(TTL, TTL * 19 / 20).await;
    scene.nets[0].hold("node-2");
    let first = scene.clients[0].lock("a").await.unwrap();
    scene.until(TTL / 10).await;
    let second = scene.compete().await;
    scene.nets[0].release("node-2");
    scene.nets[0].partition("node-1");
    scene.assert_alone(&first, second).await;
}

/// The acquire of the first client reaches node 2 after two thirds of the TTL, when that has
/// granted the lock to another one and forgotten it.
#[tokio::test(start_paused = true)]
async fn g1_a_key_that_was_set_late_extends_no_lock_beside_another_holder() {
    let scene = Scene::new(TTL, TTL / 3).await;
    scene.nets[0].hold("node-2");
    let first = scene.clients[0].lock("a").await.unwrap();
    scene.nets[0].partition("node-1");
    scene.until(TTL * 7 / 10).await;
    let second = scene.compete().await;
    scene.nets[0].release("node-2");
    scene.assert_alone(&first, second).await;
}

/// The keeper looks for missing keys after 5 ms, and then each time after twice as long: 5,115 ms
/// after the start for the tenth time.
#[tokio::test(start_paused = true)]
async fn g1_a_lock_without_keeper_that_is_repaired_at_its_end_is_not_extended_beside_another_holder()
 {
    let ttl = 7_500 * MS;
    let scene = Scene::new(ttl, ttl / 3).await;
    scene.nodes[2].run(&["SET", "a", SOMEBODY, "PX", "5040"]);
    let first = scene.clients[0].lock("a").without_auto_renew().await.unwrap();
    scene.until(5_060 * MS).await;
    let second = scene.compete().await;
    scene.until(5_200 * MS).await;
    scene.nets[0].partition("node-1");
    scene.until(7_300 * MS).await;
    drop(first.extend().await);
    scene.assert_alone(&first, second).await;
}

/// Sends what `work` sends, and looks at the replies only after a while, as a process that was
/// stopped.
async fn stalled_for<T>(work: impl Future<Output = T>, span: Duration) -> T {
    let mut work = pin!(work);
    assert!(work.as_mut().now_or_never().is_none());
    sleep(span).await;
    work.await
}

#[tokio::test(start_paused = true)]
async fn g1_a_verdict_counts_within_a_third_of_the_ttl_whatever_was_requested() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.time_limit(5 * TTL).build().unwrap();
    drop(redlock.lock("warm-up").await.unwrap());
    sleep(10 * MS).await;
    for (span, counts) in [(TTL * 3 / 10, true), (TTL * 4 / 10, false)] {
        let lock =
            stalled_for(redlock.lock("a").wait_for(Duration::ZERO).into_future(), span).await;
        let fenced = stalled_for(redlock.try_lock("b").fenced().into_future(), span).await;
        let read =
            stalled_for(redlock.read("c").wait_for(Duration::ZERO).into_future(), span).await;
        let late = [lock.err(), fenced.err(), read.err()];
        let are_late = |late: &Option<Error>| matches!(late, Some(Error::TooLate { .. }));
        assert!(late.iter().all(|it| it.is_none() == counts && are_late(it) != counts), "{late:?}");
    }
    sleep(10 * MS).await;
    let is_held = |key: &String| ["a", "b", "c"].contains(&key.as_str());
    assert!(!nodes.iter().any(|node| node.keys().iter().any(is_held)), "nothing is left");
}

#[tokio::test(start_paused = true)]
async fn g6_an_extend_that_takes_more_than_a_third_of_the_ttl_moves_nothing_and_repairs_nothing() {
    let (nodes, _net, builder) = pipes(3);
    let events = Events::default();
    let redlock = builder.observer(events.clone()).build().unwrap();
    let guard = redlock.lock("a").without_auto_renew().await.unwrap();
    sleep(10 * MS).await;
    let until = guard.valid_until();
    nodes[2].run(&["DEL", "a"]);
    let late = stalled_for(guard.extend(), TTL * 4 / 10).await.unwrap_err();
    assert!(matches!(late, Error::TooLate { .. }) && late.is_worth_retrying(), "{late}");
    assert_eq!(guard.valid_until(), until);
    sleep(10 * MS).await;
    assert!(nodes[2].keys().is_empty());
    assert_eq!(events.count(|event| matches!(event, Event::ExtendFailed { .. })), 1);
    guard.extend().await.unwrap();
    assert!(guard.valid_until() > until);

    let lease = guard.into_lease().unwrap();
    let late = stalled_for(redlock.resume_lease(&lease), TTL * 4 / 10).await.unwrap_err();
    assert!(matches!(late, Error::TooLate { .. }), "{late}");
    assert!(redlock.resume_lease(&lease).await.unwrap().is_valid(), "it can still be resumed");
}
