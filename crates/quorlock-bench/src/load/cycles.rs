//! A load in which tasks acquire and release uncontended locks over one set of connections.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use redis::Client as RedisClient;
use redis::aio::MultiplexedConnection;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Job;
use crate::Outcome;
use crate::contender::by_hand::Floor;
use crate::contender::{Client, Contender, Settings};
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, Tally, histogram, note, record};

/// How long a task may take to finish its last cycle after the window before it counts as hung.
const GRACE: Duration = Duration::from_secs(5);
/// The delay after a failure, which keeps a contender that fails immediately from spinning.
const FAILURE_DELAY: Duration = Duration::from_millis(1);
/// How often the status of the nodes is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state of one task.
struct Task<C> {
    client: C,
    number: usize,
    resources: usize,
    /// A counter that gives each lock a unique name. One of the libraries leaves keys behind, and
    /// would otherwise wait for them to expire.
    iteration: u64,
}

pub(crate) async fn run<C: Contender>(
    job: &Job,
    tasks: usize,
    resources: usize,
    stage: &mut ParentLink,
) -> Outcome<Figures> {
    let contender = C::connect(&job.settings).await?;
    let task = |number| Task { client: contender.client(), number, resources, iteration: 0 };
    let all = (0..tasks).map(task);
    let (all, warm) = run_tasks(all.collect(), job.warm_up).await?;
    if warm.cycles() == 0 {
        let why = warm
            .last_failure
            .unwrap_or_else(|| "no lock was acquired during the warm-up".to_owned());
        return Err(why.into());
    }
    let mut figures = Figures::new();
    if job.echo {
        let took = echo(&job.settings, job.window / 4).await?;
        note(&mut figures, "echo_p50_us", took.as_secs_f64() * 1e6);
    }
    stage.ready().await?;
    let cpu = stage::cpu()?;
    let voting = tokio::spawn(voting_again(contender, tasks == 1));
    let (_, tally) = run_tasks(all, job.window).await?;
    if let Some(votes) = ended(voting).await {
        note(&mut figures, "votes_s", votes.as_secs_f64());
    }
    note(&mut figures, "client_cpu_s", (stage::cpu()? - cpu).as_secs_f64());
    stage.done().await?;
    if tally.cycles() == 0 {
        let why = tally
            .last_failure
            .unwrap_or_else(|| "no lock was acquired during the measurement".to_owned());
        return Err(why.into());
    }
    tally.add_figures(&mut figures, job.window);
    stage.note(tally.last_failure);
    Ok(figures)
}

/// Returns the resource names that `task` locks in the given iteration.
pub(crate) fn names(task: usize, iteration: u64, resources: usize) -> Vec<String> {
    (0..resources).map(|resource| format!("bench:{task}:{iteration}:{resource}")).collect()
}

/// Waits until a node has stopped voting and then all nodes vote again, and returns the elapsed
/// time.
///
/// Never completes if `enabled` is `false` or the contender does not report the status of its
/// nodes.
async fn voting_again<C: Contender>(contender: C, enabled: bool) -> Duration {
    let begin = Instant::now();
    let Some(all) = contender.voting().filter(|_| enabled) else {
        return std::future::pending().await;
    };
    while contender.voting() == Some(all) {
        sleep(POLL_INTERVAL).await;
    }
    while contender.voting() != Some(all) {
        sleep(POLL_INTERVAL).await;
    }
    begin.elapsed()
}

/// Aborts `task`, and returns its output if it had already finished.
async fn ended(task: tokio::task::JoinHandle<Duration>) -> Option<Duration> {
    task.abort();
    task.await.ok()
}

