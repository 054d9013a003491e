//! Provides what the `fairness`, `progress` and `races` episodes share: their clients, nodes and margins.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorlock::{Event, Observer, Redlock};
use tokio::time::{Instant, sleep};

use super::jitter::Jitter;
use super::process::{PausedClock, Process, WallClock};
use crate::embedded::{EmbeddedNode, PipeNet};
use crate::proxy::wire::lock;

/// The request timeout that the library derives from its default TTL.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// A call is entitled to go first if it began this many round trips earlier than another.
pub(super) const HEAD_START: u32 = 3;
/// A call makes its last attempt within this many round trips of its wait timeout. It does not
/// join the queue at all unless it has time for two such attempts.
pub(super) const LAST_ATTEMPT: u32 = 4;
/// How long a handle remembers other waiters after it releases the lock. It remembers each notice
/// for three seconds, and gets one every second while it holds the lock.
pub(super) const MEMORY: Duration = Duration::from_secs(2);

/// Starts `count` nodes that grant locks with a TTL of up to `ttl`.
pub(super) fn start_nodes(count: usize, ttl: Duration) -> Vec<EmbeddedNode> {
    let nodes: Vec<_> = (0..count).map(|node| EmbeddedNode::pipe(format!("n{node}"))).collect();
    EmbeddedNode::bootstrap(&nodes, ttl);
    nodes
}

/// The settings of a client's handle and of its network.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) ttl: Duration,
    pub(super) max_ttl: Duration,
    /// The request timeout.
    pub(super) timeout: Duration,
    pub(super) jitter: Jitter,
}

impl Settings {
    /// Returns the settings of an episode in which all locks have this `ttl`.
    pub(super) fn new(ttl: Duration, jitter: Jitter) -> Self {
        Self { ttl, max_ttl: ttl, timeout: REQUEST_TIMEOUT, jitter }
    }
}

/// A process with one handle and its own network.
pub(super) struct Client {
    pub(super) redlock: Redlock,
    pub(super) process: Process,
    pub(super) net: PipeNet,
    pub(super) overloads: Arc<Overloads>,
}

/// The times at which a handle has reported an overload.
#[derive(Default)]
pub(super) struct Overloads(pub(super) Mutex<Vec<Instant>>);

impl Observer for Overloads {
    fn observe(&self, event: &Event) {
        if matches!(event, Event::OverloadDetected { .. }) {
            lock(&self.0).push(Instant::now());
        }
    }
}

impl Client {
    /// Creates a client that has not connected yet. `round_trips` has its longest round-trip time to
    /// each node.
    pub(super) fn new(
        nodes: &[EmbeddedNode],
        round_trips: &[Duration],
        settings: Settings,
        seed: u64,
    ) -> Self {
        let net = PipeNet::new(nodes.iter().cloned());
        for (node, round_trip) in nodes.iter().zip(round_trips) {
            let relay = net.relay(&node.name());
            relay.slow(*round_trip / 2);
            settings.jitter.apply(&relay, &format!("{seed} to {}", node.name()));
        }
        let process = Process::new(WallClock::accurate());
        let overloads = Arc::<Overloads>::default();
        let builder = Redlock::builder(nodes.iter().map(EmbeddedNode::url))
            .connector(Arc::new(net.clone()))
            .spawner(Arc::new(process.clone()))
            .ttl(settings.ttl)
            .max_ttl(settings.max_ttl)
            .time_limit(settings.timeout)
            .observer(Arc::clone(&overloads))
            .seed(seed);
        let redlock = builder.build().expect("the episode's client settings are valid");
        Self { redlock, process, net, overloads }
    }

    pub(super) async fn connected(self) -> Self {
        self.redlock.connect().await.expect("the handle is open");
        self
    }

    /// Freezes the client, or kills it and closes its connections.
    pub(super) fn stop(&self, nodes: &[EmbeddedNode], is_frozen: bool) {
        if is_frozen {
            self.process.pause(PausedClock::Running);
        } else {
            self.process.kill();
            nodes.iter().for_each(|node| self.net.relay(&node.name()).hang_up());
        }
    }
}

/// Returns how many direct handovers `clients` have attempted.
pub(super) fn direct_handovers(clients: &[Client]) -> u64 {
    clients.iter().map(|client| quorlock::seam::direct_handovers(&client.redlock)).sum()
}

/// Sleeps for `span`. If it is zero, the task continues without letting any other task run.
pub(super) async fn sleep_unless_zero(span: Duration) {
    if !span.is_zero() {
        sleep(span).await;
    }
}
