//! Where a program begins that needs no servers: a handle whose locks are in the memory of this
//! process.

mod store;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use self::store::{MemoryNode, Store};
use crate::builder::Builder;
use crate::client::Client;
use crate::observe::EventSink;
use crate::quorum::Nodes;
use crate::quorum::node::Node;
use crate::redlock::Redlock;
use crate::resources::Resources;
use crate::runtime::Entropy;
use crate::runtime::clock::{SystemClock, TokioSpawner};
use crate::runtime::event_loop::WriteCoalescer;
use crate::settings::Settings;

impl Redlock {
    /// Creates a handle whose locks are in the memory of this process, without any server: for
    /// tests, and for programs of which only one process runs.
    ///
    /// **It excludes nothing outside of this process.** Two processes that use it both get every
    /// lock.
    ///
    /// Clones share the locks, and every call of this function creates new ones. [`InMemory`] makes
    /// several handles for the same locks, with settings, and lets a test take a lock from its
    /// holder. Everything else is as with servers: waiting, guards, extension, fencing tokens,
    /// events.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), quorlock::Error> {
    /// let redlock = quorlock::Redlock::in_memory();
    /// let guard = redlock.lock("invoice:42").await?;
    /// assert!(redlock.try_lock("invoice:42").await?.is_none());
    /// # drop(guard); Ok(()) }
    /// ```
    pub fn in_memory() -> Self {
        InMemory::new().redlock()
    }
}

/// Locks in the memory of this process, for several handles, and the faults that a test brings
/// about.
///
/// **They exclude nothing outside of this process**: see [`Redlock::in_memory`], which is enough
/// for one handle. Clones share the locks.
///
/// Time is that of tokio, so a test with `start_paused = true` waits for nothing. Use the handles
/// of one `InMemory` on runtimes with the same time.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), quorlock::Error> {
/// use quorlock::{InMemory, LostReason};
///
/// let memory = InMemory::new();
/// let guard = memory.redlock().lock("invoice:42").await?;
/// memory.lose("invoice:42");
/// assert_eq!(guard.lost().await, LostReason::MajorityGone);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct InMemory {
    store: Arc<Store>,
}

impl InMemory {
    /// Creates a place for locks, in which none is held.
    pub fn new() -> Self {
        Self { store: Arc::new(Store::new()) }
    }

    /// Creates a handle for these locks, with the default settings. To other handles it is another
    /// client.
    pub fn redlock(&self) -> Redlock {
        static HANDLES: AtomicU64 = AtomicU64::new(0);
        // Values of locks have to be unique in this process, and need not be secret.
        let entropy = Entropy::system()
            .unwrap_or_else(|_| Entropy::seeded(HANDLES.fetch_add(1, Ordering::Relaxed)));
        let id = uuid::Builder::from_random_bytes(entropy.bytes()).into_uuid();
        let nodes = Nodes::new(
            vec![self.node()],
            Arc::new(SystemClock),
            Arc::new(TokioSpawner::default()),
            EventSink::default(),
            WriteCoalescer::default(),
        );
        Redlock::new(Client::new(nodes, Settings::default(), Arc::new(entropy), id, None))
    }

    /// Starts to build a handle for these locks with other settings, such as a label or an
    /// observer. Those that concern servers have no effect.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn main() -> Result<(), quorlock::Error> {
    /// let memory = quorlock::InMemory::new();
    /// let redlock = memory.builder().label("worker-7").build()?;
    /// # Ok(()) }
    /// ```
    pub fn builder(&self) -> Builder {
        Redlock::builder([""; 0]).nodes(vec![self.node()])
    }

    /// Takes a lock from its holder, as if the servers had lost it:
    /// [`Guard::lost`](crate::Guard::lost) resolves, and [`run`](crate::LockRequest::run) drops its
    /// work. Returns whether a client held one of these names.
    ///
    /// Of several names that are locked together, one is enough. If the handle has a
    /// [`prefix`](Builder::prefix), the name is behind it.
    ///
    /// Other clients get the lock once the holder has dropped its guard, or after its TTL. The
    /// holder of a lock [`without_auto_renew`](crate::LockRequest::without_auto_renew) notices the loss
    /// when it calls [`extend`](crate::Guard::extend).
    pub fn lose(&self, resources: impl Into<Resources>) -> bool {
        let resources = resources.into();
        resources.names_as_bytes().filter(|key| self.store.lose(key)).count() > 0
    }

    /// Lets every request fail until [`come_back`](Self::come_back), as if no server could be
    /// reached: calls that need a lock fail with [`Error::NoQuorum`](crate::Error::NoQuorum) when
    /// their time is over, and locks that are held are lost after their TTL.
    pub fn go_down(&self) {
        self.store.go_down();
    }

    /// Ends what [`go_down`](Self::go_down) has begun.
    pub fn come_back(&self) {
        self.store.come_back();
    }

    fn node(&self) -> Box<dyn Node> {
        Box::new(MemoryNode::new(&self.store))
    }
}

impl Default for InMemory {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for InMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

#[cfg(test)]
mod tests;
