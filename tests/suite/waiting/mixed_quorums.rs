//! Tests queues in which the nodes can grant the lock to some calls, but not to others.
//!
//! A fenced call may need more nodes than a plain call, and a short TTL needs faster nodes.

use std::time::Duration;

use quorlock::{Error, Redlock};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::support::{MINUTE, MS, SOMEBODY, all_vote};

const SECOND: Duration = Duration::from_secs(1);
const SHORT_TTL: Duration = Duration::from_secs(2);

/// What a demanding call needs that a plain call does not.
#[derive(Clone, Copy, Debug)]
enum Demand {
    EveryNode,
    FastNodes,
}

impl Demand {
    async fn call(self, redlock: Redlock) -> Result<(), Error> {
        let request = redlock.lock("a").ttl(SHORT_TTL);
        match self {
            Self::EveryNode => request.fenced().await.map(drop),
            Self::FastNodes => request.await.map(drop),
        }
    }

    /// Injects a fault that only demanding calls cannot tolerate.
    fn deny(self, nodes: &[EmbeddedNode], net: &PipeNet) {
        match self {
            Self::EveryNode => nodes[2].crash(),
            Self::FastNodes => nodes.iter().for_each(|it| net.relay(&it.name()).slow(100 * MS)),
        }
    }
}

async fn connect() -> (Vec<EmbeddedNode>, PipeNet, Redlock) {
    let nodes: Vec<_> = (0..3).map(|index| EmbeddedNode::pipe(format!("node-{index}"))).collect();
    EmbeddedNode::bootstrap(&nodes, MINUTE);
    let net = PipeNet::new(nodes.iter().cloned());
    for (node, latency) in nodes.iter().zip([1, 4, 2]) {
        net.relay(&node.name()).slow(latency * MS);
    }
    let builder = net.attach(Redlock::builder(nodes.iter().map(EmbeddedNode::url)));
    let redlock = builder.certify_on(3).build().unwrap();
    redlock.connect().await.unwrap();
    all_vote(&redlock, 3).await;
    (nodes, net, redlock)
}

/// Checks that a plain call is served from behind a backlog of demanding calls.
async fn check_call_behind_a_backlog(demand: Demand) {
    let (nodes, net, redlock) = connect().await;
    for node in &nodes {
        node.run(&["SET", "a", SOMEBODY, "PX", "3000"]);
    }
    let expires_at = Instant::now() + 3 * SECOND;
    // In an outage, these calls would need ten seconds to leave the queue.
    let _backlog: JoinSet<_> = (0..100).map(|_| demand.call(redlock.clone())).collect();
    sleep(SECOND).await;
    let plain = tokio::spawn(redlock.lock("a").into_future());
    sleep(SECOND).await;

    demand.deny(&nodes, &net);
    let guard = timeout_at(expires_at + 6 * SECOND, plain).await.expect("the plain call is served");
    drop(guard.unwrap().unwrap());
}

/// Checks that a demanding writer lets a reader pass after ten TTLs, like any other writer.
async fn check_reader_behind_a_writer(demand: Demand) {
    let (nodes, net, redlock) = connect().await;
    let _first_reader = redlock.read("a").await.unwrap();
    let _writer = tokio::spawn(demand.call(redlock.clone()));
    sleep(SECOND).await;

    demand.deny(&nodes, &net);
    sleep(SECOND).await;
    let second_reader = timeout(11 * SHORT_TTL, redlock.read("a").into_future()).await;
    drop(second_reader.expect("the reader is admitted").unwrap());
}

#[tokio::test(start_paused = true)]
async fn g10_calls_that_need_more_nodes_do_not_hold_up_a_plain_call() {
    check_call_behind_a_backlog(Demand::EveryNode).await;
}

#[tokio::test(start_paused = true)]
async fn g10_calls_that_need_faster_nodes_do_not_hold_up_a_plain_call() {
    check_call_behind_a_backlog(Demand::FastNodes).await;
}

#[tokio::test(start_paused = true)]
async fn g10_a_writer_that_needs_more_nodes_lets_readers_pass() {
    check_reader_behind_a_writer(Demand::EveryNode).await;
}

#[tokio::test(start_paused = true)]
async fn g10_a_writer_that_needs_faster_nodes_lets_readers_pass() {
    check_reader_behind_a_writer(Demand::FastNodes).await;
}
