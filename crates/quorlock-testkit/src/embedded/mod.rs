//! A Redis node inside the test process. It speaks RESP and runs the library's own Lua scripts.
//!
//! **A test double, never a lock server**: it writes nothing to disk and knows only the commands
//! that quorlock needs. A test compares it with a real server (`tests/embedded/differential.rs`).
//!
//! Clients reach a node over loopback TCP ([`EmbeddedNode::tcp`]) or over in-memory pipes
//! ([`EmbeddedNode::pipe`], [`PipeNet`]). Its clock is that of tokio, so pipes also work in paused
//! time.
//!
//! As in the event loop of a real server, one command runs at a time: a mutex guards the whole
//! state of a node. Faults change the same state, so each has taken effect when its method returns.
//!
//! From the bottom up: `keyspace` has the keys; `server` is the state of a node, and the view of it
//! that a command gets; `command` has the commands; `event_loop` runs them; this file has the
//! handle for tests.

pub(crate) mod clock;
mod command;
mod coverage;
mod event_loop;
mod faults;
mod info;
mod keyspace;
mod pipe_net;
mod reply;
mod script;
mod server;
mod session;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::DuplexStream;
use tokio::runtime::Handle;

pub use self::clock::ClockJump;
use self::clock::NodeClock;
use self::event_loop::{Shared, admit, admitter};
pub use self::info::{Mode, Role};
use self::keyspace::Entry;
pub use self::pipe_net::PipeNet;
pub use self::reply::Reply;
use self::reply::lossy;
use self::server::{Server, State};
use self::session::Session;
use crate::bootstrap;
use crate::proxy::wire::{Pipe, Port, lock};

/// How many bytes a pipe buffers: about as many as a socket.
const PIPE: usize = 64 << 10;

/// A node inside this process. Clones are handles to the same node; it ends with all its
/// connections when the last one is dropped.
///
/// A node has to be created inside a tokio runtime. Its methods work everywhere.
#[derive(Clone)]
pub struct EmbeddedNode(Arc<Owner>);

struct Owner {
    server: Shared,
    runtime: Handle,
    /// How many handles have been given a seed for this node.
    seeded_handles: AtomicU64,
}

impl EmbeddedNode {
    /// Starts a node that listens on a loopback port of its own.
    ///
    /// # Errors
    /// If no loopback port is free.
    pub async fn tcp() -> io::Result<Self> {
        static STARTED: AtomicU64 = AtomicU64::new(0);
        let clock = NodeClock::system();
        let number = STARTED.fetch_add(1, Ordering::Relaxed);
        // The run ids are made from this name, so it has to be unique.
        let name = format!("embedded-{}-{number}-{}", std::process::id(), clock.now_us());
        let node = Self::start(name, clock);
        let port = Port::open(admitter(&node.0.server))?;
        let mut server = lock(&node.0.server);
        server.info.port = port.addr().port();
        server.port = Some(port);
        drop(server);
        Ok(node)
    }

    /// Starts a node with this name that has only in-memory pipes. It behaves the same in every
    /// run: its clock begins at a fixed date, and its run ids depend only on its name.
    pub fn pipe(name: impl Into<String>) -> Self {
        Self::start(name.into(), NodeClock::repeatable())
    }

    fn start(name: String, clock: NodeClock) -> Self {
        let server = Arc::new(Mutex::new(Server::new(name, clock)));
        Self(Arc::new(Owner { server, runtime: Handle::current(), seeded_handles: 0.into() }))
    }

    /// Opens an in-memory connection to the node.
    ///
    /// # Errors
    /// `ConnectionRefused` if the node has crashed.
    pub fn connect(&self) -> io::Result<DuplexStream> {
        let (near, far) = tokio::io::duplex(PIPE);
        let _runtime = self.0.runtime.enter();
        let is_up = admit(&self.0.server, Pipe(far), "pipe".to_owned());
        is_up.then_some(near).ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
    }

    /// Where the node listens, if it is one for TCP.
    pub(crate) fn addr(&self) -> Option<SocketAddr> {
        self.with(|server| server.port.as_ref().map(Port::addr))
    }

