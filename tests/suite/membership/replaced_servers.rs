//! Machines are replaced by others under the names of the old ones, while locks are held and asked
//! for. A node that comes back as itself is `quarantine.rs`'s.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use quorlock::{Builder, Event, NodeStatus, Redlock};
use quorlock_testkit::Cluster;
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use tokio::task::JoinSet;

use crate::support::intermediaries::Forwarding;
use crate::support::{Events, MAX_TTL, MINUTE, cluster_in_plain, eventually, holders, on, pipes};

const NODES: usize = 5;
const TTL: Duration = Duration::from_secs(2);

/// Takes and gives back a lock for as long as it is told to; says how often, and asserts that
/// nobody else has it then.
async fn load(redlock: Redlock, inside: Arc<AtomicUsize>, goes_on: Arc<AtomicBool>) -> usize {
    let mut taken = 0;
    while goes_on.load(Ordering::SeqCst) {
        match redlock.try_lock("work").await {
            Ok(Some(guard)) => {
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "somebody is inside");
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
                taken += 1;
                drop(guard);
            }
            _ => tokio::time::sleep(Duration::from_millis(5)).await,
        }
        let held = redlock.try_lock("held").await;
        assert!(!matches!(held, Ok(Some(_))), "two holders");
    }
    taken
}

#[tokio::test]
async fn all_nodes_are_replaced_one_after_the_other_under_load_and_one_guard_is_kept() {
    let old = cluster_in_plain(NODES).await;
    let new = Cluster::builder(NODES).least_rights_in_plain().start().await.unwrap();
    let names = futures::future::join_all(
        old.nodes().iter().map(|node| Forwarding::from("127.0.0.1:0", node.addr())),
    )
    .await;
    let urls: Vec<_> = std::iter::zip(old.nodes(), &names)
        .map(|(node, name)| {
            node.client_url().replace(&node.addr().to_string(), &name.address.to_string())
        })
        .collect();
    let handle = |events: &Events| {
        let builder = on(urls.clone()).prefix("replaced/").ttl(TTL).max_ttl(TTL);
        builder.observer(events.clone()).build().unwrap()
    };
    let (events, theirs) = (Events::default(), Events::default());
    let redlock = handle(&events);
    redlock.bootstrap().await.unwrap();
    let guard = redlock.lock("held").await.unwrap();
    let (inside, goes_on) = (Arc::<AtomicUsize>::default(), Arc::new(AtomicBool::new(true)));
    let mut rivals = JoinSet::new();
    for _ in 0..2 {
        rivals.spawn(load(handle(&theirs), Arc::clone(&inside), Arc::clone(&goes_on)));
    }
    for (index, name) in names.iter().enumerate() {
        let (node, _) = &redlock.nodes()[index];
        let of_it = |event: &Event| matches!(event, Event::NodeConnected { node: of, .. } if **of == **node);
        let before = events.count(of_it);
        old.node(index).crash().await.unwrap();
        name.leads_to(new.node(index).addr());
        eventually("the new one is connected", async || events.count(of_it) > before).await;
        let standing = || redlock.nodes()[index].1.clone();
        eventually("it votes", async || matches!(standing(), NodeStatus::Voting)).await;
    }
    // Whoever comes to a new one first is told so; who comes late finds it voting.
    let is_quarantined = |event: &Event| matches!(event, Event::NodeQuarantined { .. });
    assert!(
        events.count(is_quarantined) + theirs.count(is_quarantined) >= NODES,
        "each is not trusted at first"
    );
    goes_on.store(false, Ordering::SeqCst);
    let taken: usize = rivals.join_all().await.into_iter().sum();
    assert!(taken > NODES, "{taken}: it went on all the while");
    assert!(guard.is_valid());
    let key = "replaced/held";
    eventually("it is on all new nodes", async || holders(&new, key).await == "11111").await;
    guard.release().await.unwrap();
}

/// A builder with a way of its own to these nodes.
fn by(net: &PipeNet, nodes: &[EmbeddedNode]) -> Builder {
    let builder = Redlock::builder(nodes.iter().map(EmbeddedNode::url)).ttl(TTL).max_ttl(MAX_TTL);
    builder.connector(Arc::new(net.clone()))
}

/// For how long the first node is in quarantine by the word of this client: zero if it votes,
/// `None` if it is not there.
fn quarantine(redlock: &Redlock) -> Option<Duration> {
    match redlock.nodes()[0].1 {
        NodeStatus::Quarantined { ends_in, .. } => Some(ends_in),
        NodeStatus::Voting => Some(Duration::ZERO),
        _ => None,
    }
}

