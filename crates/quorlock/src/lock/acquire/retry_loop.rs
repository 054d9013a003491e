//! Alternates between waiting and attempting, for a call whose first attempt failed or was skipped.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join;

use crate::error::Error;
use crate::holders::Holder;
use crate::lock::acquire::failure::{acquire_error, check_foreign_key, should_stop_retrying};
use crate::lock::acquire::{
    LockParams, choose_slot, describe_call, is_held, make_attempt, try_connected,
};
use crate::lock::algorithm::AcquireFailure;
use crate::lock::client::Client;
use crate::lock::guard::Guard;
use crate::lock::wait::Waiter;
use crate::lock::wait::timing::{Pacing, Timing, WaitLimit, backoff_unit, straggler_timeout};
use crate::quorum::notice::QueueId;
use crate::quorum::repeat::StaleRetry;
use crate::quorum::retry::Retry;
use crate::runtime::clock::{saturating_add, sleep};

/// How many round trips the nodes are given to report who holds the lock, even if that exceeds the
/// caller's wait timeout.
const REPORT_ROUND_TRIPS: u32 = 2;
/// How many attempts in a row must find a key without an expiry before the call gives up. A client that
/// locks with `SETNX` and then `EXPIRE` leaves such a key for a round trip.
const FOREIGN_KEY_ATTEMPTS: u8 = 10;
/// The pause between those attempts.
const FOREIGN_KEY_PAUSE: Duration = Duration::from_millis(50);

/// The longest time between the attempts of a call while too few nodes are connected. An attempt
/// notices if the reason has become permanent.
const DISCONNECTED_POLL: Duration = Duration::from_secs(1);

/// Alternates between waiting and attempting until the lock is acquired or the wait timeout
/// expires.
///
/// `first` is the failure of the first attempt, or `None` if that attempt was skipped because
/// other calls were already waiting.
pub(super) async fn wait_and_retry(
    client: &Arc<Client>,
    params: &LockParams,
    limit: WaitLimit,
    round_trip: Duration,
    first: Option<AcquireFailure>,
) -> Result<Guard, Error> {
    let clock = &client.nodes.clock;
    let time_limit = params.spec.time_limit;
    let mut pacing = Pacing {
        limit,
        delays: client.settings.retry.delays(round_trip, &client.entropy),
        entropy: &client.entropy,
        backoff_unit: backoff_unit(round_trip),
        is_untried: first.is_none(),
        has_default_retry: client.settings.retry == Retry::DEFAULT,
    };
    let started = limit.started();
    let caller = describe_call(client, params, started);
    let mut waiter = None;
    let mut has_failed_before = false;
    let mut longest = time_limit;
    let mut foreign_attempts = 0;
    let mut failure = first.unwrap_or(AcquireFailure::UNKNOWN_HOLDER);
    if !failure.is_denied() {
        // The wait timeout may be too short for the loop to get past stale connections.
        let retry = StaleRetry { timeout: time_limit, ..params.stale_retry(client) };
        let again = || attempt_again(client, params, None, false, time_limit, clock.now());
        failure = match Box::pin(retry.after(failure, again)).await {
            Ok(guard) => return Ok(guard),
            Err(failure) => failure,
        };
    }
    loop {
        if should_stop_retrying(client, params, &failure, &mut pacing.limit) {
            return Err(acquire_error(client, params, failure, Duration::ZERO));
        }
        let is_foreign = matches!(failure, AcquireFailure::ForeignKey(_));
        let timing = pacing.plan(clock.now(), failure.is_denied() || is_foreign);
        if timing.is_over {
            drop(waiter);
            return Box::pin(last_try_or_error(client, params, failure, started, timing.latest))
                .await;
        }
        let poll_at = saturating_add(clock.now(), timing.poll).min(timing.latest);
        let check_until = if foreign_attempts == 0 {
            poll_at
        } else {
            saturating_add(clock.now(), time_limit).min(timing.latest)
        };
        match check_foreign_key(client, params, &mut failure, check_until).await {
            Some(Error::ForeignKey { failures, .. }) => {
                failure = AcquireFailure::ForeignKey(failures)
            }
            Some(error) => return Err(error),
            None => {}
        }
        let free = if let AcquireFailure::ForeignKey(_) = failure {
            // The calls behind this one would otherwise make their attempts one after the other.
            waiter = None;
            foreign_attempts += 1;
            if foreign_attempts == FOREIGN_KEY_ATTEMPTS {
                return Err(acquire_error(client, params, failure, Duration::ZERO));
            }
            let next = saturating_add(clock.now(), FOREIGN_KEY_PAUSE).min(timing.latest);
            client.unless_closed(clock.sleep_until(next)).await?;
            None
        } else if let AcquireFailure::Denied { by, .. } = failure {
            foreign_attempts = 0;
            has_failed_before = false;
            let waiter = waiter.get_or_insert_with(|| Waiter::new(&caller));
            wait_for_turn(client, waiter, &timing, by).await?
        } else {
            // A call that keeps missing a quorum must not hold up the calls behind it. It
            // regains its position if it joins the queue again.
            if std::mem::replace(&mut has_failed_before, true) {
                waiter = None;
            }
            client.unless_closed(clock.sleep_until(poll_at)).await?;
            // A call that is still queued would delay each call behind it in turn.
            if waiter.is_none() {
                Box::pin(wait_for_nodes(client, params, &mut pacing.limit)).await?;
            }
            let left = pacing.limit.left_without_quorum(clock.now());
            longest = longest_attempt(client, params).min(left).max(time_limit);
            None
        };
        client.check_open()?;
        let now = clock.now();
        // Near the end of the wait timeout, an attempt gets only the remaining time. The first
        // one gets the full time, because the call has no other result to report.
        let time = if pacing.is_untried { time_limit } else { pacing.limit.cut(longest, now) };
        // Slow nodes may be needed for a quorum, so never give up on them twice in a row.
        let may_hurry = failure.is_prompt_denial() && now < timing.latest;
        // Boxed to keep the call small while it waits.
        let attempt = Box::pin(attempt_again(client, params, free, may_hurry, time, now));
        // `close` should not have to wait for longer than the request timeout.
        let outcome =
            if time > time_limit { client.unless_closed(attempt).await? } else { attempt.await };
        match outcome {
            Ok(guard) => return Ok(guard),
            // The nodes had too little time, so the previous failure says more.
            Err(AcquireFailure::NoQuorum(_)) if time < time_limit => {}
            Err(new) => failure = new,
        }
        if time > time_limit && matches!(failure, AcquireFailure::NoQuorum(_)) {
            pacing.limit.note_no_quorum(now);
        }
        pacing.is_untried = false;
    }
}

