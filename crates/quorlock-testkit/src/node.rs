//! One node of a cluster, whatever its kind: its faults, and what a test can see of it.

use std::net::SocketAddr;

use redis::{FromRedisValue, Value};
use tokio::sync::Mutex;

use crate::backend::Backend;
use crate::bootstrap::is_about_node;
use crate::container::ContainerNode;
use crate::embedded::EmbeddedNode;
use crate::entrance::{self, Entrance, READY_WITHIN, ask};
use crate::error::Error;
use crate::platform;
use crate::process::ProcessNode;
use crate::proxy::Proxy;

/// Commands that change more than `FLUSHALL` restores: after one of them, no other test gets the
/// cluster.
const ALTERING: [&str; 8] =
    ["CONFIG", "ACL", "REPLICAOF", "SLAVEOF", "FUNCTION", "MODULE", "DEBUG", "SHUTDOWN"];

/// One independent Redis or Valkey server.
///
/// Every fault has taken effect when its method returns. If the node is in that state already, the
/// method does nothing.
#[derive(Debug)]
pub struct Node {
    index: usize,
    addr: SocketAddr,
    /// For the test kit, with all rights.
    url: String,
    kind: Kind,
    condition: Mutex<Condition>,
    altered: std::sync::atomic::AtomicBool,
}

#[derive(Debug)]
pub(crate) enum Kind {
    Container(ContainerNode),
    Process(ProcessNode),
    Embedded(EmbeddedNode),
}

