//! How a lock is acquired: attempts until one succeeds or the caller's limit is over.
//!
//! - [`Client::lock`] makes the first attempt, which is all that a free lock needs.
//!   [`Client::wait_and_retry`] is the loop for all later ones, and
//!   [`Client::last_try_or_error`] its end.
//! - [`Client::try_lock`] makes one attempt. After a denial, `split_vote.rs` finds out whether another
//!   client holds the lock or only asked at the same moment.
//! - For `any_of`, [`Client::choose`] picks the lock that each attempt asks for.

mod attempt;
mod resume;
pub(crate) mod round;
mod shared_read;
mod split_vote;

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
use crate::wait::timing::{Pacing, Timing, WaitLimit, slot};
use crate::wait::{Trigger, Waiter, nth};

/// The nodes get this many round trips to report who holds the lock, even past the caller's limit.
const REPORT_ROUND_TRIPS: u32 = 2;

/// A request for a lock whose input has been checked.
#[derive(Clone, Debug)]
pub(crate) struct LockParams {
    pub(crate) spec: LockSpec,
    /// The locks of which one will do, if there is a choice. Then `spec` has the keys of all of
    /// them.
    pub(crate) choice: Option<Box<[Keys]>>,
    pub(crate) wait_for: Option<Duration>,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) auto_extend: AutoExtend,
}

impl LockParams {
    /// The locks of which one will do.
    pub(crate) fn locks(&self) -> &[Keys] {
        self.choice.as_deref().unwrap_or_else(|| std::slice::from_ref(&self.spec.keys))
    }
}

/// How a call waits between its attempts.
#[derive(Default)]
struct Waiting<'a> {
    /// Its place in the queue, where another client holds the lock.
    waiter: Option<Waiter<'a>>,
    /// Why the last attempt was made.
    trigger: Trigger,
}

impl Client {
    /// Acquires a lock, and waits for it while another client holds it.
    ///
    /// The first attempt stands outside of the loop, so that a free lock sets up nothing for
    /// waiting.
    pub(crate) async fn lock(self: &Arc<Self>, params: &LockParams) -> Result<Guard, Error> {
        let started = self.nodes.clock.now();
        self.check_open()?;
        let limit = WaitLimit::new(started, params.wait_for);
        // Read before the first attempt: on a new handle, the average would be that one slow
        // attempt.
        let round_trip = self.round_trip.average();
        let is_reader = params.spec.access == Access::Shared;
        let is_contended =
            !is_reader && self.queues.is_contended(&params.spec.keys, started, slot(round_trip));
        if is_contended && self.has_time_to_queue(params, round_trip) {
            // An attempt now would overtake those that wait.
            return Box::pin(self.wait_and_retry(params, limit, round_trip, None)).await;
        }
        let chosen = self.usual_choice(params).and_then(|usual| self.choose(params, Some(usual)));
        let asked = chosen.as_deref().unwrap_or(params);
        let first = if self.nodes.are_settled() {
            self.attempt(asked, asked.spec.time_limit, started).await
        } else {
            // Boxed: only the first few locks of a handle wait for connections, and the future of
            // all others stays small.
            Box::pin(self.connect_and_attempt(asked, started)).await
        };
        match first {
            Ok(guard) => {
                self.note_acquired(params);
                Ok(guard)
            }
            // Boxed as well: most locks are free.
            Err(failure) => {
                Box::pin(self.wait_and_retry(params, limit, round_trip, Some(failure))).await
            }
        }
    }

    /// Notes for the queue of the lock that this handle has had its turn. Readers stand in no
    /// queue.
    fn note_acquired(&self, params: &LockParams) {
        if params.spec.access == Access::Exclusive {
            self.queues.acquired(&params.spec.keys, || self.nodes.clock.now());
        }
    }

    /// Whether the limit leaves time for a turn in the queue. A call with less sends its one
    /// request at once. Half of the time is for the turn, and half for the one request after it,
    /// which `Pacing::plan` reserves.
    fn has_time_to_queue(&self, params: &LockParams, round_trip: Duration) -> bool {
        let reserve = self.settings.retry.delays(round_trip, &self.entropy).shortest();
        let least = reserve.saturating_mul(2).max(slot(round_trip).saturating_mul(6));
        params.wait_for.is_none_or(|limit| limit > least)
    }

