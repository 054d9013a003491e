//! Tests extending a lock: when the extension succeeds, when the lock is permanently lost, which
//! nodes are repaired, and that other clients' keys are left alone.

use std::time::Duration;

use futures::FutureExt;
use quorlock::{Error, Event, Guard, LostReason, Redlock};
use quorlock_testkit::Cluster;
use quorlock_testkit::embedded::EmbeddedNode;
use tokio::time::{Instant, sleep, timeout};

use crate::support::embedded::commands;
use crate::support::{
    Events, MINUTE, MS, SOMEBODY, TTL, assert_no_residue, cluster, connected, delete, eventually,
    gray_code, has, occupy, owners, patient, pattern, pipes, pttls,
};

/// The one-way latency of a slow link.
const LATENCY: Duration = Duration::from_millis(10);

/// Returns a handle for the cluster and a recorder of its events.
fn observed_handle(cluster: &Cluster) -> (Redlock, Events) {
    let events = Events::default();
    let redlock =
        patient(cluster).observer(events.clone()).build().expect("the settings should be valid");
    (redlock, events)
}

/// Acquires a one-minute lock without automatic renewal, and waits until every node holds it.
async fn held_by_all(cluster: &Cluster, redlock: &Redlock, key: &str) -> Guard {
    let guard =
        redlock.lock(key).ttl(MINUTE).without_auto_renew().await.expect("the lock should be free");
    eventually("every node holds the lock", async || owners(cluster, key, 0).await == "ooooo")
        .await;
    guard
}

/// Waits until the nodes have processed all earlier requests, and any follow-up requests that their
/// replies caused. Nodes in the bit set `dead` are skipped.
///
/// Each node processes requests in order, so it is enough to see another lock appear and disappear
/// twice.
async fn settle(cluster: &Cluster, redlock: &Redlock, dead: usize) {
    let [taken, free] = ['o', '-'].map(|owner| pattern(5, dead, '!', owner));
    for _ in 0..2 {
        let fence = redlock.lock("fence").await.expect("a quorum should be healthy");
        // A node that restarted without its data cannot vote on a new lock, but receives the key
        // when the lock is extended.
        fence.extend().await.expect("a quorum should be healthy");
        eventually(&taken, async || owners(cluster, "fence", dead).await == taken).await;
        fence.release().await.expect("a quorum should be healthy");
        eventually(&free, async || owners(cluster, "fence", dead).await == free).await;
    }
}

fn minorities() -> impl Iterator<Item = usize> {
    gray_code(5).filter(|set| (1..=2).contains(&set.count_ones()))
}

fn is_lost<T>(result: &Result<T, Error>, by: LostReason) -> bool {
    matches!(result, Err(Error::Lost { reason, .. }) if *reason == by)
}

