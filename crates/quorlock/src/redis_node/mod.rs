//! The client for one Redis or Valkey server (a node).
//!
//! [`RedisNode`] maintains a single connection in the background and sends requests on it in the
//! order in which they were made. `exchange.rs` accepts requests and delivers their replies,
//! `pipeline/` performs the I/O, and `connection.rs` connects and reconnects. The *node check* in
//! `quarantine.rs` decides whether the node is *eligible*, that is, whether it may grant new locks.
//! If the node is a group whose primary can change, `group/` decides which server that is.
//!
//! # Invariants
//!
//! 1. Requests are queued while the `state` mutex is held, so they are sent in call order. In
//!    particular, a release follows its acquire on the wire. The only exception is a release that
//!    is batched with others into one command, which requests for other keys may overtake.
//! 2. A lock value is marked as retired before its release is requested, and every request checks
//!    that mark under the same mutex. A command that sets a key is therefore never queued after the
//!    release of that key, on this connection or on a later one.
//! 3. A release is added to the outbox (`outbox.rs`) before it is sent, and stays there until the
//!    node confirms it. The exceptions are a full outbox, and a release that the node keeps
//!    rejecting until its keys have expired. A new connection first kills the old connection on the
//!    server, then sends the whole outbox, and only then sends other requests.
//! 4. The pipeline is unbounded, so its users enforce the limits. At most `MAX_IN_FLIGHT` requests
//!    are in flight, not counting releases, which are limited by the number of locks. The same
//!    number of inquiries may be in flight (`inquiry.rs`). Of the calls that wait for a lock, one
//!    at a time adds two commands per key, plus two to subscribe to changes (`listen.rs`).
//! 5. An acquire is sent only to an eligible node. A grant counts only if the node's membership
//!    record did not change between the request and the reply. Either the server has reported no
//!    change, or it has compared the record as part of the acquire (G1, exclusion;
//!    `quarantine.rs`).
//! 6. A connection is closed if a request is in flight, no reply arrives for half of the *silence
//!    timeout*, and a `PING` gets no reply during the other half. All requests on the connection
//!    then fail, so they cannot pile up on a frozen node (G7, bounded). The silence timeout is
//!    twice the longest request timeout, and at least 100 ms.
//! 7. Every reply is read and processed, whether or not a caller is still waiting for it.

mod bootstrap;
mod connection;
mod eligibility;
mod exchange;
pub(crate) mod fuzz;
mod group;
mod inquiry;
mod join_reply;
mod listen;
pub(crate) mod login;
mod notices;
mod outbox;
mod peers;
mod pipeline;
/// Encodes requests, decodes replies and parses server addresses.
pub(crate) mod protocol {
    pub(crate) mod address;
    pub(crate) mod command;
    pub(crate) mod reply;
    pub mod scripts;
}
mod quarantine;
mod takeover;
mod tracking;
mod transport;
mod urgency;
mod wrong_url;

use std::fmt;
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::sync::futures::OwnedNotified;
use tokio::sync::{Notify, Semaphore, watch};

use self::bootstrap::bootstrap;
use self::eligibility::{Eligibility, Step, count_quarantine_from_server_start, has_kept_its_data};
use self::exchange::{Identity, Session, Submission};
use self::group::Group;
pub(crate) use self::group::cluster::hash_tag;
use self::group::rounds::with_rounds;
pub use self::group::survey::{GroupSurvey, WitnessSurvey, WitnessView};
use self::inquiry::holders;
use self::listen::listen;
pub(crate) use self::login::AskCredentials;
use self::outbox::{MAX_IN_FLIGHT, Outbox};
use self::peers::Takeover;
pub use self::protocol::address::{Address, Server, connections, parse_addresses};
#[cfg(feature = "redis-1")]
pub(crate) use self::protocol::address::{RedisClient, addresses_from_clients};
pub(crate) use self::quarantine::{Checker, Servers};
use self::quarantine::{LastServer, NodeCheck, names_other_data};
pub(crate) use self::transport::Sockets;
#[cfg(feature = "tls")]
pub(crate) use self::transport::tls::Certificates;
pub use self::transport::{Abort, Connector, Wire};
use crate::error::{Failure, NodeError, NodeErrorKind};
use crate::holders::{Holder, Listing};
use crate::node_status::NodeStatus;
use crate::observe::{Event, EventSink};
use crate::quorum::message::NodeRequest;
use crate::quorum::node::{ChangeOutcome, KeyWatch, Mode, Node, OnDataLoss, ReplyTo, Urgency};
use crate::quorum::notice::{QueueId, Subscription};
use crate::resources::Name;
use crate::runtime::clock::{Clock, Spawner, saturating_add};
use crate::runtime::event_loop::{EventLoop, WriteCoalescer};
use crate::runtime::{Entropy, lock};

