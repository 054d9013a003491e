//! A load in which clients contend for a lock, or for one of several slots.
//!
//! It measures how quickly a lock is handed over, and how fairly it is shared.

mod competition;
pub(crate) mod ideal;
mod measurements;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::sync::Barrier;
use tokio::time::{Instant, sleep, timeout_at};

use self::competition::Request;
pub(crate) use self::competition::{Competition, LockKind};
use self::measurements::{Hold, Measurements};
use super::{Job, cycles};
use crate::Outcome;
use crate::contender::{Client, Contender};
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, note};

/// How long a client keeps waiting for the lock after the window has ended.
const GRACE: Duration = Duration::from_millis(2_500);
const FAILURE_DELAY: Duration = Duration::from_millis(1);

/// The state that all clients share.
struct Shared {
    competition: Competition,
    /// The name of each lock.
    names: Vec<String>,
    barrier: Barrier,
    /// When the first client passed the barrier.
    start: OnceLock<Instant>,
    window: Duration,
    seen: Mutex<Measurements>,
}

pub(crate) async fn run<C: Contender>(
    job: &Job,
    competition: Competition,
    stage: &mut ParentLink,
) -> Outcome<Figures> {
    stage::raise_open_files()?;
    let connect = || C::connect(&job.settings);
    let handles = try_join_all((0..competition.handles).map(|_| connect())).await?;
    let clients = handles.iter().cycle().take(competition.clients).map(C::client).collect();
    let (clients, _) = compete(clients, competition, job.warm_up).await?;
    stage.ready().await?;
    let cpu = stage::cpu()?;
    let (_clients, shared) = compete(clients, competition, job.window).await?;
    let mut figures = Figures::new();
    note(&mut figures, "client_cpu_s", (stage::cpu()? - cpu).as_secs_f64());
    stage.done().await?;
    stage.note(shared.seen().add_figures(&mut figures, job.window)?);
    Ok(figures)
}

/// Runs all clients for the duration of `window`, and until each has finished its last request.
///
/// Returns the clients in the same order, so that each keeps its role in the next call.
async fn compete<C: Client>(
    clients: Vec<C>,
    competition: Competition,
    window: Duration,
) -> Outcome<(Vec<C>, Arc<Shared>)> {
    let shared = Arc::new(Shared::new(competition, window));
    let mut running = Vec::new();
    for (index, client) in clients.into_iter().enumerate() {
        running.push(tokio::spawn(contend(index, client, Arc::clone(&shared))));
    }
    Ok((try_join_all(running).await?, shared))
}

async fn contend<C: Client>(index: usize, mut client: C, shared: Arc<Shared>) -> C {
    let request = shared.competition.request_of(index);
    let is_shared = matches!(request, Request::Read { .. });
    shared.barrier.wait().await;
    let mut begin = *shared.start.get_or_init(Instant::now);
    let until = begin + shared.window;
    while begin < until {
        let acquired = timeout_at(until + GRACE, acquire(&mut client, request, &shared)).await;
        let Ok(lock) = acquired else {
            shared.seen().give_up(begin.elapsed());
            break;
        };
        let hold = Hold { client: index, lock, is_shared, since: Instant::now() };
        shared.seen().enter(hold, begin, until);
        if !shared.competition.hold.is_zero() {
            sleep(shared.competition.hold).await;
        }
        shared.seen().leave(hold, Instant::now());
        match timeout_at(Instant::now() + GRACE, client.release()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => shared.seen().failed(error.to_string()),
            Err(_) => shared.seen().failed("a release did not finish".to_owned()),
        }
        begin = Instant::now();
    }
    client
}

/// Repeats `request` until it succeeds, and returns the number of the acquired lock.
async fn acquire<C: Client>(client: &mut C, request: Request, shared: &Shared) -> usize {
    let names = &shared.names;
    loop {
        let acquired = match request {
            Request::Write { lock } => client.acquire(&names[lock..=lock]).await.map(|()| lock),
            Request::Read { lock } => client.acquire_to_read(&names[lock]).await.map(|()| lock),
            Request::AnySlot => client.acquire_any_of(names).await,
        };
        match acquired {
            Ok(lock) => return lock,
            Err(error) => shared.seen().failed(error.to_string()),
        }
        sleep(FAILURE_DELAY).await;
    }
}

impl Shared {
    fn new(competition: Competition, window: Duration) -> Self {
        Self {
            competition,
            names: cycles::names(0, 0, competition.locks()),
            barrier: Barrier::new(competition.clients),
            start: OnceLock::new(),
            window,
            seen: Mutex::new(Measurements::new(&competition)),
        }
    }

    fn seen(&self) -> MutexGuard<'_, Measurements> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
