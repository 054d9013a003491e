//! A load in which clients with separate connections contend for one lock.
//!
//! It measures how quickly the lock is handed over, and how fairly it is shared. Rates and turns
//! count the acquisitions within the window. Waits count every request that began within it,
//! including those that are served later or never.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::future::try_join_all;
use hdrhistogram::Histogram;
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Job, cycles};
use crate::Outcome;
use crate::contender::{Client, Contender};
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, histogram, micros, note, record};

/// How long a client keeps waiting for the lock after the window has ended.
const GRACE: Duration = Duration::from_millis(2_500);
const FAILURE_DELAY: Duration = Duration::from_millis(1);

/// The state that all clients share.
struct Shared {
    barrier: Barrier,
    /// When the first client passed the barrier.
    start: OnceLock<Instant>,
    window: Duration,
    hold: Duration,
    seen: Mutex<Measurements>,
}

struct Measurements {
    waits: Histogram<u64>,
    hand_overs: Histogram<u64>,
    /// The number of acquisitions by each client within the window.
    turns: Vec<u64>,
    /// The number of acquisitions, including those after the window.
    cycles: u64,
    /// The number of clients that were still waiting at the end of the grace period.
    gave_up: u64,
    failures: u64,
    last_failure: Option<String>,
    holders: usize,
    overlaps: u64,
    /// The client that began to release the lock and the time, until the next acquisition.
    released: Option<(usize, Instant)>,
}

pub(crate) async fn run<C: Contender>(
    job: &Job,
    clients: usize,
    hold: Duration,
    stage: &mut ParentLink,
) -> Outcome<Figures> {
    stage::raise_open_files()?;
    let connect = || C::connect(&job.settings);
    let all = try_join_all((0..clients).map(|_| connect())).await?;
    let clients: Vec<_> = all.iter().map(C::client).collect();
    let (clients, _) = compete(clients, job.warm_up, hold).await?;
    stage.ready().await?;
    let cpu = stage::cpu()?;
    let (_clients, shared) = compete(clients, job.window, hold).await?;
    let mut figures = Figures::new();
    note(&mut figures, "client_cpu_s", (stage::cpu()? - cpu).as_secs_f64());
    stage.done().await?;
    stage.note(shared.add_figures(&mut figures)?);
    Ok(figures)
}

/// Runs all clients for the duration of `window`, and until each has finished its last request.
async fn compete<C: Client>(
    clients: Vec<C>,
    window: Duration,
    hold: Duration,
) -> Outcome<(Vec<C>, Arc<Shared>)> {
    let shared = Arc::new(Shared::new(clients.len(), window, hold));
    let mut running = JoinSet::new();
    for (index, client) in clients.into_iter().enumerate() {
        running.spawn(contend(index, client, Arc::clone(&shared)));
    }
    let mut clients = Vec::new();
    while let Some(client) = running.join_next().await {
        clients.push(client?);
    }
    Ok((clients, shared))
}

async fn contend<C: Client>(index: usize, mut client: C, shared: Arc<Shared>) -> C {
    let names = cycles::names(0, 0, 1);
    shared.barrier.wait().await;
    let mut begin = *shared.start.get_or_init(Instant::now);
    let until = begin + shared.window;
    while begin < until {
        // A failed attempt does not end the wait.
        let acquire = async {
            while let Err(error) = client.acquire(&names).await {
                shared.seen().failed(error.to_string());
                sleep(FAILURE_DELAY).await;
            }
        };
        if timeout_at(until + GRACE, acquire).await.is_err() {
            shared.seen().give_up(begin.elapsed());
            break;
        }
        shared.seen().enter(index, begin, until, Instant::now());
        if !shared.hold.is_zero() {
            sleep(shared.hold).await;
        }
        shared.seen().leave(index, Instant::now());
        match timeout_at(Instant::now() + GRACE, client.release()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => shared.seen().failed(error.to_string()),
            Err(_) => shared.seen().failed("a release did not finish".to_owned()),
        }
        begin = Instant::now();
    }
    client
}

impl Measurements {
    fn enter(&mut self, index: usize, begin: Instant, until: Instant, now: Instant) {
        self.overlaps += u64::from(self.holders > 0);
        self.holders += 1;
        record(&mut self.waits, now - begin);
        if let Some((_, released)) = self.released.take().filter(|(by, _)| *by != index) {
            record(&mut self.hand_overs, now - released);
        }
        self.turns[index] += u64::from(now < until);
        self.cycles += 1;
    }

    fn leave(&mut self, index: usize, now: Instant) {
        self.holders -= 1;
        self.released = Some((index, now));
    }

