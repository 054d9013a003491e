//! Provides one interface for inspecting a node and injecting faults, whatever its backend.

use std::net::SocketAddr;

use redis::{FromRedisValue, Value};
use tokio::sync::Mutex;

use crate::cluster::access::{self, Access, READY_TIMEOUT};
use crate::cluster::backend::Backend;
use crate::cluster::bootstrap::is_membership_key;
use crate::cluster::container::ContainerNode;
use crate::cluster::process::ProcessNode;
use crate::embedded::EmbeddedNode;
use crate::error::Error;
use crate::platform;
use crate::proxy::Proxy;

/// Commands whose effects a reset cannot undo. If a test sends one of them, its cluster is not
/// reused.
const ALTERING: [&str; 8] =
    ["CONFIG", "ACL", "REPLICAOF", "SLAVEOF", "FUNCTION", "MODULE", "DEBUG", "SHUTDOWN"];

/// One independent Redis or Valkey server in a [`Cluster`](crate::Cluster).
///
/// The methods that inject a fault return only after the fault has taken effect. They do nothing if
/// the node is already in the requested state.
#[derive(Debug)]
pub struct Node {
    index: usize,
    addr: SocketAddr,
    /// The URL that the test kit itself uses, with full permissions.
    url: String,
    kind: Kind,
    state: Mutex<FaultState>,
    altered: std::sync::atomic::AtomicBool,
}

#[derive(Debug)]
pub(crate) enum Kind {
    Container(ContainerNode),
    Process(ProcessNode),
    Embedded(EmbeddedNode),
}

#[derive(Debug, Clone, Copy, Default)]
struct FaultState {
    frozen: bool,
    down: bool,
    cut_off: bool,
}

impl Node {
    pub(crate) fn new(index: usize, kind: Kind) -> Self {
        let (addr, url) = match &kind {
            Kind::Container(node) => (node.addr(), format!("redis://{}", node.addr())),
            Kind::Process(node) => (node.addr, node.url()),
            Kind::Embedded(node) => {
                (node.addr().expect("embedded nodes in a cluster always use TCP"), node.url())
            }
        };
        Self { index, addr, url, kind, state: Mutex::default(), altered: false.into() }
    }

    /// Returns the node's name, such as `node-0`.
    pub fn name(&self) -> String {
        format!("node-{}", self.index)
    }

    /// Returns the backend that the node runs on.
    pub fn backend(&self) -> Backend {
        match self.kind {
            Kind::Container(_) => Backend::Containers,
            Kind::Process(_) => Backend::Processes,
            Kind::Embedded(_) => Backend::Embedded,
        }
    }

    /// Returns the address of the server, bypassing any proxy. The address does not change when the
    /// node restarts.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns the address at which the other nodes in the cluster can reach this node, for example
    /// as an argument to `REPLICAOF`.
    ///
    /// This differs from [`addr`](Self::addr) for a container with a published port.
    pub fn peer_addr(&self) -> SocketAddr {
        if let Kind::Container(node) = &self.kind { node.peer_addr() } else { self.addr }
    }

    /// Returns a URL with full permissions that bypasses any proxy.
    ///
    /// Use it to set up or inspect the node from the test. Clients under test should use
    /// [`Cluster::urls`](crate::Cluster::urls).
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Returns a URL that bypasses any proxy and has the permissions of the clients under test.
    pub fn client_url(&self) -> String {
        self.access().url(self.addr)
    }

    /// Returns a URL that connects through `proxy` and has the permissions of the clients under
    /// test.
    pub fn url_through(&self, proxy: &Proxy) -> String {
        self.access().url(proxy.addr())
    }

    /// Returns the path of the server's Unix socket, or `None` if the node is not a server process.
    pub fn socket(&self) -> Option<std::path::PathBuf> {
        if let Kind::Process(node) = &self.kind { Some(node.socket()) } else { None }
    }

    pub(crate) fn access(&self) -> Access {
        if let Kind::Process(node) = &self.kind { node.access } else { Access::Open }
    }

    /// Returns the underlying [`EmbeddedNode`], which supports additional faults, or `None` for
    /// other backends.
    pub fn embedded(&self) -> Option<&EmbeddedNode> {
        if let Kind::Embedded(node) = &self.kind { Some(node) } else { None }
    }

