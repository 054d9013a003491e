//! The nodes as the script sees them, started by the demo or there already: how clients reach them,
//! their faults, and what is on them.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorlock::{Redlock, seam::MEMBERSHIP_KEY_PREFIX};
use quorlock_testkit::{Backend, Cluster, HostClock, proxy::Proxy};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    Result,
    attached::Attached,
    options::{Options, TTL},
};

/// How often a condition is checked while something waits for it.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(10);
/// How many nodes the demo starts.
const NODES: usize = 5;

/// All nodes of the demo.
#[derive(Debug)]
pub(crate) struct Nodes {
    kind: Kind,
    conditions: Conditions,
}

#[derive(Debug)]
enum Kind {
    Started(Cluster),
    /// What the command line says of them, passwords and all, and the nodes.
    Attached(Vec<String>, Vec<Attached>),
}

/// What the demo has done to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// Nothing.
    Up,
    /// It takes commands and answers none.
    Frozen,
    /// It is gone, and what it knew.
    Dead,
    /// It works, and no client reaches it.
    CutOff,
}

/// A time in which a node was not up. The times are those of the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// The node's number.
    pub(crate) node: usize,
    /// What it was.
    pub(crate) condition: Condition,
    /// When it began.
    pub(crate) from: Duration,
    /// When it ended, if it has.
    pub(crate) until: Option<Duration>,
}

/// The conditions of all nodes, now and before, shared with whoever shows them.
#[derive(Clone, Debug)]
pub(crate) struct Conditions {
    nodes: usize,
    clock: HostClock,
    faults: Arc<Mutex<Vec<Fault>>>,
}

impl Nodes {
    /// Starts nodes, or looks whether those that are there answer. `behind_proxies`: nodes that it
    /// starts can be cut off.
    ///
    /// # Errors
    ///
    /// The nodes cannot be had.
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
        Ok(Self { kind, conditions: Conditions::new(count, clock) })
    }

    /// What they are, in a word.
    pub(crate) fn backend(&self) -> String {
        match &self.kind {
            Kind::Started(cluster) => cluster.backend().to_string(),
            Kind::Attached(..) => "attached".to_owned(),
        }
    }

    /// How clients reach them that put `prefix` before every resource.
    pub(crate) fn access(&self, prefix: String) -> Access {
        let urls = match &self.kind {
            Kind::Started(cluster) => cluster.urls(),
            Kind::Attached(texts, _) => texts.clone(),
        };
        Access { urls, names: (0..self.count()).map(name).collect(), prefix }
    }

    /// How one client reaches them that is to be cut off from some.
    ///
    /// # Errors
    ///
    /// There are no loopback ports left, or the nodes are not the demo's own.
    pub(crate) async fn proxies(&self) -> Result<Vec<Proxy>> {
        let mut proxies = Vec::new();
        for node in self.started()?.nodes() {
            proxies.push(Proxy::start(node.addr()).await?);
        }
        Ok(proxies)
    }

    /// How many there are.
    pub(crate) fn count(&self) -> usize {
        self.conditions.get().len()
    }

    /// How many it takes to hold a lock.
    pub(crate) fn quorum(&self) -> usize {
        self.count() / 2 + 1
    }

    /// What has been done to them.
    pub(crate) fn conditions(&self) -> &Conditions {
        &self.conditions
    }

    /// Why no node can be frozen, if none can.
    pub(crate) fn why_not_freeze(&self) -> Option<String> {
        match &self.kind {
            Kind::Started(_) => None,
            Kind::Attached(_, nodes) => nodes.iter().find_map(Attached::why_not_freeze),
        }
    }

    /// Why no node can be killed, if none can.
    pub(crate) fn why_not_kill(&self) -> Option<String> {
        match &self.kind {
            Kind::Started(_) => None,
            Kind::Attached(..) => {
                Some("the demo has not started these nodes, so it does not stop them".into())
            }
        }
    }

    /// The kind of servers to compare them with, which have replicas, or why there are none.
    pub(crate) fn with_replicas(&self) -> std::result::Result<Backend, String> {
        match &self.kind {
            Kind::Started(cluster) if cluster.backend() == Backend::Embedded => {
                Err("embedded nodes have no replicas: it needs redis-server or containers"
                    .to_owned())
            }
            Kind::Started(cluster) => Ok(cluster.backend()),
            Kind::Attached(..) => Err("it needs nodes that the demo starts itself".to_owned()),
        }
    }

    /// Makes them vote at once, where they were started for this demo: nobody has locked on them
    /// before. Others vote when all that they may have forgotten is over.
    ///
    /// # Errors
    ///
    /// A node does not answer.
    pub(crate) async fn bootstrap(&self, access: &Access, max_ttl: Duration) -> Result<()> {
        if let Kind::Started(cluster) = &self.kind {
            cluster.bootstrap_named(&access.names, &access.prefix, max_ttl).await?;
        }
        Ok(())
    }

    /// Freezes a node: until it is thawed, or for that long where nobody can thaw it.
    ///
    /// # Errors
    ///
    /// The machine or the node refuses.
    pub(crate) async fn freeze(&self, index: usize, at_most: Duration) -> Result<()> {
        match &self.kind {
            Kind::Started(cluster) => cluster.node(index).pause().await?,
            Kind::Attached(_, nodes) => nodes[index].freeze(at_most).await?,
        }
        self.conditions.set(index, Condition::Frozen);
        Ok(())
    }

    /// Kills a node: what it knew is gone.
    ///
    /// # Errors
    ///
    /// The machine refuses, or the node is not the demo's own.
    pub(crate) async fn kill(&self, index: usize) -> Result<()> {
        self.started()?.node(index).crash().await?;
        self.conditions.set(index, Condition::Dead);
        Ok(())
    }

    /// Lets no client reach a node.
    ///
    /// # Errors
    ///
    /// The node is not the demo's own.
    pub(crate) fn cut_off(&self, index: usize) -> Result<()> {
        self.started()?.proxy(index).partition();
        self.conditions.set(index, Condition::CutOff);
        Ok(())
    }

    /// Brings every node back that does not work, the dead ones last: the others still know
    /// something.
    ///
    /// # Errors
    ///
    /// A node does not come back.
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

    /// Brings one node back, and returns when it answers.
    ///
    /// # Errors
    ///
    /// It does not.
    pub(crate) async fn heal_one(&self, index: usize) -> Result<()> {
        match &self.kind {
            Kind::Started(cluster) => {
                if cluster.is_proxied() {
                    cluster.proxy(index).repair();
                }
                cluster.node(index).resume().await?;
                cluster.node(index).restart().await?;
            }
            Kind::Attached(_, nodes) => nodes[index].until_it_answers().await?,
        }
        self.conditions.set(index, Condition::Up);
        Ok(())
    }

    /// The value of a key on one node.
    ///
    /// # Errors
    ///
    /// The node does not answer.
    pub(crate) async fn value(&self, index: usize, key: &str) -> Result<Option<String>> {
        match &self.kind {
            Kind::Started(cluster) => Ok(cluster.node(index).get(key).await?),
            Kind::Attached(_, nodes) => nodes[index].value(key).await,
        }
    }

    /// Every key on every node, with the node's name; of nodes that were there before, those that
    /// begin as given.
    ///
    /// # Errors
    ///
    /// A node does not answer.
    pub(crate) async fn keys(&self, beginning: &str) -> Result<Vec<(String, String)>> {
        let mut found = Vec::new();
        for index in 0..self.count() {
            let keys = match &self.kind {
                Kind::Started(cluster) => cluster.node(index).keys().await?,
                Kind::Attached(_, nodes) => nodes[index].keys(beginning).await?,
            };
            found.extend(keys.into_iter().map(|key| (name(index), key)));
        }
        Ok(found)
    }

    /// Takes the markers away from nodes that stay when the demo is over. Nobody may lock there any
    /// more.
    ///
    /// # Errors
    ///
    /// A node does not answer.
    pub(crate) async fn forget(&self, prefix: &str) -> Result<()> {
        if let Kind::Attached(_, nodes) = &self.kind {
            let marker = format!("{MEMBERSHIP_KEY_PREFIX}{prefix}");
            for node in nodes {
                // A connection that is just being closed would still write it anew.
                while node.delete(&marker).await? {
                    sleep(LOOK_EVERY).await;
                }
            }
        }
        Ok(())
    }

    fn started(&self) -> Result<&Cluster> {
        match &self.kind {
            Kind::Started(cluster) => Ok(cluster),
            Kind::Attached(..) => Err(self.why_not_kill().unwrap_or_default().into()),
        }
    }
}

