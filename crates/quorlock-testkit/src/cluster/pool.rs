//! Reuses servers across the tests in a process, and limits the number of concurrent clusters.
//!
//! The tests in a binary run concurrently, each with its own cluster, and starting five containers
//! takes seconds. When the process exits, the reaper removes the servers that are still in the
//! pool.

use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::cluster::access::Access;
use crate::cluster::backend::{self, Backend};
use crate::cluster::container::{self, ContainerNode, Network};
use crate::cluster::node::{Kind, Node};
use crate::cluster::process::ProcessNode;
use crate::cluster::runtime;
use crate::embedded::EmbeddedNode;
use crate::error::Error;

/// The maximum number of pooled container clusters per test process.
const CONTAINER_CLUSTERS: usize = 4;
/// The maximum number of pooled clusters of server processes per test process.
const PROCESS_CLUSTERS: usize = 8;
/// The timeout for obtaining a cluster. A whole test suite takes about this long, so a test that
/// waits longer is probably waiting for a cluster that it holds itself.
const MAX_WAIT: Duration = Duration::from_mins(5);
/// How long the clients of an earlier test have to exit before their servers are discarded.
const CLIENT_EXIT_TIMEOUT: Duration = Duration::from_millis(500);
const CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(20);

static CONTAINERS: LazyLock<Pool> = LazyLock::new(|| Pool::new(CONTAINER_CLUSTERS));
static PROCESSES: LazyLock<Pool> = LazyLock::new(|| Pool::new(PROCESS_CLUSTERS));

/// The servers of one cluster, and the permit to use them. Dropping the lease returns both to the
/// pool.
#[derive(Debug)]
pub(crate) struct Lease {
    nodes: Vec<Node>,
    /// The pool that the servers return to. If this is `None`, they stop when the lease is dropped.
    pool: Option<&'static Pool>,
    // This field is dropped after `nodes`, so the servers are stopped or back in the pool before
    // the next test can start.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Lease {
    /// Leases idle servers after resetting them, or starts new ones. Waits if too many clusters are
    /// in use.
    pub(crate) async fn pooled(
        backend: Backend,
        access: Access,
        size: usize,
    ) -> Result<Self, Error> {
        match Pool::of(backend) {
            Some(pool) => pool.lease(backend, access, size).await,
            None => Self::fresh(backend, access, size).await,
        }
    }

    /// Starts new servers that are never shared with another test.
    pub(crate) async fn fresh(
        backend: Backend,
        access: Access,
        size: usize,
    ) -> Result<Self, Error> {
        Ok(Self { nodes: start(backend, access, size).await?, pool: None, _permit: None })
    }

    pub(crate) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Marks the servers to be stopped when the lease is dropped, instead of returned to the pool.
    pub(crate) fn discard(&mut self) {
        self.pool = None;
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(pool) = self.pool
            && !self.nodes.iter().any(Node::is_altered)
        {
            pool.idle().push(std::mem::take(&mut self.nodes));
        }
    }
}

/// Creates a network for `size` containers of `image`.
///
/// If the engine has no free network, this stops the pool's idle containers, which would otherwise
/// keep their networks until this process exits.
pub(crate) async fn create_network(image: &str, size: usize) -> Result<Network, Error> {
    let stop_idle_containers = || {
        let idle = std::mem::take(&mut *CONTAINERS.idle());
        drop(idle);
    };
    Network::create(image, size, stop_idle_containers).await
}

/// Starts `size` servers concurrently and waits until all of them respond.
async fn start(backend: Backend, access: Access, size: usize) -> Result<Vec<Node>, Error> {
    match backend {
        Backend::Containers => {
            let image = backend::image().await?;
            let network = Arc::new(create_network(&image, size).await?);
            let started = start_containers(&image, &network, size).await;
            // If a container failed to start, this is the last reference to the network.
            runtime::stop(network).await;
            match started {
                Ok(nodes) => Ok(nodes),
                Err(error) => Err(container::explain(error).await),
            }
        }
        Backend::Processes => {
            let server = backend::server().await?;
            let start = |_| ProcessNode::start(&server, access);
            Ok(numbered(try_join_all((0..size).map(start)).await?, Kind::Process))
        }
        Backend::Embedded => {
            let started = EmbeddedNode::on_own_thread(size).await;
            Ok(numbered(started.map_err(Error::io("a loopback port"))?, Kind::Embedded))
        }
    }
}

