//! A load in which calls arrive at a fixed rate, whether or not earlier ones have finished.
//!
//! It begins with an outage, and measures how the client works off the resulting backlog.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::Job;
use super::cycles::names;
use crate::Outcome;
use crate::contender::{Client, Contender};
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, note};

/// How long the outage lasts, from the start of the measurement.
pub(crate) const OUTAGE: Duration = Duration::from_secs(8);
/// How long a call may wait for its permit and its lock. Only quorlock ever gives up by itself.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The backlog is gone when no more calls are unfinished than arrive in this time.
const NORMAL_BACKLOG: Duration = Duration::from_millis(100);
/// The interval at which the calls that are due are started.
const TICK: Duration = Duration::from_millis(1);

/// The calls that arrive at a service.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Arrivals {
    pub(crate) per_second: u32,
    /// How long each call holds its lock.
    pub(crate) hold: Duration,
    /// The number of names from which each call draws one at random, or `None` for distinct names.
    pub(crate) names: Option<u32>,
    /// The largest number of calls that may be in progress, including their holds.
    pub(crate) limit: Option<usize>,
}

impl Arrivals {
    /// Sets the limit that the manual advises: twice the rate times the normal duration of a call,
    /// and at least 100. With local servers, a call normally takes about as long as its hold.
    pub(crate) fn with_advised_limit(self) -> Self {
        const MIN_LIMIT: usize = 100;
        let normally_in_progress = f64::from(self.per_second) * self.hold.as_secs_f64();
        let limit = (2.0 * normally_in_progress).round() as usize;
        Self { limit: Some(limit.max(MIN_LIMIT)), ..self }
    }

    /// Chooses the resources that the call with this number locks.
    fn resources(self, number: u32) -> Vec<String> {
        let index = match self.names {
            Some(count) => rand::rng().random_range(0..count),
            None => number,
        };
        names(1, index.into(), 1)
    }
}

pub(crate) async fn run<C: Contender>(
    job: &Job,
    arrivals: Arrivals,
    stage: &mut ParentLink,
) -> Outcome<Figures> {
    let contender = C::connect(&job.settings).await?;
    let warm_up_end = Instant::now() + job.warm_up;
    while Instant::now() < warm_up_end {
        call(contender.client(), names(0, 0, 1), arrivals.hold, None, Instant::now()).await?;
    }
    stage.ready().await?;
    let permits = arrivals.limit.map(|limit| Arc::new(Semaphore::new(limit)));
    let start_call = |number, due| {
        call(contender.client(), arrivals.resources(number), arrivals.hold, permits.clone(), due)
    };
    let (mut figures, last_error) = measure(arrivals.per_second, job.window, start_call).await?;
    note(&mut figures, "peak_memory_mb", stage::peak_resident_bytes()? as f64 / 1e6);
    stage.note(last_error);
    stage.done().await?;
    Ok(figures)
}

/// Starts calls until the backlog is gone or `window` has passed, and returns the figures and the last
/// error. `start_call` receives the call's number, and the time at which it was due.
async fn measure<F: Future<Output = Outcome> + Send + 'static>(
    per_second: u32,
    window: Duration,
    start_call: impl Fn(u32, Instant) -> F,
) -> Outcome<(Figures, Option<String>)> {
    let interval = Duration::from_secs(1) / per_second;
    let begin = Instant::now();
    let mut calls = JoinSet::new();
    let mut started: u32 = 0;
    let mut failures: u32 = 0;
    let mut last_error = None;
    let mut figures = Figures::new();
    while begin.elapsed() < window {
        let elapsed = begin.elapsed();
        while started * interval <= elapsed {
            calls.spawn(start_call(started, begin + started * interval));
            started += 1;
        }
        while let Some(joined) = calls.try_join_next() {
            if let Err(error) = joined? {
                failures += 1;
                last_error = Some(error);
            }
        }
        let backlog = u32::try_from(calls.len())? * interval;
        if elapsed >= OUTAGE && backlog <= NORMAL_BACKLOG {
            note(&mut figures, "recovery_s", (elapsed - OUTAGE).as_secs_f64());
            break;
        }
        sleep(TICK).await;
    }
    note(&mut figures, "window_s", begin.elapsed().as_secs_f64());
    note(&mut figures, "calls", started.into());
    note(&mut figures, "failures", failures.into());
    note(&mut figures, "unfinished", calls.len() as f64);
    Ok((figures, last_error.map(|error| error.to_string())))
}

