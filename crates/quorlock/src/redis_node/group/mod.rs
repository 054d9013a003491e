//! Lets a *group* act as one node. A group is a primary that Sentinel monitors, or the member of a
//! cluster that owns the slot of the handle's key prefix.
//!
//! A failover does not stop the old primary, so two servers may be willing to grant the same lock.
//! The group's *witnesses*, which are all sentinels or all cluster members, decide which one
//! counts. Each witness names a *tenure*: the ID of the primary and its configuration epoch. The
//! client asks all witnesses in a *roll call*, and a tenure is *confirmed* if more than half name
//! it.
//!
//! # Rules
//!
//! 1. The client connects only to the primary of a confirmed tenure, and only if the server at that
//!    address has the tenure's ID (`route.rs`).
//! 2. A reply counts only if its tenure was confirmed by a roll call that began at most one second
//!    before the reply was read, or later. Until then the reply is held back. If another tenure is
//!    confirmed, the connection is closed (`gate.rs`).
//! 3. The membership record includes the epoch, so the first client of each tenure writes a new
//!    record (`join.lua`).
//! 4. Until that record is older than the *pause* of 1.2 seconds, a connection carries no request
//!    that acquires or renews a lock. The quarantine follows the pause (`tenure.rs`).
//!
//! Any two majorities share a witness, and that witness named the old tenure before the new one
//! (A8). So every roll call that confirmed the old tenure began before the new record was written,
//! and covers replies for less than the pause. Every reply of the old primary that counts therefore
//! precedes the first such request to the new one. To the rest of the library, a failover looks
//! like a node that has restarted with older data, apart from one rule for renewals
//! (`hold/audit.rs`).
//!
//! If a witness does go back, `objection.rs` and the report of old cluster members narrow the gap.
//!
//! `roll_call.rs` counts the witnesses' answers, `witnesses.rs` runs the roll calls, and
//! `contact.rs` talks to one witness. Only the question differs between `sentinel.rs` and
//! `cluster.rs`.

pub(crate) mod cluster;
mod contact;
pub(crate) mod gate;
mod objection;
pub(crate) mod roll_call;
pub(crate) mod route;
mod seeds;
pub(crate) mod sentinel;
pub(crate) mod survey;
pub(crate) mod tenure;
pub(crate) mod witnesses;
pub(crate) mod wrong_url;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use self::objection::Objection;
use self::tenure::{Confirmations, Primary, Tenure};
use crate::error::Failure;
use crate::observe::EventSink;
use crate::redis_node::address::group::{Endpoint, GroupAddress};
use crate::redis_node::address::{Address, Server};
use crate::redis_node::wire::credentials::{Credentials, SharedCallback};
use crate::redis_node::wire::transport::Connector;
use crate::runtime::clock::Clock;
use crate::runtime::lock;

/// What a handle knows about one group. Its connections request roll calls, and the task in
/// `witnesses.rs` runs them one at a time.
pub(crate) struct Group {
    address: Arc<GroupAddress>,
    /// The node's whole address, for messages that suggest another URL.
    url: Address,
    /// The key of the membership record. In a cluster, its slot is that of all the handle's keys.
    record_key: String,
    connector: Arc<dyn Connector>,
    credentials: Credentials,
    /// The source of the sentinels' password, if it is not in the URL.
    sentinel_credentials: Option<Arc<SharedCallback>>,
    clock: Arc<dyn Clock>,
    events: EventSink,
    state: Mutex<State>,
    roll_call_requested: Notify,
}

#[derive(Default)]
struct State {
    confirmations: Confirmations,
    /// Whether a roll call has been requested and has not finished yet.
    is_roll_call_due: bool,
    /// The tenure of the most recent connection that completed its handshake.
    connected_tenure: Option<Tenure>,
    objection: Option<Objection>,
    /// When the first roll call last heard from a witness.
    first_roll_call_heard_at: Option<Instant>,
    /// The host name in the URL that each further seed was found under (`seeds.rs`).
    seed_names: BTreeMap<Endpoint, String>,
    /// The primary's address at which a connection most recently opened but could not be used.
    unusable_address: Option<Endpoint>,
    /// The tasks to wake when a roll call finishes.
    waiting: Vec<Waker>,
}