async fn start_containers(
    image: &str,
    network: &Arc<Network>,
    size: usize,
) -> Result<Vec<Node>, Error> {
    let start = |index| ContainerNode::start(image, Arc::clone(network), index);
    let nodes = numbered(try_join_all((0..size).map(start)).await?, Kind::Container);
    try_join_all(nodes.iter().map(Node::wait_until_ready)).await?;
    Ok(nodes)
}

fn numbered<T>(servers: Vec<T>, kind: fn(T) -> Kind) -> Vec<Node> {
    (0..).zip(servers).map(|(index, server)| Node::new(index, kind(server))).collect()
}

/// Prepares the servers of an earlier test for the next one. Returns `false` if a client of the
/// earlier test is still running.
///
/// Such a client would reconnect, notice that the data is gone, and put the nodes into quarantine.
async fn reset(nodes: &[Node]) -> Result<bool, Error> {
    try_join_all(nodes.iter().map(Node::revive)).await?;
    let deadline = Instant::now() + CLIENT_EXIT_TIMEOUT;
    while try_join_all(nodes.iter().map(Node::has_lock_clients)).await?.contains(&true) {
        if Instant::now() > deadline {
            return Ok(false);
        }
        sleep(CLIENT_POLL_INTERVAL).await;
    }
    try_join_all(nodes.iter().map(Node::reset)).await?;
    Ok(true)
}

#[derive(Debug)]
struct Pool {
    permits: Arc<Semaphore>,
    idle: Mutex<Vec<Vec<Node>>>,
}

