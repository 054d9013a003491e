//! The names of a lock: several are locked all or none on each node, and each reaches the nodes
//! byte for byte.

use crate::support::{
    BOUND, assert_no_residue, cluster, delete, eventually, occupy, owners, patient,
};
use crate::waiting::notifications::handle;
use futures::future::join_all;
use quorlock::{Error, Lease, Resources};
use quorlock_testkit::Cluster;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

#[tokio::test]
async fn a_set_of_resources_is_sorted_and_each_is_a_key_of_its_own() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    let guard = redlock.lock(["b", "a", "b"]).await.unwrap();
    assert_eq!(guard.resources().names().collect::<Vec<_>>(), ["a", "b"]);
    for node in cluster.nodes() {
        eventually("both keys are there", async || node.keys().await.unwrap() == ["a", "b"]).await;
    }
    let tokens = [cluster.node(0).get("a").await.unwrap(), cluster.node(4).get("b").await.unwrap()];
    assert_eq!(tokens[0], tokens[1], "one token for all");
    guard.extend().await.unwrap();
    let report = guard.release().await.unwrap();
    assert!(report.deleted() >= 3, "{report}");
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn g1_sets_that_overlap_exclude_each_other_and_others_do_not() {
    let cluster = cluster(5).await;
    let [first, second] = [(); 2].map(|()| patient(&cluster).build().unwrap());
    let guard = first.lock(["a", "b"]).await.unwrap();
    assert!(second.try_lock(["b", "c"]).await.unwrap().is_none());
    assert!(second.try_lock("a").await.unwrap().is_none());
    let c = second.try_lock("c").await.unwrap().expect("a denied set takes nothing");
    assert!(first.try_lock(["c", "d"]).await.unwrap().is_none());
    let d = second.try_lock(["d", "e"]).await.unwrap().expect("nobody has these");
    guard.release().await.unwrap();
    drop(c);
    assert!(second.try_lock(["a", "b", "c"]).await.unwrap().is_some());
    drop(d);
    first.close(BOUND).await.unwrap();
    assert_no_residue(&second, &cluster).await;
}

#[tokio::test]
async fn g6_on_each_node_a_set_is_taken_whole_or_not_at_all() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    occupy(&cluster, 0b0_0011, "b").await;
    let guard = redlock.lock(["a", "b", "c"]).await.unwrap();
    for (key, expected) in [("a", "--ooo"), ("b", "ssooo"), ("c", "--ooo")] {
        eventually(expected, async || owners(&cluster, key, 0).await == expected).await;
    }
    guard.extend().await.unwrap();
    guard.release().await.unwrap();
    // One more, and no set with `b` can be had.
    occupy(&cluster, 0b1_0000, "b").await;
    assert!(redlock.try_lock(["a", "b", "c"]).await.unwrap().is_none());
    redlock.close(BOUND).await.unwrap();
    for (key, expected) in [("a", "-----"), ("b", "ss--s"), ("c", "-----")] {
        assert_eq!(owners(&cluster, key, 0).await, expected, "{key}");
    }
}

