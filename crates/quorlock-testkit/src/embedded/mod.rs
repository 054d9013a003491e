//! Runs Redis nodes inside the test process.
//!
//! An [`EmbeddedNode`] speaks RESP and executes quorlock's actual Lua scripts. **It is a test
//! double and must never be used as a lock server.** It has no persistence and implements only the
//! commands that quorlock and its tests need. A differential test
//! (`tests/kit/embedded/differential.rs`) compares its replies with a real server's.
//!
//! Clients connect over loopback TCP ([`EmbeddedNode::tcp`]) or through in-memory pipes
//! ([`EmbeddedNode::pipe`] and [`PipeNet`]). A node uses tokio's clock, so nodes connected through
//! pipes also work in paused time. The [crate
//! documentation](crate#let-a-lock-expire-without-waiting) has an example.
//!
//! Like a real server, a node executes one command at a time: a single mutex guards all of its
//! state. Faults modify that same state, so a fault is in effect as soon as its method returns.

// The layers, from the bottom up: `keyspace` stores the keys, `server` holds the state of a node,
// `command` implements the commands, and `event_loop` executes them. This file provides the public
// handle.
mod capacity;
pub(crate) mod clock;
mod command;
mod coverage;
mod event_loop;
mod faults;
mod info;
mod keyspace;
mod ledger;
mod pipe_net;
mod reply;
mod script;
mod script_errors;
mod server;
mod session;
mod sorted_set;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::io::DuplexStream;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

pub use self::clock::ClockJump;
use self::clock::NodeClock;
pub(crate) use self::event_loop::words;
use self::event_loop::{Shared, admit, admitter};
pub(crate) use self::faults::Replicated;
pub use self::info::{Mode, Role};
use self::keyspace::Entry;
pub(crate) use self::ledger::Release;
pub use self::pipe_net::PipeNet;
pub(crate) use self::reply::Protocol;
pub use self::reply::Reply;
use self::reply::lossy;
use self::server::{Server, State};
use self::session::Session;
use crate::cluster::bootstrap;
use crate::proxy::wire::{Pipe, Port, lock};

/// The capacity of a pipe in bytes, which is comparable to a socket buffer.
pub(crate) const PIPE_CAPACITY: usize = 64 << 10;

/// A Redis test double that runs inside this process.
///
/// Clones refer to the same node. When the last clone is dropped, the node stops and closes its
/// connections. Dropping any clone panics if one of quorlock's own scripts has raised a Lua error.
///
/// A node must be created inside a tokio runtime, but its methods can be called from anywhere.
#[derive(Clone)]
pub struct EmbeddedNode(Arc<Owner>);

struct Owner {
    server: Shared,
    runtime: Handle,
    /// The server's `script_error`, which can be read while the server is locked.
    script_error: Arc<OnceLock<String>>,
    /// The number of handles that have been given a seed for this node.
    seeded_handles: AtomicU64,
    /// Stops the thread that serves the node when its last node is dropped, if there is such a thread.
    /// The mutex also keeps the node unwind safe.
    thread: Mutex<Option<Arc<oneshot::Sender<()>>>>,
}

impl EmbeddedNode {
    /// Starts a node that listens on its own loopback port.
    ///
    /// # Errors
    ///
    /// Returns an error if no loopback port is available.
    pub async fn tcp() -> io::Result<Self> {
        static STARTED: AtomicU64 = AtomicU64::new(0);
        let clock = NodeClock::system();
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        // The server's `run_id` is derived from the name, so the name must be unique.
        let name = format!("embedded-{}-{number}-{}", std::process::id(), clock.now_us());
        let node = Self::start(name, clock);
        let port = Port::open(admitter(&node.0.server))?;
        let mut server = lock(&node.0.server);
        server.info.port = port.addr().port();
        server.port = Some(port);
        drop(server);
        Ok(node)
    }