/// Runs all tasks for the duration of `window`. Returns the tasks that finished, and their combined
/// measurements.
async fn run_tasks<C: Client>(
    tasks: Vec<Task<C>>,
    window: Duration,
) -> Outcome<(Vec<Task<C>>, Tally)> {
    let until = Instant::now() + window;
    let mut running = JoinSet::new();
    // The tasks share one tally, because recording a value takes only about 50 ns, whereas a
    // histogram takes half a megabyte.
    let tally = Arc::new(Mutex::new(Tally::new()));
    for task in tasks {
        running.spawn(cycle_until(task, until, Arc::clone(&tally)));
    }
    let mut ended = Vec::new();
    let all = async {
        while let Some(task) = running.join_next().await {
            ended.push(task?);
        }
        Outcome::Ok(())
    };
    let in_time = timeout(window + GRACE, all).await;
    running.abort_all();
    let mut seen = Tally::new();
    std::mem::swap(&mut seen, &mut tally.lock().unwrap_or_else(PoisonError::into_inner));
    match in_time {
        Ok(all) => all?,
        Err(_) => seen.failed(format!("hung after {} releases", seen.cycles())),
    }
    Ok((ended, seen))
}

async fn cycle_until<C: Client>(
    mut task: Task<C>,
    until: Instant,
    tally: Arc<Mutex<Tally>>,
) -> Task<C> {
    let note = |what: &dyn Fn(&mut Tally)| {
        what(&mut tally.lock().unwrap_or_else(PoisonError::into_inner));
    };
    while Instant::now() < until {
        task.iteration += 1;
        let resources = names(task.number, task.iteration, task.resources);
        let begin = Instant::now();
        if let Err(error) = task.client.acquire(&resources).await {
            note(&|tally| tally.failed(error.to_string()));
            sleep(FAILURE_DELAY).await;
            continue;
        }
        let acquired = begin.elapsed();
        note(&|tally| tally.acquired(acquired));
        let begin = Instant::now();
        match task.client.release().await {
            Ok(()) => note(&|tally| tally.released(begin.elapsed(), Instant::now() <= until)),
            Err(error) => note(&|tally| tally.failed(error.to_string())),
        }
    }
    task.client.settle().await;
    task
}

/// Runs this load with the single-threaded `floor` contender.
pub(crate) async fn run_floor(job: &Job, tasks: usize, stage: &mut ParentLink) -> Outcome<Figures> {
    let mut floor = Floor::connect(&job.settings, tasks)?;
    timed(&mut floor, job.warm_up)?;
    stage.ready().await?;
    let cpu = stage::cpu()?;
    let tally = timed(&mut floor, job.window)?;
    let mut figures = Figures::new();
    note(&mut figures, "client_cpu_s", (stage::cpu()? - cpu).as_secs_f64());
    stage.done().await?;
    tally.add_figures(&mut figures, job.window);
    Ok(figures)
}

/// Runs `floor` for the duration of `window`. Blocking the runtime's thread is harmless, because
/// this process has nothing else to do.
fn timed(floor: &mut Floor, window: Duration) -> Outcome<Tally> {
    let mut tally = Tally::new();
    floor.run(Instant::now() + window, &mut tally)?;
    Ok(tally)
}

/// The minimum number of samples. It is low, because a window covers only a few round trips when
/// the nodes are far away.
const MIN_SAMPLES: u64 = 15;

/// Measures the network alone, as the median time for a quorum to reply to concurrent `PING`
/// commands.
async fn echo(settings: &Settings, window: Duration) -> Outcome<Duration> {
    let mut connections = Vec::new();
    for url in &settings.urls {
        let client = RedisClient::open(url.as_str())?;
        connections.push(client.get_multiplexed_async_connection().await?);
    }
    let (mut times, begin) = (histogram(), Instant::now());
    while begin.elapsed() < window || times.len() < MIN_SAMPLES {
        record(&mut times, ping_quorum(&connections, settings.quorum()).await?);
    }
    Ok(Duration::from_nanos(times.value_at_quantile(0.5)))
}

async fn ping_quorum(connections: &[MultiplexedConnection], quorum: usize) -> Outcome<Duration> {
    let begin = Instant::now();
    let ping = |mut connection: MultiplexedConnection| async move {
        redis::cmd("PING").query_async::<()>(&mut connection).await
    };
    let mut pings: FuturesUnordered<_> = connections.iter().cloned().map(ping).collect();
    for _ in 0..quorum {
        pings.next().await.ok_or("fewer nodes than a quorum")??;
    }
    let took = begin.elapsed();
    // Wait for the remaining replies, so that they do not delay the next sample.
    while pings.next().await.is_some() {}
    Ok(took)
}