/// Delays the next attempt while too few nodes are connected. Thousands of calls that kept making
/// attempts could starve the task that reconnects.
async fn wait_for_nodes(
    client: &Client,
    params: &LockParams,
    limit: &mut WaitLimit,
) -> Result<(), Error> {
    let now = client.nodes.clock.now();
    let left = limit.left_without_quorum(now);
    // Stop halfway to the wait timeout, so that the call's error describes a recent attempt.
    let end = saturating_add(now, (left / 2).min(DISCONNECTED_POLL));
    client.unless_closed(client.nodes.wait_for_recovery(params.needed(client), end)).await
}

/// Returns how long an attempt may take once the call has missed a quorum.
///
/// A single server gets all the time that the algorithm allows, in case it is merely slow. With
/// several nodes or a group, that could exceed a third of another client's TTL, and so create two
/// holders (A6).
fn longest_attempt(client: &Client, params: &LockParams) -> Duration {
    let is_single_server = matches!(&client.nodes.list[..], [node] if !node.can_fail_over());
    if is_single_server && client.settings.time_limit.is_none() {
        return params.spec.validity.third();
    }
    params.spec.time_limit
}

/// Makes an attempt after a wait. For `any_of`, `free` is the index of a lock that seemed free.
///
/// The previous holder's release may not have reached every node yet. If `may_hurry` is set, the
/// attempt does not wait for slow nodes to settle the resulting split vote.
async fn attempt_again(
    client: &Arc<Client>,
    params: &LockParams,
    free: Option<usize>,
    may_hurry: bool,
    time_limit: Duration,
    now: Instant,
) -> Result<Guard, AcquireFailure> {
    let chosen = choose_slot(client, params, free);
    let mut asked = chosen.as_ref().map_or(params, |chosen| &chosen.params).clone();
    if may_hurry {
        let timeout = straggler_timeout(backoff_unit(client.round_trip.average()));
        asked.split_timeout = Some(Box::new(timeout));
    }
    let outcome = make_attempt(client, &asked, time_limit, now).await;
    if outcome.is_ok() && client.queues.has_claimant(QueueId::new(params.locks()), now) {
        // The handle would forget about the claim during a long hold.
        client.nodes.retakes.note_waiter(&asked.spec.keys, now);
    }
    if let Some(chosen) = chosen {
        chosen.attempt.finish(outcome.as_ref().ok().map(Guard::weak_held));
    }
    outcome
}