    /// Waits and attempts in turn until the lock is held or the limit is over. `first`: why the
    /// first attempt failed; `None` where other calls were waiting, so that there was none.
    async fn wait_and_retry(
        self: &Arc<Self>,
        params: &LockParams,
        limit: WaitLimit,
        round_trip: Duration,
        first: Option<AcquireFailure>,
    ) -> Result<Guard, Error> {
        let (clock, time_limit) = (&self.nodes.clock, params.spec.time_limit);
        let mut pacing = Pacing {
            limit,
            delays: self.settings.retry.delays(round_trip, &self.entropy),
            entropy: &self.entropy,
            slot: slot(round_trip),
            is_untried: first.is_none(),
        };
        let mut waiting = Waiting::default();
        let mut failure = first.unwrap_or(AcquireFailure::UNKNOWN_HOLDER);
        loop {
            if self.should_stop_retrying(params, &failure, &mut pacing.limit) {
                return Err(self.error(params, failure, Duration::ZERO));
            }
            let timing = pacing.plan(clock.now(), failure.is_denied());
            if timing.is_over {
                drop(waiting);
                let started = pacing.limit.started();
                return Box::pin(self.last_try_or_error(params, failure, started, timing.latest))
                    .await;
            }
            let poll_at = timing.at(timing.poll, clock.now());
            if let Some(error) = self.non_lock_key(params, &mut failure, poll_at).await {
                return Err(error);
            }
            self.wait(params, &failure, &timing, poll_at, &mut waiting).await?;
            self.check_open()?;
            let now = clock.now();
            // Near the caller's limit, an attempt gets only the time that is left.
            let time = pacing.limit.cut(time_limit, now);
            let chosen = self.choose(params, waiting.waiter.as_ref().and_then(|it| it.free));
            match self.attempt(chosen.as_deref().unwrap_or(params), time, now).await {
                Ok(guard) => {
                    self.note_acquired(params);
                    return Ok(guard);
                }
                Err(new) => {
                    if !new.is_denied() {
                        waiting.trigger = Trigger::Time;
                    }
                    if time >= time_limit || !new.is_less_informative(pacing.is_untried) {
                        failure = new;
                    }
                }
            }
            pacing.is_untried = false;
        }
    }

