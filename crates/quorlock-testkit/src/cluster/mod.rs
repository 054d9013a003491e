//! Provides the nodes for one test, optionally with a proxy in front of each node.
//!
//! The submodules start, control and remove the nodes. Groups use them for their servers too.

pub(crate) mod access;
pub(crate) mod backend;
pub(crate) mod bootstrap;
pub(crate) mod container;
pub(crate) mod fault;
pub(crate) mod node;
pub(crate) mod open_files;
pub(crate) mod pool;
pub(crate) mod process;
pub(crate) mod reaper;
pub(crate) mod runtime;
pub(crate) mod selection;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;

use self::access::{Access, Tls};
use self::backend::Backend;
use self::node::Node;
use self::pool::Lease;
use crate::error::Error;
use crate::notice;
use crate::proxy::Proxy;

/// The supported numbers of nodes.
const SIZES: std::ops::RangeInclusive<usize> = 1..=16;

/// A set of independent nodes for one test.
///
/// The nodes are empty and ready for commands when [`start`](Self::start) returns. Dropping the
/// cluster releases them.
///
/// Real servers are pooled: they are reset and reused by later tests in the same process, and
/// removed when the process exits, even if it is killed. If a cluster is dropped during a panic,
/// its servers are removed immediately, and the test kit saves their logs and prints the path.
///
/// Start a cluster in each test instead of sharing one in a `static`, because proxies and embedded
/// nodes stop with the runtime of the test that started them.
#[derive(Debug)]
pub struct Cluster {
    backend: Backend,
    proxies: Vec<Proxy>,
    lease: Lease,
    _open_files: Option<Arc<open_files::Reservation>>,
}

impl Cluster {
    /// Starts `size` nodes with the backend selected by `QUORLOCK_BACKEND`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`ClusterBuilder::start`].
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
            permissions: Permissions::Unrestricted,
        }
    }

    /// Returns how many clusters fit within this process's limit on open files.
    ///
    /// [`start`](Self::start) makes tests on different threads wait for each other. A single test
    /// that runs many clusters concurrently has to observe this limit itself.
    pub fn concurrency_limit() -> usize {
        open_files::concurrent_tests()
    }

    /// Returns the backend that the nodes run on.
    pub fn backend(&self) -> Backend {
        self.backend
    }

    /// Returns the node at `index`, counting from 0.
    ///
    /// # Panics
    ///
    /// Panics if `index` is out of bounds.
    pub fn node(&self, index: usize) -> &Node {
        &self.nodes()[index]
    }

    /// Returns all nodes in index order.
    pub fn nodes(&self) -> &[Node] {
        self.lease.nodes()
    }

    /// Returns the number of nodes.
    #[expect(clippy::len_without_is_empty, reason = "a cluster has at least one node")]
    pub fn len(&self) -> usize {
        self.nodes().len()
    }

    /// Returns the URLs that clients under test should connect to. If the cluster has proxies, the
    /// URLs point to the proxies.
    pub fn urls(&self) -> Vec<String> {
        let proxied = self.proxies.iter().zip(self.nodes());
        if self.is_proxied() {
            proxied.map(|(proxy, node)| node.url_through(proxy)).collect()
        } else {
            self.nodes().iter().map(Node::client_url).collect()
        }
    }

    /// Returns whether each node has a proxy in front of it.
    pub fn is_proxied(&self) -> bool {
        !self.proxies.is_empty()
    }

    /// Returns the proxy in front of the node at `index`.
    ///
    /// # Panics
    ///
    /// Panics if the cluster was not started with [`ClusterBuilder::proxied`], or if `index` is out
    /// of bounds.
    pub fn proxy(&self, index: usize) -> &Proxy {
        self.proxies
            .get(index)
            .expect("no such proxy: the index is out of bounds or the cluster is not `proxied()`")
    }

    /// Ends the quarantine of new nodes, so that they grant locks immediately.
    ///
    /// Clients must connect to [`urls`](Self::urls) and use the same `prefix` and `max_ttl`.
    ///
    /// `quorlock::Redlock::bootstrap` has the same effect, but first waits a few seconds in case
    /// other clients used a server before it restarted. This method skips the wait, because a test
    /// knows that there are no such clients.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotReady`] if a node does not respond. Returns [`Error::Command`] if a node
    /// refuses because it is not new, for example if it has a key with an expiry. The other nodes
    /// may have been bootstrapped. An embedded node needs no bootstrap, so its refusal is only
    /// printed.
    pub async fn bootstrap(&self, prefix: &str, max_ttl: Duration) -> Result<(), Error> {
        self.bootstrap_named(&bootstrap::node_names(self.urls()), prefix, max_ttl).await
    }

    /// Like [`bootstrap`](Self::bootstrap), but for clients that are configured with custom
    /// `node_names`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`bootstrap`](Self::bootstrap).
    pub async fn bootstrap_named(
        &self,
        node_names: &[String],
        prefix: &str,
        max_ttl: Duration,
    ) -> Result<(), Error> {
        let command = bootstrap::command(node_names, prefix, max_ttl);
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        let replies = try_join_all(self.nodes().iter().map(|node| node.command(&command))).await?;
        let result = self.nodes().iter().zip(&replies).try_for_each(|(node, reply)| {
            bootstrap::check_reply(reply).map_err(|reason| refused_bootstrap(node, reason))
        });
        match result {
            Err(error) if self.backend == Backend::Embedded => {
                notice(&format!("this call would fail on real servers: {error}"));
                Ok(())
            }
            result => result,
        }
    }
}

