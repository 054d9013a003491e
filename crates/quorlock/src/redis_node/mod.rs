//! One Redis or Valkey server: its connection is kept up in the background, and requests leave in
//! their order. What the server sends is called an answer; what that means for a request, a reply.
//!
//! A request goes through `exchange.rs` into the `pipeline/` of the connection that `connection.rs`
//! keeps up. What the node may do is found by the check in `quarantine.rs`.
//!
//! # Invariants
//!
//! 1. Requests are queued under the mutex of `state`, so they leave in the order of the calls: a
//!    release that is requested after an acquire is behind it on the wire. Only a release that
//!    shares a command with others may be overtaken, by requests for other keys.
//! 2. A token is retired before its release is requested, and under the same mutex every request
//!    checks whether its token is. So nothing that sets a key is queued behind the release of that
//!    key, neither on this connection nor on a later one.
//! 3. A release is in the outbox before it is sent, and leaves it only when the node has confirmed
//!    it. A new connection first closes the old one on the server, then sends the whole outbox, and
//!    only then anything else.
//! 4. The pipeline takes whatever is pushed, so the bounds are in front of it. At most
//!    `MAX_UNANSWERED` requests wait for an answer, not counting releases, of which there are no
//!    more than locks. As many inquiries may wait (`inquiry.rs`). Where calls wait for a lock, one
//!    of them at a time adds two commands for each of its keys, and two more to be notified of a
//!    change (`listen.rs`).
//! 5. A node gets an acquire only while it is eligible. Its grant counts only if its membership
//!    record did not change between the request and the answer: the server has reported no change,
//!    or has compared the record itself (G1, exclusion; `quarantine.rs`).
//! 6. A connection is closed if a request waits and the node gives no answer for half of its
//!    patience, and does not answer a `PING` for the other half. Then all requests on it fail, so a
//!    frozen node collects nothing (G7, bounded).
//! 7. Every answer is read and followed up, whether or not a caller still waits for it.

mod bootstrap;
mod connection;
mod eligibility;
mod exchange;
pub(crate) mod fuzz;
mod inquiry;
mod listen;
pub(crate) mod login;
mod outbox;
mod peers;
mod pipeline;
/// Requests to a server and its answers, as bytes and as types; and the addresses of servers. Pure.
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

use std::fmt;
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use tokio::sync::futures::OwnedNotified;
use tokio::sync::{Notify, Semaphore, watch};

use self::bootstrap::bootstrap;
use self::eligibility::{Eligibility, Step, count_from_start, has_kept_its_data};
use self::exchange::{Identity, Session, Submission};
use self::inquiry::holders;
use self::listen::listen;
pub(crate) use self::login::AskCredentials;
use self::outbox::{MAX_UNANSWERED, Outbox};
use self::peers::Takeover;
pub use self::protocol::address::{Address, Server, connections, parse_addresses};
#[cfg(feature = "redis-1")]
pub(crate) use self::protocol::address::{RedisClient, take_over};
pub(crate) use self::quarantine::{Checker, Servers};
use self::quarantine::{LastServer, NodeCheck, names_other_data};
pub(crate) use self::transport::Sockets;
#[cfg(feature = "tls")]
pub(crate) use self::transport::tls::Certificates;
pub use self::transport::{Abort, Connector, Wire};
use crate::error::{Failure, NodeError, NodeErrorKind};
use crate::holders::Holder;
use crate::node_status::NodeStatus;
use crate::observe::{Event, EventSink};
use crate::quorum::message::NodeRequest;
use crate::quorum::node::{Acted, Listening, Mode, Node, OnDataLoss, ReplyTo, Urgency};
use crate::resources::Name;
use crate::runtime::clock::{Clock, Spawner, saturating_add};
use crate::runtime::event_loop::{EventLoop, WriteCoalescer};
use crate::runtime::{Entropy, lock};

/// What a node is built from.
pub(crate) struct Parts {
    pub(crate) name: String,
    pub(crate) address: Address,
    pub(crate) checker: Option<Checker>,
    pub(crate) client_name: String,
    pub(crate) credentials: Option<AskCredentials>,
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<Entropy>,
    pub(crate) spawner: Arc<dyn Spawner>,
    /// Serves the connections of all nodes in one task.
    pub(crate) services: Arc<EventLoop>,
    pub(crate) events: EventSink,
}

