//! A load in which calls arrive at a fixed rate, whether or not earlier ones have finished.
//!
//! It begins with an outage, and measures how the client works off the resulting backlog.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Job;
use super::cycles::names;
use crate::Outcome;
use crate::contender::{Client, Contender};
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, note};

/// How long a call may wait for its permit and its lock. Only quorlock ever gives up by itself.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a call may keep its permit, as in `docs/services.md`.
const MAX_PERMIT_TIME: Duration = Duration::from_millis(100);
/// The backlog is gone when no more calls are unfinished than arrive in this time.
const NORMAL_BACKLOG: Duration = Duration::from_millis(100);
/// The interval at which the calls that are due are started.
const TICK: Duration = Duration::from_millis(1);

/// The calls that arrive at a service.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Arrivals {
    /// The rate of calls to all instances together.
    pub(crate) per_second: u32,
    /// The number of instances, each with its own connections. A call goes to a random one.
    pub(crate) instances: usize,
    /// How long the outage lasts, from the start of the measurement.
    pub(crate) outage: Duration,
    /// How long each call holds its lock.
    pub(crate) hold: Duration,
    /// The number of names from which each call draws one at random, or `None` for distinct names.
    pub(crate) names: Option<u32>,
    /// The number of permits, if a call needs one to start acquiring its lock. All instances share
    /// the permits.
    pub(crate) limit: Option<usize>,
}

impl Arrivals {
    /// Sets the limit that `docs/services.md` advises.
    pub(crate) fn with_advised_limit(self) -> Self {
        Self { limit: Some(100), ..self }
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
    let mut instances = Vec::new();
    for _ in 0..arrivals.instances {
        instances.push(C::connect(&job.settings).await?);
    }
    let warm_up_end = Instant::now() + job.warm_up;
    while Instant::now() < warm_up_end {
        for instance in &instances {
            call(instance.client(), names(0, 0, 1), arrivals.hold, None, Instant::now()).await?;
        }
    }
    stage.ready().await?;
    let permits = arrivals.limit.map(|limit| Arc::new(Semaphore::new(limit)));
    let start_call = |number, due| {
        let instance = &instances[rand::rng().random_range(0..instances.len())];
        call(instance.client(), arrivals.resources(number), arrivals.hold, permits.clone(), due)
    };
    let (mut figures, last_error) = measure(arrivals, job.window, start_call).await?;
    note(&mut figures, "peak_memory_mb", stage::peak_resident_bytes()? as f64 / 1e6);
    stage.note(last_error);
    stage.done().await?;
    Ok(figures)
}

/// Starts calls until the backlog is gone or `window` has passed, and returns the figures and the last
/// error. `start_call` receives the call's number, and the time at which it was due.
async fn measure<F: Future<Output = Outcome> + Send + 'static>(
    arrivals: Arrivals,
    window: Duration,
    start_call: impl Fn(u32, Instant) -> F,
) -> Outcome<(Figures, Option<String>)> {
    let interval = Duration::from_secs(1) / arrivals.per_second;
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
        if elapsed >= arrivals.outage && backlog <= NORMAL_BACKLOG {
            note(&mut figures, "recovery_s", (elapsed - arrivals.outage).as_secs_f64());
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

/// Acquires, holds and releases one lock. The call fails only if it does not get the lock.
async fn call(
    mut client: impl Client,
    resources: Vec<String>,
    hold: Duration,
    permits: Option<Arc<Semaphore>>,
    due: Instant,
) -> Outcome {
    let deadline = due + CALL_TIMEOUT;
    timeout_at(deadline, acquire(&mut client, &resources, permits.as_deref())).await??;
    sleep(hold).await;
    // Not every contender reports a failed release, and the work is done either way.
    drop(client.release().await);
    client.settle().await;
    Ok(())
}

/// Acquires a lock. If there is a limit, the call first waits for one of `permits`, and keeps it
/// until it has the lock or [`MAX_PERMIT_TIME`] has passed.
async fn acquire(
    client: &mut impl Client,
    resources: &[String],
    permits: Option<&Semaphore>,
) -> Outcome {
    let Some(permits) = permits else { return client.acquire(resources).await };
    let permit = permits.acquire().await?;
    let mut acquisition = pin!(client.acquire(resources));
    if let Ok(outcome) = timeout(MAX_PERMIT_TIME, &mut acquisition).await {
        return outcome;
    }
    // This lock is busy or stuck, so let the calls for other locks go ahead.
    drop(permit);
    acquisition.await
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::future::try_join;
    use tokio::time::sleep_until;

    use super::*;

    const DISTINCT: Arrivals = Arrivals {
        per_second: 5_000,
        instances: 1,
        outage: Duration::from_secs(8),
        hold: Duration::ZERO,
        names: None,
        limit: None,
    };

    /// A client that gets every lock after this delay.
    struct Delayed(Duration);

    impl Client for Delayed {
        async fn acquire(&mut self, _resources: &[String]) -> Outcome {
            sleep(self.0).await;
            Ok(())
        }

        async fn release(&mut self) -> Outcome {
            Ok(())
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
    async fn a_call_keeps_its_permit_only_while_it_acquires_and_for_at_most_100_ms() {
        let hold = Duration::from_secs(1);
        for (limit, delay_ms, second_start_ms) in
            [(None, 30, 0), (Some(1), 30, 30), (Some(1), 500, 100)]
        {
            let permits = limit.map(|limit| Arc::new(Semaphore::new(limit)));
            let delay = Duration::from_millis(delay_ms);
            let due = Instant::now();
            let start = || call(Delayed(delay), Vec::new(), hold, permits.clone(), due);
            try_join(start(), start()).await.unwrap();
            let expected = Duration::from_millis(second_start_ms) + delay + hold;
            assert_eq!(due.elapsed(), expected, "{limit:?}, {delay:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_permit_times_out() {
        let permits = Some(Arc::new(Semaphore::new(0)));
        let due = Instant::now();
        let outcome = call(Delayed(Duration::ZERO), Vec::new(), Duration::ZERO, permits, due).await;
        assert!(outcome.is_err());
        assert_eq!(due.elapsed(), CALL_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_keep_arriving_until_the_backlog_is_gone_or_the_window_ends() {
        for (outage_seconds, blocked_seconds, recovery, calls, failures) in [
            (8, 11, Some(3.0), 1_101.0, 7.0),
            (4, 11, Some(7.0), 1_101.0, 7.0),
            (8, 60, None, 2_000.0, 0.0),
        ] {
            let outage = Duration::from_secs(outage_seconds);
            let arrivals = Arrivals { per_second: 100, outage, ..DISTINCT };
            let unblocked = Instant::now() + Duration::from_secs(blocked_seconds);
            let call = |number, _| async move {
                sleep_until(unblocked).await;
                if number < 7 { Err("refused".into()) } else { Ok(()) }
            };
            let (figures, _) = measure(arrivals, Duration::from_secs(20), call).await.unwrap();
            assert_eq!(figures.get("recovery_s").map(|it| it.round()), recovery);
            assert_eq!((figures["calls"], figures["failures"]), (calls, failures));
        }
    }
}
