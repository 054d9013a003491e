//! Giving locks back, one or many at once: what each node made of it, what is left alone, and that
//! nothing stays.

use crate::acquire::command_counts::{count, native, runs};
use crate::support::{
    BOUND, Events, SOMEBODY, TTL, assert_no_residue, cluster, cluster_in_plain, delete, eventually,
    gray_code, has, node_name, occupy, of_user, owners, patient, pattern, pipes, proxied, set_user,
};
use futures::FutureExt;
use futures::future::join_all;
use quorlock::{Error, Guard, LostReason, NodeErrorKind, NodeRelease, Redlock, ReleaseReport};
use quorlock_testkit::embedded::EmbeddedNode;
use quorlock_testkit::{Backend, Cluster};
use std::future::IntoFuture;

#[tokio::test]
async fn g8_the_report_names_every_node_and_what_it_did() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    let guard = redlock.lock("invoice:42").await.unwrap();
    eventually("all hold it", async || owners(&cluster, "invoice:42", 0).await == "ooooo").await;
    let report = guard.release().await.unwrap();
    let names: Vec<_> = report.nodes().map(|(name, _)| name.to_owned()).collect();
    assert_eq!(names, (0..5).map(|index| node_name(&cluster, index)).collect::<Vec<_>>());
    // It returns when a quorum has answered: the rest is on its way.
    assert!(report.deleted() >= 3, "{report}");
    let rest = report.nodes().filter(|(_, release)| matches!(release, NodeRelease::Pending));
    assert_eq!(rest.count() + report.deleted(), 5, "{report}");
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn g6_a_release_touches_no_key_of_another_on_any_set_of_nodes() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    for taken in gray_code(5) {
        let key = format!("taken:{taken:05b}");
        let guard = redlock.lock(&key).without_auto_renew().await.unwrap();
        eventually("all hold it", async || owners(&cluster, &key, 0).await == "ooooo").await;
        occupy(&cluster, taken, &key).await;
        let report = guard.release().await.unwrap();
        let mut answers = 0;
        for (index, (_, release)) in report.nodes().enumerate() {
            match release {
                NodeRelease::Deleted => assert!(!has(taken, index), "{key}: {report}"),
                NodeRelease::HeldByAnother => assert!(has(taken, index), "{key}: {report}"),
                NodeRelease::Pending => continue,
                _ => panic!("{key}: {report}"),
            }
            answers += 1;
        }
        assert!(answers >= 3, "{key}: {report}");
    }
    redlock.close(BOUND).await.unwrap();
    for taken in gray_code(5) {
        let key = format!("taken:{taken:05b}");
        assert_eq!(owners(&cluster, &key, 0).await, pattern(5, taken, 's', '-'), "{SOMEBODY}'s");
    }
}

#[tokio::test]
async fn g8_keys_that_were_gone_already_are_told_from_deleted_ones() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    let guard = redlock.lock("invoice:42").without_auto_renew().await.unwrap();
    eventually("all hold it", async || owners(&cluster, "invoice:42", 0).await == "ooooo").await;
    delete(&cluster, 0b1_1111, "invoice:42").await;
    let report = guard.release().await.unwrap();
    assert_eq!(report.deleted(), 0, "{report}");
    let gone = report.nodes().filter(|(_, release)| matches!(release, NodeRelease::AlreadyGone));
    assert!(gone.count() >= 3, "{report}");
}

#[tokio::test]
async fn g4_the_release_of_an_expired_lock_says_so_and_deletes_its_keys() {
    let cluster = cluster(5).await;
    // Nine tenths are taken off for drift: the lock is over long before its keys are.
    let redlock = patient(&cluster).ttl(5 * TTL).drift_factor(0.9).build().unwrap();
    let guard = redlock.lock("invoice:42").without_auto_renew().await.unwrap();
    eventually("all hold it", async || owners(&cluster, "invoice:42", 0).await == "ooooo").await;
    assert_eq!(guard.lost().await, LostReason::Expired);
    assert_eq!(owners(&cluster, "invoice:42", 0).await, "ooooo");
    let released = guard.release().await;
    let Err(Error::Lost { reason: LostReason::Expired, resources, .. }) = released else {
        panic!("{released:?}");
    };
    assert_eq!(resources.names().collect::<Vec<_>>(), ["invoice:42"]);
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn g4_the_release_of_a_lost_lock_says_so_and_deletes_what_is_left() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    let guard = redlock.lock("invoice:42").without_auto_renew().await.unwrap();
    eventually("all hold it", async || owners(&cluster, "invoice:42", 0).await == "ooooo").await;
    delete(&cluster, 0b0_0111, "invoice:42").await;
    assert!(guard.extend().await.is_err());
    assert_eq!(owners(&cluster, "invoice:42", 0).await, "---oo");
    let released = guard.release().await;
    let lost = matches!(released, Err(Error::Lost { reason: LostReason::MajorityGone, .. }));
    assert!(lost, "{released:?}");
    assert_no_residue(&redlock, &cluster).await;
}

