//! A cluster for one test: some nodes, and if the test wants it a proxy in front of each.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;

use crate::backend::Backend;
use crate::bootstrap;
use crate::entrance::{Entrance, Tls};
use crate::error::Error;
use crate::node::Node;
use crate::open_files;
use crate::pool::Lease;
use crate::proxy::Proxy;

/// The sizes that a cluster may have.
const SIZES: std::ops::RangeInclusive<usize> = 1..=16;

/// Some independent nodes. They are empty and answer when `start` returns; dropping the cluster
/// ends its use of them.
///
/// Real servers are reset and used again by the next test of this process; they are removed when
/// the process ends, even if it is killed. If a panicking test drops a cluster, its servers are
/// removed at once, and the test kit prints where it has saved their logs.
#[derive(Debug)]
pub struct Cluster {
    backend: Backend,
    proxies: Vec<Proxy>,
    lease: Lease,
    _open_files: Option<Arc<open_files::Reservation>>,
}

impl Cluster {
    /// Starts `size` nodes of the kind that `QUORLOCK_BACKEND` chooses.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownBackend`], [`Error::BackendUnavailable`], [`Error::ClusterSize`],
    /// [`Error::PoolExhausted`] and [`Error::NotReady`]; see [`ClusterBuilder::start`].
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example() -> Result<(), quorlock_testkit::Error> {
    /// use quorlock_testkit::Cluster;
    ///
    /// let cluster = Cluster::start(5).await?;
    /// cluster.node(3).pause().await?;
    /// assert!(!cluster.node(3).is_alive().await);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn start(size: usize) -> Result<Self, Error> {
        Self::builder(size).start().await
    }

    /// Returns a builder for a cluster of `size` nodes.
    pub fn builder(size: usize) -> ClusterBuilder {
        ClusterBuilder {
            size,
            backend: None,
            proxied: false,
            pooled: true,
            clients: Clients::AllRights,
        }
    }

    /// Returns how many clusters fit within this process's limit on open files.
    ///
    /// [`start`](Self::start) makes tests on different threads wait for each other. A single test
    /// that runs many clusters concurrently has to observe this limit itself.
    pub fn concurrency_limit() -> usize {
        open_files::concurrent_tests()
    }

    /// The kind of its nodes.
    pub fn backend(&self) -> Backend {
        self.backend
    }

    /// Node number `index`, counted from 0.
    ///
    /// # Panics
    ///
    /// If the cluster has fewer nodes.
    pub fn node(&self, index: usize) -> &Node {
        &self.nodes()[index]
    }

    /// All nodes, in order.
    pub fn nodes(&self) -> &[Node] {
        self.lease.nodes()
    }

    /// How many nodes there are.
    #[expect(clippy::len_without_is_empty, reason = "a cluster has at least one node")]
    pub fn len(&self) -> usize {
        self.nodes().len()
    }

    /// The URLs for clients under test: those of the proxies, if the cluster has proxies.
    pub fn urls(&self) -> Vec<String> {
        let proxied = self.proxies.iter().zip(self.nodes());
        if self.is_proxied() {
            proxied.map(|(proxy, node)| node.url_through(proxy)).collect()
        } else {
            self.nodes().iter().map(Node::client_url).collect()
        }
    }

    /// Whether every node is behind a proxy of its own.
    pub fn is_proxied(&self) -> bool {
        !self.proxies.is_empty()
    }

    /// The proxy in front of node number `index`.
    ///
    /// # Panics
    ///
    /// If the cluster was not started with [`ClusterBuilder::proxied`].
    pub fn proxy(&self, index: usize) -> &Proxy {
        self.proxies
            .get(index)
            .expect("only a cluster that was started with `proxied()` has proxies")
    }

    /// Makes new nodes grant locks at once, to handles on [`urls`](Self::urls) with this `prefix`
    /// and this `max_ttl`. `quorlock::Redlock::bootstrap` does the same, but first waits a few
    /// seconds for clients that used a server before it was restarted: a test knows that there are
    /// none.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if a node does not answer, [`Error::Command`] if it refuses.
    pub async fn bootstrap(&self, prefix: &str, max_ttl: Duration) -> Result<(), Error> {
        self.bootstrap_named(&bootstrap::node_names(self.urls()), prefix, max_ttl).await
    }

    /// Makes new nodes grant locks at once, to handles with these `node_names`; see
    /// [`bootstrap`](Self::bootstrap).
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if a node does not answer, [`Error::Command`] if it refuses.
    pub async fn bootstrap_named(
        &self,
        node_names: &[String],
        prefix: &str,
        max_ttl: Duration,
    ) -> Result<(), Error> {
        let command = bootstrap::command(node_names, prefix, max_ttl);
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        try_join_all(self.nodes().iter().map(|node| node.command(&command))).await?;
        Ok(())
    }