/// Acquires, holds and releases one lock, while it holds one of `permits` if there is a limit. The
/// call fails only if it does not get the lock.
async fn call(
    mut client: impl Client,
    resources: Vec<String>,
    hold: Duration,
    permits: Option<Arc<Semaphore>>,
    due: Instant,
) -> Outcome {
    let deadline = due + CALL_TIMEOUT;
    let permit = match &permits {
        Some(permits) => Some(timeout_at(deadline, permits.acquire()).await??),
        None => None,
    };
    timeout_at(deadline, client.acquire(&resources)).await??;
    sleep(hold).await;
    // Not every contender reports a failed release, and the work is done either way.
    drop(client.release().await);
    drop(permit);
    client.settle().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::future::join_all;
    use tokio::time::sleep_until;

    use super::*;

    const DISTINCT: Arrivals =
        Arrivals { per_second: 5_000, hold: Duration::ZERO, names: None, limit: None };

    /// A client that gets every lock immediately.
    struct AlwaysFree;

    impl Client for AlwaysFree {
        async fn acquire(&mut self, _resources: &[String]) -> Outcome {
            Ok(())
        }

        async fn release(&mut self) -> Outcome {
            Ok(())
        }
    }

    #[test]
    fn the_advised_limit_is_twice_the_calls_in_progress_and_at_least_100() {
        for (milliseconds, limit) in [(5, 100), (50, 500)] {
            let arrivals = Arrivals { hold: Duration::from_millis(milliseconds), ..DISTINCT };
            assert_eq!(arrivals.with_advised_limit().limit, Some(limit), "{arrivals:?}");
        }
    }

    #[test]
    fn names_repeat_only_if_their_number_is_set() {
        for (names, expected) in [(None, 1_000), (Some(3), 3)] {
            let arrivals = Arrivals { names, ..DISTINCT };
            let seen: BTreeSet<_> = (0..1_000).map(|number| arrivals.resources(number)).collect();
            assert_eq!(seen.len(), expected, "{arrivals:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_covers_the_hold_and_the_wait_for_a_permit_times_out() {
        // Each permit serves two calls before the others time out.
        let hold = CALL_TIMEOUT * 3 / 4;
        for (limit, expected) in [(None, 10), (Some(3), 6)] {
            let permits = limit.map(|limit| Arc::new(Semaphore::new(limit)));
            let due = Instant::now();
            let calls = (0..10).map(|_| call(AlwaysFree, Vec::new(), hold, permits.clone(), due));
            let outcomes = join_all(calls).await;
            let served = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
            assert_eq!(served, expected, "{limit:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_keep_arriving_until_the_backlog_is_gone_or_the_window_ends() {
        for (blocked_seconds, recovery, calls, failures) in
            [(11, Some(3.0), 1_101.0, 7.0), (60, None, 2_000.0, 0.0)]
        {
            let unblocked = Instant::now() + Duration::from_secs(blocked_seconds);
            let call = |number, _| async move {
                sleep_until(unblocked).await;
                if number < 7 { Err("refused".into()) } else { Ok(()) }
            };
            let (figures, _) = measure(100, Duration::from_secs(20), call).await.unwrap();
            assert_eq!(figures.get("recovery_s").map(|it| it.round()), recovery);
            assert_eq!((figures["calls"], figures["failures"]), (calls, failures));
        }
    }
}