/// The handle of one node. It is connected from the first request on, until the handle is dropped.
pub(crate) struct RedisNode {
    core: Arc<NodeCore>,
    services: Arc<EventLoop>,
    /// Dropped with the handle, which ends the connection once no release is pending.
    alive: watch::Sender<()>,
}

impl RedisNode {
    pub(crate) fn new(parts: Parts) -> Self {
        let client_name = match &parts.checker {
            Some(checker) => peers::with_max_ttl(&parts.client_name, checker.assertion.max_ttl),
            None => parts.client_name,
        };
        let core = NodeCore {
            name: parts.name.into(),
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
            reports: Arc::new(Semaphore::new(MAX_UNANSWERED as usize)),
            on_data_loss: OnceLock::new(),
        };
        let alive = watch::Sender::new(());
        Self { core: Arc::new(core), services: parts.services, alive }
    }

    fn start(&self) {
        if self.core.settled.is_settled() {
            return;
        }
        let mut state = lock(&self.core.state);
        if matches!(state.link, Link::Idle) {
            state.link = Link::Connecting;
            drop(state);
            let service = connection::keep_up(&self.core, self.alive.subscribe());
            self.services.run(Box::pin(service));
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
                // First, so that no later change is missed.
                let changed = core.settled.changed.notified();
                match core.is_connected() {
                    None => changed.await,
                    Some(false) => return false,
                    Some(true) => match core.next_check() {
                        None => return true,
                        // Only this one: another may always be due, if the record changes all the
                        // time.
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

    fn urge(&self, urgency: Urgency) {
        self.core.urge(urgency);
    }

    fn listen(&self, keys: &[Name]) -> BoxFuture<'static, Option<Listening>> {
        let is_tracking = self.core.checker.is_some();
        match &lock(&self.core.state).link {
            Link::Up(session) if session.reports_changes() => {
                Box::pin(listen(session.connection.clone(), keys.to_vec(), is_tracking))
            }
            _ => Box::pin(std::future::ready(None)),
        }
    }

    fn holders(&self, keys: &[Name]) -> BoxFuture<'static, Result<Vec<Holder>, Failure>> {
        let (core, keys) = (Arc::clone(&self.core), keys.to_vec());
        Box::pin(async move { holders(&core, keys).await })
    }

    fn count_from_start(&self) -> BoxFuture<'static, bool> {
        let core = Arc::clone(&self.core);
        Box::pin(async move { count_from_start(&core).await })
    }

    fn bootstrap(&self, mode: Mode) -> BoxFuture<'static, Result<Acted, Failure>> {
        let core = Arc::clone(&self.core);
        Box::pin(async move { bootstrap(&core, mode).await })
    }

    fn raw_command(&self, command: &[&str]) -> BoxFuture<'static, Result<Vec<String>, Failure>> {
        let core = Arc::clone(&self.core);
        let command = command.iter().map(|&word| word.to_owned()).collect();
        Box::pin(async move { inquiry::raw_command(&core, command).await })
    }

    fn on_data_loss(&self, callback: OnDataLoss) {
        // Called once, by the handle that the node belongs to.
        drop(self.core.on_data_loss.set(callback));
    }

    fn pending_releases(&self) -> usize {
        lock(&self.core.state).outbox.count(self.core.clock.now())
    }

    fn drained(&self) -> BoxFuture<'static, ()> {
        // There is no connection if the runtime that kept it up has ended.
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

/// What is shared by the handle and the service that keeps the connection up.
pub(crate) struct NodeCore {
    name: Arc<str>,
    address: Address,
    checker: Option<Checker>,
    /// The name of the connection without its suffix; see `peers.rs`.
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
    /// Notified when an idle connection gets a request.
    busy: Notify,
    /// Notified when reconnecting becomes urgent, or more urgent.
    urged: Notify,
    /// Notified when a pending release is confirmed or dropped.
    confirmed: Notify,
    /// Notified when a release has to be sent again earlier than all others.
    earlier_resend: Notify,
    /// A permit for each command that asks who holds locks: until it is answered, whether or not a
    /// caller still waits.
    reports: Arc<Semaphore>,
    /// Renews all held locks at once.
    on_data_loss: OnceLock<OnDataLoss>,
}