/// Whether a quarantine has begun just now.
fn is_new(quarantine: Option<Duration>) -> bool {
    quarantine > Some(MAX_TTL - Duration::from_secs(5))
}

/// Who has seen the other server.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Witness {
    WasThereBefore,
    CameMeanwhile,
    WasAwaySince,
}

/// The first node is one server, then another, then the first one again, which has never stopped.
#[tokio::test(start_paused = true)]
async fn g1_a_server_that_gets_its_name_back_does_not_vote_if_a_client_knew_the_other_one() {
    use Witness::{CameMeanwhile, WasAwaySince, WasThereBefore};
    for witness in [WasThereBefore, CameMeanwhile, WasAwaySince] {
        for is_told_of_changes in [true, false] {
            let (nodes, net, _) = pipes(3);
            let other = EmbeddedNode::pipe("other");
            if !is_told_of_changes {
                [&nodes[0], &other].into_iter().for_each(EmbeddedNode::know_resp2_only);
            }
            let first = by(&net, &nodes).build().unwrap();
            first.connect().await.unwrap();
            assert_eq!(quarantine(&first), Some(Duration::ZERO));
            net.add("node-0", other);
            eventually("it is the other one", async || is_new(quarantine(&first))).await;
            tokio::time::sleep(2 * MAX_TTL).await;
            let who = match witness {
                CameMeanwhile => {
                    drop(first);
                    by(&net, &nodes).build().unwrap()
                }
                _ => first,
            };
            drop(who.lock("a").await.unwrap());
            assert_eq!(quarantine(&who), Some(Duration::ZERO));
            if witness == WasAwaySince {
                net.relay("node-0").refuse();
                net.relay("node-0").reset();
                tokio::time::sleep(MINUTE).await;
            }
            net.add("node-0", nodes[0].clone());
            eventually("it is noticed", async || is_new(quarantine(&who))).await;
            let stranger = by(&net, &nodes).build().unwrap();
            stranger.connect().await.unwrap();
            assert!(is_new(quarantine(&stranger)), "{witness:?}, {is_told_of_changes}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn who_finds_later_that_a_name_went_back_does_not_begin_the_quarantine_again() {
    let (nodes, ..) = pipes(3);
    let other = EmbeddedNode::pipe("other");
    let ways: Vec<_> = (0..4).map(|_| PipeNet::new(nodes.iter().cloned())).collect();
    ways.iter().for_each(|way| way.add("node-0", other.clone()));
    let clients: Vec<_> = ways.iter().map(|way| by(way, &nodes).build().unwrap()).collect();
    for (client, way) in std::iter::zip(&clients, &ways) {
        client.connect().await.unwrap();
        way.relay("node-0").refuse();
        way.relay("node-0").reset();
    }
    for (client, way) in std::iter::zip(&clients, &ways) {
        tokio::time::sleep(MINUTE).await;
        way.add("node-0", nodes[0].clone());
        eventually("it is there", async || quarantine(client).is_some()).await;
    }
    let left: Vec<_> = clients.iter().filter_map(quarantine).collect();
    assert!(left.iter().all(|left| *left <= MAX_TTL - 3 * MINUTE), "{left:?}");
    assert!(left.iter().all(|left| *left > MAX_TTL - 4 * MINUTE), "{left:?}");
}

/// Disks vouch for what a server knew, not for what another one has granted meanwhile.
#[tokio::test(start_paused = true)]
async fn g1_a_durable_node_may_restart_but_not_be_another_server_in_between() {
    let (nodes, net, _) = pipes(3);
    let clients = [(); 2].map(|()| by(&net, &nodes).durable_nodes().build().unwrap());
    for client in &clients {
        client.connect().await.unwrap();
    }
    nodes[0].crash_intact();
    for client in &clients {
        eventually("it is gone", async || quarantine(client).is_none()).await;
    }
    nodes[0].restart().expect("a node without a port needs none");
    for client in &clients {
        eventually("it is back", async || quarantine(client).is_some()).await;
        assert_eq!(quarantine(client), Some(Duration::ZERO));
    }
    net.add("node-0", EmbeddedNode::pipe("other"));
    eventually("it is the other one", async || is_new(quarantine(&clients[0]))).await;
    tokio::time::sleep(2 * MAX_TTL).await;
    nodes[0].crash_intact();
    nodes[0].restart().expect("a node without a port needs none");
    net.add("node-0", nodes[0].clone());
    eventually("it is noticed", async || is_new(quarantine(&clients[0]))).await;
}
