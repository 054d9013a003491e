//! Acquires locks by making attempts until one succeeds or the caller's wait timeout expires.
//!
//! - [`Client::lock`] makes the first attempt, which is enough for an uncontended lock.
//!   [`Client::wait_and_retry`] makes all later attempts, and [`Client::last_try_or_error`]
//!   finishes the call when its time is up.
//! - [`Client::try_lock`] makes one attempt. If that is denied, `split_vote.rs` determines whether
//!   another client holds the lock or merely requested it at the same time.
//! - An `any_of` call accepts any one of several locks. [`Client::choose`] picks the lock that each
//!   attempt requests.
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
pub(crate) mod round;
mod shared_read;
mod split_vote;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join;

use self::round::AcquireFailure;
use crate::client::Client;
use crate::error::Error;
use crate::guard::Guard;
use crate::hold::renewer::AutoExtend;
use crate::holders::Holder;
use crate::quorum::message::Access;
use crate::quorum::spec::LockSpec;
use crate::resources::Keys;
use crate::runtime::clock::saturating_add;
use crate::wait::Waiter;
use crate::wait::timing::{Pacing, Timing, WaitLimit, slot};
use crate::wait::waiter_keys::Caller;
use crate::wait::watch::nth;

/// How many round trips the nodes are given to report who holds the lock, even if that exceeds the
/// caller's wait timeout.
const REPORT_ROUND_TRIPS: u32 = 2;

/// A lock request whose input has been validated.
#[derive(Clone, Debug)]
pub(crate) struct LockParams {
    pub(crate) spec: LockSpec,
    /// For `any_of`, the locks to choose from. `spec` then contains the keys of all of them.
    pub(crate) choice: Option<Box<[Keys]>>,
    pub(crate) wait_for: Option<Duration>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) auto_extend: AutoExtend,
}

impl LockParams {
    /// Returns the locks that would satisfy the request: the choices of `any_of`, or else the
    /// single requested lock.
    pub(crate) fn locks(&self) -> &[Keys] {
        self.choice.as_deref().unwrap_or_else(|| std::slice::from_ref(&self.spec.keys))
    }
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
        // Readers need no such check. Once a writer waits for readers, the nodes deny new ones.
        let is_contended = params.spec.access == Access::Exclusive
            && self.queues.has_waiters(params.locks(), started);
        if is_contended && self.has_time_to_queue(params, round_trip) {
            // An immediate attempt would overtake the callers that are already waiting.
            return Box::pin(self.wait_and_retry(params, limit, round_trip, None)).await;
        }
        let chosen =
            self.default_choice(params).and_then(|default| self.choose(params, Some(default)));
        let asked = chosen.as_deref().unwrap_or(params);
        let first = if self.nodes.are_settled() {
            self.attempt(asked, asked.spec.time_limit, started).await
        } else {
            // Only the first few locks of a handle wait for connections. Boxing this path keeps the
            // future small for all the others.
            Box::pin(self.connect_and_attempt(asked, started)).await
        };
        match first {
            Ok(guard) => Ok(guard),
            // The retry loop is boxed too, because most locks are uncontended.
            Err(failure) => {
                Box::pin(self.wait_and_retry(params, limit, round_trip, Some(failure))).await
            }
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

    /// Alternates between waiting and attempting until the lock is acquired or the wait timeout
    /// expires.
    ///
    /// `first` is the failure of the first attempt, or `None` if that attempt was skipped because
    /// other calls were already waiting.
    async fn wait_and_retry(
        self: &Arc<Self>,
        params: &LockParams,
        limit: WaitLimit,
        round_trip: Duration,
        first: Option<AcquireFailure>,
    ) -> Result<Guard, Error> {
        let clock = &self.nodes.clock;
        let time_limit = params.spec.time_limit;
        let mut pacing = Pacing {
            limit,
            delays: self.settings.retry.delays(round_trip, &self.entropy),
            entropy: &self.entropy,
            slot: slot(round_trip),
            is_untried: first.is_none(),
        };
        let started = limit.started();
        let caller = self.caller(&params.spec, started);
        let mut waiter = None;
        let mut failure = first.unwrap_or(AcquireFailure::UNKNOWN_HOLDER);
        loop {
            if self.should_stop_retrying(params, &failure, &mut pacing.limit) {
                return Err(self.acquire_error(params, failure, Duration::ZERO));
            }
            // The first attempt of a new handle provides the first sample.
            pacing.slot = slot(self.round_trip.average());
            let timing = pacing.plan(clock.now(), failure.is_denied());
            if timing.is_over {
                drop(waiter);
                return Box::pin(self.last_try_or_error(params, failure, started, timing.latest))
                    .await;
            }
            let poll_at = saturating_add(clock.now(), timing.poll).min(timing.latest);
            if let Some(error) = self.check_foreign_key(params, &mut failure, poll_at).await {
                return Err(error);
            }
            let free = if let AcquireFailure::Denied { by, .. } = failure {
                let waiter = waiter
                    .get_or_insert_with(|| Waiter::new(&caller, &self.queues, params.locks()));
                self.wait_for_turn(waiter, &timing, by).await?
            } else {
                // A call that cannot reach a quorum must not hold up the calls behind it. It
                // regains its position if it joins the queue again.
                waiter = None;
                self.unless_closed(clock.sleep_until(poll_at)).await?;
                None
            };
            self.check_open()?;
            let now = clock.now();
            // Near the end of the wait timeout, an attempt gets only the remaining time.
            let time = pacing.limit.cut(time_limit, now);
            let chosen = self.choose(params, free);
            match self.attempt(chosen.as_deref().unwrap_or(params), time, now).await {
                Ok(guard) => return Ok(guard),
                Err(new) if time < time_limit && new.is_less_informative(pacing.is_untried) => {}
                Err(new) => failure = new,
            }
            pacing.is_untried = false;
        }
    }

    /// Waits until it is the call's turn, or until it is time for its last attempt. See
    /// [`Waiter::wait`] for `denied_by` and the result.
    async fn wait_for_turn(
        &self,
        waiter: &mut Waiter<'_>,
        timing: &Timing,
        denied_by: Option<usize>,
    ) -> Result<Option<usize>, Error> {
        let turn = async {
            tokio::select! {
                biased;
                () = self.nodes.clock.sleep_until(timing.latest) => None,
                free = waiter.wait(timing, denied_by) => free,
            }
        };
        // Pass a reference, because each nested `async fn` would store another copy of the future.
        self.unless_closed(pin!(turn)).await
    }

    /// Describes a call that began at `started`, for the wait queues.
    fn caller<'a>(&'a self, spec: &'a LockSpec, started: Instant) -> Caller<'a> {
        let Self { nodes, entropy, waiter_keys, slow_nodes, id: client, .. } = self;
        Caller { spec, started, client: *client, nodes, entropy, waiter_keys, slow_nodes }
    }

    /// Awaits `work`, or returns [`Error::Closed`] if the handle is closed first.
    pub(crate) async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.closing.unless(work).await.ok_or(Error::Closed)
    }