/// The settings and shared services needed to create a [`RedisNode`].
pub(crate) struct Parts {
    pub(crate) name: String,
    pub(crate) address: Address,
    /// `None` if the quarantine is disabled.
    pub(crate) checker: Option<Checker>,
    pub(crate) client_name: String,
    pub(crate) credentials: Option<AskCredentials>,
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) spawner: Arc<dyn Spawner>,
    /// The event loop that drives the connections of all nodes in one task.
    pub(crate) services: Arc<EventLoop>,
    pub(crate) events: EventSink,
}

/// One node of a handle. It connects on first use and stays connected until it is dropped.
pub(crate) struct RedisNode {
    core: Arc<NodeCore>,
    services: Arc<EventLoop>,
    /// Dropping this sender makes the connection task exit once no release is pending.
    alive: watch::Sender<()>,
}

impl RedisNode {
    pub(crate) fn new(parts: Parts) -> Self {
        let client_name = match &parts.checker {
            Some(checker) => peers::with_max_ttl(&parts.client_name, checker.assertion.max_ttl),
            None => parts.client_name,
        };
        // The builder rejects a group without a checker.
        let record = parts.checker.as_ref().map_or("", |checker| &checker.assertion.marker);
        let group = parts.address.group.clone();
        let group =
            group.map(|group| Arc::new(Group::new(group, record, Arc::clone(&parts.clock))));
        let core = NodeCore {
            name: parts.name.into(),
            group,
            address: parts.address,
            checker: parts.checker,
            client_name,
            credentials: parts.credentials,
            connector: parts.connector,
            clock: parts.clock,
            entropy: parts.entropy,
            spawner: parts.spawner,
            events: parts.events,
            coalescer: parts.services.coalescer().clone(),
            state: Mutex::default(),
            settled: Settled::default(),
            busy: Notify::new(),
            urged: Notify::new(),
            confirmed: Notify::new(),
            earlier_resend: Notify::new(),
            inquiry_permits: Arc::new(Semaphore::new(MAX_IN_FLIGHT as usize)),
            on_data_loss: OnceLock::new(),
            subscription: OnceLock::new(),
        };
        let alive = watch::Sender::new(());
        Self { core: Arc::new(core), services: parts.services, alive }
    }

    /// Asks all witnesses of the node, or returns `None` if it is not a group.
    pub(crate) fn survey(&self) -> BoxFuture<'static, Option<GroupSurvey>> {
        let core = Arc::clone(&self.core);
        Box::pin(async move { Some(group::survey::survey(&core, core.group.as_ref()?).await) })
    }

    /// Starts the connection task, unless it is already running.
    fn start(&self) {
        if self.core.settled.is_settled() {
            return;
        }
        let mut state = lock(&self.core.state);
        if matches!(state.link, Link::Idle) {
            state.link = Link::Connecting;
            drop(state);
            let service = connection::connection_task(&self.core, self.alive.subscribe());
            self.services.run(match self.core.group.clone() {
                Some(group) => Box::pin(with_rounds(Arc::clone(&self.core), group, service)),
                None => Box::pin(service),
            });
        }
    }
}

impl Node for RedisNode {
    fn name(&self) -> &Arc<str> {
        &self.core.name
    }

    fn ask(&self, to: ReplyTo) {
        self.start();
        self.core.submit(to, Submission::First);
    }

    fn is_settled(&self) -> bool {
        self.core.settled.is_settled()
    }

