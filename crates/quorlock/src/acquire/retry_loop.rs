//! Alternates between waiting and attempting, for a call whose first attempt failed or was skipped.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join;

use crate::acquire::round::AcquireFailure;
use crate::acquire::{LockParams, is_held};
use crate::client::Client;
use crate::error::Error;
use crate::guard::Guard;
use crate::holders::Holder;
use crate::quorum::notice::QueueId;
use crate::retry::Retry;
use crate::runtime::clock::{saturating_add, sleep};
use crate::wait::Waiter;
use crate::wait::timing::{Pacing, Timing, WaitLimit, slot, straggler_timeout};

/// How many round trips the nodes are given to report who holds the lock, even if that exceeds the
/// caller's wait timeout.
const REPORT_ROUND_TRIPS: u32 = 2;

impl Client {
    /// Alternates between waiting and attempting until the lock is acquired or the wait timeout
    /// expires.
    ///
    /// `first` is the failure of the first attempt, or `None` if that attempt was skipped because
    /// other calls were already waiting.
    pub(super) async fn wait_and_retry(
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
            has_default_retry: self.settings.retry == Retry::DEFAULT,
        };
        let started = limit.started();
        let caller = self.caller(params, started);
        let mut waiter = None;
        let mut has_failed_before = false;
        let mut failure = first.unwrap_or(AcquireFailure::UNKNOWN_HOLDER);
        if !failure.is_denied() {
            failure = match Box::pin(self.attempt_on_new_connections(params, failure)).await {
                Ok(guard) => return Ok(guard),
                Err(failure) => failure,
            };
        }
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
                has_failed_before = false;
                let waiter = waiter.get_or_insert_with(|| Waiter::new(&caller));
                self.wait_for_turn(waiter, &timing, by).await?
            } else {
                // A call that keeps missing a quorum must not hold up the calls behind it. It
                // regains its position if it joins the queue again.
                if std::mem::replace(&mut has_failed_before, true) {
                    waiter = None;
                }
                self.unless_closed(clock.sleep_until(poll_at)).await?;
                None
            };
            self.check_open()?;
            let now = clock.now();
            // Near the end of the wait timeout, an attempt gets only the remaining time. The first
            // one gets the full time, because the call has no other result to report.
            let time =
                if pacing.is_untried { time_limit } else { pacing.limit.cut(time_limit, now) };
            // Slow nodes may be needed for a quorum, so never give up on them twice in a row.
            let may_hurry = failure.is_prompt_denial() && now < timing.latest;
            // Boxed to keep the call small while it waits.
            match Box::pin(self.retry(params, free, may_hurry, time, now)).await {
                Ok(guard) => return Ok(guard),
                // The nodes had too little time, so the previous failure says more.
                Err(AcquireFailure::NoQuorum(_)) if time < time_limit => {}
                Err(new) => failure = new,
            }
            pacing.is_untried = false;
        }
    }

    /// Makes an attempt after a wait. For `any_of`, `free` is the index of a lock that seemed free.
    ///
    /// The previous holder's release may not have reached every node yet. If `may_hurry` is set, the
    /// attempt does not wait for slow nodes to settle the resulting split vote.
    pub(super) async fn retry(
        self: &Arc<Self>,
        params: &LockParams,
        free: Option<usize>,
        may_hurry: bool,
        time_limit: Duration,
        now: Instant,
    ) -> Result<Guard, AcquireFailure> {
        let chosen = self.choose_slot(params, free);
        let mut asked = chosen.as_ref().map_or(params, |chosen| &chosen.params).clone();
        if may_hurry {
            let timeout = straggler_timeout(slot(self.round_trip.average()));
            asked.split_timeout = Some(Box::new(timeout));
        }
        let outcome = self.attempt(&asked, time_limit, now).await;
        if outcome.is_ok() && self.queues.has_claimant(QueueId::new(params.locks()), now) {
            // The handle would forget about the claim during a long hold.
            self.nodes.retakes.note_waiter(&asked.spec.keys, now);
        }
        if let Some(chosen) = chosen {
            chosen.attempt.finish(outcome.as_ref().ok().map(Guard::lease));
        }
        outcome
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
            match join(foreign, self.holders_at(params, end)).await {
                (Some(error), _) => return Err(error),
                (None, holders) => found = holders,
            }
        }
        self.unless_closed(clock.sleep_until(end)).await?;
        if failure.is_denied() && params.locks().iter().any(|lock| !is_held(lock, &found)) {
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

    /// Returns the holders of the lock shortly before the time `end`.
    ///
    /// The call stops waiting early by an estimate of the round trip. If the nodes reply much sooner,
    /// they are asked again, because the holder may leave in the time that remains.
    async fn holders_at(&self, params: &LockParams, end: Instant) -> Vec<Holder> {
        let clock = &self.nodes.clock;
        let asked = clock.now();
        let holders = self.holders_for_error(params, end).await;
        let now = clock.now();
        let round_trip = slot(now.saturating_duration_since(asked));
        let spare = end.saturating_duration_since(now).saturating_sub(round_trip);
        if spare.is_zero() || self.unless_closed(sleep(&**clock, spare)).await.is_err() {
            return holders;
        }
        self.holders_for_error(params, end).await
    }

    /// Returns the holders of the lock for [`Error::Held`], or an empty list if the nodes do not
    /// report them in time.
    async fn holders_for_error(&self, params: &LockParams, end: Instant) -> Vec<Holder> {
        let end = self.report_deadline(params, end);
        let holders = self.unless_closed(self.holders_by(&params.spec, end)).await;
        holders.and_then(|it| it).map(|holders| holders.by_quorum).unwrap_or_default()
    }
}
