//! Manages the nodes, whether the demo started them or attached to existing servers.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use quorlock::Redlock;
use quorlock_testkit::{Backend, Cluster, HostClock, proxy::Proxy};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    Result,
    attached::Attached,
    options::{Options, TTL},
};

/// The polling interval when waiting for a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The number of nodes that the demo starts.
const NODES: usize = 5;

/// All nodes of the demo.
#[derive(Debug)]
pub(crate) struct Nodes {
    kind: Kind,
    conditions: Conditions,
    /// The key prefix of this run, which no other user of the nodes has.
    prefix: String,
}

#[derive(Debug)]
enum Kind {
    Started(Cluster),
    /// The `--nodes` arguments, which may contain passwords, and the nodes that they list.
    Attached(Vec<String>, Vec<Attached>),
}

/// The state that the demo has put a node in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// The node is healthy.
    Up,
    /// The node accepts commands but does not reply.
    Frozen,
    /// The node was killed and has lost its data.
    Dead,
    /// The node is running, but no client can reach it.
    CutOff,
}

/// An interval in which a node was not up, measured on the same clock as the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// The index of the node.
    pub(crate) node: usize,
    /// The state of the node during the fault.
    pub(crate) condition: Condition,
    /// The start of the fault.
    pub(crate) from: Duration,
    /// The end of the fault, or `None` if it is ongoing.
    pub(crate) until: Option<Duration>,
}

/// The current and past states of all nodes, shared with the display.
#[derive(Clone, Debug)]
pub(crate) struct Conditions {
    nodes: usize,
    clock: HostClock,
    faults: Arc<Mutex<Vec<Fault>>>,
}

impl Nodes {
    /// Starts the nodes, or checks that the servers given with `--nodes` reply.
    ///
    /// If `behind_proxies` is true, each started node gets a proxy so that it can be cut off.
    pub(crate) async fn get(
        options: &Options,
        clock: HostClock,
        behind_proxies: bool,
    ) -> Result<Self> {
        let (kind, count) = if options.nodes.is_empty() {
            let mut builder = Cluster::builder(NODES).unpooled();
            if behind_proxies {
                builder = builder.proxied();
            }
            let backend: Option<Backend> = options.backend.into();
            if let Some(backend) = backend {
                builder = builder.backend(backend);
            }
            (Kind::Started(builder.start().await?), NODES)
        } else {
            let nodes = Attached::all(&options.nodes).await?;
            let count = nodes.len();
            (Kind::Attached(options.nodes.clone(), nodes), count)
        };
        let prefix = format!("quorlock-demo:{:016x}:", rand::random::<u64>());
        Ok(Self { kind, conditions: Conditions::new(count, clock), prefix })
    }

    /// Returns the name of the backend.
    pub(crate) fn backend(&self) -> String {
        match &self.kind {
            Kind::Started(cluster) => cluster.backend().to_string(),
            Kind::Attached(..) => "attached".to_owned(),
        }
    }