    fn connected(&self) -> BoxFuture<'static, bool> {
        self.start();
        let core = Arc::clone(&self.core);
        Box::pin(async move {
            loop {
                // Subscribe before reading the state, so that no change is missed.
                let changed = core.settled.changed.notified();
                match core.is_connected() {
                    None => changed.await,
                    Some(false) => return false,
                    Some(true) => match core.next_check() {
                        None => return true,
                        // Wait for one check only. If the record keeps changing, another check may
                        // always be due.
                        Some(checked) => tokio::select! {
                            biased;
                            () = changed => {}
                            () = checked => return true,
                        },
                    },
                }
            }
        })
    }

    fn status(&self) -> NodeStatus {
        let error = |failure: &Failure| NodeError::new(&self.core.name, failure.clone());
        let state = lock(&self.core.state);
        match &state.link {
            Link::Idle | Link::Connecting => NodeStatus::Connecting,
            Link::Down(failure) if state.replaced_replica().is_some() => {
                NodeStatus::Refused(error(failure))
            }
            Link::Down(failure) => NodeStatus::Down(error(failure)),
            Link::Up(session) => match &session.check.eligibility {
                Eligibility::Eligible => NodeStatus::Voting,
                Eligibility::Quarantined { until, .. } => {
                    let ends_in = until.saturating_duration_since(self.core.clock.now());
                    NodeStatus::Quarantined { ends_in }
                }
                Eligibility::Refused(failure) => NodeStatus::Refused(error(failure)),
            },
        }
    }

    fn has_kept_its_data(&self) -> BoxFuture<'static, bool> {
        let core = Arc::clone(&self.core);
        Box::pin(async move { has_kept_its_data(&core).await })
    }

    fn can_fail_over(&self) -> bool {
        self.core.group.is_some()
    }

    fn urge(&self, urgency: Urgency) {
        self.core.urge(urgency);
    }

    fn listen(
        &self,
        keys: &[Name],
        queue: Option<QueueId>,
    ) -> BoxFuture<'static, Option<KeyWatch>> {
        let is_tracking = self.core.checker.is_some();
        match &lock(&self.core.state).link {
            Link::Up(session) if session.reports_changes() => {
                Box::pin(listen(session.connection.clone(), keys.to_vec(), queue, is_tracking))
            }
            _ => Box::pin(std::future::ready(None)),
        }
    }

    fn subscribe(&self, subscription: Subscription) {
        // The handle that owns the node calls this only once, so `set` cannot fail.
        drop(self.core.subscription.set(subscription));
    }

    fn can_store_queues(&self) -> bool {
        let state = lock(&self.core.state);
        matches!(&state.link, Link::Up(it) if it.connection.is_subscribed && it.reports_changes())
    }

    fn holders(
        &self,
        keys: &[Name],
        listing: Listing,
    ) -> BoxFuture<'static, Result<Vec<Holder>, Failure>> {
        let (core, keys) = (Arc::clone(&self.core), keys.to_vec());
        Box::pin(async move {
            let holders = holders(&core, keys, listing).await;
            holders.map_err(|failure| match &lock(&core.state).link {
                Link::Up(session) => session.connection.reinterpret(failure),
                _ => failure,
            })
        })
    }

    fn count_quarantine_from_server_start(&self) -> BoxFuture<'static, bool> {
        let core = Arc::clone(&self.core);
        Box::pin(async move { count_quarantine_from_server_start(&core).await })
    }

    fn bootstrap(&self, mode: Mode) -> BoxFuture<'static, Result<ChangeOutcome, Failure>> {
        let core = Arc::clone(&self.core);
        Box::pin(async move { bootstrap(&core, mode).await })
    }

    fn raw_command(&self, command: &[&str]) -> BoxFuture<'static, Result<Vec<String>, Failure>> {
        let core = Arc::clone(&self.core);
        let command = command.iter().map(|&word| word.to_owned()).collect();
        Box::pin(async move { inquiry::raw_command(&core, command).await })
    }

    fn on_data_loss(&self, callback: OnDataLoss) {
        // The handle that owns the node calls this only once, so `set` cannot fail.
        drop(self.core.on_data_loss.set(callback));
    }

    fn pending_releases(&self) -> usize {
        lock(&self.core.state).outbox.count(self.core.clock.now())
    }

    fn drained(&self) -> BoxFuture<'static, ()> {
        // Restart the connection task in case its runtime has shut down.
        if self.pending_releases() > 0 {
            self.start();
        }
        let core = Arc::clone(&self.core);
        Box::pin(async move { core.drained().await })
    }
}

