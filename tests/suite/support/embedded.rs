//! Helpers for tests that use embedded nodes in paused time.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use futures::future::{BoxFuture, join_all};
use quorlock::seam::Clock;
use quorlock::{Builder, Error, NodeError, Redlock, Retry};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet, Reply};

use crate::support::{MAX_TTL, MINUTE, MS, TTL};

/// The time at which the clocks of simulated nodes start: 22:13:20 on November 14, 2023.
pub(crate) const START_OF_NODE_CLOCKS: Duration = Duration::from_secs(1_700_000_000);

/// A clock whose wall-clock time also follows tokio's paused time, so that a transferred lease
/// ages.
#[derive(Debug)]
pub(crate) struct PausedClock(pub(crate) tokio::time::Instant, pub(crate) SystemTime);

impl Clock for PausedClock {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn wall(&self) -> SystemTime {
        self.1 + self.0.elapsed()
    }

    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep_until(deadline.into()))
    }
}

/// Follows paused time, but never returns the same instant twice. Calls that begin together then have
/// different deadlines, as they do with a real clock.
#[derive(Debug)]
pub(crate) struct TickingClock {
    paused: PausedClock,
    latest: Mutex<Instant>,
}

impl TickingClock {
    pub(crate) fn new() -> Self {
        let wall = SystemTime::UNIX_EPOCH + START_OF_NODE_CLOCKS;
        let paused = PausedClock(tokio::time::Instant::now(), wall);
        Self { latest: Mutex::new(paused.now()), paused }
    }
}

impl Clock for TickingClock {
    fn now(&self) -> Instant {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        *latest = self.paused.now().max(*latest + Duration::from_nanos(1));
        *latest
    }

    fn wall(&self) -> SystemTime {
        self.paused.wall()
    }

    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        // tokio would wait for the next millisecond, although this clock has passed the deadline.
        if deadline <= self.now() {
            return Box::pin(async {});
        }
        self.paused.sleep_until(deadline)
    }
}

/// Creates another handle for the same nodes. Its retry delay is one minute, so a test would notice
/// if it relied on retries instead of notifications.
pub(crate) fn handle(nodes: &[EmbeddedNode], net: &PipeNet) -> Redlock {
    handle_with_retry(Retry::between(60_000 * MS, 60_000 * MS), nodes, net)
}

/// Creates another handle for the same nodes, with the given retry policy.
pub(crate) fn handle_with_retry(retry: Retry, nodes: &[EmbeddedNode], net: &PipeNet) -> Redlock {
    let urls: Vec<_> = nodes.iter().map(EmbeddedNode::url).collect();
    let builder = Redlock::builder(urls).max_ttl(MAX_TTL).ttl(TTL).connector(Arc::new(net.clone()));
    builder.retry(retry).build().expect("the settings should be valid")
}

/// Returns a connected handle with its own network, on which every node is `round_trip` away.
pub(crate) async fn client(nodes: &[EmbeddedNode], round_trip: Duration) -> (Redlock, PipeNet) {
    let net = PipeNet::new(nodes.iter().cloned());
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(round_trip / 2));
    let redlock = handle_with_retry(Retry::DEFAULT, nodes, &net);
    redlock.connect().await.expect("the handle should be open");
    (redlock, net)
}

pub(crate) async fn clients(
    count: usize,
    nodes: &[EmbeddedNode],
    round_trip: Duration,
) -> Vec<Redlock> {
    let all = join_all((0..count).map(|_| client(nodes, round_trip))).await;
    all.into_iter().map(|(redlock, _)| redlock).collect()
}

/// Returns a node that has run for an hour without a client, and a builder for it.
pub(crate) fn unused_node() -> (EmbeddedNode, Builder) {
    let node = EmbeddedNode::pipe("node");
    node.has_run_for(60 * MINUTE);
    let net = Arc::new(PipeNet::new([node.clone()]));
    let builder = Redlock::builder([node.url()]).ttl(TTL).max_ttl(MINUTE).connector(net);
    (node, builder)
}

/// Returns the error with which the only node rejects a bootstrap.
pub(crate) async fn bootstrap_failure(redlock: &Redlock) -> NodeError {
    match redlock.bootstrap().await {
        Err(Error::NotNew { mut failures, .. }) if failures.len() == 1 => failures.remove(0),
        other => panic!("expected one refusal: {other:?}"),
    }
}

/// Returns the total number of commands that the nodes have received.
pub(crate) fn commands(nodes: &[EmbeddedNode]) -> u64 {
    nodes.iter().map(EmbeddedNode::commands).sum()
}

pub(crate) fn cut(net: &PipeNet, node: &EmbeddedNode) {
    net.relay(&node.name()).refuse();
    net.relay(&node.name()).reset();
}

/// Makes the nodes reject `command`, as if the user lacked the ACL permission.
pub(crate) fn forbid(nodes: &[EmbeddedNode], command: &'static str) {
    for node in nodes {
        match command {
            "tracking" => node.refuse_tracking(),
            _ => node.override_reply(command, Reply::Error("NOPERM not allowed".to_owned())),
        }
    }
}
