//! Leases that change hands, between processes or as another kind of lock, and what they keep.

use crate::support::{
    Events, MAX_TTL, MS, TTL, cluster, connected, delete, eventually, holders, owners, patient,
    pipes, redlock,
};
use futures::future::BoxFuture;
use quorlock::seam::Clock;
use quorlock::{
    Error, Event, Guard, Lease, LockRequest, LostReason, NodeRelease, ReadGuard, Redlock,
};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, advance, sleep, timeout};

#[tokio::test]
async fn a_lease_is_taken_up_by_another_handle_and_excludes_all_the_while() {
    let cluster = cluster(5).await;
    let (here, there) = (redlock(&cluster), redlock(&cluster));
    let guard = here.lock(["a", "b"]).await.unwrap();
    eventually("all hold it", async || holders(&cluster, "a").await == "11111").await;
    let owner = owners(&cluster, "a", 0).await;
    let lease = guard.into_lease().unwrap();
    assert!(here.try_lock("a").await.unwrap().is_none(), "held by nobody, and not free");

    let written = serde_json::to_string(&lease).unwrap();
    let lease: Lease = serde_json::from_str(&written).unwrap();
    let guard = there.resume_lease(&lease).await.unwrap();
    assert!(guard.is_valid());
    assert_eq!(owners(&cluster, "a", 0).await, owner, "it is the same lock");
    assert!(here.try_lock("b").await.unwrap().is_none());
    let report = guard.release().await.unwrap();
    assert!(report.deleted() >= 3, "{report}");
    drop(here.try_lock(["a", "b"]).await.unwrap().expect("it is free"));
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_was_taken_up_is_kept_and_one_that_was_not_expires() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    let held = || nodes.iter().filter(|node| !node.keys().is_empty()).count();
    let lease = redlock.lock("a").await.unwrap().into_lease().unwrap();
    let guard = redlock.resume_lease(&lease).await.unwrap();
    sleep(5 * TTL).await;
    assert!(guard.is_valid() && held() == 3);
    let lease = guard.into_lease().unwrap();
    sleep(TTL + Duration::from_millis(10)).await;
    assert_eq!(held(), 0, "nobody keeps it");
    let late = redlock.resume_lease(&lease).await.unwrap_err();
    // By which of the two clocks it is over first is not for this test: the time of day is not
    // paused.
    assert!(matches!(late, Error::Lost { .. }), "{late}");
    assert_eq!(held(), 0, "nothing is brought back");
}

#[tokio::test]
async fn g6_a_lease_that_a_majority_has_lost_is_not_taken_up() {
    let cluster = cluster(5).await;
    let (redlock, _) = connected(patient(&cluster), 5).await;
    let lease = redlock.lock("a").await.unwrap().into_lease().unwrap();
    eventually("all hold it", async || holders(&cluster, "a").await == "11111").await;
    delete(&cluster, 0b00111, "a").await;
    let refused = redlock.resume_lease(&lease).await.unwrap_err();
    assert!(matches!(refused, Error::Lost { reason: LostReason::MajorityGone, .. }), "{refused}");
    // Nothing is brought back, and the rest is not left to expire.
    eventually("nothing is left", async || holders(&cluster, "a").await == "00000").await;
    let report = redlock.release_lease(&lease).await.unwrap();
    assert!(report.nodes().all(|(_, node)| !matches!(node, NodeRelease::NotHeld)), "{report}");
}

#[tokio::test(start_paused = true)]
async fn a_lease_waits_for_a_quorum_as_long_as_it_is_valid() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    let lease = redlock.lock("a").await.unwrap().into_lease().unwrap();
    nodes[..2].iter().for_each(|node| node.fail_with(Some("LOADING not yet".to_owned())));
    let refused = redlock.resume_lease(&lease).await.unwrap_err();
    assert!(matches!(refused, Error::NoQuorum { .. }), "{refused}");
    nodes[..2].iter().for_each(|node| node.fail_with(None));
    assert!(redlock.resume_lease(&lease).await.unwrap().is_valid());
}

/// As in a process that was started for this lease alone.
#[tokio::test(start_paused = true)]
async fn a_new_handle_takes_a_lease_up_although_one_of_its_nodes_is_still_connecting() {
    let (nodes, net, builder) = pipes(3);
    let lease = builder.build().unwrap().lock("a").await.unwrap().into_lease().unwrap();
    nodes[0].run(&["DEL", "a"]);
    nodes[2].slow(Duration::from_millis(20));
    let urls = nodes.iter().map(EmbeddedNode::url);
    let new = Redlock::builder(urls).ttl(TTL).max_ttl(MAX_TTL).connector(Arc::new(net));
    assert!(new.build().unwrap().resume_lease(&lease).await.unwrap().is_valid());
}