/// Locks, loses the nodes of `dead`, and returns what the release says.
async fn release_without(dead: usize, reached: &str) -> ReleaseReport {
    let (cluster, events) = (cluster(5).await, Events::default());
    let redlock =
        patient(&cluster).observer(events.clone()).build().expect("the settings are good");
    let guard = redlock.lock("invoice:42").without_auto_renew().await.expect("it is free");
    eventually("all hold it", async || owners(&cluster, "invoice:42", 0).await == "ooooo").await;
    for index in (0..5).filter(|index| has(dead, *index)) {
        cluster.node(index).crash().await.expect("it can be killed");
    }
    events.until_only_gone(&cluster, dead).await;
    let released = tokio::time::timeout(BOUND, guard.release()).await.expect("it is bounded");
    eventually(reached, async || owners(&cluster, "invoice:42", dead).await == reached).await;
    for index in (0..5).filter(|index| has(dead, *index)) {
        cluster.node(index).restart().await.expect("it can be started");
    }
    assert_no_residue(&redlock, &cluster).await;
    released.expect("it was valid")
}

/// Which nodes were not known to be down.
fn reached(report: &ReleaseReport) -> Vec<bool> {
    let is_down = |release: &NodeRelease| match release {
        NodeRelease::Unreachable(error) => error.kind() == NodeErrorKind::Down,
        _ => false,
    };
    report.nodes().map(|(_, release)| !is_down(release)).collect()
}

#[tokio::test]
async fn g8_a_release_with_a_dead_minority_names_what_it_could_not_reach() {
    let report = release_without(0b0_0101, "!-!--").await;
    assert!(report.is_confirmed(), "{report}");
    assert_eq!(reached(&report), [false, true, false, true, true], "{report}");
    assert_eq!(report.deleted(), 3, "{report}");
}

#[tokio::test]
async fn g7_a_release_with_a_dead_majority_ends_and_says_that_it_is_not_confirmed() {
    let report = release_without(0b0_0111, "!!!--").await;
    assert!(!report.is_confirmed(), "{report}");
    assert_eq!(reached(&report)[..3], [false; 3], "{report}");
}

#[tokio::test]
async fn g4_a_release_dropped_after_one_poll_or_before_it_leaves_no_key() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    for polls in [0, 1] {
        for _ in 0..10 {
            let guard = redlock.lock("invoice:42").await.unwrap();
            let mut releasing = Box::pin(guard.release());
            if polls == 1 {
                assert!(releasing.as_mut().now_or_never().is_none(), "no node answers at once");
            }
            drop(releasing);
            let free = redlock.try_lock("invoice:42").await.unwrap();
            drop(free.expect("the release is in front of the next acquire"));
        }
    }
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn g4_a_dropped_guard_is_free_for_the_next_try_of_the_same_task() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    for round in 0..100 {
        let guard = redlock.try_lock(["a", "b"]).await.unwrap();
        drop(guard.unwrap_or_else(|| panic!("round {round}: the last one is still there")));
    }
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn g4_closing_waits_until_the_releases_of_dropped_guards_are_confirmed() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    let clone = redlock.clone();
    let locks = (0..50).map(|i| redlock.lock(format!("invoice:{i}")).into_future());
    let guards = futures::future::try_join_all(locks).await.unwrap();
    drop(guards);
    redlock.close(BOUND).await.unwrap();
    for node in cluster.nodes() {
        assert_eq!(node.keys().await.unwrap(), Vec::<String>::new(), "{}", node.name());
    }
    assert!(matches!(clone.lock("more").await, Err(Error::Closed)));
    assert!(matches!(clone.try_lock("more").await, Err(Error::Closed)));
}

