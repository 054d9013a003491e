//! Dead, frozen, slow or cut-off nodes of a minority cost no waiting (promise G3), and those of a
//! majority cost a time that is known beforehand (promise G7).

use std::time::Duration;

use futures::future::BoxFuture;
use quorlock::{Error, Event, Guard, NodeError, NodeErrorKind, NodeRelease, Redlock};
use quorlock_testkit::Fault;
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use tokio::time::Instant;

use crate::support::{
    BOUND, MINUTE, TTL, assert_no_residue, cluster, connected, eventually, on, pipes, proxied,
    redlock,
};

const LIMIT: Duration = Duration::from_millis(100);
/// Longer than any test: who waits so long for a node waits forever.
const FOR_EVER: Duration = Duration::from_secs(600);

/// What befalls a node, by the node itself or by the wire before it.
type Trouble = fn(&EmbeddedNode, &PipeNet);

const TROUBLES: [(&str, Trouble); 8] = [
    ("frozen", |node, _| node.pause()),
    ("crashed", |node, _| node.crash()),
    ("slow", |node, _| node.slow(FOR_EVER)),
    ("cut off", |node, net| net.partition(&node.name())),
    ("held back", |node, net| net.hold(&node.name())),
    ("mute", |node, net| net.relay(&node.name()).drop_replies()),
    ("reset and refusing", |node, net| {
        net.relay(&node.name()).refuse();
        net.relay(&node.name()).reset();
    }),
    ("broken", |node, _| node.fail_with(Some("ERR broken".to_owned()))),
];

/// When it befalls it: before the first lock of the handle, or before one step of a later one.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Before {
    TheFirstLock,
    Acquire,
    Extend,
    Release,
}

const PHASES: [Before; 4] =
    [Before::TheFirstLock, Before::Acquire, Before::Extend, Before::Release];

/// No node, each node, and each two of five.
fn minorities() -> Vec<Vec<usize>> {
    let up_to_two = |set: &u32| set.count_ones() <= 2;
    let members = |set: u32| (0..5).filter(|i| set & 1 << i != 0).collect();
    (0..32).filter(up_to_two).map(members).collect()
}