/// What a node is called.
fn name(index: usize) -> String {
    format!("node-{index}")
}

impl Conditions {
    fn new(nodes: usize, clock: HostClock) -> Self {
        Self { nodes, clock, faults: Arc::default() }
    }

    /// As they are now, in the order of the nodes.
    pub(crate) fn get(&self) -> Vec<Condition> {
        let mut conditions = vec![Condition::Up; self.nodes];
        for fault in self.log().iter().filter(|fault| fault.until.is_none()) {
            conditions[fault.node] = fault.condition;
        }
        conditions
    }

    /// All faults so far, by their begin.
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
    /// Whether the demo itself can ask the node for something.
    pub(crate) fn answers(self) -> bool {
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

/// The nodes as a client reaches them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Access {
    /// Their URLs, one or several in each text, with their passwords if they have some: not for
    /// printing.
    pub(crate) urls: Vec<String>,
    /// What they are called, by whatever address they are reached.
    pub(crate) names: Vec<String>,
    /// Put before every resource. The markers of other prefixes on the same nodes are not ours.
    pub(crate) prefix: String,
}

impl Access {
    /// A handle of its own, with a label by which the nodes know it.
    ///
    /// # Errors
    ///
    /// The library's: a URL is none.
    pub(crate) fn handle(&self, label: &str) -> std::result::Result<Redlock, quorlock::Error> {
        Redlock::builder(&self.urls)
            .node_names(&self.names)
            .prefix(&self.prefix)
            .label(label)
            .ttl(TTL)
            // No lock of the demo lasts for longer, so a node that came back empty votes again
            // within a step.
            .max_ttl(TTL)
            .build()
    }

    /// The key of a resource.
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