#[tokio::test]
async fn g8_closing_names_the_node_that_has_not_confirmed_and_leaves_held_guards_alone() {
    let cluster = proxied(5).await;
    let redlock = patient(&cluster).build().unwrap();
    let held = redlock.lock("held").ttl(TTL).await.unwrap();
    let dropped = redlock.lock("dropped").await.unwrap();
    eventually("all hold it", async || owners(&cluster, "dropped", 0).await == "ooooo").await;
    cluster.proxy(3).hold();
    drop(dropped);
    let named = async || match redlock.close(TTL / 20).await {
        Err(Error::Undrained { nodes, .. }) => nodes == [node_name(&cluster, 3)],
        closed => panic!("the node has not confirmed: {closed:?}"),
    };
    eventually("it is named, and it alone", named).await;
    cluster.proxy(3).release();
    redlock.close(BOUND).await.unwrap();
    assert_eq!(owners(&cluster, "dropped", 0).await, "-----");
    let deadline = held.valid_until().unwrap();
    let extended = async || held.valid_until().is_some_and(|until| until > deadline);
    eventually("what is held is kept", extended).await;
    held.release().await.unwrap();
    assert_no_residue(&redlock, &cluster).await;
}

const LOCKS: usize = 16;

/// Locks `lock-0` and so on; returns when every node holds all of them.
async fn hold(redlock: &Redlock, nodes: &[EmbeddedNode]) -> Vec<Guard> {
    let names = (0..LOCKS).map(|number| format!("lock-{number}"));
    let guards =
        join_all(names.map(|name| redlock.lock(name).without_auto_renew().into_future())).await;
    eventually("all hold all", async || nodes.iter().all(|node| node.keys().len() == LOCKS)).await;
    guards.into_iter().map(|guard| guard.expect("all is well")).collect()
}

async fn release(guards: Vec<Guard>) -> Vec<ReleaseReport> {
    let reports = join_all(guards.into_iter().map(Guard::release)).await;
    reports.into_iter().map(|report| report.expect("a quorum answers")).collect()
}

/// How often each node has got `word` since its log was so long.
fn taken(nodes: &[EmbeddedNode], before: &[usize], word: &str) -> Vec<usize> {
    let logs = nodes.iter().map(EmbeddedNode::log).zip(before);
    logs.map(|(log, before)| count(&log[*before..], word) as usize).collect()
}

fn lengths(nodes: &[EmbeddedNode]) -> Vec<usize> {
    nodes.iter().map(|node| node.log().len()).collect()
}

#[tokio::test(start_paused = true)]
async fn locks_that_are_given_back_at_once_cost_one_command_a_node() {
    let (nodes, _net, builder) = pipes(5);
    let redlock = builder.without_quarantine().build().unwrap();
    for is_dropped in [false, true] {
        let guards = hold(&redlock, &nodes).await;
        let before = lengths(&nodes);
        if is_dropped {
            drop(guards);
        } else {
            for report in release(guards).await {
                assert!(said(&report, |it| matches!(it, NodeRelease::Deleted)) >= 3, "{report}");
            }
        }
        eventually("all are free", async || nodes.iter().all(|node| node.keys().is_empty())).await;
        assert_eq!(taken(&nodes, &before, "EVALSHA"), [1; 5], "dropped: {is_dropped}");
    }
    redlock.close(BOUND).await.expect("every release is confirmed");
}

/// A loop that gives back and takes again must not stand in its own way.
#[tokio::test(start_paused = true)]
async fn a_lock_that_is_taken_again_in_the_same_turn_is_behind_its_release() {
    let (nodes, _net, builder) = pipes(5);
    let redlock = builder.without_quarantine().build().unwrap();
    let guards = hold(&redlock, &nodes).await;
    let before = lengths(&nodes);
    // Both are asked before anything is sent: nothing else runs between the two.
    let again = redlock.try_lock("lock-3").without_auto_renew().into_future();
    let (released, again) = tokio::join!(release(guards), again);
    assert_eq!(released.len(), LOCKS);
    let again = again.expect("all nodes answer").expect("nobody holds it");
    drop(again);
    eventually("all are free", async || nodes.iter().all(|node| node.keys().is_empty())).await;
    assert_eq!(taken(&nodes, &before, "SET"), [1; 5]);
    redlock.close(BOUND).await.expect("every release is confirmed");
}

/// How many nodes said what.
fn said(report: &ReleaseReport, what: impl Fn(&NodeRelease) -> bool) -> usize {
    report.nodes().filter(|(_, answer)| what(answer)).count()
}

/// How many keys are on each node.
async fn held(cluster: &Cluster) -> Vec<usize> {
    let keys = join_all(cluster.nodes().iter().map(|node| node.keys())).await;
    keys.into_iter().map(|keys| keys.expect("the node answers").len()).collect()
}