    /// Describes where each attached node is, because its owner may know it by another name.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let describe =
            |(index, node): (usize, &Attached)| format!("{} is {}", name(index), node.address());
        self.attached().iter().enumerate().map(describe).collect()
    }

    /// Returns the TCP port of an attached node.
    pub(crate) fn port(&self, index: usize) -> Option<u16> {
        self.attached().get(index)?.port()
    }

    /// Returns the time until the last pause of an attached node ends, if any node is paused.
    pub(crate) fn pause_left(&self) -> Option<Duration> {
        self.attached().iter().map(Attached::pause_left).max().filter(|left| !left.is_zero())
    }

    /// Returns the connection settings for the demo's clients.
    pub(crate) fn access(&self) -> NodeAccess {
        let urls = match &self.kind {
            Kind::Started(cluster) => cluster.urls(),
            Kind::Attached(texts, _) => texts.clone(),
        };
        NodeAccess {
            urls,
            names: (0..self.count()).map(name).collect(),
            prefix: self.prefix.clone(),
        }
    }

    /// Starts a separate proxy for each node, so that a single client can be disconnected. Fails
    /// for attached nodes.
    pub(crate) async fn proxies(&self) -> Result<Vec<Proxy>> {
        let mut proxies = Vec::new();
        for node in self.started()?.nodes() {
            proxies.push(Proxy::start(node.addr()).await?);
        }
        Ok(proxies)
    }

    /// Returns the number of nodes.
    pub(crate) fn count(&self) -> usize {
        self.conditions.get().len()
    }

    /// Returns the number of nodes that are needed to hold a lock.
    pub(crate) fn quorum(&self) -> usize {
        self.count() / 2 + 1
    }

    /// Returns the current and past states of the nodes.
    pub(crate) fn conditions(&self) -> &Conditions {
        &self.conditions
    }

    /// Returns the reason why the nodes cannot be frozen, if there is one.
    pub(crate) fn reason_not_to_freeze(&self) -> Option<String> {
        match &self.kind {
            Kind::Started(_) => None,
            Kind::Attached(_, nodes) => nodes.iter().find_map(Attached::reason_not_to_freeze),
        }
    }

    /// Returns the reason why the nodes cannot be killed, if there is one.
    pub(crate) fn reason_not_to_kill(&self) -> Option<String> {
        match &self.kind {
            Kind::Started(_) => None,
            Kind::Attached(..) => {
                Some("the demo only stops nodes that it has started itself".into())
            }
        }
    }

    /// Returns the backend for a comparison, or the reason why no replica can be
    /// started.
    pub(crate) fn replica_backend(&self) -> std::result::Result<Backend, String> {
        match &self.kind {
            Kind::Started(cluster) if cluster.backend() == Backend::Embedded => {
                Err("embedded nodes have no replicas; use the processes or containers backend"
                    .to_owned())
            }
            Kind::Started(cluster) => Ok(cluster.backend()),
            Kind::Attached(..) => Err("it cannot be combined with --nodes".to_owned()),
        }
    }

    /// Skips the quarantine of nodes that the demo started, which is safe because they have never
    /// held a lock. Attached nodes wait out any quarantine as usual.
    pub(crate) async fn bootstrap(&self, access: &NodeAccess, max_ttl: Duration) -> Result<()> {
        if let Kind::Started(cluster) = &self.kind {
            cluster.bootstrap_named(&access.names, &access.prefix, max_ttl).await?;
        }
        Ok(())
    }

    /// Freezes a node. A started node stays frozen until it is restored. An attached node cannot be
    /// resumed early, so it is frozen for `at_most`.
    pub(crate) async fn freeze(&self, index: usize, at_most: Duration) -> Result<()> {
        match &self.kind {
            Kind::Started(cluster) => cluster.node(index).pause().await?,
            Kind::Attached(_, nodes) => nodes[index].freeze(at_most).await?,
        }
        self.conditions.set(index, Condition::Frozen);
        Ok(())
    }

    /// Kills a node, which loses its data. Fails for attached nodes.
    pub(crate) async fn kill(&self, index: usize) -> Result<()> {
        self.started()?.node(index).crash().await?;
        self.conditions.set(index, Condition::Dead);
        Ok(())
    }

    /// Disconnects a node from all clients. Fails for attached nodes.
    pub(crate) fn cut_off(&self, index: usize) -> Result<()> {
        self.started()?.proxy(index).partition();
        self.conditions.set(index, Condition::CutOff);
        Ok(())
    }

    /// Restores every node that is down. Killed nodes come last, because the others still have
    /// their data.
    pub(crate) async fn heal(&self) -> Result<()> {
        for healed in [Condition::CutOff, Condition::Frozen, Condition::Dead] {
            for (index, condition) in self.conditions.get().into_iter().enumerate() {
                if condition == healed {
                    self.heal_one(index).await?;
                }
            }
        }
        Ok(())
    }

    /// Restores one node, and waits until it replies.
    pub(crate) async fn heal_one(&self, index: usize) -> Result<()> {
        match &self.kind {
            Kind::Started(cluster) => {
                if cluster.is_proxied() {
                    cluster.proxy(index).repair();
                }
                cluster.node(index).resume().await?;
                cluster.node(index).restart().await?;
            }
            Kind::Attached(_, nodes) => {
                let replied = nodes[index].wait_until_responsive().await;
                replied.map_err(|error| format!("{} is not responding: {error}", name(index)))?;
            }
        }
        self.conditions.set(index, Condition::Up);
        Ok(())
    }

    /// Returns the value of a key on one node.
    pub(crate) async fn value(&self, index: usize, key: &str) -> Result<Option<String>> {
        match &self.kind {
            Kind::Started(cluster) => Ok(cluster.node(index).get(key).await?),
            Kind::Attached(_, nodes) => nodes[index].value(key).await,
        }
    }

    /// Returns the keys of all nodes as `(node name, key)` pairs. On attached nodes, only keys that
    /// start with `prefix` are listed.
    pub(crate) async fn keys(&self, prefix: &str) -> Result<Vec<(String, String)>> {
        let mut found = Vec::new();
        for index in 0..self.count() {
            let keys = match &self.kind {
                Kind::Started(cluster) => cluster.node(index).keys().await?,
                Kind::Attached(_, nodes) => nodes[index].keys(prefix).await?,
            };
            found.extend(keys.into_iter().map(|key| (name(index), key)));
        }
        Ok(found)
    }

    /// Deletes all of the demo's keys from attached nodes, which outlive the demo. All clients must
    /// have stopped.
    pub(crate) async fn delete_own_keys(&self) -> Result<()> {
        let delete = async |node: &Attached| -> Result<()> {
            loop {
                // A connection that is still closing may write a key again.
                sleep(POLL_INTERVAL).await;
                let deleted = node.delete_keys_containing(&self.prefix).await.map_err(|error| {
                    let (prefix, address) = (&self.prefix, node.address());
                    format!(
                        "cannot delete the keys that contain `{prefix}` from {address}: {error}"
                    )
                })?;
                if deleted == 0 {
                    return Ok(());
                }
            }
        };
        join_all(self.attached().iter().map(delete)).await.into_iter().collect()
    }

    /// Returns the attached nodes. There are none if the demo started its own.
    fn attached(&self) -> &[Attached] {
        match &self.kind {
            Kind::Started(_) => &[],
            Kind::Attached(_, nodes) => nodes,
        }
    }

    fn started(&self) -> Result<&Cluster> {
        match &self.kind {
            Kind::Started(cluster) => Ok(cluster),
            Kind::Attached(..) => Err(self.reason_not_to_kill().unwrap_or_default().into()),
        }
    }
}