    /// Pauses the node. It still accepts connections and receives commands, but does not execute
    /// them or reply.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Engine`] or [`Error::Io`] if a call to the container engine or the
    /// operating system fails.
    pub async fn pause(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        if state.frozen || state.down {
            return Ok(());
        }
        match &self.kind {
            Kind::Container(node) => node.control("pause").await?,
            Kind::Process(node) => node.signal(platform::freeze)?,
            Kind::Embedded(node) => node.pause(),
        }
        state.frozen = true;
        Ok(())
    }

    /// Resumes a [paused](Self::pause) node. It executes the commands that it received in the
    /// meantime, even from clients that have since disconnected.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Engine`] or [`Error::Io`] if a call to the container engine or the
    /// operating system fails.
    pub async fn resume(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        if !state.frozen {
            return Ok(());
        }
        match &self.kind {
            Kind::Container(node) => node.control("unpause").await?,
            Kind::Process(node) => node.signal(platform::thaw)?,
            Kind::Embedded(node) => node.resume(),
        }
        state.frozen = false;
        Ok(())
    }

    /// Kills the node, even if it is paused. Persistence is disabled, so all data is lost.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Engine`] or [`Error::Io`] if a call to the container engine or the
    /// operating system fails.
    pub async fn crash(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        // A canceled restart may have left a process, although the node still counts as down.
        if state.down && !matches!(self.kind, Kind::Process(_)) {
            return Ok(());
        }
        match &self.kind {
            Kind::Container(node) => node.control("kill").await?,
            Kind::Process(node) => node.crash()?,
            Kind::Embedded(node) => node.crash(),
        }
        state.down = true;
        state.frozen = false;
        Ok(())
    }

    /// Restarts a crashed node at the same address, with no data, and waits until it responds.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotReady`] if the node fails to start, and [`Error::Engine`] or
    /// [`Error::Io`] if a call to the container engine or the operating system fails.
    pub async fn restart(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        if !state.down {
            return Ok(());
        }
        match &self.kind {
            Kind::Container(node) => node.control("start").await?,
            Kind::Process(node) => node.restart().await?,
            Kind::Embedded(node) => node.restart().map_err(Error::io(self.addr.to_string()))?,
        }
        state.down = false;
        self.wait_until_reachable(*state).await
    }

    /// Crashes the node and restarts it.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`restart`](Self::restart).
    pub async fn bounce(&self) -> Result<(), Error> {
        self.crash().await?;
        self.restart().await
    }

    /// Deletes all keys with `FLUSHALL`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotReady`] if the node does not respond, and [`Error::Command`] if it
    /// rejects the command.
    pub async fn wipe(&self) -> Result<(), Error> {
        self.command(&["FLUSHALL"]).await.map(drop)
    }

    /// Clears the script cache with `SCRIPT FLUSH`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotReady`] if the node does not respond, and [`Error::Command`] if it
    /// rejects the command.
    pub async fn flush_scripts(&self) -> Result<(), Error> {
        self.command(&["SCRIPT", "FLUSH"]).await.map(drop)
    }

    /// Returns whether the node replies to a `PING` within half a second.
    pub async fn is_alive(&self) -> bool {
        access::responds_to_ping(&self.url).await
    }

    /// Waits until the node responds, then sends it a command and returns the reply.
    ///
    /// The command uses a new connection that bypasses any proxy, and is never retried.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotReady`] if the node does not respond within ten seconds. Returns
    /// [`Error::Command`] if the node rejects the command or the connection fails before the reply
    /// arrives. In the latter case, the command may have been executed.
    pub async fn command(&self, args: &[&str]) -> Result<Value, Error> {
        let name = args.first().copied().unwrap_or_default();
        if ALTERING.iter().any(|altering| altering.eq_ignore_ascii_case(name)) {
            self.altered.store(true, std::sync::atomic::Ordering::Relaxed);
        }
        let mut connection = match access::ready_connection(&self.url).await {
            Ok(connection) => connection,
            Err(error) => return Err(self.not_ready(error.to_string()).await),
        };
        let reply = access::send(&mut connection, args, READY_TIMEOUT).await;
        reply.map_err(|source| self.command_error(name, source))
    }

