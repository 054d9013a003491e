//! Tests releasing, sharing and transferring a lock against scripted nodes.

use std::time::Duration;

use super::*;
use crate::lock::scripted::{acquire, after, lock_value, nodes, spec};
use crate::quorum::message::Reply;
use crate::quorum::validity::Validity;
use crate::runtime::Entropy;
use crate::runtime::clock::{Clock, SystemClock};

pub(crate) async fn held(
    nodes: &Arc<Nodes>,
    spec: LockSpec,
    max_hold: Option<Duration>,
) -> HeldLock {
    let won = acquire(nodes, &spec, lock_value(), SystemClock.now()).await.unwrap();
    HeldLock::new(nodes, spec, won, max_hold, &Arc::new(Entropy::seeded(1)))
}

#[tokio::test(start_paused = true)]
async fn a_release_returns_when_a_quorum_has_replied_and_reports_each_node() {
    let (nodes, scripted) = nodes(5);
    let gone = Reply::Released { deleted: 0, others: 0 };
    let others = Reply::Released { deleted: 0, others: 1 };
    scripted[0].plan(Verb::Release, [after(0, gone)]);
    scripted[1].plan(Verb::Release, [after(0, others)]);
    scripted[3].plan(Verb::Release, [None]);
    scripted[4].plan(Verb::Release, [None]);
    let (spec, lock_value) = (spec(), lock_value());
    let ttl = spec.validity.ttl();
    let footprint = Footprint { touched: nodes.all(), ttl };
    let now = SystemClock.now();
    let releasing = release(&nodes, &spec, &lock_value, Verb::Release, footprint, now);
    assert!(lock_value.is_retired());
    assert_eq!(scripted[0].last().unwrap().ttl, ttl);
    let begun = SystemClock.now();
    let report = releasing.report().await;
    assert_eq!(SystemClock.now(), begun);
    assert_eq!(
        report.to_string(),
        "node-0: already gone; node-1: held by another client; node-2: deleted; \
         node-3: no reply yet; node-4: no reply yet"
    );
    assert_eq!(report.deleted(), 1);
    assert!(report.is_confirmed());
}

#[tokio::test(start_paused = true)]
async fn a_release_request_carries_the_longest_ttl_of_its_keys() {
    let (nodes, scripted) = nodes(3);
    let longest = 3 * spec().validity.ttl();
    let footprint = Footprint { touched: nodes.all(), ttl: longest };
    drop(release(&nodes, &spec(), &lock_value(), Verb::Release, footprint, SystemClock.now()));
    assert!(scripted.iter().all(|node| node.last().unwrap().ttl == longest));
}

#[tokio::test(start_paused = true)]
async fn a_release_times_out_if_too_few_nodes_reply() {
    let (nodes, scripted) = nodes(3);
    scripted[..2].iter().for_each(|node| node.plan(Verb::Release, [None]));
    let (spec, lock_value) = (spec(), lock_value());
    let ttl = spec.validity.ttl();
    let footprint = Footprint { touched: nodes.all(), ttl };
    let now = SystemClock.now();
    let releasing = release(&nodes, &spec, &lock_value, Verb::Release, footprint, now);
    let begun = SystemClock.now();
    let report = releasing.report().await;
    assert_eq!(SystemClock.now() - begun, spec.time_limit);
    assert!(!report.is_confirmed(), "{report}");
    assert_eq!(report.deleted(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_release_during_hold_at_least_leaves_the_keys_to_expire() {
    let (nodes, scripted) = nodes(3);
    let least = Duration::from_secs(8);
    let spec = LockSpec { hold_at_least: least, ..spec() };
    scripted.iter().for_each(|node| node.plan(Verb::Acquire, [after(20, Reply::Granted)]));
    let held = async || {
        let won = acquire(&nodes, &spec, lock_value(), SystemClock.now()).await.unwrap();
        HeldLock::new(&nodes, spec.clone(), won, None, &Arc::new(Entropy::seeded(1)))
    };
    let early = held().await;
    let lasts = scripted[0].last().unwrap().ttl;
    assert!(lasts > least && lasts < least + Duration::from_millis(100), "{lasts:?}");
    tokio::time::sleep(Duration::from_millis(480)).await;
    let (was, releasing) = early.release();
    assert!(was.is_ok());
    let within_ms = millis(spec.ttl_for(Duration::from_millis(7_520)));
    for node in &scripted {
        let release = node.last().unwrap();
        assert_eq!((release.verb, release.ttl), (Verb::Expire { within_ms }, lasts));
    }
    let report = releasing.report().await;
    assert!(report.is_confirmed() && report.deleted() == 0, "{report}");

    let failed = held().await;
    failed.free_at_once();
    drop(failed.release());
    let late = held().await;
    tokio::time::sleep(least).await;
    drop(late.release());
    let released = |verb: &&Verb| verb.is_release();
    let asked = scripted[0].asked();
    let releases: Vec<_> = asked.iter().filter(released).collect();
    assert_eq!(releases, [&Verb::Expire { within_ms }, &Verb::Release, &Verb::Release]);
}

#[tokio::test(start_paused = true)]
async fn g4_a_queued_request_may_not_set_the_keys_after_a_transfer() {
    let (nodes, scripted) = nodes(1);
    drop(held(&nodes, spec(), None).await.transfer().unwrap());
    assert!(scripted[0].last().unwrap().lock_value.is_retired());
}

#[tokio::test(start_paused = true)]
async fn g4_the_release_of_a_downgraded_lock_covers_the_longest_ttl_of_its_keys() {
    let (nodes, scripted) = nodes(1);
    let writing = held(&nodes, spec(), None).await;
    writing.extend(Validity::new(Duration::from_secs(9), 0.01).unwrap()).await.unwrap();
    drop(writing.downgrade().unwrap().release());
    assert_eq!(scripted[0].last().unwrap().ttl, Duration::from_secs(9));
}

#[tokio::test(start_paused = true)]
async fn g1_a_task_that_awaited_a_shared_lock_can_join_it_only_until_the_last_guard_leaves() {
    let held = held(&nodes(1).0, spec(), None).await;
    for _ in 0..2 {
        assert!(held.join(Joining::Awaited));
        assert!(!held.leave());
    }
    assert!(held.leave());
    assert!(!held.join(Joining::Awaited));
}

#[tokio::test(start_paused = true)]
async fn a_lease_without_hold_at_least_has_no_time_at_which_it_becomes_free() {
    let lease = held(&nodes(1).0, spec(), None).await.transfer().unwrap();
    assert_eq!((lease.free_in, lease.free_at), (None, None));
}
