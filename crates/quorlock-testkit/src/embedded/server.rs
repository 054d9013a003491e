//! Holds the state of an embedded node, and the view of that state that commands operate on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::Instant;

use super::capacity::Capacity;
use super::clock::NodeClock;
use super::info::{Role, ServerInfo, TrackingStats};
use super::keyspace::{Changes, Entry, KeyEvent, Keyspace, Value};
use super::ledger::Ledger;
use super::reply::{Args, Reply, WRONG_TYPE, lossy};
use super::script::Scripts;
use super::session::{Client, ConnectionId, Session};
use crate::proxy::wire::Port;

/// The maximum number of commands in the log.
const LOG_LIMIT: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) clock: NodeClock,
    pub(crate) info: ServerInfo,
    /// The name of a command, and the reply that clients receive instead of its real result.
    pub(crate) canned: Option<(&'static str, Reply)>,
    pub(crate) keyspace: Keyspace,
    /// The inactive server, once `change_server` has been called.
    other: Option<(ServerInfo, Keyspace)>,
    /// A membership record that was written before another server acted as this node.
    pub(crate) outdated: Option<String>,
    /// The recent changes. This is `None` unless a test needs it, because it copies the keyspace
    /// for every command.
    pub(crate) changes: Option<Changes>,
    /// The keys that a client modified or deleted without presenting their current value. This is
    /// `None` unless a test needs it.
    pub(crate) foreign_changes: Option<Vec<String>>,
    /// What happened to each lock value. This is `None` unless a test needs it.
    pub(crate) ledger: Option<Ledger>,
    pub(crate) scripts: Scripts,
    /// Whether the test passes invalid arguments to quorlock's scripts.
    pub(crate) allows_script_errors: bool,
    /// The first Lua error in one of quorlock's scripts (see `script_errors.rs`).
    pub(crate) script_error: Arc<OnceLock<String>>,
    /// The key at which each `SCAN` cursor continues, starting with cursor 1.
    cursors: Vec<Vec<u8>>,
    pub(crate) clients: BTreeMap<ConnectionId, Client>,
    /// The number of closed connections that were tracking each key. Like a real server, the node
    /// keeps these entries until the key changes.
    pub(crate) stale_tracking: BTreeMap<Vec<u8>, usize>,
    /// The key events that tracking clients have not been notified of yet.
    pub(crate) key_events: Vec<KeyEvent>,
    pub(crate) port: Option<Port>,
    pub(crate) state: State,
    /// The events that arrived from clients while the node was paused.
    pub(super) pending: VecDeque<Event>,
    pub(crate) failing: Option<String>,
    pub(crate) is_out_of_memory: bool,
    pub(crate) refuses_kill: bool,
    pub(crate) refuses_tracking: bool,
    pub(crate) resp2_only: bool,
    /// The name of the server's own compare-and-delete command, if it has one.
    pub(crate) native: Option<&'static str>,
    pub(crate) refuses_native: bool,
    pub(crate) delay: Duration,
    pub(crate) capacity: Capacity,
    pub(crate) password: Option<String>,
    pub(crate) stats: Stats,
    boots: u64,
    replication_ids: u64,
    last_client: i64,
}

/// The initial uptime of a new node, which is longer than any lock lasts.
const INITIAL_UPTIME: Duration = Duration::from_hours(30 * 24);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    Running,
    Frozen,
    #[default]
    Down,
}

/// An input from a client.
#[derive(Debug)]
pub(super) enum Event {
    Command(ConnectionId, Vec<Vec<u8>>),
    HungUp(ConnectionId),
}

/// Statistics about client activity.
#[derive(Debug, Default)]
pub(crate) struct Stats {
    pub(crate) accepted: u64,
    pub(crate) commands: u64,
    pub(crate) answered: u64,
    /// The number of commands that ran a batch of several requests.
    pub(crate) batches: u64,
    pub(crate) log: VecDeque<Vec<u8>>,
}

impl Server {
    pub(crate) fn new(name: String, clock: NodeClock) -> Self {
        let info = ServerInfo::of_default_server();
        let mut server = Self { name, clock, info, ..Self::default() };
        server.boot();
        server
    }

    /// Simulates the start of a new process, with a new `run_id` and client IDs that start from 1.
    /// The keys are kept.
    pub(crate) fn boot(&mut self) {
        self.boots += 1;
        let seed = format!("{} boot {}", self.name, self.boots);
        self.info.run_id = sha1_smol::Sha1::from(seed).digest().to_string();
        self.change_replication_id();
        self.info.second_replication_id = "0".repeat(40);
        // On its first boot, a node imitates a long-running server that was never used for locks.
        let age = if self.boots == 1 { INITIAL_UPTIME } else { Duration::ZERO };
        self.info.started_us = self.clock.now_us() - i64::try_from(age.as_micros()).unwrap_or(0);
        self.info.called.clear();
        self.info.lazily_freed = 0;
        self.info.evicted_keys = 0;
        self.info.executed = 0;
        self.last_client = 0;
        self.state = State::Running;
    }

