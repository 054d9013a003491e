//! A load in which clients with separate connections contend for one lock.
//!
//! It measures how quickly the lock is handed over, and how fairly it is shared.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Job, cycles};
use crate::Outcome;
use crate::contender::{Client, Contender};
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, histogram, micros, note, record};

/// How long the clients may keep running after the measurement window has ended.
const GRACE: Duration = Duration::from_secs(5);
const FAILURE_DELAY: Duration = Duration::from_millis(1);
/// The value of `released` before the first release, and while a client holds the lock.
const NEVER: u64 = 0;

/// The state that all clients share.
struct Shared {
    epoch: Instant,
    until: Instant,
    hold: Duration,
    inside: AtomicUsize,
    overlaps: AtomicU64,
    /// When the most recent release began, in nanoseconds since `epoch`.
    released: AtomicU64,
    /// The index of the client that made that release.
    released_by: AtomicUsize,
    seen: Mutex<Measurements>,
}

struct Measurements {
    waits: Histogram<u64>,
    hand_overs: Histogram<u64>,
    failures: u64,
    last_failure: Option<String>,
    holds: Vec<u64>,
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
    let (_, shared) = compete(clients, job.window, hold).await?;
    let mut figures = Figures::new();
    note(&mut figures, "client_cpu_s", (stage::cpu()? - cpu).as_secs_f64());
    stage.done().await?;
    stage.note(shared.add_figures(&mut figures, job.window)?);
    Ok(figures)
}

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
    let mut ended = Vec::new();
    let all = async {
        while let Some(client) = running.join_next().await {
            ended.push(client?);
        }
        Outcome::Ok(())
    };
    if let Ok(all) = timeout(window + GRACE, all).await {
        all?;
    }
    Ok((ended, shared))
}

async fn contend<C: Client>(index: usize, mut client: C, shared: Arc<Shared>) -> C {
    let names = cycles::names(0, 0, 1);
    while Instant::now() < shared.until {
        let begin = Instant::now();
        // It is not a failure if a client is still waiting when the window ends.
        let left = shared.until.saturating_duration_since(begin);
        match timeout(left + GRACE / 2, client.acquire(&names)).await {
            Ok(Ok(())) => shared.enter(index, begin),
            Ok(Err(error)) => {
                shared.failed(error.to_string());
                sleep(FAILURE_DELAY).await;
                continue;
            }
            Err(_) => return client,
        }
        if !shared.hold.is_zero() {
            sleep(shared.hold).await;
        }
        shared.leave(index);
        if let Err(error) = client.release().await {
            shared.failed(error.to_string());
        }
    }
    client
}

impl Shared {
    fn new(clients: usize, window: Duration, hold: Duration) -> Self {
        let seen = Measurements {
            waits: histogram(),
            hand_overs: histogram(),
            failures: 0,
            last_failure: None,
            holds: vec![0; clients],
        };
        let epoch = Instant::now();
        Self {
            epoch,
            until: epoch + window,
            hold,
            inside: 0.into(),
            overlaps: 0.into(),
            released: NEVER.into(),
            released_by: usize::MAX.into(),
            seen: Mutex::new(seen),
        }
    }

    fn enter(&self, index: usize, begin: Instant) {
        if self.inside.fetch_add(1, Ordering::SeqCst) > 0 {
            self.overlaps.fetch_add(1, Ordering::SeqCst);
        }
        let released = self.released.swap(NEVER, Ordering::SeqCst);
        let from_other = self.released_by.load(Ordering::SeqCst) != index;
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        record(&mut seen.waits, begin.elapsed());
        if released != NEVER && from_other {
            let took = self.epoch.elapsed().saturating_sub(Duration::from_nanos(released));
            record(&mut seen.hand_overs, took);
        }
        seen.holds[index] += 1;
    }

    fn leave(&self, index: usize) {
        self.inside.fetch_sub(1, Ordering::SeqCst);
        self.released_by.store(index, Ordering::SeqCst);
        let now = u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.released.store(now.max(1), Ordering::SeqCst);
    }

    fn failed(&self, why: String) {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.failures += 1;
        seen.last_failure = Some(why);
    }

    fn add_figures(&self, figures: &mut Figures, window: Duration) -> Outcome<Option<String>> {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let holds: u64 = seen.holds.iter().sum();
        if holds == 0 {
            let why = seen.last_failure.clone();
            return Err(why.unwrap_or_else(|| "no client acquired the lock".to_owned()).into());
        }
        note(figures, "cycles", holds as f64);
        note(figures, "holds_per_s", holds as f64 / window.as_secs_f64());
        note(figures, "wait_p50_us", micros(seen.waits.value_at_quantile(0.5)));
        note(figures, "wait_p99_us", micros(seen.waits.value_at_quantile(0.99)));
        if !seen.hand_overs.is_empty() {
            note(figures, "hand_over_p50_us", micros(seen.hand_overs.value_at_quantile(0.5)));
            note(figures, "hand_over_p99_us", micros(seen.hand_overs.value_at_quantile(0.99)));
        }
        let (luckiest, unluckiest) = (seen.holds.iter().max(), seen.holds.iter().min());
        note(figures, "luckiest", luckiest.map_or(0.0, |holds| *holds as f64));
        note(figures, "unluckiest", unluckiest.map_or(0.0, |holds| *holds as f64));
        note(figures, "failures", seen.failures as f64);
        note(figures, "overlaps", self.overlaps.load(Ordering::SeqCst) as f64);
        Ok(seen.last_failure.clone())
    }
}
