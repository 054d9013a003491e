//! A load in which many separate handles stay busy without saturating the host.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Job;
use super::cycles::names;
use crate::Outcome;
use crate::contender::{Client, Contender};
use crate::stage::ParentLink;
use crate::stats::{Figures, note};

/// The pause between two locks of one handle. It is much shorter than [`STAGGER`], so a handle asks
/// the witnesses almost as often as one that never pauses.
const PAUSE: Duration = Duration::from_millis(25);
/// The time over which the handles start, which is the interval between a busy handle's witness
/// rounds. Handles that started together would ask together, which is cheaper for a witness.
const STAGGER: Duration = Duration::from_millis(500);

pub(crate) async fn run<C: Contender>(
    job: &Job,
    handles: usize,
    stage: &mut ParentLink,
) -> Outcome<Figures> {
    let (mut running, stop) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
    for number in 0..handles {
        let client = C::connect(&job.settings).await?.client();
        running.spawn(cycle_until(client, number, Arc::clone(&stop)));
        sleep(STAGGER / handles as u32).await;
    }
    sleep(job.warm_up).await;
    stage.ready().await?;
    sleep(job.window).await;
    stage.done().await?;
    stop.store(true, Ordering::Relaxed);
    let mut failures = running.join_all().await.concat();
    let mut figures = Figures::new();
    note(&mut figures, "failures", failures.len() as f64);
    stage.note(failures.pop());
    Ok(figures)
}

/// Acquires and releases uncontended locks until `stop` is set, and returns the errors.
async fn cycle_until(mut client: impl Client, number: usize, stop: Arc<AtomicBool>) -> Vec<String> {
    let mut failures = Vec::new();
    for iteration in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let cycle = async {
            client.acquire(&names(number, iteration, 1)).await?;
            client.release().await
        };
        failures.extend(cycle.await.err().map(|error| error.to_string()));
        sleep(PAUSE).await;
    }
    failures
}
