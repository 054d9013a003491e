//! Making new nodes vote at once: by several at the same time, and never where somebody may hold a
//! lock.

use futures::future::join_all;
use quorlock::{Error, NodeError, NodeErrorKind, Redlock};

use crate::support::{BOUND, MINUTE, new_nodes, on, pipes};
use crate::waiting::notifications::handle;

#[tokio::test]
async fn instances_that_start_at_once_on_new_nodes_can_all_make_them_vote() {
    let cluster = new_nodes(3).await;
    let instances: Vec<_> =
        (0..5).map(|_| on(cluster.urls()).ttl(MINUTE).build().unwrap()).collect();
    let outcomes = join_all(instances.iter().map(Redlock::bootstrap)).await;
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    instances[0].try_lock("a").await.unwrap().expect("it is free").release().await.unwrap();
}

#[tokio::test]
async fn g1_nodes_that_have_restarted_under_a_held_lock_are_not_made_to_vote() {
    let cluster = new_nodes(3).await;
    let connect = || on(cluster.urls()).ttl(MINUTE).time_limit(BOUND).build().unwrap();
    let holder = connect();
    holder.bootstrap().await.unwrap();
    let guard = holder.lock("a").without_auto_renew().await.unwrap();
    for node in cluster.nodes() {
        node.bounce().await.unwrap();
    }
    for (who, redlock) in [("another client", connect()), ("the holder", holder.clone())] {
        let refused = redlock.bootstrap().await;
        let Err(Error::NotNew { failures, .. }) = &refused else { panic!("{who}: {refused:?}") };
        let is_in_use = failures.iter().all(|node| node.kind() == NodeErrorKind::InUse);
        assert!(is_in_use && !failures.is_empty(), "{who}: {refused:?}");
        assert!(redlock.try_lock("a").await.is_err(), "{who} has a second lock");
    }
    assert!(guard.is_valid());
}

/// Nobody else is connected any more, and the nodes hold no lock; but they were nodes before.
/// Clients that look at them must not hide that.
#[tokio::test(start_paused = true)]
async fn g1_nodes_with_the_marker_of_another_process_are_not_new() {
    let (nodes, net, builder) = pipes(3);
    for node in &nodes {
        node.crash_intact();
        node.restart().expect("a node without a port needs none");
    }
    for redlock in [builder.build().unwrap(), handle(&nodes, &net), handle(&nodes, &net)] {
        let refused = redlock.bootstrap().await;
        let Err(Error::NotNew { failures, .. }) = &refused else { panic!("{refused:?}") };
        let is_told = |node: &NodeError| node.to_string().contains("it was a node before");
        assert!(failures.len() == 3 && failures.iter().all(is_told), "{refused:?}");
        redlock.close(BOUND).await.unwrap();
    }
}