impl Pool {
    /// Returns the pool for a backend. Embedded nodes are not pooled, because they start instantly
    /// and stop with their test's runtime.
    fn of(backend: Backend) -> Option<&'static Self> {
        match backend {
            Backend::Containers => Some(&CONTAINERS),
            Backend::Processes => Some(&PROCESSES),
            Backend::Embedded => None,
        }
    }

    fn new(clusters: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(clusters)), idle: Mutex::default() }
    }

    async fn lease(
        &'static self,
        backend: Backend,
        access: Access,
        size: usize,
    ) -> Result<Lease, Error> {
        let permit = self.permit(backend).await?;
        let nodes = match self.take_reset(access, size).await {
            Some(nodes) => nodes,
            None => start(backend, access, size).await?,
        };
        // The end of a job's container kills the reaper, so idle nodes would stay until the next run.
        let may_be_in_job = backend == Backend::Containers && container::engine_host().is_some();
        Ok(Lease { nodes, pool: (!may_be_in_job).then_some(self), _permit: Some(permit) })
    }

    async fn permit(&self, backend: Backend) -> Result<OwnedSemaphorePermit, Error> {
        let waiting = tokio::time::timeout(MAX_WAIT, self.permits.clone().acquire_owned()).await;
        let exhausted = Error::PoolExhausted { backend, waited: MAX_WAIT };
        waiting.ok().and_then(Result::ok).ok_or(exhausted)
    }

    /// Takes an idle cluster and resets it. Any cluster that cannot be reset is stopped.
    async fn take_reset(&self, access: Access, size: usize) -> Option<Vec<Node>> {
        while let Some(nodes) = self.take(access, size).await {
            match reset(&nodes).await {
                Ok(true) => return Some(nodes),
                Ok(false) => {}
                Err(error) => eprintln!(
                    "quorlock-testkit: discarding a cluster that failed to reset: {error}"
                ),
            }
            runtime::stop(nodes).await;
        }
        None
    }

    /// Takes an idle cluster with the given size and access mode, if there is one. Also stops other
    /// idle clusters as needed to keep the total within the pool's limit.
    async fn take(&self, access: Access, size: usize) -> Option<Vec<Node>> {
        let fits = |node: &Node| node.access().is_same_kind(access);
        let (taken, evicted) = {
            let mut idle = self.idle();
            let fitting =
                idle.iter().position(|nodes| nodes.len() == size && nodes.iter().all(fits));
            let taken = fitting.map(|at| idle.swap_remove(at));
            let surplus = idle.len().saturating_sub(self.permits.available_permits());
            (taken, idle.drain(..surplus).collect::<Vec<_>>())
        };
        runtime::stop(evicted).await;
        taken
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Vec<Node>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    const SHORT: Duration = Duration::from_millis(100);

    /// Returns a pool that allows one cluster of server processes, or `None` if that backend is
    /// unavailable.
    async fn pool_of_one() -> Option<&'static Pool> {
        match Backend::Processes.check().await {
            Ok(()) => Some(Box::leak(Box::new(Pool::new(1)))),
            Err(error) => {
                crate::skip(error);
                None
            }
        }
    }

    fn addresses(lease: &Lease) -> Vec<SocketAddr> {
        lease.nodes().iter().map(Node::addr).collect()
    }

    #[tokio::test]
    async fn a_reused_cluster_is_reset() {
        let Some(pool) = pool_of_one().await else { return };
        let lease = pool.lease(Backend::Processes, Access::Open, 3).await.unwrap();
        let first = addresses(&lease);
        lease.nodes()[0].command(&["SET", "k", "v"]).await.unwrap();
        lease.nodes()[0].pause().await.unwrap();
        lease.nodes()[1].crash().await.unwrap();
        lease.nodes()[2].command(&["SET", "k", "v"]).await.unwrap();
        drop(lease);

        let lease = pool.lease(Backend::Processes, Access::Open, 3).await.unwrap();
        assert_eq!(addresses(&lease), first);
        for node in lease.nodes() {
            assert!(node.is_alive().await);
            assert_eq!(node.keys().await.unwrap(), Vec::<String>::new());
        }
        drop(pool.take(Access::Open, 3).await);
    }

    #[tokio::test]
    async fn a_client_that_outlives_its_test_cannot_reach_the_next_one() {
        let Some(pool) = pool_of_one().await else { return };
        let lease = pool.lease(Backend::Processes, Access::Open, 1).await.unwrap();
        let survivor = quorlock::Redlock::builder([lease.nodes()[0].url()]).build().unwrap();
        survivor.connect().await.unwrap();
        let first = addresses(&lease);
        drop(lease);

        let lease = pool.lease(Backend::Processes, Access::Open, 1).await.unwrap();
        assert_ne!(addresses(&lease), first);
        drop(lease);
        drop(pool.take(Access::Open, 1).await);
    }

    #[tokio::test]
    async fn an_idle_cluster_of_another_size_is_evicted() {
        let Some(pool) = pool_of_one().await else { return };
        let lease = pool.lease(Backend::Processes, Access::Open, 1).await.unwrap();
        let first = addresses(&lease)[0];
        drop(lease);
        drop(pool.lease(Backend::Processes, Access::Open, 2).await.unwrap());
        assert!(!crate::cluster::access::responds_to_ping(&format!("redis://{first}")).await);
        assert_eq!(pool.idle().len(), 1);
        drop(pool.take(Access::Open, 2).await);
    }

    #[tokio::test]
    async fn a_cluster_with_changed_settings_is_not_used_again() {
        let Some(pool) = pool_of_one().await else { return };
        let lease = pool.lease(Backend::Processes, Access::Open, 1).await.unwrap();
        lease.nodes()[0].command(&["config", "set", "maxmemory", "100mb"]).await.unwrap();
        drop(lease);
        assert!(pool.idle().is_empty());
    }

    #[tokio::test]
    async fn leasing_waits_while_all_clusters_are_in_use() {
        let Some(pool) = pool_of_one().await else { return };
        let first = pool.lease(Backend::Processes, Access::Open, 1).await.unwrap();
        let mut second = std::pin::pin!(pool.lease(Backend::Processes, Access::Open, 1));
        assert!(tokio::time::timeout(SHORT, &mut second).await.is_err());
        drop(first);
        let second = second.await.unwrap();
        assert!(second.nodes()[0].is_alive().await);
        drop(second);
        drop(pool.take(Access::Open, 1).await);
    }
}