    /// Finishes a call that began at `started`: waits until its wait timeout expires at `end`, and
    /// then usually returns an error.
    ///
    /// If the lock was denied but no client holds it, the denial came from a split vote. The call
    /// then makes one last try, which resolves the split vote and may still acquire the lock.
    async fn last_try_or_error(
        self: &Arc<Self>,
        params: &LockParams,
        mut failure: AcquireFailure,
        started: Instant,
        end: Instant,
    ) -> Result<Guard, Error> {
        let clock = &self.nodes.clock;
        let mut found = Vec::new();
        if failure.is_denied() {
            let foreign =
                self.check_foreign_key(params, &mut failure, self.report_deadline(params, end));
            // Run both queries concurrently, so that the caller waits for only one round trip.
            match join(foreign, self.holders_for_error(params, end)).await {
                (Some(error), _) => return Err(error),
                (None, holders) => found = holders,
            }
        }
        self.unless_closed(clock.sleep_until(end)).await?;
        // A call that never sent a request must not overtake the calls ahead of it in the queue.
        let is_tried = matches!(failure, AcquireFailure::Denied { by: Some(_), .. });
        if is_tried && params.locks().iter().any(|lock| !is_held(lock, &found)) {
            if let Some(guard) = self.try_connected(params).await? {
                return Ok(guard);
            }
            found = self.holders_for_error(params, clock.now()).await;
        }
        let waited = clock.now().saturating_duration_since(started);
        let mut error = self.acquire_error(params, failure, waited);
        if let Error::Held { holders, .. } = &mut error {
            *holders = found;
        }
        Err(error)
    }

    /// Returns the deadline for the nodes to report whose keys caused a denial. This is the end of
    /// the wait timeout (`end`), or later if that would leave the nodes no time to reply.
    fn report_deadline(&self, params: &LockParams, end: Instant) -> Instant {
        let timeout = slot(self.round_trip.average().saturating_mul(REPORT_ROUND_TRIPS));
        // Never allow more than this lock's request timeout. The average can exceed it if it was
        // measured while the nodes were slow, by locks with a much longer TTL and request timeout.
        let timeout = timeout.min(params.spec.time_limit);
        saturating_add(self.nodes.clock.now(), timeout).max(end)
    }

    /// Returns the holders of the lock for [`Error::Held`], or an empty list if the nodes do not
    /// report them in time.
    async fn holders_for_error(&self, params: &LockParams, end: Instant) -> Vec<Holder> {
        let end = self.report_deadline(params, end);
        let holders = self.unless_closed(self.holders_by(&params.spec, end)).await;
        holders.and_then(|it| it).map(|holders| holders.by_quorum).unwrap_or_default()
    }

    /// Acquires a lock if it is free. Returns `None` if another client holds it.
    pub(crate) async fn try_lock(
        self: &Arc<Self>,
        params: &LockParams,
    ) -> Result<Option<Guard>, Error> {
        self.check_open()?;
        self.connect(self.needed(params), None).await;
        self.try_connected(params).await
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

    /// Builds the request for one lock of an `any_of` call: the one at index `preferred`, or else a
    /// random one. Returns `None` for other calls.
    pub(crate) fn choose(
        &self,
        params: &LockParams,
        preferred: Option<usize>,
    ) -> Option<Box<LockParams>> {
        let choice = params.choice.as_deref()?;
        let index = preferred.unwrap_or_else(|| nth(self.entropy.unit(), choice.len()));
        let LockParams { wait_for, max_hold, auto_extend, .. } = *params;
        let spec = LockSpec { keys: choice.get(index)?.clone(), ..params.spec.clone() };
        Some(Box::new(LockParams { spec, choice: None, wait_for, max_hold, auto_extend }))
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
        let Some(default) = self.choose(params, Some(first)) else { return Ok(None) };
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
            let Some(one) =
                self.choose(params, Some(index)).filter(|one| !is_held(&one.spec.keys, &held))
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
