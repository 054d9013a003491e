//! Jobs that succeed once (G9), on servers: in which order the nodes hear of a success, what they
//! may forget, and what a user needs.

use std::time::Duration;

use quorlock::{Error, NodeErrorKind, Redlock};
use quorlock_testkit::Backend;
use quorlock_testkit::embedded::EmbeddedNode;
use tokio::time::{sleep, timeout};

use crate::support::{BOUND, cluster_in_plain, of_user, pipes, set_user};

/// Long enough for a new connection.
const SOON: Duration = Duration::from_secs(3);

async fn run(redlock: &Redlock, label: &str) -> Option<Result<(), Error>> {
    redlock.lock("a").run_once(label, async { Ok(()) }).await.expect("the nodes are well")
}

fn with_record(nodes: &[EmbeddedNode], label: &str) -> String {
    let key = format!("quorlock:done:a {label}");
    nodes.iter().map(|node| if node.keys().contains(&key) { '1' } else { '0' }).collect()
}

#[tokio::test(start_paused = true)]
async fn g9_a_success_is_recorded_before_the_lock_is_released() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    assert!(run(&redlock, "1").await.is_some());
    redlock.close(BOUND).await.unwrap();
    for log in nodes.iter().map(EmbeddedNode::log) {
        let last = |begin: &str| log.iter().rposition(|line| line.starts_with(begin));
        let (recorded, released) = (last("SET quorlock:done:"), last("EVALSHA "));
        assert!(recorded.is_some() && recorded < released, "{log:#?}");
    }
}

#[tokio::test(start_paused = true)]
async fn g9_a_success_is_recorded_although_the_call_is_dropped_and_the_nodes_are_frozen() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    let work = async {
        nodes.iter().for_each(EmbeddedNode::pause);
        Ok::<_, Error>(())
    };
    let dropped = timeout(Duration::from_millis(1), redlock.lock("a").run_once("1", work)).await;
    assert!(dropped.is_err());
    sleep(SOON).await;
    nodes.iter().for_each(EmbeddedNode::resume);
    redlock.close(BOUND).await.expect("every node confirms it");
    assert_eq!(with_record(&nodes, "1"), "111");
}

#[tokio::test(start_paused = true)]
async fn g9_the_last_node_with_the_record_is_enough_and_the_others_get_it_from_there() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    nodes[0].crash();
    assert!(run(&redlock, "1").await.is_some());
    nodes[0].restart().unwrap();
    nodes[1].crash();
    nodes[1].restart().unwrap();
    sleep(SOON).await;
    // The first one was sent the record when it was back.
    nodes[0].crash();
    nodes[0].restart().unwrap();
    sleep(SOON).await;
    assert_eq!(with_record(&nodes, "1"), "001");
    assert!(run(&redlock, "1").await.is_none());
    sleep(SOON).await;
    assert_eq!(with_record(&nodes, "1"), "111");
}

#[tokio::test]
async fn g9_a_user_without_the_right_to_the_record_is_told_before_any_work() {
    let cluster = cluster_in_plain(3).await;
    if cluster.backend() != Backend::Processes {
        eprintln!("skipped: only processes have users");
        return;
    }
    set_user(&cluster, "locker", &["~a", "&*", "+@all"]).await;
    let redlock = of_user(&cluster, "locker");
    redlock.lock("a").run(async {}).await.expect("it may lock");
    let _held = redlock.lock("a").await.expect("it may lock");
    // At once, although another one has the lock.
    let job = redlock.lock("a").run_once("1", async { Err::<(), _>("it has begun") });
    let Err(error) = job.await else { panic!("it has begun") };
    assert!(!error.is_worth_retrying(), "{error}");
    let Error::NoQuorum { failures, .. } = error else { panic!("{error}") };
    assert!(failures.iter().all(|failure| failure.kind() == NodeErrorKind::Misconfigured));
}
