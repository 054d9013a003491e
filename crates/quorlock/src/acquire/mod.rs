//! Acquires locks by making attempts until one succeeds or the caller's wait timeout expires.
//!
//! - [`Client::lock`] makes the first attempt, which is enough for an uncontended lock.
//!   `retry_loop.rs` makes all later attempts, and finishes the call when its time is up.
//! - [`Client::try_lock`] makes one attempt. If that is denied, `split_vote.rs` determines whether
//!   another client holds the lock or merely requested it at the same time.
//! - An `any_of` call accepts any one of several locks. `wait/slots.rs` picks the lock that
//!   each attempt requests.
//!
//! To learn the algorithm, start with `round.rs`, which follows the published Redlock steps. A
//! *round* sends a request to every node and counts the replies. An *attempt* (`attempt.rs`)
//! normally runs one round, and passes the outcome to `guards.rs` or `failure.rs`.

mod attempt;
mod connect;
mod failure;
mod guards;
mod quarantine;
mod repeat;
mod resume;
mod retry_loop;
pub(crate) mod round;
mod shared_read;
mod split_vote;

use std::sync::Arc;
use std::time::{Duration, Instant};

use self::round::AcquireFailure;
use crate::client::Client;
use crate::error::Error;
use crate::guard::Guard;
use crate::hold::renewer::AutoExtend;
use crate::holders::Holder;
use crate::quorum::notice::QueueId;
use crate::quorum::retakes::Duty;
use crate::quorum::spec::LockSpec;
use crate::resources::Keys;
use crate::runtime::clock::saturating_add;
use crate::wait::priority::check_for_waiters;
use crate::wait::slots::SlotAttempt;
use crate::wait::timing::{WaitLimit, slot};
use crate::wait::waiter_keys::Caller;

/// A lock request whose input has been validated.
#[derive(Clone, Debug)]
pub(crate) struct LockParams {
    pub(crate) spec: LockSpec,
    /// For `any_of`, the locks to choose from. They are sorted, so that an index means the same to
    /// every client. `spec` then contains the keys of all of them.
    pub(crate) choice: Option<Box<[Keys]>>,
    pub(crate) wait_for: Option<Duration>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) auto_extend: AutoExtend,
    /// See [`round::acquire`]. This is boxed because only waiting calls use it.
    pub(crate) split_timeout: Option<Box<Duration>>,
}

impl LockParams {
    /// Returns the locks that would satisfy the request: the choices of `any_of`, or else the
    /// single requested lock.
    pub(crate) fn locks(&self) -> &[Keys] {
        self.choice.as_deref().unwrap_or_else(|| std::slice::from_ref(&self.spec.keys))
    }

    /// Builds the request for the lock at `index` of an `any_of` call.
    fn choose(&self, index: usize) -> Option<Self> {
        let Self { wait_for, max_hold, auto_extend, .. } = *self;
        let keys = self.choice.as_deref()?.get(index)?.clone();
        let spec = LockSpec { keys, ..self.spec.clone() };
        Some(Self { spec, choice: None, wait_for, max_hold, auto_extend, split_timeout: None })
    }
}

/// The lock that an attempt of an `any_of` call requests.
struct ChosenSlot<'a> {
    params: LockParams,
    attempt: SlotAttempt<'a>,
}