#[tokio::test(start_paused = true)]
async fn letting_go_deletes_nothing_and_what_is_lost_cannot_be_handed_over() {
    let (nodes, _net, builder) = pipes(3);
    let events = Events::default();
    let redlock = builder.observer(events.clone()).build().unwrap();
    let guard = redlock.lock("a").await.unwrap();
    let lost = guard.lost();
    let lease = guard.into_lease().unwrap();
    assert_eq!(lost.await, LostReason::Released);
    assert_eq!(events.count(|event| matches!(event, Event::HandedOver { .. })), 1);
    assert_eq!(events.count(|event| matches!(event, Event::Released { .. })), 0);
    assert!(nodes.iter().all(|node| node.keys() == ["a"]));
    redlock.release_lease(&lease).await.unwrap();
    assert_eq!(events.count(|event| matches!(event, Event::Released { .. })), 0);

    let guard = redlock.lock("a").without_auto_renew().await.unwrap();
    advance(2 * TTL).await;
    let error = guard.into_lease().unwrap_err();
    assert!(matches!(error, Error::Lost { reason: LostReason::Expired, .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn g1_a_lease_at_the_end_of_its_maximum_hold_time_is_taken_up_only_from_a_quorum() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    let guard = redlock.lock("a").max_hold(TTL / 2).await.unwrap();
    let until = guard.valid_until().unwrap();
    let lease = guard.into_lease().unwrap();
    let guard = redlock.resume_lease(&lease).await.unwrap();
    assert!(guard.valid_until().unwrap() <= until + Duration::from_millis(1), "it goes along");
    drop(guard);
    eventually("it is given back", async || nodes.iter().all(|node| node.keys().is_empty())).await;
    let refused = redlock.resume_lease(&lease).await.unwrap_err();
    assert!(matches!(refused, Error::Lost { .. }), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn g4_a_lease_that_is_over_when_it_is_taken_up_or_given_back_leaves_no_key_and_is_not_lost_again()
 {
    let (nodes, _net, builder) = pipes(3);
    let events = Events::default();
    let redlock = builder.observer(events.clone()).build().unwrap();
    let over = async || {
        let lease = redlock.lock("a").await.unwrap().into_lease().unwrap();
        let mut written = serde_json::to_value(&lease).unwrap();
        written["until_ms"] = 0.into();
        serde_json::from_value::<Lease>(written).unwrap()
    };
    let is_empty = async || nodes.iter().all(|node| node.keys().is_empty());

    let lease = over().await;
    assert!(!is_empty().await, "its keys outlast it");
    let refused = redlock.resume_lease(&lease).await.unwrap_err();
    assert!(matches!(refused, Error::Lost { reason: LostReason::Expired, .. }), "{refused}");
    eventually("taken up too late", is_empty).await;

    let lease = over().await;
    redlock.release_lease(&lease).await.unwrap();
    eventually("given back too late", is_empty).await;
    assert_eq!(events.count(|event| matches!(event, Event::Lost { .. })), 0);
}

/// When the lock changes hands, after the request.
const CHANGE: Duration = Duration::from_millis(300);
/// A lock that is kept lasts for longer than this.
const KEPT: Duration = Duration::from_secs(60);
/// Clock drift, and the time of day, which runs on while a paused test computes.
const SLACK: Duration = Duration::from_millis(200);

/// How a lock changes hands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    None,
    Downgrade,
    Transfer,
}

/// The guard afterwards.
enum Held {
    Alone(Guard),
    Reading(ReadGuard),
}

impl Held {
    async fn extend(&self) {
        match self {
            Self::Alone(guard) => guard.extend().await,
            Self::Reading(guard) => guard.extend().await,
        }
        .expect("it is held");
    }

    async fn lost(&self) {
        let lost = match self {
            Self::Alone(guard) => guard.lost(),
            Self::Reading(guard) => guard.lost(),
        };
        drop(timeout(KEPT, lost).await);
    }
}

/// What is done with the lock afterwards.
#[derive(Clone, Copy, Debug)]
enum Then {
    Release,
    /// The guard is kept until the lock is lost.
    Keep,
    /// The lock is extended once more, then its client is cut off.
    CutOff,
}

/// A handle with a TTL and a label that are not those of the lock.
fn other(nodes: &[EmbeddedNode], net: &PipeNet) -> Redlock {
    let builder = Redlock::builder(nodes.iter().map(EmbeddedNode::url)).ttl(TTL / 2);
    let builder = builder.max_ttl(MAX_TTL).label("other").connector(Arc::new(net.clone()));
    builder.build().expect("the settings are good")
}

async fn change(guard: Guard, way: Way, to: &Redlock) -> Held {
    match way {
        Way::None => Held::Alone(guard),
        Way::Downgrade => Held::Reading(guard.downgrade().await.expect("it is held")),
        Way::Transfer => {
            let written = serde_json::to_string(&guard.into_lease().expect("it is held"));
            let lease: Lease =
                serde_json::from_str(&written.expect("it has a form")).expect("as written");
            Held::Alone(to.resume_lease(&lease).await.expect("it is held"))
        }
    }
}

/// How long after the request the last key ends, and by whom the lock was held after it had changed
/// hands.
async fn end(set: fn(LockRequest) -> LockRequest, way: Way, then: Then) -> (Duration, String) {
    let (nodes, net, builder) = pipes(3);
    let (redlock, other) =
        (builder.label("nightly").build().expect("the label is good"), other(&nodes, &net));
    other.connect().await.expect("all nodes are well");
    drop(redlock.lock("warm-up").await.expect("it is free"));
    let begun = Instant::now();
    let guard = set(redlock.lock("a")).await.expect("it is free");
    sleep(CHANGE).await;
    let held = change(guard, way, &other).await;
    let holders = other.holders("a").await.expect("all nodes are well");
    let label = holders.by_quorum.first().and_then(|holder| holder.label.clone());
    match then {
        Then::Release => {}
        Then::Keep => held.lost().await,
        Then::CutOff => {
            held.extend().await;
            nodes.iter().for_each(|node| net.partition(&node.name()));
        }
    }
    drop(held);
    while nodes.iter().any(|node| node.run(&["EXISTS", "a"]).int() == Some(1)) {
        sleep(20 * MS).await;
    }
    (begun.elapsed(), label.unwrap_or_default())
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_changes_hands_keeps_its_settings() {
    type Set = fn(LockRequest) -> LockRequest;
    let all: [(&str, Set, Then); 5] = [
        ("without_keeper", |request| request.without_auto_renew(), Then::Keep),
        ("max_hold", |request| request.max_hold(TTL * 5 / 2), Then::Keep),
        ("hold_at_least", |request| request.hold_at_least(5 * TTL), Then::Release),
        ("ttl", |request| request.ttl(3 * TTL), Then::CutOff),
        ("none", |request| request, Then::Release),
    ];
    let mut wrong = Vec::new();
    for (name, set, then) in all {
        let (expected, label) = end(set, Way::None, then).await;
        assert_eq!(label, "nightly");
        for way in [Way::Downgrade, Way::Transfer] {
            let (end, label) = end(set, way, then).await;
            if end.abs_diff(expected) > SLACK || label != "nightly" {
                wrong.push(format!("{name}, {way:?}: {end:?} by '{label}', not {expected:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// A clock as the library's own after the time of day was set forward: it takes that for time in
/// which the machine was suspended.
#[derive(Debug, Default)]
struct Stepped(AtomicU64);

impl Stepped {
    fn by(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }
}

impl Clock for Stepped {
    fn now(&self) -> std::time::Instant {
        Instant::now().into_std() + self.by()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now() + self.by()
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> BoxFuture<'static, ()> {
        Box::pin(sleep(deadline.saturating_duration_since(self.now())))
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_of_the_time_of_day_frees_no_lock_before_hold_at_least_is_over() {
    let least = 5 * TTL;
    for way in [Way::None, Way::Downgrade, Way::Transfer] {
        for step in [TTL / 4, 2 * least] {
            let (nodes, _net, builder) = pipes(3);
            let clock = Arc::new(Stepped::default());
            let redlock = builder.clock(Arc::<Stepped>::clone(&clock)).build().unwrap();
            drop(redlock.lock("warm-up").await.unwrap());
            let begun = Instant::now();
            let guard = redlock.lock("a").hold_at_least(least).await.expect("it is free");
            let set_forward = || clock.0.store(step.as_millis() as u64, Ordering::Relaxed);
            if way == Way::Transfer {
                let lease = guard.into_lease().unwrap();
                set_forward();
                // By that clock the lease may be over.
                drop(redlock.resume_lease(&lease).await);
            } else {
                let held = change(guard, way, &redlock).await;
                set_forward();
                drop(held);
            }
            sleep(least - 10 * MS).await;
            let is_held = nodes.iter().all(|node| node.run(&["EXISTS", "a"]).int() == Some(1));
            assert!(is_held, "{way:?}, {step:?} forward: free before {:?}", begun.elapsed());
            sleep(TTL).await;
            assert!(nodes.iter().all(|node| node.keys().is_empty()), "{way:?}: it is not free");
        }
    }
}