impl NodeCore {
    /// The name that the connection should have now.
    fn connection_name(&self, state: &NodeState) -> String {
        format!("{}{}", self.client_name, state.takeover.suffix(state.has_sent()))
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

    /// `None` during an attempt to connect that is worth waiting for.
    fn is_connected(&self) -> Option<bool> {
        let state = lock(&self.state);
        match state.link {
            Link::Up(_) => Some(true),
            Link::Connecting => None,
            Link::Down(_) if state.reconnects => None,
            Link::Down(_) | Link::Idle => Some(false),
        }
    }

    /// The check that is under way because the membership record may have changed.
    fn next_check(&self) -> Option<OwnedNotified> {
        match &lock(&self.state).link {
            Link::Up(session) => {
                session.connection.invalidations.next_check(session.check.view.changes)
            }
            _ => None,
        }
    }

    /// Resolves when every release is confirmed, or its keys must have expired on a node that runs.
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

/// Whether the first attempt to connect has ended. No watch channel: that wakes in random order,
/// and a simulation would not repeat itself.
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

#[derive(Default)]
pub(crate) struct NodeState {
    pub(crate) link: Link,
    /// The last connection was of use, and the next attempt to connect follows at once: the node
    /// does not count as down yet.
    pub(crate) reconnects: bool,
    /// Set when a renewal fails; see `urgency.rs`.
    urgency: Option<Urgency>,
    pub(crate) outbox: Outbox,
    /// How far the node has ever let this handle come: login, check, or a request for a lock.
    pub(crate) furthest_step: Step,
    /// How many connections there have been.
    pub(crate) connections: u64,
    /// Whether a request for a lock was sent on an earlier connection.
    has_sent: bool,
    takeover: Takeover,
    /// The server that the last check found; also after its connection has ended.
    pub(crate) last_server: Option<Box<LastServer>>,
    /// Whether the node may ever have forgotten locks, as far as this client knows. If so, it is
    /// not brand-new.
    pub(crate) has_ever_forgotten: bool,
    /// Acquires that wait for the end of the first attempt to connect.
    pub(crate) early_acquires: Vec<ReplyTo>,
    /// The last connection, which the next one has to close on the server.
    pub(crate) identity: Option<Identity>,
    /// When a new connection last failed to close the one before it. From then on that one may
    /// deliver commands, whatever later connections close.
    pub(crate) overlap_since: Option<Instant>,
}

#[derive(Default)]
pub(crate) enum Link {
    /// No task keeps a connection up: nothing was requested yet, or the runtime of that task has
    /// ended.
    #[default]
    Idle,
    /// The first attempt is being made. Acquires wait for it.
    Connecting,
    Up(Session),
    /// All requests fail at once, with this.
    Down(Failure),
}

impl NodeState {
    /// Whether a request for a lock was ever sent. Completion records do not count.
    pub(crate) fn has_sent(&self) -> bool {
        self.has_sent || matches!(&self.link, Link::Up(session) if session.has_sent())
    }

    /// Whether this is a release and the node cannot have its keys: only this handle could have set
    /// them, and it has requested no lock.
    pub(crate) fn has_no_key_of(&self, request: &NodeRequest) -> bool {
        request.is_release() && !self.has_sent() && !request.lock_value.is_from_elsewhere()
    }

    /// Returns the old link.
    pub(crate) fn replace_link(&mut self, link: Link) -> Link {
        self.has_sent = self.has_sent();
        std::mem::replace(&mut self.link, link)
    }

    /// While the connection to a replica is being replaced: what the node was. It stays that until
    /// another server answers.
    pub(crate) fn replaced_replica(&self) -> Option<Eligibility> {
        match &self.link {
            Link::Down(failure) if self.reconnects && failure.kind() == NodeErrorKind::Replica => {
                Some(Eligibility::Refused(failure.clone()))
            }
            _ => None,
        }
    }

    /// Notes what a check has found: whether the node has accepted this handle, and its server.
    /// Returns whether the node may have forgotten locks since the check before.
    pub(crate) fn note_check(&mut self, check: &mut NodeCheck) -> bool {
        if let Eligibility::Refused(failure) = &mut check.eligibility {
            *failure = self.furthest_step.judge(Step::Check, failure.clone());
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