impl fmt::Debug for RedisNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RedisNode").field(&self.core.name).finish()
    }
}

/// The state shared by a [`RedisNode`] and its connection task.
pub(crate) struct NodeCore {
    name: Arc<str>,
    address: Address,
    /// `None` for an independent server.
    group: Option<Arc<Group>>,
    checker: Option<Checker>,
    /// The connection name without its suffix; see `peers.rs`.
    client_name: String,
    credentials: Option<AskCredentials>,
    connector: Arc<dyn Connector>,
    clock: Arc<dyn Clock>,
    entropy: Arc<Entropy>,
    spawner: Arc<dyn Spawner>,
    events: EventSink,
    coalescer: WriteCoalescer,
    state: Mutex<NodeState>,
    settled: Settled,
    /// Notified when a request is queued on an idle connection.
    busy: Notify,
    /// Notified when reconnecting becomes urgent, or more urgent.
    urged: Notify,
    /// Notified when a pending release is confirmed or dropped.
    confirmed: Notify,
    /// Notified when a resend is scheduled ahead of all other resends.
    earlier_resend: Notify,
    /// Limits the number of inquiries in flight. An inquiry holds its permit until the reply
    /// arrives, even if the caller has stopped waiting.
    inquiry_permits: Arc<Semaphore>,
    /// A callback that renews all held locks immediately.
    on_data_loss: OnceLock<OnDataLoss>,
    subscription: OnceLock<Subscription>,
}

impl NodeCore {
    /// Returns the name that the connection should have in the given state.
    fn connection_name(&self, state: &NodeState) -> String {
        format!("{}{}", self.client_name, state.takeover.suffix(state.has_requested_lock()))
    }

    fn report_dropped(&self, releases: usize) {
        for _ in 0..releases {
            self.events.emit(|| Event::OwedReleaseDropped { node: Arc::clone(&self.name) });
        }
    }

    fn renew_held_locks(&self) {
        if let Some(on_data_loss) = self.on_data_loss.get() {
            on_data_loss();
        }
    }

    /// Returns whether the node is connected, or `None` while the first connection attempt or an
    /// immediate reconnect is in progress.
    fn is_connected(&self) -> Option<bool> {
        let state = lock(&self.state);
        match state.link {
            Link::Up(_) => Some(true),
            Link::Connecting => None,
            Link::Down(_) if state.reconnects => None,
            Link::Down(_) | Link::Idle => Some(false),
        }
    }

    /// Returns a future that resolves after the next node check, if one is due because the
    /// membership record may have changed.
    fn next_check(&self) -> Option<OwnedNotified> {
        match &lock(&self.state).link {
            Link::Up(session) => {
                session.connection.invalidations.next_check(session.check.view.changes)
            }
            _ => None,
        }
    }

    /// Waits until every pending release is confirmed, or until its keys must have expired
    /// (assuming that the node is not frozen).
    async fn drained(&self) {
        loop {
            let confirmed = self.confirmed.notified();
            let now = self.clock.now();
            let Some(expiry) = lock(&self.state).outbox.newest_expiry(now) else { return };
            tokio::select! {
                biased;
                () = confirmed => {}
                () = self.clock.sleep_until(expiry) => {}
            }
        }
    }

    /// Sleeps until `then`, or forever if that is `None`.
    async fn sleep_until(&self, then: Option<Instant>) {
        match then {
            Some(then) => self.clock.sleep_until(then).await,
            None => pending().await,
        }
    }

    async fn sleep(&self, span: Duration) {
        self.clock.sleep_until(saturating_add(self.clock.now(), span)).await;
    }
}

/// Whether the first connection attempt has finished.
///
/// This is not a `watch` channel because `watch` wakes its receivers in random order, which would
/// make simulations nondeterministic.
#[derive(Default)]
pub(crate) struct Settled {
    is_settled: AtomicBool,
    pub(crate) changed: Notify,
}

impl Settled {
    pub(crate) fn is_settled(&self) -> bool {
        self.is_settled.load(Ordering::SeqCst)
    }