    /// Returns the keys in database 0 in sorted order.
    ///
    /// This omits the two kinds of key that quorlock's clients share and never delete: membership
    /// records, and the short-lived markers of wait queues that are spread over all nodes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotReady`] if the node does not respond, and [`Error::Command`] if it
    /// rejects the command.
    pub async fn keys(&self) -> Result<Vec<String>, Error> {
        let mut keys: Vec<String> = self.query(&["KEYS", "*"]).await?;
        let is_spread_marker =
            |key: &str| key.starts_with("quorlock:bar:") && key.ends_with(":spread");
        keys.retain(|key| !is_membership_key(key) && !is_spread_marker(key));
        keys.sort();
        Ok(keys)
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotReady`] if the node does not respond, and [`Error::Command`] if it
    /// rejects the command.
    pub async fn get(&self, key: &str) -> Result<Option<String>, Error> {
        self.query(&["GET", key]).await
    }

    /// Returns the server's log since it was first started. For an embedded node, returns the most
    /// recent commands that it received.
    ///
    /// For a container, this blocks until the container engine replies.
    pub fn logs(&self) -> String {
        match &self.kind {
            Kind::Container(node) => node.log(),
            Kind::Process(node) => node.log(),
            Kind::Embedded(node) => node.log().join("\n"),
        }
    }

    /// Disconnects a container from its network. Does nothing for other backends, which have no
    /// separate network.
    pub(crate) async fn disconnect(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        if let (Kind::Container(node), false) = (&self.kind, state.cut_off) {
            node.disconnect().await?;
            state.cut_off = true;
        }
        Ok(())
    }

    pub(crate) async fn reconnect(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        if let (Kind::Container(node), true) = (&self.kind, state.cut_off) {
            node.connect().await?;
            state.cut_off = false;
        }
        self.wait_until_reachable(*state).await
    }

    /// Ends all faults on the node.
    pub(crate) async fn revive(&self) -> Result<(), Error> {
        self.resume().await?;
        self.restart().await?;
        self.reconnect().await
    }

    /// Returns whether a quorlock client is connected to the node.
    pub(crate) async fn has_lock_clients(&self) -> Result<bool, Error> {
        let clients: String = self.query(&["CLIENT", "LIST"]).await?;
        Ok(clients.contains(" name=quorlock:"))
    }

    /// Closes all connections to a running node, and deletes its keys and scripts.
    pub(crate) async fn reset(&self) -> Result<(), Error> {
        // Close the connections before deleting the keys, so that a command in flight cannot create
        // a key afterward.
        for kind in ["normal", "pubsub"] {
            self.command(&["CLIENT", "KILL", "TYPE", kind]).await?;
        }
        self.wipe().await?;
        self.flush_scripts().await?;
        match self.keys().await?.as_slice() {
            [] => Ok(()),
            left => Err(self.not_ready(format!("keys remain after FLUSHALL: {left:?}")).await),
        }
    }

    /// Returns whether a test may have made changes that [`reset`](Self::reset) cannot undo.
    pub(crate) fn is_altered(&self) -> bool {
        self.altered.load(std::sync::atomic::Ordering::Relaxed)
    }

    async fn wait_until_reachable(&self, state: FaultState) -> Result<(), Error> {
        if state.frozen || state.down || state.cut_off {
            return Ok(());
        }
        self.wait_until_ready().await
    }

    pub(crate) async fn wait_until_ready(&self) -> Result<(), Error> {
        match access::wait_until_ready(&self.url).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.not_ready(error.to_string()).await),
        }
    }

    async fn query<T: FromRedisValue>(&self, args: &[&str]) -> Result<T, Error> {
        let reply = self.command(args).await?;
        redis::from_redis_value(reply).map_err(|error| self.command_error(args[0], error.into()))
    }

    pub(crate) fn command_error(&self, command: &str, source: redis::RedisError) -> Error {
        Error::Command {
            node: self.description(),
            command: command.to_owned(),
            source: Box::new(source),
        }
    }

    async fn not_ready(&self, problem: String) -> Error {
        let log = match &self.kind {
            Kind::Container(node) => node.fetch_log().await,
            Kind::Process(_) | Kind::Embedded(_) => self.logs(),
        };
        Error::NotReady { node: self.description(), problem, log }
    }

    fn description(&self) -> String {
        let location = match &self.kind {
            Kind::Container(node) => node.location(),
            Kind::Process(node) => node.location(),
            Kind::Embedded(_) => format!("{}, embedded", self.addr),
        };
        format!("{} ({location})", self.name())
    }
}
