//! The `jobs` scenario: three replicas share many scheduled jobs that are due together.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorlock::{Error, Redlock};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::Outcome;
use crate::console::report;
use crate::memory::Reading;
use crate::plan::Plan;

const REPLICAS: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// How long the replicas keep running after the last success, in case they repeat a job.
const AFTERMATH: Duration = Duration::from_secs(5);

/// The number of each job that has succeeded, or an error.
#[derive(Clone, Default)]
struct Results(Arc<Mutex<Vec<Result<u64, Error>>>>);

impl Results {
    fn push(&self, result: Result<u64, Error>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(result);
    }

    fn take(&self) -> Result<Vec<u64>, Error> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).drain(..).collect()
    }
}

/// Fails if any job or unrelated lock has an error, or if a job does not succeed exactly once.
pub(crate) async fn run(plan: &Plan) -> Outcome {
    let minutes = UNIX_EPOCH.elapsed()?.as_secs() / 60;
    let schedule = format!("{} {} * * *", minutes % 60, minutes / 60 % 24);
    let results = Results::default();
    let mut replicas = Vec::new();
    let mut jobs = Vec::new();
    for _ in 0..REPLICAS {
        let redlock = plan.with_defaults().build()?;
        redlock.connect().await?;
        for number in 0..plan.jobs {
            jobs.push((number, redlock.lock(format!("tenant:{number}")).schedule(&schedule)?));
        }
        replicas.push(redlock);
    }
    jobs.sort_by_key(|(number, _)| *number);

    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for (number, job) in jobs {
        let work_time = Duration::from_secs(plan.work);
        let successes = results.clone();
        let errors = results.clone();
        let work = async move |_| {
            sleep(work_time).await;
            successes.push(Ok(number));
            Ok::<_, Error>(())
        };
        let stop = std::future::pending::<()>();
        tasks.spawn(job.run_until(stop, work, move |error| errors.push(Err(error))));
    }
    let mut succeeded = watch(&replicas[0], &results, plan.jobs).await?;
    report("milliseconds", start.elapsed().as_millis());
    sleep(AFTERMATH).await;
    tasks.shutdown().await;
    succeeded.extend(results.take()?);
    succeeded.sort_unstable();
    if !succeeded.into_iter().eq(0..plan.jobs) {
        return Err("a job has succeeded twice".into());
    }
    Ok(())
}

/// Samples the memory and acquires an unrelated lock, until `count` jobs have succeeded.
async fn watch(redlock: &Redlock, results: &Results, count: u64) -> Outcome<Vec<u64>> {
    let mut succeeded = Vec::new();
    let mut peak = 0;
    let mut slowest = Duration::ZERO;
    while (succeeded.len() as u64) < count {
        let start = Instant::now();
        redlock
            .try_lock("unrelated")
            .run(async {})
            .await?
            .ok_or("the unrelated lock was denied")?;
        slowest = slowest.max(start.elapsed());
        peak = peak.max(Reading::now().bytes);
        sleep(SAMPLE_INTERVAL).await;
        succeeded.extend(results.take()?);
    }
    report("peak_bytes", peak);
    report("slowest_unrelated_lock_milliseconds", slowest.as_millis());
    Ok(succeeded)
}