/// Waits until it is the call's turn, or until it is time for its last attempt. See
/// [`Waiter::wait`] for `denied_by` and the result.
async fn wait_for_turn(
    client: &Client,
    waiter: &mut Waiter<'_>,
    timing: &Timing,
    denied_by: Option<usize>,
) -> Result<Option<usize>, Error> {
    let turn = async {
        tokio::select! {
            biased;
            () = client.nodes.clock.sleep_until(timing.latest) => None,
            free = waiter.wait(timing, denied_by) => free,
        }
    };
    // Pass a reference, because each nested `async fn` would store another copy of the future.
    client.unless_closed(pin!(turn)).await
}

/// Finishes a call that began at `started`: waits until its wait timeout expires at `end`, and
/// then usually returns an error.
///
/// If the lock was denied but no client holds it, the denial came from a split vote. The call
/// then makes one last try, which resolves the split vote and may still acquire the lock.
async fn last_try_or_error(
    client: &Arc<Client>,
    params: &LockParams,
    mut failure: AcquireFailure,
    started: Instant,
    end: Instant,
) -> Result<Guard, Error> {
    let clock = &client.nodes.clock;
    let mut found = Vec::new();
    if failure.is_denied() {
        let foreign =
            check_foreign_key(client, params, &mut failure, report_deadline(client, params, end));
        // Run both queries concurrently, so that the caller waits for only one round trip.
        match join(foreign, holders_at(client, params, end)).await {
            (Some(error), _) => return Err(error),
            (None, holders) => found = holders,
        }
    }
    client.unless_closed(clock.sleep_until(end)).await?;
    if failure.is_denied() && params.locks().iter().any(|lock| !is_held(lock, &found)) {
        if let Some(guard) = try_connected(client, params).await? {
            return Ok(guard);
        }
        found = holders_for_error(client, params, clock.now()).await;
    }
    let waited = clock.now().saturating_duration_since(started);
    let mut error = acquire_error(client, params, failure, waited);
    if let Error::Held { holders, .. } = &mut error {
        *holders = found;
    }
    Err(error)
}

/// Returns the deadline for the nodes to report whose keys caused a denial. This is the end of
/// the wait timeout (`end`), or later if that would leave the nodes no time to reply.
fn report_deadline(client: &Client, params: &LockParams, end: Instant) -> Instant {
    let timeout = backoff_unit(client.round_trip.average().saturating_mul(REPORT_ROUND_TRIPS));
    // Never allow more than this lock's request timeout. The average can exceed it if it was
    // measured while the nodes were slow, by locks with a much longer TTL and request timeout.
    let timeout = timeout.min(params.spec.time_limit);
    saturating_add(client.nodes.clock.now(), timeout).max(end)
}

/// Returns the holders of the lock shortly before the time `end`.
///
/// The call stops waiting early by an estimate of the round trip. If the nodes reply much sooner,
/// they are asked again, because the holder may leave in the time that remains.
async fn holders_at(client: &Client, params: &LockParams, end: Instant) -> Vec<Holder> {
    let clock = &client.nodes.clock;
    let asked = clock.now();
    let holders = holders_for_error(client, params, end).await;
    let now = clock.now();
    let round_trip = backoff_unit(now.saturating_duration_since(asked));
    let spare = end.saturating_duration_since(now).saturating_sub(round_trip);
    if spare.is_zero() || client.unless_closed(sleep(&**clock, spare)).await.is_err() {
        return holders;
    }
    holders_for_error(client, params, end).await
}

/// Returns the holders of the lock for [`Error::Held`], or an empty list if the nodes do not
/// report them in time.
async fn holders_for_error(client: &Client, params: &LockParams, end: Instant) -> Vec<Holder> {
    let end = report_deadline(client, params, end);
    let holders = client.unless_closed(client.holders_by(&params.spec, end)).await;
    holders.and_then(|it| it).map(|holders| holders.by_quorum).unwrap_or_default()
}