fn refused_bootstrap(node: &Node, reason: String) -> Error {
    let source = (redis::ErrorKind::Client, "the node refused", reason);
    node.command_error("bootstrap", source.into())
}

/// Writes each pair of a server's name and its log to a new temporary directory.
pub(crate) fn save_logs(logs: impl Iterator<Item = (String, String)>) -> std::io::Result<PathBuf> {
    let name = format!("quorlock-failed-{}-{:08x}", std::process::id(), rand::random::<u32>());
    let directory = std::env::temp_dir().join(name);
    std::fs::create_dir(&directory)?;
    for (server, log) in logs {
        std::fs::write(directory.join(format!("{server}.log")), log)?;
    }
    Ok(directory)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        match save_logs(self.nodes().iter().map(|node| (node.name(), node.logs()))) {
            Ok(directory) => {
                eprintln!("quorlock-testkit: saved the node logs in {}", directory.display())
            }
            Err(error) => eprintln!("quorlock-testkit: failed to save the node logs: {error}"),
        }
        // One of these servers may have caused the failure, so do not reuse them.
        self.lease.discard();
    }
}

/// A builder for a [`Cluster`], created by [`Cluster::builder`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct ClusterBuilder {
    size: usize,
    backend: Option<Backend>,
    proxied: bool,
    pooled: bool,
    permissions: Permissions,
}

/// The ACL permissions of the clients under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permissions {
    Unrestricted,
    Restricted,
    RestrictedWithoutTls,
}

impl ClusterBuilder {
    /// Sets the backend. By default, `QUORLOCK_BACKEND` selects it.
    pub fn backend(mut self, backend: Backend) -> Self {
        self.backend = Some(backend);
        self
    }

    /// Puts a proxy in front of each node, so that the test can inject network faults. By default,
    /// clients connect to the nodes directly.
    pub fn proxied(mut self) -> Self {
        self.proxied = true;
        self
    }

    /// Restricts clients under test to the ACL permissions that quorlock needs (see
    /// [`crate::rights`]).
    ///
    /// This only affects [`Backend::Processes`]. With other backends, clients have full
    /// permissions.
    ///
    /// If `QUORLOCK_TLS` is set, clients also use TLS, unless the cluster is
    /// [`proxied`](Self::proxied). A proxy has to read the traffic, so it cannot be combined with
    /// TLS.
    pub fn least_rights(mut self) -> Self {
        self.permissions = Permissions::Restricted;
        self
    }

    /// Like [`least_rights`](Self::least_rights), but never uses TLS.
    pub fn least_rights_in_plain(mut self) -> Self {
        self.permissions = Permissions::RestrictedWithoutTls;
        self
    }

    /// Starts new servers for this cluster, and stops them when the cluster is dropped.
    ///
    /// By default, a cluster may reuse servers from an earlier test after resetting them. Unpooled
    /// clusters do not count toward the pool's limit on concurrent clusters.
    ///
    /// Dropping the cluster blocks until its servers are gone, which can take seconds for
    /// containers. If the test still holds locks on other nodes, drop the cluster in
    /// [`spawn_blocking`](tokio::task::spawn_blocking).
    pub fn unpooled(mut self) -> Self {
        self.pooled = false;
        self
    }

    /// Starts the nodes and waits until all of them respond.
    ///
    /// If too many clusters are in use, this first waits for one to be dropped. If other tests
    /// are using the container engine's last networks, it waits up to five minutes for one.
    ///
    /// # Errors
    ///
    /// - [`Error::ClusterSize`] if the size is not between 1 and 16.
    /// - [`Error::PausedTime`] if tokio's time is paused.
    /// - [`Error::UnknownBackend`] if `QUORLOCK_BACKEND` is invalid.
    /// - [`Error::BackendUnavailable`] if the selected backend cannot run on this machine.
    /// - [`Error::PoolExhausted`] if no pooled cluster becomes free within five minutes.
    /// - [`Error::NotReady`] if a node fails to start. The error includes the node's log.
    /// - [`Error::Engine`] or [`Error::Io`] if a call to the container engine or the operating
    ///   system fails.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Any servers that were already started are stopped when this
    /// process exits, at the latest.
    pub async fn start(self) -> Result<Cluster, Error> {
        if !SIZES.contains(&self.size) {
            return Err(Error::ClusterSize(self.size));
        }
        runtime::require_real_time()?;
        let backend = self.choose_backend().await?;
        let _open_files = open_files::reserve().await;
        let access = self.access(backend);
        let lease = if self.pooled {
            Lease::pooled(backend, access, self.size).await?
        } else {
            Lease::fresh(backend, access, self.size).await?
        };
        let mut proxies = Vec::new();
        for node in lease.nodes().iter().filter(|_| self.proxied) {
            proxies.push(Proxy::start(node.addr()).await.map_err(Error::io("a loopback port"))?);
        }
        Ok(Cluster { backend, proxies, lease, _open_files })
    }

    fn access(&self, backend: Backend) -> Access {
        match (self.permissions, Tls::from_env()) {
            _ if backend != Backend::Processes => Access::Open,
            (Permissions::Unrestricted, _) => Access::Open,
            (Permissions::Restricted, Some(tls)) if !self.proxied => Access::Tls(tls),
            (Permissions::Restricted | Permissions::RestrictedWithoutTls, tls) => {
                if tls.is_some() {
                    eprintln!("quorlock-testkit: ignoring QUORLOCK_TLS for this cluster");
                }
                Access::Restricted
            }
        }
    }

    async fn choose_backend(&self) -> Result<Backend, Error> {
        match self.backend {
            Some(backend) => backend.check_installed().await.map(|()| backend),
            None => Backend::from_env().await,
        }
    }
}