impl Client {
    /// Acquires a lock, waiting for as long as another client holds it.
    ///
    /// The first attempt is made outside the retry loop, so that an uncontended lock does not pay
    /// for setting up the wait.
    pub(crate) async fn lock(self: &Arc<Self>, params: &LockParams) -> Result<Guard, Error> {
        let started = self.nodes.clock.now();
        self.check_open()?;
        let limit = WaitLimit::new(started, params.wait_for);
        // Read the average round-trip time before the first attempt updates it. A new handle's
        // first attempt is slow, and would be the only sample in the average.
        let round_trip = self.round_trip.average();
        let chosen = self.choose_slot(params, None);
        let asked = chosen.as_ref().map_or(params, |chosen| &chosen.params);
        if self.would_overtake(params, asked, started) && self.has_time_to_queue(params, round_trip)
        {
            drop(chosen);
            return Box::pin(self.wait_and_retry(params, limit, round_trip, None)).await;
        }
        let first = if self.nodes.are_settled() {
            self.attempt(asked, asked.spec.time_limit, started).await
        } else {
            // Only the first few locks of a handle wait for connections. Boxing this path keeps the
            // future small for all the others.
            Box::pin(self.connect_and_attempt(asked, started)).await
        };
        if let Some(chosen) = chosen {
            chosen.attempt.finish(first.as_ref().ok().map(Guard::lease));
        }
        match first {
            Ok(guard) => Ok(guard),
            // The retry loop is boxed too, because most locks are uncontended.
            Err(failure) => {
                Box::pin(self.wait_and_retry(params, limit, round_trip, Some(failure))).await
            }
        }
    }

    /// Returns whether an immediate attempt at the lock `asked` would overtake waiting calls.
    #[inline]
    fn would_overtake(&self, params: &LockParams, asked: &LockParams, now: Instant) -> bool {
        let duty = self.nodes.retakes.note_request(&asked.spec.keys, now);
        if duty != Duty::Nothing {
            self.perform(duty, params, &asked.spec.keys, now);
        }
        // A task that reads the same names twice in a row must not wait for its own first read.
        self.queues.has_waiters(params.locks(), params.spec.access, now)
            && !self.has_joinable_lease(params, now)
    }

    /// Performs the duty of a call that retakes the lock on `retaken`.
    #[cold]
    fn perform(&self, duty: Duty, params: &LockParams, retaken: &Keys, now: Instant) {
        let caller = self.caller(params, now);
        if duty == Duty::Yield {
            self.queues.note_claim(caller.queue, now);
        } else if duty == Duty::Check || !self.nodes.list.iter().any(|node| node.can_store_queues())
        {
            let retakes = Arc::clone(&self.nodes.retakes);
            let retaken = retaken.clone();
            check_for_waiters(&caller, move || retakes.note_waiter(&retaken, now));
        }
    }

    /// Returns `true` if the wait timeout is long enough to join the queue.
    ///
    /// `Pacing::plan` reserves time for the request that follows the wait. Queueing needs as much
    /// time again, so the timeout must exceed twice that reserve. A call with less time sends its
    /// only request immediately.
    fn has_time_to_queue(&self, params: &LockParams, round_trip: Duration) -> bool {
        let reserve = self.settings.retry.delays(round_trip, &self.entropy).shortest();
        let least = reserve.saturating_mul(2).max(slot(round_trip).saturating_mul(6));
        params.wait_for.is_none_or(|limit| limit > least)
    }

    /// Describes a call that began at `started`, for the wait queues.
    fn caller<'a>(&'a self, params: &'a LockParams, started: Instant) -> Caller<'a> {
        let Self { nodes, entropy, queues, waiter_keys, slow_nodes, round_trip, .. } = self;
        Caller {
            spec: &params.spec,
            locks: params.locks(),
            queue: QueueId::new(params.locks()),
            started,
            client: self.id,
            nodes,
            entropy,
            queues,
            waiter_keys,
            slow_nodes,
            round_trip,
        }
    }

