//! A load in which tasks run empty work under uncontended locks on a single server.
//!
//! Both contenders are written as their users would write them. quorlock uses `lock().run()`, and
//! `raw` is a plain `SET NX` and a release script, without the vote counting of a Redlock loop.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorlock::Redlock;
use rand::RngExt;
use redis::Script;
use redis::aio::MultiplexedConnection;
use tokio::task::JoinSet;

use super::Job;
use crate::Outcome;
use crate::contender::by_hand::RELEASE;
use crate::contender::{Name, libraries};
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, note};

/// Runs the load. `url_query` is appended to quorlock's URL.
pub(crate) async fn run(
    job: &Job,
    tasks: usize,
    url_query: &str,
    stage: &mut ParentLink,
) -> Outcome<Figures> {
    let locker = Locker::connect(job, url_query).await?;
    count_cycles(&locker, tasks, job.warm_up).await?;
    stage.ready().await?;
    let cpu = stage::cpu()?;
    let begin = Instant::now();
    let cycles = count_cycles(&locker, tasks, job.window).await? as f64;
    let mut figures = Figures::new();
    note(&mut figures, "cycles", cycles);
    note(&mut figures, "cycles_per_s", cycles / begin.elapsed().as_secs_f64());
    note(&mut figures, "client_cpu_s", (stage::cpu()? - cpu).as_secs_f64());
    stage.done().await?;
    Ok(figures)
}

/// Returns how many locks `tasks` tasks acquire and release in `window`.
async fn count_cycles(locker: &Locker, tasks: usize, window: Duration) -> Outcome<u64> {
    let until = Instant::now() + window;
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let mut locker = locker.clone();
        running.spawn(async move {
            let mut cycles = 0;
            while Instant::now() < until {
                locker.cycle(format!("bench:{task}:{cycles}")).await?;
                cycles += 1;
            }
            Outcome::<u64>::Ok(cycles)
        });
    }
    running.join_all().await.into_iter().sum()
}

#[derive(Clone)]
enum Locker {
    Quorlock(Redlock),
    Raw { connection: MultiplexedConnection, release: Arc<Script>, ttl_ms: u64 },
}

impl Locker {
    async fn connect(job: &Job, url_query: &str) -> Outcome<Self> {
        let mut settings = job.settings.clone();
        let [url] = &mut settings.urls[..] else { return Err("expected one server".into()) };
        if job.contender == Name::Quorlock {
            url.push_str(url_query);
            return Ok(Self::Quorlock(libraries::builder(&settings).build()?));
        }
        let client = redis::Client::open(url.as_str())?;
        Ok(Self::Raw {
            connection: client.get_multiplexed_async_connection().await?,
            release: Arc::new(Script::new(RELEASE)),
            ttl_ms: u64::try_from(settings.ttl.as_millis())?,
        })
    }

    /// Acquires and releases the lock `name`.
    async fn cycle(&mut self, name: String) -> Outcome {
        match self {
            Self::Quorlock(redlock) => redlock.lock(name).run(async {}).await?,
            Self::Raw { connection, release, ttl_ms } => {
                let value = format!("{:032x}", rand::rng().random::<u128>());
                let mut set = redis::cmd("SET");
                set.arg(&name).arg(&value).arg("NX").arg("PX").arg(*ttl_ms);
                let is_acquired: bool = set.query_async(connection).await?;
                let is_released: bool =
                    release.key(&name).arg(&value).invoke_async(connection).await?;
                if !is_acquired || !is_released {
                    return Err("a free lock was denied or lost".into());
                }
            }
        }
        Ok(())
    }
}
