//! A load in which two handles take turns on many names, so that every name has a waiter.
//!
//! It measures the handovers, and the memory and CPU time that the waiters use.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::Job;
use crate::Outcome;
use crate::contender::{Client, Contender};
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, histogram, micros, note, record};

const HOLD: Duration = Duration::from_secs(3);

/// A lock on which two clients take turns.
struct SharedLock {
    name: [String; 1],
    /// When the clients make their first requests.
    start: Instant,
    /// When the latest release began.
    released: Mutex<Option<Instant>>,
}

/// Runs the load. With `is_staggered`, the handovers are spread evenly over time. Otherwise, all
/// names are handed over together.
pub(crate) async fn run<C: Contender>(
    job: &Job,
    names: usize,
    is_staggered: bool,
    stage: &mut ParentLink,
) -> Outcome<Figures> {
    let handles = [C::connect(&job.settings).await?, C::connect(&job.settings).await?];
    for handle in &handles {
        let mut client = handle.client();
        client.acquire(&["warm".to_owned()]).await?;
        client.release().await?;
    }
    stage.ready().await?;
    let cpu = stage::cpu()?;
    let resident = stage::resident_bytes()?;
    let begin = Instant::now();
    let until = begin + job.window;
    let spacing = if is_staggered { HOLD / names as u32 } else { Duration::ZERO };
    let mut running = Vec::new();
    for index in 0..names as u32 {
        let lock = Arc::new(SharedLock {
            name: [format!("name:{index:06}")],
            start: begin + spacing * index,
            released: Mutex::default(),
        });
        for handle in &handles {
            running.push(tokio::spawn(take_turns(handle.client(), Arc::clone(&lock), until)));
        }
    }
    sleep_until(until).await;
    let mut figures = Figures::new();
    let growth = stage::resident_bytes()?.saturating_sub(resident);
    note(&mut figures, "bytes_per_lock", growth as f64 / names as f64);
    note(&mut figures, "client_cpu_s", (stage::cpu()? - cpu).as_secs_f64());
    stage.done().await?;

    let mut hand_overs = histogram();
    for times in try_join_all(running).await? {
        for time in times? {
            record(&mut hand_overs, time);
        }
    }
    note(&mut figures, "cycles", hand_overs.len() as f64);
    note(&mut figures, "hand_over_p50_us", micros(hand_overs.value_at_quantile(0.5)));
    note(&mut figures, "hand_over_p99_us", micros(hand_overs.value_at_quantile(0.99)));
    Ok(figures)
}

/// Keeps acquiring `lock`, and returns the duration of each handover that ended before `until`.
async fn take_turns(
    mut client: impl Client,
    lock: Arc<SharedLock>,
    until: Instant,
) -> Outcome<Vec<Duration>> {
    let released = || lock.released.lock().unwrap_or_else(PoisonError::into_inner);
    let mut hand_overs = Vec::new();
    sleep_until(lock.start).await;
    while Instant::now() < until {
        client.acquire(&lock.name).await?;
        if Instant::now() < until {
            hand_overs.extend(released().map(|at| at.elapsed()));
            sleep(HOLD).await;
        }
        *released() = Some(Instant::now());
        client.release().await?;
    }
    Ok(hand_overs)
}