/// Returns the name of the node at `index`.
fn name(index: usize) -> String {
    format!("node-{index}")
}

impl Conditions {
    fn new(nodes: usize, clock: HostClock) -> Self {
        Self { nodes, clock, faults: Arc::default() }
    }

    /// Returns the current state of each node, by index.
    pub(crate) fn get(&self) -> Vec<Condition> {
        let mut conditions = vec![Condition::Up; self.nodes];
        for fault in self.log().iter().filter(|fault| fault.until.is_none()) {
            conditions[fault.node] = fault.condition;
        }
        conditions
    }

    /// Returns all faults so far, ordered by start time.
    pub(crate) fn faults(&self) -> Vec<Fault> {
        self.log().clone()
    }

    fn set(&self, node: usize, condition: Condition) {
        let now = self.clock.now();
        let mut faults = self.log();
        for fault in faults.iter_mut().filter(|fault| fault.node == node) {
            fault.until.get_or_insert(now);
        }
        if condition != Condition::Up {
            faults.push(Fault { node, condition, from: now, until: None });
        }
    }

    fn log(&self) -> MutexGuard<'_, Vec<Fault>> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Condition {
    /// Returns whether the demo can query the node directly, bypassing any proxy.
    pub(crate) fn is_responsive(self) -> bool {
        matches!(self, Self::Up | Self::CutOff)
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Up => "up",
            Self::Frozen => "frozen",
            Self::Dead => "dead",
            Self::CutOff => "cut off",
        })
    }
}

/// The settings that a client needs to connect to the nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeAccess {
    /// The node URLs, one or more per string. They may contain passwords, so do not print them.
    pub(crate) urls: Vec<String>,
    /// The node names, which stay the same even if a client connects through a proxy.
    pub(crate) names: Vec<String>,
    /// The key prefix. Membership records with other prefixes belong to other users of the nodes.
    pub(crate) prefix: String,
}

impl NodeAccess {
    /// Builds a new handle with the given client label.
    pub(crate) fn handle(&self, label: &str) -> std::result::Result<Redlock, quorlock::Error> {
        Redlock::builder(&self.urls)
            .node_names(&self.names)
            .prefix(&self.prefix)
            .label(label)
            .ttl(TTL)
            // No lock in the demo has a longer TTL. A low `max_ttl` keeps the quarantine short
            // enough for a restarted node to vote again within one step.
            .max_ttl(TTL)
            .build()
    }

    /// Returns the Redis key of a resource.
    pub(crate) fn key(&self, resource: &str) -> String {
        format!("{}{resource}", self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_lasts_until_the_next_condition_of_its_node() {
        let conditions = Conditions::new(3, HostClock::new().unwrap());
        conditions.set(1, Condition::Frozen);
        conditions.set(2, Condition::Dead);
        conditions.set(1, Condition::Dead);
        assert_eq!(conditions.get(), [Condition::Up, Condition::Dead, Condition::Dead]);
        conditions.set(1, Condition::Up);
        assert_eq!(conditions.get(), [Condition::Up, Condition::Up, Condition::Dead]);
        let faults = conditions.faults();
        let seen: Vec<_> = faults.iter().map(|fault| (fault.node, fault.condition)).collect();
        let expected = [(1, Condition::Frozen), (2, Condition::Dead), (1, Condition::Dead)];
        assert_eq!(seen, expected);
        assert_eq!(faults[0].until, Some(faults[2].from));
        assert!(faults[1].until.is_none() && faults[2].until.is_some());
    }
}