    /// Records an unfinished wait, whose real length is at least `waited`.
    fn give_up(&mut self, waited: Duration) {
        record(&mut self.waits, waited);
        self.gave_up += 1;
    }

    fn failed(&mut self, why: String) {
        self.failures += 1;
        self.last_failure = Some(why);
    }
}

impl Shared {
    fn new(clients: usize, window: Duration, hold: Duration) -> Self {
        let seen = Mutex::new(Measurements {
            waits: histogram(),
            hand_overs: histogram(),
            turns: vec![0; clients],
            cycles: 0,
            gave_up: 0,
            failures: 0,
            last_failure: None,
            holders: 0,
            overlaps: 0,
            released: None,
        });
        Self { barrier: Barrier::new(clients), start: OnceLock::new(), window, hold, seen }
    }

    fn seen(&self) -> MutexGuard<'_, Measurements> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the figures, and returns the most recent failure.
    fn add_figures(&self, figures: &mut Figures) -> Outcome<Option<String>> {
        let seen = self.seen();
        let holds: u64 = seen.turns.iter().sum();
        if holds == 0 {
            let why = seen.last_failure.clone();
            return Err(why.unwrap_or_else(|| "no client acquired the lock".to_owned()).into());
        }
        let holds_per_s = holds as f64 / self.window.as_secs_f64();
        note(figures, "cycles", seen.cycles as f64);
        note(figures, "holds_per_s", holds_per_s);
        note(figures, "fifo_wait_us", seen.turns.len() as f64 / holds_per_s * 1e6);
        note(figures, "wait_p50_us", micros(seen.waits.value_at_quantile(0.5)));
        note(figures, "wait_p99_us", micros(seen.waits.value_at_quantile(0.99)));
        note(figures, "wait_max_us", micros(seen.waits.max()));
        if !seen.hand_overs.is_empty() {
            note(figures, "hand_over_p50_us", micros(seen.hand_overs.value_at_quantile(0.5)));
            note(figures, "hand_over_p99_us", micros(seen.hand_overs.value_at_quantile(0.99)));
        }
        let (luckiest, unluckiest) = (seen.turns.iter().max(), seen.turns.iter().min());
        note(figures, "luckiest", luckiest.map_or(0.0, |turns| *turns as f64));
        note(figures, "unluckiest", unluckiest.map_or(0.0, |turns| *turns as f64));
        note(figures, "gave_up", seen.gave_up as f64);
        note(figures, "failures", seen.failures as f64);
        note(figures, "overlaps", seen.overlaps as f64);
        Ok(seen.last_failure.clone())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::OwnedMutexGuard;

    use super::*;

    /// A client of a first-come, first-served lock. Every attempt fails if it has no lock.
    struct Fifo(Option<Arc<tokio::sync::Mutex<()>>>, Option<OwnedMutexGuard<()>>);

    impl Client for Fifo {
        async fn acquire(&mut self, _: &[String]) -> Outcome {
            self.1 = Some(self.0.clone().ok_or("denied")?.lock_owned().await);
            Ok(())
        }

        async fn release(&mut self) -> Outcome {
            self.1 = None;
            Ok(())
        }
    }

    /// Measures one second of 50 ms holds.
    async fn measure(working: usize, starved: usize) -> Figures {
        let lock = Arc::default();
        let client = |index| Fifo((index < working).then(|| Arc::clone(&lock)), None);
        let clients = (0..working + starved).map(client).collect();
        let (window, hold) = (Duration::from_secs(1), Duration::from_millis(50));
        let mut figures = Figures::new();
        compete(clients, window, hold).await.unwrap().1.add_figures(&mut figures).unwrap();
        figures
    }

    #[tokio::test(start_paused = true)]
    async fn acquisitions_after_the_window_do_not_raise_the_rate() {
        let figures = measure(10, 0).await;
        assert_eq!((figures["holds_per_s"], figures["cycles"]), (20.0, 29.0));
        assert_eq!((figures["luckiest"], figures["unluckiest"]), (2.0, 2.0));
        assert_eq!(figures["fifo_wait_us"], 500_000.0);
        assert!((450_000.0..451_000.0).contains(&figures["wait_p99_us"]), "{figures:?}");
        assert_eq!((figures["gave_up"], figures["overlaps"]), (0.0, 0.0));
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_of_a_client_that_never_gets_the_lock_is_counted() {
        let figures = measure(1, 1).await;
        assert!(figures["wait_p99_us"] >= 3_500_000.0, "{figures:?}");
        assert_eq!((figures["gave_up"], figures["unluckiest"]), (1.0, 0.0));
    }
}
