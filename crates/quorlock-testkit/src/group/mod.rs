//! Starts real Sentinel groups and Redis Clusters, and fails them over, pauses and partitions them.
//!
//! A [`Group`] is a set of servers that replicate each other and that quorlock uses as a single
//! node. Its *witnesses* decide which server is the primary: the sentinels of a Sentinel group, or
//! all members of a cluster. In a cluster, the *primary* is the owner of the slot of [`PREFIX`].
//!
//! Groups need Redis 7.0 or later, or Valkey. Like all servers of the test kit, they are removed
//! when this process exits, even if it is killed.
//!
//! # Examples
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//!
//! use quorlock::Redlock;
//! use quorlock_testkit::group::{Failover, Group};
//!
//! let Some(group) = Group::sentinel().start_or_skip().await? else { return Ok(()) };
//! // A group grants no locks for `max_ttl` after it starts, and after each failover.
//! let ttl = Duration::from_secs(2);
//! let redlock = Redlock::builder([group.url()]).ttl(ttl).max_ttl(ttl).build()?;
//! redlock.lock("invoice:42").await?.release().await?;
//!
//! group.fail_over(Failover::Crash).await?;
//! redlock.lock("invoice:42").await?.release().await?;
//! # Ok(())
//! # }
//! ```

mod builder;
pub mod competition;
mod config;
mod failover;
mod member;
mod migration;
mod network;
mod partition;
mod plain;
mod runner;
mod state;

use std::fmt::Write;

use self::config::{SENTINEL_PASSWORD, Settings};
use self::network::Network;
pub use self::{
    builder::GroupBuilder,
    config::{
        CLUSTER_RIGHTS, Certificates, NAME, PREFIX, SENTINEL_RIGHTS, SENTINEL_USER, Topology,
        cluster_bus_setting,
    },
    failover::Failover,
    member::Member,
    migration::Migration,
    network::{Host, Side},
    state::View,
};
use crate::cluster::access::{PASSWORD, USER};
use crate::error::Error;

/// A running Sentinel group or cluster. Dropping it stops its servers.
///
/// Dropping blocks until the servers are gone, which can take seconds for containers. If the test
/// still holds locks on other nodes, drop the group in
/// [`spawn_blocking`](tokio::task::spawn_blocking).
///
/// If a group is dropped during a panic, the test kit saves the servers' logs and prints the path.
#[derive(Debug)]
pub struct Group {
    settings: Settings,
    /// The data servers, followed by the sentinels.
    members: Vec<Member>,
    network: Option<Network>,
}

impl Group {
    /// Returns a builder for a primary with two replicas and three sentinels.
    pub fn sentinel() -> GroupBuilder {
        Self::builder(Topology::Sentinel)
    }

    /// Returns a builder for a cluster of three shards with one replica each.
    pub fn cluster() -> GroupBuilder {
        Self::builder(Topology::Cluster)
    }

    /// Returns the same builder as [`sentinel`](Self::sentinel) or [`cluster`](Self::cluster).
    pub fn builder(topology: Topology) -> GroupBuilder {
        GroupBuilder::new(topology)
    }

    /// Returns whether this is a Sentinel group or a cluster.
    pub fn topology(&self) -> Topology {
        self.settings.topology
    }

    /// Returns the URL for clients under test, which lists every witness as a seed.
    pub fn url(&self) -> String {
        self.url_with_seeds(self.witnesses())
    }

    /// Like [`url`](Self::url), but lists only the given seeds.
    pub fn url_with_seeds<'a>(&self, seeds: impl IntoIterator<Item = &'a Member>) -> String {
        let seeds: Vec<_> = seeds.into_iter().map(|seed| self.endpoint(seed)).collect();
        let (scheme, login, seeds) = (self.scheme(), self.login(), seeds.join(","));
        if self.topology() == Topology::Cluster {
            return format!("{scheme}+cluster://{login}{seeds}");
        }
        let mut url = format!("{scheme}+sentinel://{login}{seeds}/{NAME}");
        if self.settings.is_restricted {
            let _ = write!(
                url,
                "?sentinel_username={SENTINEL_USER}&sentinel_password={SENTINEL_PASSWORD}"
            );
        }
        url
    }

    /// Returns a `redis://` or `rediss://` URL for one member, with the login for the data servers.
    pub fn url_of(&self, member: &Member) -> String {
        format!("{}://{}{}", self.scheme(), self.login(), self.endpoint(member))
    }

    /// Returns the data servers, followed by the sentinels.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the data servers. The first one starts as the primary. In a cluster, the owners of
    /// the other shards come next, and then the replicas.
    pub fn servers(&self) -> &[Member] {
        &self.members[..self.settings.servers()]
    }

    /// Returns the sentinels. A cluster has none.
    pub fn sentinels(&self) -> &[Member] {
        &self.members[self.settings.servers()..]
    }

    /// Returns the sentinels of a Sentinel group, or all members of a cluster.
    pub fn witnesses(&self) -> &[Member] {
        match self.topology() {
            Topology::Sentinel => self.sentinels(),
            Topology::Cluster => self.servers(),
        }
    }

    /// Copies the log of every member to a new temporary directory, and returns its path.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Io`] if the files cannot be written.
    pub fn save_logs(&self) -> Result<std::path::PathBuf, Error> {
        let logs = self.members.iter().map(|member| (member.name(), member.logs()));
        crate::cluster::save_logs(logs).map_err(Error::io(std::env::temp_dir()))
    }

    fn endpoint(&self, member: &Member) -> String {
        if self.settings.uses_hostnames {
            format!("{}:{}", config::HOSTNAME, member.addr().port())
        } else {
            member.addr().to_string()
        }
    }

    fn scheme(&self) -> &'static str {
        if self.settings.tls.is_some() { "rediss" } else { "redis" }
    }

    fn login(&self) -> String {
        if self.settings.is_restricted { format!("{USER}:{PASSWORD}@") } else { String::new() }
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if std::thread::panicking() {
            match self.save_logs() {
                Ok(path) => eprintln!("quorlock-testkit: saved the logs in {}", path.display()),
                Err(error) => eprintln!("quorlock-testkit: failed to save the logs: {error}"),
            }
        }
        // Stop every member before any port is released. Otherwise a sentinel could reconfigure an
        // unrelated server that has taken over the port.
        for member in &self.members {
            member.stop();
        }
    }
}

fn unavailable(fault: &str, reason: &str) -> Error {
    Error::FaultUnavailable { fault: fault.to_owned(), reason: reason.to_owned() }
}