    pub(crate) fn set(&self, is_settled: bool) {
        self.is_settled.store(is_settled, Ordering::SeqCst);
    }
}

/// The mutable state of a node, protected by the mutex in [`NodeCore`].
#[derive(Default)]
pub(crate) struct NodeState {
    pub(crate) link: Link,
    /// Whether a working connection has just closed and is being replaced immediately. The node is
    /// not reported as down unless that attempt fails.
    pub(crate) reconnects: bool,
    /// Set when a renewal fails; see `urgency.rs`.
    urgency: Option<Urgency>,
    pub(crate) outbox: Outbox,
    /// The furthest step that has ever succeeded on this node: login, node check or lock request.
    pub(crate) furthest_step: Step,
    /// The number of connections established so far.
    pub(crate) connections: u64,
    /// Whether a lock request was sent on an earlier connection.
    has_requested_lock: bool,
    takeover: Takeover,
    /// The server found by the last successful node check. It is kept after the connection closes.
    pub(crate) last_server: Option<Box<LastServer>>,
    /// Whether this client has ever seen evidence that the node lost data. Such a node is not new,
    /// so it cannot be bootstrapped.
    pub(crate) has_ever_forgotten: bool,
    /// Acquires that are waiting for the first connection attempt to finish.
    pub(crate) early_acquires: Vec<ReplyTo>,
    /// The most recent connection, which the next connection has to kill on the server.
    pub(crate) identity: Option<Identity>,
    /// When a new connection last failed to kill its predecessor. That predecessor may still
    /// deliver commands, even if later connections succeed in killing theirs.
    pub(crate) overlap_since: Option<Instant>,
}

/// The state of the connection to a node.
#[derive(Default)]
#[allow(clippy::large_enum_variant, reason = "a node has one link, and it is usually up")]
pub(crate) enum Link {
    /// No connection task is running, because nothing has been requested yet or because the task's
    /// runtime has shut down.
    #[default]
    Idle,
    /// The first connection attempt is in progress. Acquires wait for it.
    Connecting,
    Up(Session),
    /// There is no connection. All requests fail immediately with this failure.
    Down(Failure),
}

impl NodeState {
    /// Returns whether a lock request was ever sent. Reading or writing a completion record does
    /// not count.
    pub(crate) fn has_requested_lock(&self) -> bool {
        self.has_requested_lock
            || matches!(&self.link, Link::Up(session) if session.has_requested_lock())
    }

    /// Returns whether `request` releases keys that cannot exist on the node, because only this
    /// handle could have set them and it has never sent the node a lock request.
    pub(crate) fn is_needless_release(&self, request: &NodeRequest) -> bool {
        request.is_release() && !self.has_requested_lock() && !request.lock_value.is_transferred()
    }

    /// Replaces the link and returns the old one.
    pub(crate) fn replace_link(&mut self, link: Link) -> Link {
        self.has_requested_lock = self.has_requested_lock();
        std::mem::replace(&mut self.link, link)
    }

    /// Returns the node's previous eligibility while a connection to a replica is being replaced.
    /// The node keeps that status until the reconnect finishes.
    pub(crate) fn replaced_replica(&self) -> Option<Eligibility> {
        match &self.link {
            Link::Down(failure) if self.reconnects && failure.kind() == NodeErrorKind::Replica => {
                Some(Eligibility::Refused(failure.clone()))
            }
            _ => None,
        }
    }

    /// Records the result of a node check: whether the node accepted this handle, and which server
    /// replied. Returns whether the node may have forgotten locks since the previous check.
    pub(crate) fn note_check(&mut self, check: &mut NodeCheck) -> bool {
        if let Eligibility::Refused(failure) = &mut check.eligibility {
            *failure = self.furthest_step.classify(Step::Check, failure.clone());
            self.furthest_step = self.furthest_step.max(Step::Login);
        } else {
            self.furthest_step = self.furthest_step.max(Step::Check);
        }
        let Some(server) = &check.server else { return false };
        let before = self.last_server.replace(server.clone());
        let has_forgotten =
            before.is_some_and(|before| names_other_data(&before.record, &server.record));
        self.has_ever_forgotten |= has_forgotten || check.has_forgotten;
        has_forgotten
    }
}