#[tokio::test]
async fn g6_a_node_that_lost_one_key_of_a_set_is_given_that_one_again() {
    let cluster = cluster(5).await;
    let redlock = patient(&cluster).build().unwrap();
    let guard = redlock.lock(["a", "b"]).without_auto_renew().await.unwrap();
    eventually("all hold it", async || owners(&cluster, "b", 0).await == "ooooo").await;
    delete(&cluster, 0b0_0011, "b").await;
    guard.extend().await.unwrap();
    eventually("it is repaired", async || owners(&cluster, "b", 0).await == "ooooo").await;
    assert_eq!(owners(&cluster, "a", 0).await, "ooooo");
    guard.release().await.unwrap();
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn g1_philosophers_with_overlapping_pairs_all_eat_and_never_share_a_fork() {
    let cluster = cluster(5).await;
    let forks: [AtomicU32; 4] = Default::default();
    let dine = async |seat: usize| {
        let redlock = patient(&cluster).build().expect("the settings are good");
        let pair = [seat, (seat + 1) % forks.len()];
        for _ in 0..5 {
            let names = pair.map(|fork| format!("fork:{fork}"));
            let eating: Result<_, Error> = redlock.lock(names).wait_for(BOUND).await;
            let guard = eating.expect("everybody gets to eat");
            for fork in pair {
                assert_eq!(forks[fork].fetch_add(1, Ordering::Relaxed), 0, "fork {fork} is taken");
            }
            tokio::task::yield_now().await;
            for fork in pair {
                forks[fork].fetch_sub(1, Ordering::Relaxed);
            }
            guard.release().await.expect("all nodes are there");
        }
    };
    join_all((0..forks.len()).map(dine)).await;
}

const NAME: &[u8] = b"\xff\0 a";
/// The same bytes in Lua.
const IN_LUA: &str = r"'\255\0 a'";

fn name() -> Resources {
    Resources::from_bytes([NAME])
}

/// Calls a command with the key on each node, and counts those that reply with a number above zero.
async fn count(cluster: &Cluster, command: &str) -> usize {
    let script = command.replace("KEY", IN_LUA);
    let mut count = 0;
    for node in cluster.nodes() {
        let reply = node.command(&["EVAL", &script, "0"]).await.expect("the node answers");
        count += usize::from(matches!(reply, redis::Value::Int(1..)));
    }
    count
}

const EXISTS: &str = "return redis.call('EXISTS', KEY)";

#[tokio::test]
async fn the_key_on_the_nodes_is_the_name_byte_for_byte() {
    let cluster = cluster(3).await;
    let redlock = patient(&cluster).build().unwrap();
    let guard = redlock.lock(name()).await.unwrap();
    eventually("all hold it", async || count(&cluster, EXISTS).await == 3).await;
    guard.extend().await.unwrap();
    let found = redlock.holders(name()).await.unwrap();
    assert_eq!(
        (found.by_quorum[0].resource.as_str(), found.by_quorum[0].nodes),
        (r"\xff\x00 a", 3)
    );
    // What looks the same to people is another lock.
    drop(redlock.try_lock(r"\xff\x00 a").await.unwrap().expect("it is free"));
    guard.release().await.unwrap();
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn a_key_that_another_program_has_set_excludes_the_lock_of_its_bytes() {
    let cluster = cluster(3).await;
    let redlock = patient(&cluster).build().unwrap();
    count(&cluster, "return redis.call('SET', KEY, 'theirs', 'PX', 60000)").await;
    assert!(redlock.try_lock(name()).await.unwrap().is_none());
    count(&cluster, "return redis.call('DEL', KEY)").await;
    drop(redlock.try_lock(name()).await.unwrap().expect("it is free"));
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test]
async fn several_names_a_prefix_and_a_fence_keep_the_bytes() {
    let cluster = cluster(3).await;
    let redlock = patient(&cluster).prefix("p:").without_quarantine().build().unwrap();
    let both = || Resources::from_bytes([NAME, b"text"]);
    let first = redlock.lock(both()).fenced().await.unwrap();
    for key in ["'p:' .. KEY", "'quorlock:fence:p:' .. KEY", "'p:text'"] {
        let exists = EXISTS.replace("KEY", key);
        eventually(key, async || count(&cluster, &exists).await == 3).await;
    }
    assert!(redlock.try_lock("text").await.unwrap().is_none());
    let token = first.fencing_token();
    first.release().await.unwrap();
    let second = redlock.lock(both()).fenced().await.unwrap();
    assert!(second.fencing_token() > token);
    second.release().await.unwrap();
    redlock.close(BOUND).await.unwrap();
}

#[tokio::test]
async fn a_lease_keeps_the_bytes() {
    let cluster = cluster(3).await;
    let redlock = patient(&cluster).build().unwrap();
    let lease = redlock.lock(name()).await.unwrap().into_lease().unwrap();
    let written = serde_json::to_string(&lease).unwrap();
    let lease: Lease = serde_json::from_str(&written).unwrap();
    assert_eq!(lease.resources(), &name());
    redlock.resume_lease(&lease).await.unwrap().release().await.unwrap();
    assert_no_residue(&redlock, &cluster).await;
}

#[tokio::test(start_paused = true)]
async fn a_waiting_call_is_notified_of_the_release() {
    let (nodes, net, _) = crate::support::pipes(3);
    let guard = handle(&nodes, &net).lock(name()).await.unwrap();
    let other = handle(&nodes, &net);
    let waiting = tokio::spawn(async move {
        let guard = other.lock(name()).await;
        (tokio::time::Instant::now(), guard)
    });
    tokio::time::sleep(Duration::from_millis(10)).await;
    let released = tokio::time::Instant::now();
    guard.release().await.unwrap();
    let (acquired, _guard) = waiting.await.unwrap();
    assert_eq!(acquired, released);
}