#[derive(Debug, Clone, Copy, Default)]
struct Condition {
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
                (node.addr().expect("a node of a cluster listens on loopback"), node.url())
            }
        };
        Self { index, addr, url, kind, condition: Mutex::default(), altered: false.into() }
    }

    /// The name of the node: `node-0` and so on.
    pub fn name(&self) -> String {
        format!("node-{}", self.index)
    }

    /// The kind of the node.
    pub fn backend(&self) -> Backend {
        match self.kind {
            Kind::Container(_) => Backend::Containers,
            Kind::Process(_) => Backend::Processes,
            Kind::Embedded(_) => Backend::Embedded,
        }
    }

    /// The address of the server itself, not of a proxy. It stays the same, also after a restart.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The address at which the other nodes of the cluster reach this one, for example for
    /// `REPLICAOF`. It differs from [`addr`](Self::addr) for a container with a published port.
    pub fn peer_addr(&self) -> SocketAddr {
        if let Kind::Container(node) = &self.kind { node.peer_addr() } else { self.addr }
    }

    /// The URL of the server itself, with all rights: for the test. Clients under test use
    /// [`Cluster::urls`](crate::Cluster::urls).
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// The URL of the server itself, with the rights of clients under test.
    pub fn client_url(&self) -> String {
        self.entrance().url(self.addr)
    }

    /// The URL of the server through a proxy in front of it, with the rights of clients under test.
    pub fn url_through(&self, proxy: &Proxy) -> String {
        self.entrance().url(proxy.addr())
    }

    /// The Unix socket of a server process.
    pub fn socket(&self) -> Option<std::path::PathBuf> {
        if let Kind::Process(node) = &self.kind { Some(node.socket()) } else { None }
    }

    pub(crate) fn entrance(&self) -> Entrance {
        if let Kind::Process(node) = &self.kind { node.entrance } else { Entrance::Open }
    }

    /// The embedded node, for faults that only this kind has.
    pub fn embedded(&self) -> Option<&EmbeddedNode> {
        if let Kind::Embedded(node) = &self.kind { Some(node) } else { None }
    }

    /// Freezes the node: it accepts connections and receives commands, but executes and answers
    /// none.
    ///
    /// # Errors
    ///
    /// [`Error::Engine`] or [`Error::Io`] if the container engine or the operating system refuses.
    pub async fn pause(&self) -> Result<(), Error> {
        let mut condition = self.condition.lock().await;
        if condition.frozen || condition.down {
            return Ok(());
        }
        match &self.kind {
            Kind::Container(node) => node.order("pause").await?,
            Kind::Process(node) => node.tell(platform::freeze)?,
            Kind::Embedded(node) => node.pause(),
        }
        condition.frozen = true;
        Ok(())
    }

    /// Ends a [`pause`](Self::pause): the node executes what it has received, also from clients
    /// that have disconnected.
    ///
    /// # Errors
    ///
    /// [`Error::Engine`] or [`Error::Io`] if the container engine or the operating system refuses.
    pub async fn resume(&self) -> Result<(), Error> {
        let mut condition = self.condition.lock().await;
        if !condition.frozen {
            return Ok(());
        }
        match &self.kind {
            Kind::Container(node) => node.order("unpause").await?,
            Kind::Process(node) => node.tell(platform::thaw)?,
            Kind::Embedded(node) => node.resume(),
        }
        condition.frozen = false;
        Ok(())
    }

    /// Kills the node, also when it is frozen. Its data is lost, since no node writes to disk.
    ///
    /// # Errors
    ///
    /// [`Error::Engine`] or [`Error::Io`] if the container engine or the operating system refuses.
    pub async fn crash(&self) -> Result<(), Error> {
        let mut condition = self.condition.lock().await;
        if condition.down {
            return Ok(());
        }
        match &self.kind {
            Kind::Container(node) => node.order("kill").await?,
            Kind::Process(node) => node.crash()?,
            Kind::Embedded(node) => node.crash(),
        }
        condition.down = true;
        condition.frozen = false;
        Ok(())
    }

    /// Starts a crashed node again, without data and under the same address. Returns when it
    /// answers.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if it does not start, [`Error::Engine`] or [`Error::Io`] if the engine
    /// or the operating system refuses.
    pub async fn restart(&self) -> Result<(), Error> {
        let mut condition = self.condition.lock().await;
        if !condition.down {
            return Ok(());
        }
        match &self.kind {
            Kind::Container(node) => node.order("start").await?,
            Kind::Process(node) => node.restart().await?,
            Kind::Embedded(node) => node.restart().map_err(Error::io(self.addr.to_string()))?,
        }
        condition.down = false;
        self.until_reachable(*condition).await
    }

    /// Crashes the node and starts it again.
    ///
    /// # Errors
    ///
    /// The errors of [`restart`](Self::restart).
    pub async fn bounce(&self) -> Result<(), Error> {
        self.crash().await?;
        self.restart().await
    }

    /// Deletes all keys: `FLUSHALL`.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if the node does not answer, [`Error::Command`] if it refuses the
    /// command.
    pub async fn wipe(&self) -> Result<(), Error> {
        self.command(&["FLUSHALL"]).await.map(drop)
    }

    /// Deletes all scripts: `SCRIPT FLUSH`.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if the node does not answer, [`Error::Command`] if it refuses the
    /// command.
    pub async fn flush_scripts(&self) -> Result<(), Error> {
        self.command(&["SCRIPT", "FLUSH"]).await.map(drop)
    }

    /// Whether the node answers a `PING` within half a second.
    pub async fn is_alive(&self) -> bool {
        entrance::answers(&self.url).await
    }

    /// Waits until the node answers, then sends one command once, over a connection of its own and
    /// not through a proxy.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if the node does not answer within ten seconds. [`Error::Command`] if it
    /// refuses the command, or if the connection breaks before the reply: then the node may have
    /// executed the command.
    pub async fn command(&self, args: &[&str]) -> Result<Value, Error> {
        let name = args.first().copied().unwrap_or_default();
        if ALTERING.iter().any(|altering| altering.eq_ignore_ascii_case(name)) {
            self.altered.store(true, std::sync::atomic::Ordering::Relaxed);
        }
        self.until_answers().await?;
        let answer = ask(&self.url, args, READY_WITHIN).await;
        answer.map_err(|source| self.refused(name, source))
    }

    /// The keys of database 0, sorted, without quorlock's membership records.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if the node does not answer, [`Error::Command`] if it refuses the
    /// command.
    pub async fn keys(&self) -> Result<Vec<String>, Error> {
        let mut keys: Vec<String> = self.ask(&["KEYS", "*"]).await?;
        keys.retain(|key| !is_about_node(key));
        keys.sort();
        Ok(keys)
    }

    /// The value of one key.
    ///
    /// # Errors
    ///
    /// [`Error::NotReady`] if the node does not answer, [`Error::Command`] if it refuses the
    /// command.
    pub async fn get(&self, key: &str) -> Result<Option<String>, Error> {
        self.ask(&["GET", key]).await
    }

    /// The log since the first start; of an embedded node, the commands that it received.
    pub fn logs(&self) -> String {
        match &self.kind {
            Kind::Container(node) => node.log(),
            Kind::Process(node) => node.log(),
            Kind::Embedded(node) => node.log().join("\n"),
        }
    }

    /// Takes a container out of its network. Other kinds of nodes have no network of their own.
    pub(crate) async fn disconnect(&self) -> Result<(), Error> {
        let mut condition = self.condition.lock().await;
        if let (Kind::Container(node), false) = (&self.kind, condition.cut_off) {
            node.disconnect().await?;
            condition.cut_off = true;
        }
        Ok(())
    }

    pub(crate) async fn reconnect(&self) -> Result<(), Error> {
        let mut condition = self.condition.lock().await;
        if let (Kind::Container(node), true) = (&self.kind, condition.cut_off) {
            node.connect().await?;
            condition.cut_off = false;
        }
        self.until_reachable(*condition).await
    }

    /// Makes the node as new: running, reachable, without keys, scripts or connections.
    pub(crate) async fn reset(&self) -> Result<(), Error> {
        self.resume().await?;
        self.restart().await?;
        self.reconnect().await?;
        // First the connections, then the keys: nothing that is still in flight may set one later.
        for kind in ["normal", "pubsub"] {
            self.command(&["CLIENT", "KILL", "TYPE", kind]).await?;
        }
        self.wipe().await?;
        self.flush_scripts().await?;
        match self.keys().await?.as_slice() {
            [] => Ok(()),
            left => Err(self.not_ready(&format!("keys after FLUSHALL: {left:?}"))),
        }
    }

    /// Whether a test has changed more than [`reset`](Self::reset) takes back.
    pub(crate) fn is_altered(&self) -> bool {
        self.altered.load(std::sync::atomic::Ordering::Relaxed)
    }

    async fn until_reachable(&self, condition: Condition) -> Result<(), Error> {
        if condition.frozen || condition.down || condition.cut_off {
            return Ok(());
        }
        self.until_answers().await
    }

    pub(crate) async fn until_answers(&self) -> Result<(), Error> {
        let answered = entrance::until_answers(&self.url).await;
        answered.map_err(|error| self.not_ready(&error.to_string()))
    }

    async fn ask<T: FromRedisValue>(&self, args: &[&str]) -> Result<T, Error> {
        let answer = self.command(args).await?;
        redis::from_redis_value(answer).map_err(|error| self.refused(args[0], error.into()))
    }

    fn refused(&self, command: &str, source: redis::RedisError) -> Error {
        Error::Command {
            node: self.described(),
            command: command.to_owned(),
            source: Box::new(source),
        }
    }

    fn not_ready(&self, problem: &str) -> Error {
        Error::NotReady { node: self.described(), problem: problem.to_owned(), log: self.logs() }
    }

    fn described(&self) -> String {
        let place = match &self.kind {
            Kind::Container(node) => node.place(),
            Kind::Process(node) => node.place(),
            Kind::Embedded(_) => format!("{}, embedded", self.addr),
        };
        format!("{} ({place})", self.name())
    }
}