/// A lock taken, extended and given back, in virtual time.
async fn time_of_a_cycle(trouble: Trouble, set: &[usize], before: Before) -> Duration {
    let (nodes, net, builder) = pipes(5);
    let strike = |phase| {
        for i in set.iter().filter(|_| phase == before) {
            trouble(&nodes[*i], &net);
        }
    };
    strike(Before::TheFirstLock);
    let redlock = if before == Before::TheFirstLock {
        builder.build().expect("the settings are good")
    } else {
        connected(builder, 5).await.0
    };
    let start = Instant::now();
    strike(Before::Acquire);
    let guard = redlock.lock("a").await.expect("a majority is well");
    strike(Before::Extend);
    guard.extend().await.expect("a majority is well");
    strike(Before::Release);
    guard.release().await.expect("a majority is well");
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn g3_a_lost_minority_costs_no_virtual_time_whenever_it_was_lost() {
    for (name, trouble) in TROUBLES {
        for set in minorities() {
            for before in PHASES {
                let took = time_of_a_cycle(trouble, &set, before).await;
                assert_eq!(took, Duration::ZERO, "{set:?} {name} before {before:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn g3_every_operation_takes_the_time_of_the_third_fastest_of_five() {
    let third = Duration::from_millis(30);
    for turn in 0..5 {
        let (nodes, _net, builder) = pipes(5);
        let (redlock, _) = connected(builder, 5).await;
        for (i, node) in nodes.iter().enumerate() {
            node.slow(third / 3 * (1 + (i as u32 + turn) % 5));
        }
        let mut start = Instant::now();
        let mut lap = || std::mem::replace(&mut start, Instant::now()).elapsed();
        let guard = redlock.lock("a").await.unwrap();
        assert_eq!(lap(), third, "acquire");
        guard.extend().await.unwrap();
        assert_eq!(lap(), third, "extend");
        guard.release().await.unwrap();
        assert_eq!(lap(), third, "release");
    }
}

/// No time limit of a node ends within this test, so a wait for the answer of a frozen one would
/// never end.
#[tokio::test]
async fn g3_nobody_awaits_the_reply_of_a_frozen_node() {
    let cluster = proxied(5).await;
    let builder = on(cluster.urls()).ttl(6 * FOR_EVER).time_limit(FOR_EVER);
    let (redlock, _) = connected(builder, 5).await;
    let quiet = || [0, 3].iter().all(|i| cluster.proxy(*i).unanswered() == 0);
    eventually("everything is answered", async || quiet()).await;
    for i in [0, 3] {
        cluster.node(i).pause().await.unwrap();
    }
    let replies = || [0, 3].map(|i| cluster.proxy(i).replies());
    let (before, cycles) = (replies(), 100);
    let work = async {
        for _ in 0..cycles {
            let guard = redlock.lock("a").await.unwrap();
            guard.extend().await.unwrap();
            guard.release().await.unwrap();
        }
    };
    tokio::time::timeout(BOUND, work).await.expect("somebody waits for a frozen node");
    assert_eq!(replies(), before, "they answered, so this shows nothing");
    for i in [0, 3] {
        // Acquire, extend and release of every cycle lie there.
        assert!(cluster.proxy(i).unanswered() >= 3 * cycles);
        cluster.node(i).resume().await.unwrap();
    }
    assert_no_residue(&redlock, &cluster).await;
}

/// How long one handle took, operation by operation.
#[derive(Default)]
struct Laps {
    acquire: Vec<Duration>,
    release: Vec<Duration>,
}

impl Laps {
    async fn add(&mut self, redlock: &Redlock, resource: &str) {
        let start = Instant::now();
        let guard = redlock.lock(resource).await.expect("a majority is well");
        self.acquire.push(start.elapsed());
        let start = Instant::now();
        guard.release().await.expect("a majority is well");
        self.release.push(start.elapsed());
    }

    fn ratios(mut self, mut healthy: Self) -> [f64; 2] {
        let median = |laps: &mut Vec<Duration>| {
            laps.sort();
            laps[laps.len() / 2].as_secs_f64()
        };
        [
            median(&mut self.acquire) / median(&mut healthy.acquire),
            median(&mut self.release) / median(&mut healthy.release),
        ]
    }
}

/// The worst of what one and two faulty nodes of five cost, as a multiple of what five healthy ones
/// take. Operations alternate, over handles that have three nodes in common.
async fn cost_of_a_faulty_minority(handles: &[Redlock; 3]) -> f64 {
    let mut laps = [(); 3].map(|()| Laps::default());
    for _ in 0..300 {
        for (i, laps) in laps.iter_mut().enumerate() {
            laps.add(&handles[i], &format!("of handle {i}")).await;
        }
    }
    let [healthy, one, two] = laps;
    let healthy_again = Laps { acquire: healthy.acquire.clone(), release: healthy.release.clone() };
    let ratios = [one.ratios(healthy), two.ratios(healthy_again)];
    eprintln!("acquire and release, one faulty node and two: {ratios:.2?}");
    ratios.into_iter().flatten().fold(0.0, f64::max)
}

async fn assert_free(fault: fn(usize) -> Fault) {
    let cluster = cluster(7).await;
    let urls = cluster.urls();
    let handle = |of: [usize; 5]| {
        // A frozen node is not given up before the end, so that it is asked every time.
        let builder =
            on(of.map(|i| urls[i].clone())).without_quarantine().ttl(MINUTE).time_limit(BOUND);
        async { connected(builder, 5).await.0 }
    };
    let handles = [
        handle([0, 1, 2, 3, 4]).await,
        handle([0, 1, 2, 3, 5]).await,
        handle([0, 1, 2, 5, 6]).await,
    ];
    for i in [5, 6] {
        fault(i).inject(&cluster).await.expect("every kind of node has this fault");
    }
    // What this must catch is a time limit, hundreds of times as long. On a busy machine the third
    // of three nodes was seen to reply 2.3 times as late as the third of five.
    const MOST: f64 = 5.0;
    let mut best = f64::INFINITY;
    for _ in 0..3 {
        let measured = tokio::time::timeout(2 * BOUND, cost_of_a_faulty_minority(&handles)).await;
        best = best.min(measured.expect("operations take a time limit each"));
        if best <= MOST {
            return;
        }
    }
    panic!("{} of a minority costs {best:.2} times as much", fault(0).name());
}

#[tokio::test]
async fn g3_a_frozen_minority_does_not_slow_the_median() {
    assert_free(Fault::Pause).await;
}

#[tokio::test]
async fn g3_a_dead_minority_does_not_slow_the_median() {
    assert_free(Fault::Crash).await;
}

/// Three frozen nodes of five, all connected before unless the handle is to be new.
async fn frozen_majority(new: bool) -> (Vec<EmbeddedNode>, PipeNet, Redlock) {
    let (nodes, net, builder) = pipes(5);
    let builder = builder.time_limit(LIMIT);
    let redlock = if new {
        builder.build().expect("the settings are good")
    } else {
        connected(builder, 5).await.0
    };
    nodes[1..4].iter().for_each(EmbeddedNode::pause);
    (nodes, net, redlock)
}

fn assert_no_quorum<T: std::fmt::Debug>(outcome: Result<T, Error>) {
    let Err(Error::NoQuorum { needed, total, failures, .. }) = outcome else {
        panic!("not for want of a quorum: {outcome:?}")
    };
    assert_eq!((needed, total), (3, 5));
    let unwell = |failure: &&NodeError| failure.kind() != NodeErrorKind::HeldByAnother;
    assert!(failures.iter().filter(unwell).count() >= 3, "{failures:?}");
}

/// After the end of the freeze.
async fn assert_works_again(nodes: &[EmbeddedNode], redlock: &Redlock) {
    nodes.iter().for_each(EmbeddedNode::resume);
    eventually("a lock", async || redlock.try_lock("a").await.is_ok_and(|guard| guard.is_some()))
        .await;
    redlock.close(BOUND).await.expect("every release is confirmed");
    for node in nodes {
        assert_eq!(node.keys(), Vec::<String>::new());
    }
}

#[tokio::test(start_paused = true)]
async fn g7_without_a_majority_each_operation_ends_at_its_time_limit() {
    type Operation = fn(Redlock, Option<Guard>) -> BoxFuture<'static, ()>;
    let try_lock: Operation =
        |redlock, _| Box::pin(async move { assert_no_quorum(redlock.try_lock("a").await) });
    let extend: Operation = |_, guard| {
        Box::pin(async move { assert_no_quorum(guard.expect("it was locked").extend().await) })
    };
    let release: Operation = |_, guard| {
        Box::pin(async move {
            let report = guard.expect("it was locked").release().await.expect("it was valid");
            assert!(!report.is_confirmed(), "{report}");
            let silent = report.nodes().filter(|(_, it)| match it {
                NodeRelease::Unreachable(error) => error.kind() == NodeErrorKind::NoAnswer,
                _ => false,
            });
            assert_eq!(silent.count(), 3, "{report}");
        })
    };
    for (needs_guard, operation) in [(false, try_lock), (true, extend), (true, release)] {
        let (nodes, _net, redlock) = frozen_majority(false).await;
        nodes.iter().for_each(EmbeddedNode::resume);
        let guard = if needs_guard { redlock.try_lock("a").await.unwrap() } else { None };
        nodes[1..4].iter().for_each(EmbeddedNode::pause);
        let start = Instant::now();
        operation(redlock.clone(), guard).await;
        assert_eq!(start.elapsed(), LIMIT);
        assert_works_again(&nodes, &redlock).await;
    }
}

#[tokio::test(start_paused = true)]
async fn g7_once_a_majority_is_known_to_be_down_try_lock_fails_at_once() {
    let (nodes, _net, builder) = pipes(5);
    let (redlock, events) = connected(builder.without_quarantine().time_limit(LIMIT), 5).await;
    nodes[1..4].iter().for_each(EmbeddedNode::crash);
    let downs = || events.count(|event| matches!(event, Event::NodeDown { .. }));
    eventually("three nodes are down", async || downs() == 3).await;
    let start = Instant::now();
    assert_no_quorum(redlock.try_lock("a").await);
    assert_eq!(start.elapsed(), Duration::ZERO);
    for node in &nodes {
        node.restart().unwrap();
    }
    assert_works_again(&nodes, &redlock).await;
}

/// But for the first round, which is never cut.
#[tokio::test(start_paused = true)]
async fn g7_without_a_majority_lock_waits_exactly_as_long_as_its_caller_set() {
    for millis in [0, 1, 30, 100, 101, 150, 205, 250, 333, 500, 1_000, 1_999, 5_000] {
        let (nodes, _net, redlock) = frozen_majority(false).await;
        let (start, limit) = (Instant::now(), Duration::from_millis(millis));
        assert_no_quorum(redlock.lock("a").wait_for(limit).await);
        assert_eq!(start.elapsed(), limit.max(LIMIT));
        assert_works_again(&nodes, &redlock).await;
    }
}

#[tokio::test(start_paused = true)]
async fn g7_a_handle_that_never_saw_a_majority_waits_no_longer_either() {
    for limit in [5 * LIMIT, TTL] {
        let (nodes, _net, redlock) = frozen_majority(true).await;
        let start = Instant::now();
        assert_no_quorum(redlock.lock("a").wait_for(limit).await);
        assert!(start.elapsed() <= limit, "{:?} instead of {limit:?}", start.elapsed());
        assert_works_again(&nodes, &redlock).await;
    }
}

#[tokio::test(start_paused = true)]
async fn g8_nodes_that_were_not_waited_for_are_not_blamed() {
    let (nodes, _net, builder) = pipes(5);
    let (redlock, events) = connected(builder.without_quarantine(), 5).await;
    nodes[..3].iter().for_each(EmbeddedNode::crash);
    let downs = || events.count(|event| matches!(event, Event::NodeDown { .. }));
    eventually("three nodes are down", async || downs() == 3).await;
    let error = redlock.try_lock("a").await.unwrap_err();
    let Error::NoQuorum { failures, .. } = &error else { panic!("{error:?}") };
    let blamed: Vec<_> = failures.iter().map(NodeError::node).collect();
    assert_eq!(blamed, ["node-0:6379/0", "node-1:6379/0", "node-2:6379/0"], "{error}");
}

#[tokio::test]
async fn a_frozen_majority_is_told_and_locking_works_again_after_it() {
    let cluster = cluster(5).await;
    let redlock = redlock(&cluster);
    drop(redlock.lock("a").await.unwrap());
    for i in 0..3 {
        cluster.node(i).pause().await.unwrap();
    }
    assert_no_quorum(redlock.try_lock("a").await);
    assert_no_quorum(redlock.lock("a").wait_for(TTL / 4).await);
    for i in 0..3 {
        cluster.node(i).resume().await.unwrap();
    }
    drop(redlock.lock("a").wait_for(BOUND).await.unwrap());
    assert_no_residue(&redlock, &cluster).await;
}