    /// `redis://127.0.0.1:PORT` for TCP, `redis://NAME:6379` for pipes.
    pub fn url(&self) -> String {
        self.with(|server| match &server.port {
            Some(port) => format!("redis://{}", port.addr()),
            None => format!("redis://{}:6379", server.name),
        })
    }

    /// The name of the node, as passed to [`pipe`](Self::pipe).
    pub fn name(&self) -> String {
        self.with(|server| server.name.clone())
    }

    /// Runs a command of the test itself, on database 0. This needs no connection, works also while
    /// the node is paused, failing or down, and is not counted.
    pub fn run(&self, command: &[&str]) -> Reply {
        let args: Vec<Vec<u8>> = command.iter().map(|word| word.as_bytes().to_vec()).collect();
        if args.is_empty() {
            return Reply::error("ERR empty command");
        }
        self.with(|server| {
            let reply = server.execute(&mut Session::observer(), &args);
            server.notify_trackers();
            reply
        })
    }

    /// Makes new nodes grant locks at once, to handles with exactly these nodes, this `max_ttl` and
    /// no `prefix`: see `quorlock::Redlock::bootstrap`.
    pub fn bootstrap(nodes: &[Self], max_ttl: Duration) {
        let names = bootstrap::node_names(nodes.iter().map(Self::url));
        let command = bootstrap::command(&names, "", max_ttl);
        let command: Vec<&str> = command.iter().map(String::as_str).collect();
        for node in nodes {
            let reply = node.run(&command);
            assert!(matches!(reply, Reply::Array(_)), "{}: {reply:?}", node.name());
        }
    }

    /// The keys of all databases, sorted, without quorlock's membership records.
    pub fn keys(&self) -> Vec<String> {
        self.with(|server| {
            let mut keys: Vec<String> =
                server.keyspace.all_keys(server.now_ms()).map(|key| lossy(key)).collect();
            keys.retain(|key| !bootstrap::is_about_node(key));
            keys.sort();
            keys
        })
    }

    /// The keys of database 0 that have a text and an expiry, with the text and the time to live,
    /// by the clock of the node.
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

    /// The number of commands that clients have sent so far.
    pub fn commands(&self) -> u64 {
        self.with(|server| server.stats.commands)
    }

    /// The last few thousand commands of clients with their arguments, the oldest first.
    pub fn log(&self) -> Vec<String> {
        self.with(|server| server.stats.log.iter().cloned().collect())
    }

    /// The number of commands that the node has run and answered so far.
    pub fn answered(&self) -> u64 {
        self.with(|server| server.stats.answered)
    }

    /// How many commands have released several locks at once.
    pub(crate) fn joint_releases(&self) -> u64 {
        self.with(|server| server.stats.joint_releases)
    }

    /// The number of open connections. One that its client has closed does not count, even if the
    /// paused node has not noticed that.
    pub fn connections(&self) -> usize {
        self.with(|server| server.clients.values().filter(|client| client.open).count())
    }

    /// The number of connections that the node has accepted so far.
    pub fn accepted(&self) -> u64 {
        self.with(|server| server.stats.accepted)
    }

    /// The run id: 40 hexadecimal digits that change with every restart.
    pub fn run_id(&self) -> String {
        self.with(|server| server.info.run_id.clone())
    }

    /// The time of its clock, in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> i64 {
        self.with(|server| server.now_ms())
    }

    /// Whether the node has not crashed. It may be paused.
    pub fn is_up(&self) -> bool {
        self.with(|server| server.state != State::Down)
    }

    /// Whether the node has neither crashed nor paused.
    pub(crate) fn is_running(&self) -> bool {
        self.with(|server| server.state == State::Running)
    }

    /// Sets a password that new connections have to send, as `requirepass` does. Open connections
    /// need none.
    pub fn set_password(&self, password: Option<&str>) {
        self.with(|server| server.password = password.map(str::to_owned));
    }

    /// Locks the state of the node. Enters the runtime, because the clock of the node is that of
    /// the runtime.
    fn with<T>(&self, f: impl FnOnce(&mut Server) -> T) -> T {
        let _runtime = self.0.runtime.enter();
        f(&mut lock(&self.0.server))
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        lock(&self.server).die();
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
