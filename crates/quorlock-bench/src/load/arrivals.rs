//! A load in which calls arrive at a fixed rate, whether or not earlier ones have finished.
//!
//! It begins with an outage, and measures how the client works off the resulting backlog.

use std::time::Duration;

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
/// How long each call holds its lock.
const HOLD: Duration = Duration::from_millis(5);
/// How long a call may wait for its lock. quorlock gives up by then, and the others never would.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The backlog is gone when no more calls are unfinished than arrive in this time.
const NORMAL_BACKLOG: Duration = Duration::from_millis(100);
/// The interval at which the calls that are due are started.
const TICK: Duration = Duration::from_millis(1);

pub(crate) async fn run<C: Contender>(
    job: &Job,
    per_second: u32,
    stage: &mut ParentLink,
) -> Outcome<Figures> {
    let contender = C::connect(&job.settings).await?;
    let warm_up_end = Instant::now() + job.warm_up;
    while Instant::now() < warm_up_end {
        call(contender.client(), names(0, 0, 1), Instant::now()).await?;
    }
    stage.ready().await?;
    let start_call = |number: u32, due| call(contender.client(), names(1, number.into(), 1), due);
    let (mut figures, last_error) = measure(per_second, job.window, start_call).await?;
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

/// Acquires, holds and releases one lock. The call fails only if it does not get the lock.
async fn call(mut client: impl Client, resources: Vec<String>, due: Instant) -> Outcome {
    timeout_at(due + CALL_TIMEOUT, client.acquire(&resources)).await??;
    sleep(HOLD).await;
    // Not every contender reports a failed release, and the work is done either way.
    drop(client.release().await);
    client.settle().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep_until;

    use super::*;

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
