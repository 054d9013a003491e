//! Represents faults as values that a test can inject into a cluster and heal.

use std::fmt;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::embedded::ClockJump;
use crate::error::Error;
use crate::proxy::Direction;

/// A fault that affects one node of a cluster.
///
/// The first field of each variant is the node's index, as in [`Cluster::node`]. Some faults
/// require a [proxied](crate::ClusterBuilder::proxied) cluster or a particular backend. Use
/// [`available`](Self::available) to check whether a cluster supports a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// Pauses the node, so that it receives commands but does not reply. Healing resumes the node,
    /// which then executes those commands.
    Pause(usize),
    /// Kills the node, which loses all its data. Healing restarts it at the same address.
    Crash(usize),
    /// Restarts the node without its data. This fault does not need healing.
    Bounce(usize),
    /// Deletes all keys while the node keeps running. This fault does not need healing.
    Wipe(usize),
    /// Clears the script cache while the node keeps running. This fault does not need healing.
    FlushScripts(usize),
    /// Drops all traffic between the clients and the node, without closing any connection. Requires
    /// a proxy or the container backend.
    Partition(usize),
    /// Drops all traffic in one direction. Requires a proxy.
    PartitionOneway(usize, Direction),
    /// Buffers all traffic between the clients and the node. Healing delivers it. Requires a proxy.
    Hold(usize),
    /// Delays traffic by the given duration in each direction. Requires a proxy.
    Slow(usize, Duration),
    /// Moves the node's clock by the given duration. Healing moves it back. Requires the embedded
    /// backend.
    JumpClock(usize, ClockJump, Duration),
}

impl Fault {
    /// Returns the name of the fault, such as `pause`.
    pub fn name(&self) -> &'static str {
        self.name_and_node().0
    }

    /// Returns the index of the affected node.
    pub fn node(&self) -> usize {
        self.name_and_node().1
    }

    fn name_and_node(&self) -> (&'static str, usize) {
        match *self {
            Self::Pause(node) => ("pause", node),
            Self::Crash(node) => ("crash", node),
            Self::Bounce(node) => ("bounce", node),
            Self::Wipe(node) => ("wipe", node),
            Self::FlushScripts(node) => ("flush_scripts", node),
            Self::Partition(node) => ("partition", node),
            Self::PartitionOneway(node, _) => ("partition_oneway", node),
            Self::Hold(node) => ("hold", node),
            Self::Slow(node, _) => ("slow", node),
            Self::JumpClock(node, ..) => ("jump_clock", node),
        }
    }

    /// Returns whether this fault can be injected into `cluster`.
    pub fn available(&self, cluster: &Cluster) -> bool {
        self.check(cluster).is_ok()
    }

    /// Injects the fault and waits until it has taken effect.
    ///
    /// # Errors
    ///
    /// Returns [`Error::FaultUnavailable`] if the cluster does not support the fault, or any error
    /// from the corresponding [`Node`](crate::Node) method.
    pub async fn inject(&self, cluster: &Cluster) -> Result<(), Error> {
        self.check(cluster)?;
        let node = cluster.node(self.node());
        match *self {
            Self::Pause(_) => node.pause().await?,
            Self::Crash(_) => node.crash().await?,
            Self::Bounce(_) => node.bounce().await?,
            Self::Wipe(_) => node.wipe().await?,
            Self::FlushScripts(_) => node.flush_scripts().await?,
            Self::Partition(_) if !cluster.is_proxied() => node.disconnect().await?,
            Self::Partition(index) => cluster.proxy(index).partition(),
            Self::PartitionOneway(index, direction) => {
                cluster.proxy(index).partition_oneway(direction)
            }
            Self::Hold(index) => cluster.proxy(index).hold(),
            Self::Slow(index, delay) => cluster.proxy(index).slow(delay),
            Self::JumpClock(_, jump, by) => jump_clock(cluster, self.node(), jump, by),
        }
        Ok(())
    }

    /// Heals the fault. Lost data and dropped traffic are not recovered.
    ///
    /// If this restarts a node or reconnects a container, it waits until the node responds. In a
    /// proxied cluster, healing a partition also clears all other faults of that node's proxy.
    ///
    /// # Errors
    ///
    /// Returns [`Error::FaultUnavailable`] if the cluster does not support the fault, or any error
    /// from the [`Node`](crate::Node) method that reverses it.
    pub async fn heal(&self, cluster: &Cluster) -> Result<(), Error> {
        self.check(cluster)?;
        let node = cluster.node(self.node());
        match *self {
            Self::Pause(_) => node.resume().await?,
            Self::Crash(_) | Self::Bounce(_) => node.restart().await?,
            Self::Wipe(_) | Self::FlushScripts(_) => {}
            Self::Partition(_) if !cluster.is_proxied() => node.reconnect().await?,
            Self::Partition(index) | Self::PartitionOneway(index, _) => {
                cluster.proxy(index).repair()
            }
            Self::Hold(index) => cluster.proxy(index).release(),
            Self::Slow(index, _) => cluster.proxy(index).slow(Duration::ZERO),
            Self::JumpClock(_, jump, by) => jump_clock(cluster, self.node(), opposite(jump), by),
        }
        Ok(())
    }

    fn check(&self, cluster: &Cluster) -> Result<(), Error> {
        let unavailable = |reason: &str| Error::FaultUnavailable {
            fault: self.to_string(),
            reason: reason.to_owned(),
        };
        let proxied = cluster.is_proxied();
        if self.node() >= cluster.len() {
            return Err(unavailable("the node index is out of bounds"));
        }
        match self {
            Self::Partition(_) if !proxied && cluster.backend() != crate::Backend::Containers => {
                Err(unavailable(
                    "it requires the containers backend or a cluster built with `proxied()`",
                ))
            }
            Self::PartitionOneway(..) | Self::Hold(_) | Self::Slow(..) if !proxied => {
                Err(unavailable("it requires a cluster built with `proxied()`"))
            }
            Self::JumpClock(..) if cluster.backend() != crate::Backend::Embedded => {
                Err(unavailable("it requires the embedded backend"))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} node-{}", self.name(), self.node())?;
        match self {
            Self::PartitionOneway(_, direction) => write!(f, " ({direction:?})"),
            Self::Slow(_, delay) => write!(f, " by {delay:?}"),
            Self::JumpClock(_, jump, by) => write!(f, " {jump:?} by {by:?}"),
            _ => Ok(()),
        }
    }
}

fn jump_clock(cluster: &Cluster, index: usize, jump: ClockJump, by: Duration) {
    if let Some(node) = cluster.node(index).embedded() {
        node.jump_clock(by, jump);
    }
}

fn opposite(jump: ClockJump) -> ClockJump {
    match jump {
        ClockJump::Forward => ClockJump::Backward,
        ClockJump::Backward => ClockJump::Forward,
    }
}