    /// Starts nodes that share a new thread. Like real servers, they keep responding while the code
    /// under test blocks its runtime.
    pub(crate) async fn on_own_thread(count: usize) -> io::Result<Vec<Self>> {
        let (stop, stopped) = oneshot::channel();
        let (started, nodes) = oneshot::channel();
        std::thread::Builder::new().spawn(move || {
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime.block_on(async {
                    drop(started.send(try_join_all((0..count).map(|_| Self::tcp())).await));
                    let _ = stopped.await;
                }),
                Err(error) => drop(started.send(Err(error))),
            }
        })?;
        let (nodes, stop) = (nodes.await.map_err(io::Error::other)??, Arc::new(stop));
        for node in &nodes {
            *lock(&node.0.thread) = Some(Arc::clone(&stop));
        }
        Ok(nodes)
    }

    /// Starts a node that is reachable only through in-memory pipes.
    ///
    /// The node is deterministic: its clock starts at a fixed date, and its `run_id` values are
    /// derived from `name`.
    pub fn pipe(name: impl Into<String>) -> Self {
        Self::start(name.into(), NodeClock::repeatable())
    }

    fn start(name: String, clock: NodeClock) -> Self {
        let server = Server::new(name, clock);
        let script_error = Arc::clone(&server.script_error);
        let server = Arc::new(Mutex::new(server));
        let (seeded_handles, thread) = Default::default();
        Self(Arc::new(Owner {
            server,
            runtime: Handle::current(),
            script_error,
            seeded_handles,
            thread,
        }))
    }

    /// Opens an in-memory connection to the node.
    ///
    /// # Errors
    ///
    /// Returns a `ConnectionRefused` error if the node has crashed.
    pub fn connect(&self) -> io::Result<DuplexStream> {
        let (near, far) = tokio::io::duplex(PIPE_CAPACITY);
        let _runtime = self.0.runtime.enter();
        let is_up = admit(&self.0.server, Pipe(far), "pipe".to_owned());
        is_up.then_some(near).ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
    }

    /// Returns the address that the node listens on, or `None` if it only uses pipes.
    pub(crate) fn addr(&self) -> Option<SocketAddr> {
        self.with(|server| server.port.as_ref().map(Port::addr))
    }

    /// Returns the node's URL, which is `redis://127.0.0.1:PORT` for TCP and `redis://NAME:6379`
    /// for pipes.
    pub fn url(&self) -> String {
        self.with(|server| match &server.port {
            Some(port) => format!("redis://{}", port.addr()),
            None => format!("redis://{}:6379", server.name),
        })
    }

    /// Returns the name that was passed to [`pipe`](Self::pipe), or a generated name for a TCP
    /// node.
    pub fn name(&self) -> String {
        self.with(|server| server.name.clone())
    }

    /// Executes a command directly on database 0 and returns the reply.
    ///
    /// Use this to set up or inspect the node from a test. It needs no connection, works even if
    /// the node is paused, failing or down, and is not included in [`commands`](Self::commands) or
    /// [`log`](Self::log).
    pub fn run(&self, command: &[&str]) -> Reply {
        self.run_in(Session::observer(), command)
    }

    /// Like [`run`](Self::run), but the node's faults apply, as they do to a client.
    #[doc(hidden)]
    pub fn run_as_client(&self, command: &[&str]) -> Reply {
        self.run_in(Session { observer: false, ..Session::observer() }, command)
    }

    fn run_in(&self, mut session: Session, command: &[&str]) -> Reply {
        let args: Vec<Vec<u8>> = command.iter().map(|word| word.as_bytes().to_vec()).collect();
        if args.is_empty() {
            return Reply::error("ERR empty command");
        }
        self.with(|server| {
            let reply = server.execute(&mut session, &args);
            server.notify_trackers();
            reply
        })
    }

    /// Ends the quarantine of new nodes so that they grant locks immediately, like
    /// `quorlock::Redlock::bootstrap`.
    ///
    /// Clients must use exactly these nodes, the same `max_ttl` and no `prefix`.
    ///
    /// # Panics
    ///
    /// Panics if the bootstrap script fails on a node.
    pub fn bootstrap(nodes: &[Self], max_ttl: Duration) {
        let names = bootstrap::node_names(nodes.iter().map(Self::url));
        let command = bootstrap::command(&names, "", max_ttl);
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        for node in nodes {
            let reply = node.run(&command);
            assert!(matches!(reply, Reply::Array(_)), "{}: {reply:?}", node.name());
        }
    }

    /// Returns the keys in all databases in sorted order, excluding quorlock's membership records.
    pub fn keys(&self) -> Vec<String> {
        self.with(|server| {
            let mut keys: Vec<String> =
                server.keyspace.all_keys(server.now_ms()).map(|key| lossy(key)).collect();
            keys.retain(|key| !bootstrap::is_membership_key(key));
            keys.sort();
            keys
        })
    }

    /// Returns the key, value and remaining TTL of each string in database 0 that has an expiry.
    /// The TTL is measured by the node's clock.
    pub(crate) fn texts(&self) -> Vec<(String, String, Duration)> {
        self.with(|server| {
            let now_ms = server.now_ms();
            let entries = server.keyspace.entries(0, now_ms);
            let text = |(key, entry): (&Vec<u8>, &Entry)| {
                let left = u64::try_from(entry.expires_at? - now_ms).unwrap_or_default();
                Some((lossy(key), entry.text()?, Duration::from_millis(left)))
            };
            entries.filter_map(text).collect()
        })
    }

    /// Calls `judge` with the value of each of `keys` in database 0, or with `None` if the key is
    /// missing or not a string.
    pub(crate) fn inspect<T>(&self, keys: &[&str], judge: impl Fn(Option<&[u8]>) -> T) -> Vec<T> {
        self.with(|server| {
            let now_ms = server.now_ms();
            keys.iter().map(|key| judge(server.keyspace.text(0, key.as_bytes(), now_ms))).collect()
        })
    }

    /// Returns the number of commands that clients have sent.
    pub fn commands(&self) -> u64 {
        self.with(|server| server.stats.commands)
    }

    /// Returns the most recent 4,096 commands from clients, with their arguments, oldest first.
    pub fn log(&self) -> Vec<String> {
        self.with(|server| server.stats.log.iter().map(|command| lossy(command)).collect())
    }

    /// Returns the commands that the node has executed since the previous call. Those that a script
    /// has called start with a tab.
    #[doc(hidden)]
    pub fn take_trace(&self) -> Vec<String> {
        self.with(|server| server.info.trace.replace(Vec::new()).unwrap_or_default())
    }

    /// Returns the number of commands that the node has executed and replied to.
    pub fn answered(&self) -> u64 {
        self.with(|server| server.stats.answered)
    }

    /// Returns the number of commands that ran a batch of several requests.
    pub(crate) fn batches(&self) -> u64 {
        self.with(|server| server.stats.batches)
    }

    /// Returns the number of open connections. A connection that the client has closed is not
    /// counted, even if the node is paused and has not processed the close yet.
    pub fn connections(&self) -> usize {
        self.with(|server| server.clients.values().filter(|client| client.open).count())
    }

    /// Returns the total number of connections that the node has accepted.
    pub fn accepted(&self) -> u64 {
        self.with(|server| server.stats.accepted)
    }

    /// Returns the server's `run_id`, a string of 40 hexadecimal digits that changes on every
    /// restart.
    pub fn run_id(&self) -> String {
        self.with(|server| server.info.run_id.clone())
    }

    /// Returns whether the node's memory limit and policy allow it to evict keys.
    pub(crate) fn may_evict(&self) -> bool {
        self.with(|server| server.info.may_evict())
    }

    /// Returns the keys in database 0 that have no expiry.
    pub(crate) fn permanent_keys(&self) -> Vec<String> {
        self.with(|server| {
            let entries = server.keyspace.entries(0, server.now_ms());
            entries.filter(|(_, it)| it.expires_at.is_none()).map(|(key, _)| lossy(key)).collect()
        })
    }

    /// Returns the number of keys that the node has evicted since its start.
    pub(crate) fn evicted_keys(&self) -> u64 {
        self.with(|server| server.info.evicted_keys)
    }

    /// Returns the time on the node's clock, in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> i64 {
        self.with(|server| server.now_ms())
    }

    /// Returns `true` unless the node has crashed. A paused node counts as up.
    pub fn is_up(&self) -> bool {
        self.with(|server| server.state != State::Down)
    }

    /// Returns whether the node is up and not paused.
    pub(crate) fn is_running(&self) -> bool {
        self.with(|server| server.state == State::Running)
    }

    /// Sets or clears the password for new connections, like `requirepass`. Open connections are
    /// not affected.
    pub fn set_password(&self, password: Option<&str>) {
        self.with(|server| server.password = password.map(str::to_owned));
    }

    /// Calls `f` with the node's state locked. This enters the node's runtime first, because the
    /// node reads that runtime's clock.
    fn with<T>(&self, f: impl FnOnce(&mut Server) -> T) -> T {
        let _runtime = self.0.runtime.enter();
        f(&mut lock(&self.0.server))
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        lock(&self.server).terminate();
    }
}

impl fmt::Debug for EmbeddedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.with(|server| {
            f.debug_struct("EmbeddedNode")
                .field("name", &server.name)
                .field("state", &server.state)
                .finish_non_exhaustive()
        })
    }
}