#[tokio::test]
async fn an_extension_moves_the_deadline_and_the_expiry_on_every_node() {
    let cluster = cluster(5).await;
    let (redlock, _) = observed_handle(&cluster);
    let guard = held_by_all(&cluster, &redlock, "invoice:42").await;
    let first = guard.valid_until().unwrap();
    guard.extend().await.unwrap();
    let second = guard.valid_until().unwrap();
    assert!(second > first);
    guard.extend_for(10 * MINUTE).await.unwrap();
    assert!(guard.valid_until().unwrap() > second && guard.valid_for() > 5 * MINUTE);
    settle(&cluster, &redlock, 0).await;
    let left = pttls(&cluster, "invoice:42").await;
    assert!(left.iter().all(|left| *left > 300_000), "{left:?}");
    assert!(guard.release().await.unwrap().deleted() >= 3);
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn extending_with_a_shorter_ttl_does_not_shorten_the_lock() {
    let cluster = cluster(5).await;
    let (redlock, _) = observed_handle(&cluster);
    let guard = held_by_all(&cluster, &redlock, "invoice:42").await;
    let until = guard.valid_until();
    guard.extend_for(TTL / 2).await.unwrap();
    assert!(guard.valid_until() >= until);
    settle(&cluster, &redlock, 0).await;
    let left = pttls(&cluster, "invoice:42").await;
    assert!(left.iter().all(|left| *left > 30_000), "{left:?}");
    assert!(guard.is_valid());
}

#[tokio::test]
async fn an_extension_does_not_shorten_the_expiry_set_by_a_canceled_extension() {
    let cluster = cluster(5).await;
    let (redlock, _) = observed_handle(&cluster);
    let guard = held_by_all(&cluster, &redlock, "invoice:42").await;
    let canceled = guard.extend_for(10 * MINUTE).now_or_never();
    assert!(canceled.is_none(), "the first poll should not complete");
    assert!(guard.valid_for() <= MINUTE, "a canceled extension should not move the deadline");
    guard.extend().await.unwrap();
    assert!(guard.valid_for() <= MINUTE);
    settle(&cluster, &redlock, 0).await;
    let left = pttls(&cluster, "invoice:42").await;
    assert!(left.iter().all(|left| *left > 300_000), "{left:?}");
    drop(guard);
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn g6_a_lock_whose_keys_are_all_gone_is_permanently_lost() {
    let cluster = cluster(5).await;
    let (redlock, _) = observed_handle(&cluster);
    let guard = held_by_all(&cluster, &redlock, "invoice:42").await;
    delete(&cluster, 0b1_1111, "invoice:42").await;
    assert!(is_lost(&guard.extend().await, LostReason::MajorityGone));
    assert!(!guard.is_valid() && guard.valid_for().is_zero() && guard.valid_until().is_none());
    assert_eq!(guard.lost().await, LostReason::MajorityGone);
    assert!(is_lost(&guard.extend().await, LostReason::MajorityGone));
    assert!(is_lost(&guard.extend_for(10 * MINUTE).await, LostReason::MajorityGone));
    assert!(is_lost(&guard.run(async {}).await, LostReason::MajorityGone));
    settle(&cluster, &redlock, 0).await;
    assert_eq!(owners(&cluster, "invoice:42", 0).await, "-----");
}

#[tokio::test]
async fn g6_a_lock_whose_keys_are_gone_on_a_majority_is_not_restored() {
    let cluster = cluster(5).await;
    for gone in gray_code(5).filter(|set| set.count_ones() == 3) {
        let (key, redlock) = (format!("gone:{gone:05b}"), observed_handle(&cluster).0);
        let guard = held_by_all(&cluster, &redlock, &key).await;
        delete(&cluster, gone, &key).await;
        assert!(is_lost(&guard.extend().await, LostReason::MajorityGone), "{key}");
        settle(&cluster, &redlock, 0).await;
        assert_eq!(owners(&cluster, &key, 0).await, pattern(5, gone, '-', 'o'), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn g5_the_renewal_task_reports_a_lost_majority_before_the_validity_ends() {
    let (nodes, _net, builder) = pipes(5);
    let (redlock, events) = connected(builder, 5).await;
    let guard = redlock.lock("invoice:42").await.unwrap();
    sleep(MS).await;
    // There is no await between the deletions, so no repair can undo one of them.
    for node in &nodes[..3] {
        assert_eq!(node.run(&["DEL", "invoice:42"]).int(), Some(1));
    }
    let lost = timeout(guard.valid_for() - MS, guard.lost()).await;
    assert_eq!(lost, Ok(LostReason::MajorityGone));
    sleep(10 * MS).await;
    let keys = nodes.iter().filter_map(|node| node.run(&["EXISTS", "invoice:42"]).int());
    assert_eq!(keys.collect::<Vec<_>>(), [0, 0, 0, 1, 1], "no node should be repaired");
    let repaired = events.count(|event| matches!(event, Event::Repaired { .. }));
    assert_eq!(repaired, 0);
    let names_nodes = |event: &Event| matches!(event, Event::ExtendFailed { failures, .. } if failures.len() == 3);
    assert_eq!(events.count(names_nodes), 1);
    drop(guard);
}

#[tokio::test]
async fn g6_no_node_is_repaired_until_a_majority_confirms_the_lock() {
    let cluster = cluster(5).await;
    let (redlock, events) = observed_handle(&cluster);
    let guard = held_by_all(&cluster, &redlock, "invoice:42").await;
    let until = guard.valid_until();
    cluster.node(4).crash().await.unwrap();
    events.until_only_down(&cluster, 0b1_0000).await;
    delete(&cluster, 0b0_0011, "invoice:42").await;
    // Two nodes have the key, two have lost it, and one is unreachable.
    let extended = guard.extend().await;
    assert!(matches!(extended, Err(Error::NoQuorum { .. })), "{extended:?}");
    assert!(guard.is_valid(), "a failed extension should not invalidate the guard");
    assert_eq!(guard.valid_until(), until);
    assert_eq!(owners(&cluster, "invoice:42", 0b1_0000).await, "--oo!");
    cluster.node(4).restart().await.unwrap();
    events.until_only_down(&cluster, 0).await;
    assert!(is_lost(&guard.extend().await, LostReason::MajorityGone));
    settle(&cluster, &redlock, 0).await;
    assert_eq!(owners(&cluster, "invoice:42", 0).await, "--oo-");
}

#[tokio::test(start_paused = true)]
async fn g5_a_lost_majority_is_reported_even_while_another_node_is_down() {
    let (nodes, net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    let guard = redlock.lock("invoice:42").without_auto_renew().await.unwrap();
    nodes[4].crash();
    sleep(LATENCY).await;
    nodes[..3].iter().for_each(|node| drop(node.run(&["DEL", "invoice:42"])));
    // Three nodes have lost the key, so no majority holds the lock, whatever the unreachable node
    // has. Delay the third of those replies. The first two and the unreachable node already prove
    // that the extension has failed, but not yet that the lock is lost.
    net.relay("node-2").slow(LATENCY);
    assert!(is_lost(&guard.extend().await, LostReason::MajorityGone));
}

#[tokio::test(start_paused = true)]
async fn g6_a_repair_in_flight_does_not_touch_a_key_that_another_client_has_since_set() {
    let (nodes, net, builder) = pipes(5);
    let (redlock, key) = (builder.build().unwrap(), "invoice:42");
    let guard = redlock.lock(key).without_auto_renew().await.unwrap();
    sleep(LATENCY).await;
    let (far, before) = (&nodes[0], nodes[0].commands());
    far.run(&["DEL", key]);
    net.relay("node-0").slow(LATENCY);
    // Make sure that node 0 reports the missing key before a quorum has replied.
    ["node-3", "node-4"].iter().for_each(|node| net.relay(node).slow(2 * LATENCY));
    guard.extend().await.unwrap();
    // The repair is in flight at this point.
    sleep(LATENCY / 2).await;
    far.run(&["SET", key, SOMEBODY, "PX", "60000"]);
    sleep(5 * LATENCY).await;
    assert!(
        far.commands() - before >= 2,
        "the node should receive the extension and the repair: {:?}",
        far.log()
    );
    assert_eq!(far.run(&["GET", key]).text(), Some(SOMEBODY));
    assert!(far.run(&["PTTL", key]).int() > Some(50_000));
    assert!(guard.is_valid());
}

#[tokio::test]
async fn every_minority_that_has_lost_the_keys_is_repaired_by_the_next_extension() {
    let cluster = cluster(5).await;
    let (redlock, events) = observed_handle(&cluster);
    let guard = held_by_all(&cluster, &redlock, "invoice:42").await;
    let lock_value = cluster.node(0).get("invoice:42").await.unwrap();
    let mut repairs = 0;
    for gone in minorities() {
        delete(&cluster, gone, "invoice:42").await;
        guard.extend().await.unwrap();
        repairs += gone.count_ones() as usize;
        let repaired = async || owners(&cluster, "invoice:42", 0).await == "ooooo";
        eventually("the key is repaired", repaired).await;
        for node in cluster.nodes() {
            assert_eq!(
                node.get("invoice:42").await.unwrap(),
                lock_value,
                "the repair should use the same lock value"
            );
        }
    }
    assert!(guard.release().await.unwrap().deleted() >= 3);
    assert_no_residue(&redlock, &cluster).await;
    assert_eq!(events.count(|event| matches!(event, Event::Repaired { .. })), repairs);
}

#[tokio::test]
async fn g6_another_holders_key_on_a_minority_is_never_touched() {
    let cluster = cluster(5).await;
    let (redlock, _) = observed_handle(&cluster);
    for taken in minorities() {
        let key = format!("taken:{taken:05b}");
        let guard = held_by_all(&cluster, &redlock, &key).await;
        occupy(&cluster, taken, &key).await;
        // Extend twice, in case the first extension schedules a repair that the second performs.
        guard.extend_for(5 * MINUTE).await.unwrap();
        guard.extend_for(5 * MINUTE).await.unwrap();
        assert_eq!(owners(&cluster, &key, 0).await, pattern(5, taken, 's', 'o'));
        drop(guard);
    }
    settle(&cluster, &redlock, 0).await;
    for taken in minorities() {
        let key = format!("taken:{taken:05b}");
        assert_eq!(owners(&cluster, &key, 0).await, pattern(5, taken, 's', '-'));
        for (index, left) in pttls(&cluster, &key).await.into_iter().enumerate() {
            assert!(
                !has(taken, index) || left <= 60_000,
                "the other client's key was extended to {left} ms"
            );
        }
    }
}

#[tokio::test]
async fn g6_a_restarted_majority_does_not_bring_a_lock_back() {
    let (cluster, events) = (cluster(5).await, Events::default());
    // Disable quarantine, so that the restarted nodes take part in locks immediately.
    let redlock = patient(&cluster).without_quarantine().observer(events.clone()).build().unwrap();
    let guard = held_by_all(&cluster, &redlock, "invoice:42").await;
    let until = guard.valid_until();
    for index in 0..3 {
        cluster.node(index).crash().await.unwrap();
    }
    events.until_only_down(&cluster, 0b0_0111).await;
    let extended = guard.extend().await;
    assert!(matches!(extended, Err(Error::NoQuorum { needed: 3, total: 5, .. })), "{extended:?}");
    assert_eq!(
        (guard.is_valid(), guard.valid_until()),
        (true, until),
        "the guard should be unchanged"
    );
    for index in 0..3 {
        cluster.node(index).restart().await.unwrap();
    }
    events.until_only_down(&cluster, 0).await;
    assert!(is_lost(&guard.extend().await, LostReason::MajorityGone));
    settle(&cluster, &redlock, 0).await;
    assert_eq!(owners(&cluster, "invoice:42", 0).await, "---oo");
}

fn holders(nodes: &[EmbeddedNode]) -> usize {
    nodes.iter().filter(|node| node.keys().iter().any(|key| key == "r")).count()
}

/// Acquires a one-minute lock on five nodes, after giving the key to another client for `for_ms`
/// milliseconds on the nodes in `denied`.
async fn lock_denied_by(denied: &[usize], for_ms: &str) -> (Vec<EmbeddedNode>, Events, Guard) {
    let (nodes, _net, builder) = pipes(5);
    let events = Events::default();
    let redlock = builder.max_ttl(MINUTE).ttl(MINUTE).without_quarantine();
    let redlock = redlock.observer(events.clone()).build().expect("the settings should be valid");
    redlock.connect().await.expect("all nodes should be healthy");
    for index in denied {
        drop(nodes[*index].run(&["SET", "r", "the one before", "PX", for_ms]));
    }
    let guard = redlock.lock("r").await.expect("a quorum should grant the lock");
    (nodes, events, guard)
}

/// The first regular renewal is not due for about 20 seconds, so it cannot explain the repair.
#[tokio::test(start_paused = true)]
async fn a_lock_denied_by_a_minority_soon_spreads_to_all_nodes_and_survives_the_loss_of_two() {
    for denied in [[0, 1], [3, 4], [1, 3]] {
        let (nodes, _, guard) = lock_denied_by(&denied, "20").await;
        assert_eq!(
            holders(&nodes),
            5,
            "every node should have a key, from this client or the other"
        );
        sleep(100 * MS).await;
        let value = |node: &EmbeddedNode| format!("{:?}", node.run(&["GET", "r"]));
        assert!(nodes.iter().all(|node| value(node) == value(&nodes[2])), "{denied:?}");
        for node in nodes.iter().filter(|node| node.name() != nodes[2].name()).take(2) {
            node.wipe();
        }
        let lost = timeout(2 * MINUTE, guard.lost()).await;
        assert!(
            lost.is_err(),
            "{denied:?}: the lock was lost although three nodes never failed: {lost:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_all_nodes_grant_sends_no_commands_until_its_first_renewal() {
    let (nodes, events, _guard) = lock_denied_by(&[], "0").await;
    sleep(MS).await;
    let before = commands(&nodes);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(commands(&nodes), before);
    assert_eq!(events.count(|event| matches!(event, Event::Extended { .. })), 0);
}

#[tokio::test(start_paused = true)]
async fn repairs_back_off_on_nodes_where_another_client_keeps_its_key() {
    let (nodes, events, guard) = lock_denied_by(&[0, 1], "3600000").await;
    let begun = Instant::now();
    sleep(Duration::from_secs(15)).await;
    let renewals = events.count(|event| matches!(event, Event::Extended { .. }));
    assert!((8..=13).contains(&renewals), "{renewals} renewals in {:?}", begun.elapsed());
    nodes[2].wipe();
    assert_eq!(guard.lost().await, LostReason::MajorityGone);
}