/// What a group needs in addition to its address.
pub(crate) struct Services {
    pub(crate) connector: Arc<dyn Connector>,
    pub(crate) credentials: Credentials,
    pub(crate) sentinel_credentials: Option<Arc<SharedCallback>>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) events: EventSink,
}

impl Group {
    /// Creates the group for a handle whose membership record is at `record_key`. Returns `None` if
    /// `url` is the address of an independent server.
    pub(crate) fn new(url: &Address, record_key: &str, services: Services) -> Option<Self> {
        let Services { connector, credentials, sentinel_credentials, clock, events } = services;
        Some(Self {
            address: Arc::clone(url.group.as_ref()?),
            url: url.clone(),
            record_key: record_key.to_owned(),
            connector,
            credentials,
            sentinel_credentials,
            clock,
            events,
            state: Mutex::default(),
            roll_call_requested: Notify::new(),
        })
    }

    /// Returns how to connect to a witness or a primary. The certificate at one of the addresses of
    /// a seed must match the seed's name.
    fn server(&self, endpoint: &Endpoint) -> Server {
        let state = lock(&self.state);
        let name = state.seed_names.get(endpoint).unwrap_or(&endpoint.host);
        self.address.server(endpoint, name)
    }

    /// Returns the primary, as confirmed by a roll call that began at most `max_age` ago.
    ///
    /// # Errors
    ///
    /// Fails if a roll call finishes without a majority.
    async fn confirm(&self, max_age: Duration) -> Result<Primary, Failure> {
        let now = self.clock.now();
        let asked = now.checked_sub(max_age).unwrap_or(now);
        poll_fn(|cx| self.poll_roll_calls(cx, |roll_calls| roll_calls.since(asked))).await
    }

    /// Returns the result of `decide`. While there is none, this keeps a roll call running, and
    /// wakes the task when that roll call finishes.
    fn poll_roll_calls<T>(
        &self,
        cx: &Context<'_>,
        decide: impl FnOnce(&Confirmations) -> Option<T>,
    ) -> Poll<T> {
        let mut state = lock(&self.state);
        if !state.waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
            state.waiting.push(cx.waker().clone());
        }
        if let Some(decided) = decide(&state.confirmations) {
            return Poll::Ready(decided);
        }
        self.request_roll_call(&mut state);
        Poll::Pending
    }

    /// Requests a roll call if the reply to a request that is sent now might otherwise be held
    /// back.
    pub(crate) fn refresh(&self) {
        let now = self.clock.now();
        let mut state = lock(&self.state);
        if state.confirmations.needs_refresh(now) {
            self.request_roll_call(&mut state);
        }
    }

    pub(crate) fn first_roll_call_heard_at(&self) -> Option<Instant> {
        lock(&self.state).first_roll_call_heard_at
    }

    /// Records that a witness has accepted a connection or answered on it.
    fn note_witness_heard(&self) {
        let mut state = lock(&self.state);
        if state.confirmations.is_empty() {
            state.first_roll_call_heard_at = Some(self.clock.now());
        }
    }

    fn request_roll_call(&self, state: &mut State) {
        if !std::mem::replace(&mut state.is_roll_call_due, true) {
            self.roll_call_requested.notify_one();
        }
    }

    async fn roll_call_due(&self) {
        while !lock(&self.state).is_roll_call_due {
            self.roll_call_requested.notified().await;
        }
    }

    /// Records the outcome of the roll call that started at `began`.
    fn finish_roll_call(&self, began: Instant, outcome: Result<Primary, Failure>) {
        let now = self.clock.now();
        let mut state = lock(&self.state);
        state.confirmations.record(began, now, outcome);
        state.is_roll_call_due = false;
        drop(state);
        self.wake_waiting();
    }

    /// Reports that the roll call in progress is overdue.
    fn report_overdue(&self, why: Failure) {
        let now = self.clock.now();
        lock(&self.state).confirmations.record_overdue(now, why);
        self.wake_waiting();
    }

    fn wake_waiting(&self) {
        let waiting = std::mem::take(&mut lock(&self.state).waiting);
        for waker in waiting {
            waker.wake();
        }
    }
}