    /// Generates a new replication ID, as a server does when its data may have come from another
    /// server.
    pub(crate) fn change_replication_id(&mut self) {
        self.replication_ids += 1;
        let seed = format!("{} replication {}", self.name, self.replication_ids);
        self.info.replication_id = sha1_smol::Sha1::from(seed).digest().to_string();
    }

    /// Simulates the end of the process. Connections, pending commands and scripts are lost, but
    /// the keys are kept.
    pub(crate) fn terminate(&mut self) {
        self.state = State::Down;
        if let Some(port) = &mut self.port {
            port.close();
        }
        for client in std::mem::take(&mut self.clients).into_values() {
            client.reset();
        }
        self.pending.clear();
        self.capacity.clear();
        self.key_events.clear();
        self.stale_tracking.clear();
        self.scripts = Scripts::default();
    }

    /// Closes all connections and switches to the other server.
    ///
    /// The first call creates a new server. Later calls swap the two, and each keeps its keys and
    /// process identity. Both servers share one clock.
    pub(crate) fn change_server(&mut self) {
        self.terminate();
        self.forget_changes();
        self.stats.log.clear();
        let is_new = self.other.is_none();
        let (info, keyspace) =
            self.other.take().unwrap_or_else(|| (self.info.clone(), Keyspace::default()));
        self.other = Some((
            std::mem::replace(&mut self.info, info),
            std::mem::replace(&mut self.keyspace, keyspace),
        ));
        // A real server would have removed these keys in the meantime. If they remained, setting the
        // clock back would revive them.
        self.keyspace.purge(self.now_ms());
        self.state = State::Running;
        if is_new {
            self.boot();
        }
    }

    /// Discards the recorded changes, so that a crash cannot restore keys that were deleted on
    /// purpose.
    pub(crate) fn forget_changes(&mut self) {
        if let Some(changes) = &mut self.changes {
            changes.0.clear();
        }
    }

    pub(crate) fn next_client(&mut self) -> ConnectionId {
        self.last_client += 1;
        self.stats.accepted += 1;
        (self.boots, self.last_client)
    }

    pub(crate) fn now_ms(&self) -> i64 {
        self.clock.now_us() / 1000
    }

    /// Returns how long a reply or a notification waits before it is sent.
    pub(super) fn reply_delay(&self) -> Duration {
        self.delay + self.capacity.backlog(Instant::now())
    }

    /// Closes a connection once its queued replies have been sent.
    pub(super) fn finish(&mut self, client: ConnectionId) {
        if let Some(client) = self.clients.get_mut(&client) {
            client.finish();
        }
    }

    /// Closes the connection with this client ID immediately, discarding any of its commands that
    /// have not executed yet.
    pub(crate) fn kill(&mut self, id: i64) -> bool {
        self.forget((self.boots, id))
    }

    pub(crate) fn forget(&mut self, client: ConnectionId) -> bool {
        let Some(client) = self.clients.remove(&client) else { return false };
        for key in &client.session.tracking.keys {
            *self.stale_tracking.entry(key.clone()).or_default() += 1;
        }
        true
    }

    /// Returns the script cache and a view of the state for a command from `session`.
    pub(crate) fn view(&mut self, session: &Session) -> (&mut Scripts, View<'_>) {
        let now_us = self.clock.now_us();
        let view = View {
            is_read_only: self.info.role == Role::Replica && !session.observer,
            is_out_of_memory: self.is_out_of_memory && !session.observer,
            keyspace: &mut self.keyspace,
            key_events: &mut self.key_events,
            cursors: &mut self.cursors,
            clients: &self.clients,
            stale_tracking: &self.stale_tracking,
            info: &mut self.info,
            canned: self.canned.as_ref().filter(|_| !session.observer),
            db: session.db,
            now_us,
        };
        (&mut self.scripts, view)
    }

    /// Notifies all connections of changes to the keys that they track, and of messages on their
    /// channels. A paused node defers this until it resumes.
    pub(crate) fn notify_trackers(&mut self) {
        self.notify_trackers_except(None);
    }