/// The same as [`hold`], on nodes of whichever kind.
async fn hold_all<const N: usize>(
    cluster: &Cluster,
    redlock: &Redlock,
    names: [&str; N],
) -> Vec<Guard> {
    let guards =
        join_all(names.map(|name| redlock.lock(name).without_auto_renew().into_future())).await;
    eventually("all hold all", async || held(cluster).await == [N; 5]).await;
    guards.into_iter().map(|guard| guard.expect("all is well")).collect()
}

#[tokio::test]
async fn of_locks_that_are_given_back_at_once_each_is_told_what_has_become_of_it() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).without_quarantine().build().unwrap();
    let names = ["gone", "kept", "list", "taken"];
    let before = runs(&cluster, "evalsha").await;
    let guards = hold_all(&cluster, &redlock, names).await;
    for report in release(guards).await {
        assert!(said(&report, |it| matches!(it, NodeRelease::Deleted)) >= 3, "{report}");
    }
    eventually("all are free", async || held(&cluster).await == [0; 5]).await;
    if native(&cluster).await.is_none() {
        assert_eq!(runs(&cluster, "evalsha").await - before, 5, "one for each node");
    }
    let guards = hold_all(&cluster, &redlock, names).await;
    delete(&cluster, 0b1_1111, "gone").await;
    delete(&cluster, 0b1_1111, "list").await;
    for node in cluster.nodes() {
        node.command(&["LPUSH", "list", "x"]).await.unwrap();
    }
    occupy(&cluster, 0b1_1111, "taken").await;
    let reports = release(guards).await;
    let [gone, kept, list, taken] = &reports[..] else { panic!("{reports:?}") };
    assert!(said(gone, |it| matches!(it, NodeRelease::AlreadyGone)) >= 3, "{gone}");
    assert!(said(kept, |it| matches!(it, NodeRelease::Deleted)) >= 3, "{kept}");
    for foreign in [list, taken] {
        assert!(said(foreign, |it| matches!(it, NodeRelease::HeldByAnother)) >= 3, "{foreign}");
    }
    redlock.close(BOUND).await.expect("every release is confirmed");
    for node in cluster.nodes() {
        let mut keys = node.keys().await.unwrap();
        keys.sort();
        assert_eq!(keys, ["list", "taken"], "what is somebody else's stays");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_not_the_script_is_asked_for_each_alone_from_then_on() {
    let (nodes, _net, builder) = pipes(5);
    let redlock = builder.without_quarantine().build().unwrap();
    // Together (fails), each by its hash (fails), each by its text; then each by its hash.
    for expected in [(1 + LOCKS, LOCKS), (LOCKS, 0)] {
        let guards = hold(&redlock, &nodes).await;
        if expected.1 > 0 {
            nodes.iter().for_each(|node| drop(node.run(&["SCRIPT", "FLUSH"])));
        }
        let before = lengths(&nodes);
        drop(guards);
        eventually("all are free", async || nodes.iter().all(|node| node.keys().is_empty())).await;
        let by = |word| taken(&nodes, &before, word);
        assert_eq!((by("EVALSHA"), by("EVAL")), ([expected.0; 5].into(), [expected.1; 5].into()));
    }
    redlock.close(BOUND).await.expect("every release is confirmed");
}

/// Where one of several keys is not allowed, a server refuses the whole command.
#[tokio::test]
async fn a_lock_that_a_node_refuses_does_not_stand_in_the_way_of_the_others() {
    let cluster = cluster_in_plain(5).await;
    if cluster.backend() == Backend::Embedded {
        return eprintln!("skipped: embedded nodes know no users, see the test before");
    }
    let allow = async |keys| set_user(&cluster, "some", &["resetkeys", keys, "+@all"]).await;
    allow("~*").await;
    let redlock = of_user(&cluster, "some");
    let names = ["a-1", "a-2", "a-3", "b"];
    let mut guards = hold_all(&cluster, &redlock, names).await;
    allow("~a-*").await;
    let b = guards.pop().expect("there are four");
    let (refused, released) = tokio::join!(b.release(), release(guards));
    let refused = refused.expect("it was held");
    assert!(!refused.is_confirmed(), "nobody may touch it: {refused}");
    for report in released {
        assert!(said(&report, |it| matches!(it, NodeRelease::Deleted)) >= 3, "{report}");
    }
    allow("~*").await;
    assert_no_residue(&redlock, &cluster).await;
}
