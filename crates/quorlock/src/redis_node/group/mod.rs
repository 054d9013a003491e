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
//! `roll_call.rs` counts the witnesses' answers, `witnesses.rs` runs the roll calls, and
//! `contact.rs` talks to one witness. Only the question differs between `sentinel.rs` and
//! `cluster.rs`.

pub(crate) mod cluster;
mod contact;
pub(crate) mod gate;
pub(crate) mod roll_call;
pub(crate) mod route;
pub(crate) mod sentinel;
pub(crate) mod survey;
pub(crate) mod tenure;
pub(crate) mod witnesses;
pub(crate) mod wrong_url;

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use self::tenure::{Confirmations, Primary, Tenure};
use crate::error::Failure;
use crate::redis_node::address::group::GroupAddress;
use crate::redis_node::wire::credentials::Credentials;
use crate::redis_node::wire::transport::Connector;
use crate::runtime::clock::Clock;
use crate::runtime::lock;

/// What a handle knows about one group. Its connections request roll calls, and the task in
/// `witnesses.rs` runs them one at a time.
pub(crate) struct Group {
    address: Arc<GroupAddress>,
    /// The hash slot of the handle's keys, which matters only in a cluster.
    slot: u16,
    connector: Arc<dyn Connector>,
    credentials: Credentials,
    clock: Arc<dyn Clock>,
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
    /// The tasks to wake when a roll call finishes.
    waiting: Vec<Waker>,
}

impl Group {
    /// Creates the group for a handle whose membership record is at `record_key`.
    pub(crate) fn new(
        address: Arc<GroupAddress>,
        record_key: &str,
        connector: Arc<dyn Connector>,
        credentials: Credentials,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self {
            address,
            slot: cluster::slot(record_key),
            connector,
            credentials,
            clock,
            state: Mutex::default(),
            roll_call_requested: Notify::new(),
        }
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

    fn wake_waiting(&self) {
        let waiting = std::mem::take(&mut lock(&self.state).waiting);
        for waker in waiting {
            waker.wake();
        }
    }
}