    /// Like `notify_trackers`, but skips a connection that has already been notified.
    pub(crate) fn notify_trackers_except(&mut self, except: Option<ConnectionId>) {
        if self.state == State::Frozen || self.key_events.is_empty() {
            return;
        }
        let key_events = std::mem::take(&mut self.key_events);
        for event in &key_events {
            match event {
                KeyEvent::Changed(key) => _ = self.stale_tracking.remove(key),
                KeyEvent::Flushed => self.stale_tracking.clear(),
                KeyEvent::Read | KeyEvent::Published { .. } => {}
            }
        }
        let delay = self.reply_delay();
        for (_, client) in self.clients.iter_mut().filter(|(key, _)| Some(**key) != except) {
            let pushes = client.session.apply_events(&key_events, &[]);
            client.send(pushes, delay);
        }
    }

    /// Removes expired keys, like a real server's background expiry.
    pub(crate) fn notice_expired(&mut self) {
        let expired = self.keyspace.purge(self.now_ms());
        self.key_events.extend(expired.into_iter().map(KeyEvent::Changed));
        self.notify_trackers();
    }

    /// Deletes all keys.
    pub(crate) fn wipe(&mut self) {
        self.keyspace = Keyspace::default();
        self.key_events.push(KeyEvent::Flushed);
        self.notify_trackers();
    }

    pub(crate) fn list_clients(&self, caller: &Session) -> String {
        let line = |client: &Client| {
            // The caller's stored session may be out of date, so use `caller` instead.
            let session = if client.session.id == caller.id { caller } else { &client.session };
            format!(
                "id={} addr={} name={} db={} resp={}\n",
                session.id,
                client.peer,
                lossy(&session.name),
                session.db,
                session.protocol.number()
            )
        };
        self.clients.values().map(line).collect()
    }
}

impl Stats {
    pub(super) fn record(&mut self, args: &Args) {
        self.commands += 1;
        if self.log.len() == LOG_LIMIT {
            self.log.pop_front();
        }
        self.log.push_back(args.join(&b' '));
    }
}

/// A view of one database at a fixed time. All commands in a script see the same time.
pub(crate) struct View<'a> {
    pub(crate) keyspace: &'a mut Keyspace,
    /// The list to which commands append their effects on keys.
    pub(crate) key_events: &'a mut Vec<KeyEvent>,
    /// The key at which each `SCAN` cursor continues, starting with cursor 1.
    pub(crate) cursors: &'a mut Vec<Vec<u8>>,
    pub(crate) clients: &'a BTreeMap<ConnectionId, Client>,
    stale_tracking: &'a BTreeMap<Vec<u8>, usize>,
    pub(crate) info: &'a mut ServerInfo,
    pub(crate) canned: Option<&'a (&'static str, Reply)>,
    /// Whether write commands are rejected.
    pub(crate) is_read_only: bool,
    /// Whether the commands that may need more memory are rejected.
    pub(crate) is_out_of_memory: bool,
    pub(crate) db: usize,
    pub(crate) now_us: i64,
}

impl View<'_> {
    pub(crate) fn now_ms(&self) -> i64 {
        self.now_us / 1000
    }

    pub(crate) fn tracking_stats(&self) -> TrackingStats {
        let live = || self.clients.values().map(|client| &client.session.tracking);
        let tracked = || live().flat_map(|tracking| &tracking.keys);
        TrackingStats {
            clients: live().filter(|tracking| tracking.on).count(),
            keys: tracked().chain(self.stale_tracking.keys()).collect::<BTreeSet<_>>().len(),
            items: tracked().count() + self.stale_tracking.values().sum::<usize>(),
        }
    }

    pub(crate) fn entry(&mut self, key: &[u8]) -> Option<&mut Entry> {
        if self.keyspace.expire(self.db, key, self.now_ms()) {
            self.changed(key);
        }
        self.keyspace.0[self.db].get_mut(key)
    }

    /// Records a change to `key`. Call this after modifying an entry returned by
    /// [`entry`](Self::entry).
    pub(crate) fn changed(&mut self, key: &[u8]) {
        self.key_events.push(KeyEvent::Changed(key.to_vec()));
    }

    pub(crate) fn set(&mut self, key: &[u8], value: Value, expires_at: Option<i64>) {
        self.keyspace.0[self.db].insert(key.to_vec(), Entry { value, expires_at });
        self.changed(key);
    }

    /// Returns the string stored at `key`, or a `WRONGTYPE` error if the key holds another type.
    pub(crate) fn text(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, String> {
        match self.entry(key) {
            None => Ok(None),
            Some(Entry { value: Value::Text(text), .. }) => Ok(Some(text.clone())),
            Some(_) => Err(WRONG_TYPE.to_owned()),
        }
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> bool {
        let is_there = self.entry(key).is_some();
        if is_there {
            self.keyspace.0[self.db].remove(key);
            self.changed(key);
        }
        is_there
    }
}