    /// Awaits `work`, or returns [`Error::Closed`] if the handle is closed first.
    pub(crate) async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.closing.unless(work).await.ok_or(Error::Closed)
    }

    /// Acquires a lock if it is free. Returns `None` if another client holds it.
    pub(crate) async fn try_lock(
        self: &Arc<Self>,
        params: &LockParams,
    ) -> Result<Option<Guard>, Error> {
        self.check_open()?;
        self.connect(self.needed(params), None).await;
        let retry = match self.try_connected(params).await {
            // Boxed to keep this rare path out of the future.
            Err(error) => Box::pin(self.try_on_new_connections(params, error)),
            outcome => return outcome,
        };
        retry.await
    }

    /// Like [`try_lock`](Self::try_lock), but assumes that the nodes are already connected.
    async fn try_connected(self: &Arc<Self>, params: &LockParams) -> Result<Option<Guard>, Error> {
        if params.choice.is_some() {
            return Box::pin(self.try_any(params)).await;
        }
        let now = self.nodes.clock.now();
        match self.attempt(params, params.spec.time_limit, now).await {
            Ok(guard) => Ok(Some(guard)),
            // Readers make one joint attempt (`shared_read.rs`), which handles its own rollback.
            Err(AcquireFailure::Denied { undo: None, .. }) => Ok(None),
            // Boxed because most locks are uncontended.
            Err(failure) => {
                self.unless_closed(Box::pin(self.resolve_split_vote(params, failure))).await?
            }
        }
    }

    /// Picks the lock for the next attempt of a waiting `any_of` call, which is the one at index
    /// `preferred` if that is given. Returns `None` for other calls.
    fn choose_slot(
        &self,
        params: &LockParams,
        preferred: Option<usize>,
    ) -> Option<Box<ChosenSlot<'_>>> {
        let default = self.default_choice(params)?;
        let attempt =
            self.slots.choose(&params.spec.keys, params.locks().len(), default, preferred);
        let params = params.choose(attempt.index)?;
        Some(Box::new(ChosenSlot { params, attempt }))
    }

    /// Returns the index of the `any_of` lock that this handle tries first.
    ///
    /// The index is derived from the client ID, so it is constant for a handle and usually differs
    /// between handles. If the lock at that index is free, the call takes one round trip, however
    /// many locks there are to choose from.
    pub(crate) fn default_choice(&self, params: &LockParams) -> Option<usize> {
        let count = u128::try_from(params.choice.as_deref()?.len()).ok()?;
        usize::try_from(self.id.as_u128().checked_rem(count)?).ok()
    }

    /// Acquires one lock of an `any_of` call, if any is free. Tries the handle's default choice
    /// first, then each lock that no client holds.
    pub(crate) async fn try_any(
        self: &Arc<Self>,
        params: &LockParams,
    ) -> Result<Option<Guard>, Error> {
        let choice = params.choice.as_deref().unwrap_or_default();
        let time_limit = params.spec.time_limit;
        let first = self.default_choice(params).unwrap_or_default();
        let Some(default) = params.choose(first) else { return Ok(None) };
        let took = match self.attempt(&default, time_limit, self.nodes.clock.now()).await {
            Ok(guard) => return Ok(Some(guard)),
            Err(AcquireFailure::Denied { took, .. }) => took,
            Err(failure) => return Err(self.acquire_error(&default, failure, Duration::ZERO)),
        };
        let end = saturating_add(self.nodes.clock.now(), self.reply_timeout(took, time_limit));
        // If the nodes do not report the holders in time, try every lock.
        let held = self.holders_by(&params.spec, end).await;
        let held = held.map(|holders| holders.by_quorum).unwrap_or_default();
        // Retry the default choice last, because its denial may have been a split vote.
        for index in (1..=choice.len()).map(|offset| (first + offset) % choice.len()) {
            let Some(one) = params.choose(index).filter(|one| !is_held(&one.spec.keys, &held))
            else {
                continue;
            };
            match self.try_connected(&one).await {
                // A foreign key (one that never expires, and so is not a lock) rules out only this
                // choice.
                Ok(None) | Err(Error::ForeignKey { .. }) => {}
                outcome => return outcome,
            }
        }
        Ok(None)
    }
}

/// Returns `true` if any of `holders` holds one of the resources of `lock`.
pub(crate) fn is_held(lock: &Keys, holders: &[Holder]) -> bool {
    lock.resources().names().any(|name| holders.iter().any(|holder| holder.resource == name))
}