    /// Waits after a failed attempt until another one makes sense.
    async fn wait<'a>(
        self: &'a Arc<Self>,
        params: &'a LockParams,
        failure: &AcquireFailure,
        timing: &Timing,
        poll_at: Instant,
        waiting: &mut Waiting<'a>,
    ) -> Result<(), Error> {
        let AcquireFailure::Denied { by, held_back, .. } = *failure else {
            // Only a lock that another client holds is waited for in turn.
            waiting.waiter = None;
            return self.unless_closed(self.nodes.clock.sleep_until(poll_at)).await;
        };
        if params.spec.access == Access::Shared {
            self.wait_shared(params, timing, by, held_back).await;
        } else {
            let waiter = waiting.waiter.get_or_insert_with(|| self.waiter(params));
            waiter.note_denial(by, waiting.trigger);
            waiting.trigger = waiter.wait(timing).await;
        }
        Ok(())
    }

    /// Waits until the caller's limit is over (`end`), and returns the error of the call that began
    /// at `started`. If the lock was denied although no client holds it, others ask for it at the
    /// same moment: then it is decided first who gets it.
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
                self.non_lock_key(params, &mut failure, self.report_deadline(params, end));
            // At the same time, so that the caller does not wait for two round trips.
            match join(foreign, self.holders_for_error(params, end)).await {
                (Some(error), _) => return Err(error),
                (None, holders) => found = holders,
            }
        }
        self.unless_closed(clock.sleep_until(end)).await?;
        // A call that was never tried leaves it to those of its handle that it stood behind.
        let is_tried = matches!(failure, AcquireFailure::Denied { by: Some(_), .. });
        if is_tried && params.locks().iter().any(|lock| !is_held(lock, &found)) {
            if let Some(guard) = self.try_connected(params).await? {
                self.note_acquired(params);
                return Ok(guard);
            }
            found = self.holders_for_error(params, clock.now()).await;
        }
        let waited = clock.now().saturating_duration_since(started);
        let mut error = self.error(params, failure, waited);
        if let Error::Held { holders, .. } = &mut error {
            *holders = found;
        }
        Err(error)
    }

    /// Returns how long to wait for the nodes to explain a denial. This is later than the caller's
    /// limit (`end`) if that leaves them no time to reply.
    fn report_deadline(&self, params: &LockParams, end: Instant) -> Instant {
        let patience = slot(self.round_trip.average().saturating_mul(REPORT_ROUND_TRIPS));
        // The average may be that of locks with a far longer TTL, on slower nodes.
        let patience = patience.min(params.spec.time_limit);
        saturating_add(self.nodes.clock.now(), patience).max(end)
    }

    /// Who holds the lock, for [`Error::Held`]. Empty if the nodes do not report it in time.
    async fn holders_for_error(&self, params: &LockParams, end: Instant) -> Vec<Holder> {
        let end = self.report_deadline(params, end);
        let holders = self.unless_closed(self.holders_by(&params.spec, end)).await;
        holders.and_then(|it| it).map(|holders| holders.by_quorum).unwrap_or_default()
    }

    /// Acquires a lock if it is free; `None` if another client holds it.
    pub(crate) async fn try_lock(
        self: &Arc<Self>,
        params: &LockParams,
    ) -> Result<Option<Guard>, Error> {
        self.check_open()?;
        self.connect(self.needed(params), None).await;
        self.try_connected(params).await
    }

    /// The same where the nodes are connected.
    async fn try_connected(self: &Arc<Self>, params: &LockParams) -> Result<Option<Guard>, Error> {
        if params.choice.is_some() {
            return Box::pin(self.try_any(params)).await;
        }
        let now = self.nodes.clock.now();
        match self.attempt(params, params.spec.time_limit, now).await {
            Ok(guard) => Ok(Some(guard)),
            // The tasks that read have made this attempt together, and its undo is done.
            Err(AcquireFailure::Denied { undo: None, .. }) => Ok(None),
            // Boxed: most locks are free.
            Err(failure) => {
                self.unless_closed(Box::pin(self.resolve_split_vote(params, failure))).await?
            }
        }
    }

    /// The request for one of the locks that the call can choose from: for `preferred`, or any.
    /// `None` where there is no choice.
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

    /// The lock that this handle asks for first: always the same one, and mostly not that of
    /// another handle. So a free lock takes one round trip, however many there are.
    pub(crate) fn usual_choice(&self, params: &LockParams) -> Option<usize> {
        let count = u128::try_from(params.choice.as_deref()?.len()).ok()?;
        usize::try_from(self.id.as_u128().checked_rem(count)?).ok()
    }

    /// Acquires one of the locks if one is free. Asks for the usual one, and then for those that no
    /// client holds.
    pub(crate) async fn try_any(
        self: &Arc<Self>,
        params: &LockParams,
    ) -> Result<Option<Guard>, Error> {
        let (choice, time_limit) =
            (params.choice.as_deref().unwrap_or_default(), params.spec.time_limit);
        let first = self.usual_choice(params).unwrap_or_default();
        let Some(usual) = self.choose(params, Some(first)) else { return Ok(None) };
        let took = match self.attempt(&usual, time_limit, self.nodes.clock.now()).await {
            Ok(guard) => return Ok(Some(guard)),
            Err(AcquireFailure::Denied { took, .. }) => took,
            Err(failure) => return Err(self.error(&usual, failure, Duration::ZERO)),
        };
        let end = saturating_add(self.nodes.clock.now(), self.patience(took, time_limit));
        // Without an answer, each is asked for.
        let held = self.holders_by(&params.spec, end).await;
        let held = held.map(|holders| holders.by_quorum).unwrap_or_default();
        // The usual one again at the end: it may only have been contested.
        for index in (1..=choice.len()).map(|offset| (first + offset) % choice.len()) {
            let Some(one) =
                self.choose(params, Some(index)).filter(|one| !is_held(&one.spec.keys, &held))
            else {
                continue;
            };
            match self.try_connected(&one).await {
                // A key of another program only means that one lock less can be had.
                Ok(None) | Err(Error::ForeignKey { .. }) => {}
                outcome => return outcome,
            }
        }
        Ok(None)
    }
}

/// Whether one of these clients holds a name of `lock`.
pub(crate) fn is_held(lock: &Keys, holders: &[Holder]) -> bool {
    lock.resources().names().any(|name| holders.iter().any(|holder| holder.resource == name))
}