    fn keep_logs(&self) -> std::io::Result<PathBuf> {
        let name = format!("quorlock-failed-{}-{:08x}", std::process::id(), rand::random::<u32>());
        let folder = std::env::temp_dir().join(name);
        std::fs::create_dir(&folder)?;
        for node in self.nodes() {
            std::fs::write(folder.join(format!("{}.log", node.name())), node.logs())?;
        }
        Ok(folder)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        match self.keep_logs() {
            Ok(folder) => {
                eprintln!("quorlock-testkit: the nodes' logs are kept in {}", folder.display())
            }
            Err(error) => eprintln!("quorlock-testkit: the nodes' logs could not be kept: {error}"),
        }
        // One of these servers may have made the test fail.
        self.lease.discard();
    }
}

/// The settings of a cluster. Made by [`Cluster::builder`].
#[derive(Debug, Clone)]
#[must_use = "nothing is started before `start`"]
pub struct ClusterBuilder {
    size: usize,
    backend: Option<Backend>,
    proxied: bool,
    pooled: bool,
    clients: Clients,
}

/// What clients may do on the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Clients {
    AllRights,
    LeastRights,
    LeastRightsInPlain,
}

impl ClusterBuilder {
    /// Sets the kind of nodes. Default: what `QUORLOCK_BACKEND` chooses.
    pub fn backend(mut self, backend: Backend) -> Self {
        self.backend = Some(backend);
        self
    }

    /// Puts a proxy in front of every node, for faults of the network. Default: no proxies.
    pub fn proxied(mut self) -> Self {
        self.proxied = true;
        self
    }

    /// Gives clients under test no more than the rights that `docs/servers.md` lists, and TLS if
    /// `QUORLOCK_TLS` names a folder. Only server processes have such a user; on other nodes
    /// clients have all rights. Behind a proxy there is no TLS, since a proxy has to read what
    /// passes.
    pub fn least_rights(mut self) -> Self {
        self.clients = Clients::LeastRights;
        self
    }

    /// As [`least_rights`](Self::least_rights), but never with TLS.
    pub fn least_rights_in_plain(mut self) -> Self {
        self.clients = Clients::LeastRightsInPlain;
        self
    }

    /// Starts servers that no other test has used, and ends them when the cluster is dropped. They
    /// do not count against the number of clusters that run at once. Default: servers that another
    /// test may have used, and that were reset.
    pub fn unpooled(mut self) -> Self {
        self.pooled = false;
        self
    }

    /// Starts the nodes and returns when each of them answers. If too many clusters are in use, it
    /// first waits for one to be dropped.
    ///
    /// # Errors
    ///
    /// [`Error::UnknownBackend`], [`Error::BackendUnavailable`], [`Error::ClusterSize`],
    /// [`Error::PoolExhausted`], and [`Error::NotReady`] with the log of a node that does not
    /// start.
    ///
    /// # Cancel safety
    ///
    /// Safe: servers that were started are ended no later than when this process ends.
    pub async fn start(self) -> Result<Cluster, Error> {
        if !SIZES.contains(&self.size) {
            return Err(Error::ClusterSize(self.size));
        }
        let backend = self.chosen().await?;
        let _open_files = open_files::reserve().await;
        let entrance = self.entrance(backend);
        let lease = if self.pooled {
            Lease::pooled(backend, entrance, self.size).await?
        } else {
            Lease::fresh(backend, entrance, self.size).await?
        };
        let mut proxies = Vec::new();
        for node in lease.nodes().iter().filter(|_| self.proxied) {
            proxies.push(Proxy::start(node.addr()).await.map_err(Error::io("a loopback port"))?);
        }
        Ok(Cluster { backend, proxies, lease, _open_files })
    }

    fn entrance(&self, backend: Backend) -> Entrance {
        match (self.clients, Tls::from_env()) {
            _ if backend != Backend::Processes => Entrance::Open,
            (Clients::AllRights, _) => Entrance::Open,
            (Clients::LeastRights, Some(tls)) if !self.proxied => Entrance::Tls(tls),
            (Clients::LeastRights | Clients::LeastRightsInPlain, in_place) => {
                if in_place.is_some() {
                    eprintln!("quorlock-testkit: these nodes are logged in to without TLS");
                }
                Entrance::LeastRights
            }
        }
    }

    async fn chosen(&self) -> Result<Backend, Error> {
        match self.backend {
            Some(backend) => backend.check_installed().await.map(|()| backend),
            None => Backend::from_env().await,
        }
    }
}
