//! A load in which tasks make one kind of call on a single server.
//!
//! Both contenders are written as their users would write them. quorlock runs empty work under each
//! lock, and `raw` is a plain `SET NX` or a short script, without the vote counting of a Redlock loop.

mod blocking;

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorlock::{Error, Redlock};
use rand::RngExt;
use redis::Script;
use redis::aio::MultiplexedConnection;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinSet, block_in_place, yield_now};
use tokio::time::sleep;

use self::blocking::BlockingLockers;
use super::Job;
use super::cycles::names;
use crate::Outcome;
use crate::contender::by_hand::RELEASE;
use crate::contender::{Name, libraries};
use crate::servers;
use crate::stage::{self, ParentLink};
use crate::stats::{Figures, note};

/// A handwritten read lock, which adds a reader to a sorted set unless a writer's key exists.
const READ: &str = "if redis.call('EXISTS', KEYS[2]) == 1 then return 0 end \
    redis.call('ZADD', KEYS[1], redis.call('TIME')[1] * 1000 + ARGV[2], ARGV[1]) \
    return redis.call('PEXPIRE', KEYS[1], ARGV[2])";
/// A handwritten fenced lock, which returns its token, or 0 if it is held.
const FENCE: &str = "if not redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then \
    return 0 end return redis.call('INCR', KEYS[2])";
/// A handwritten lock on several names, and its release.
const LOCK_ALL: &str = "if redis.call('EXISTS', unpack(KEYS)) > 0 then return 0 end \
    for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1], 'PX', ARGV[2]) end return 1";
const RELEASE_ALL: &str = "for _, key in ipairs(KEYS) do \
    if redis.call('GET', key) == ARGV[1] then redis.call('DEL', key) end end return 1";
/// The name of a lock that another quorlock client holds throughout the measurement, and its value.
const HELD: &str = "bench:held";
const HOLDER: &str = "11111111-1111-4111-8111-111111111111:0123456789abcdef0123456789abcdef";
/// The pause between a handwritten waiter's attempts, which then polls about as often as quorlock.
const POLL_INTERVAL: Duration = Duration::from_millis(42);

/// The call that each task repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Acquires and releases a free lock.
    Lock,
    /// Like `Lock`, but after a random pause of up to 2 ms, and with work that yields up to three times.
    Irregular,
    /// Like `Lock`, with a fencing token.
    Fenced,
    /// Like `Lock`, on three names.
    Several,
    /// Acquires and releases a free lock for reading.
    Read,
    /// Finds a lock held, and does not wait.
    Denied,
    /// Waits for a held lock until the measurement ends.
    Wait,
}

/// What runs the tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Threads {
    /// tokio's default runtime, with one worker per core.
    Workers,
    /// tokio's single-threaded runtime.
    One,
    /// Each task is a thread that repeats [`Call::Lock`] with a blocking API.
    Blocking,
}

/// The parameters of this load.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Single {
    pub(crate) call: Call,
    pub(crate) tasks: usize,
    pub(crate) threads: Threads,
    /// This is appended to quorlock's URL.
    pub(crate) url_query: String,
}

/// Runs the load.
pub(crate) async fn run(job: &Job, load: &Single, stage: &mut ParentLink) -> Outcome<Figures> {
    if load.threads != Threads::One {
        return measure(job, load, stage).await;
    }
    block_in_place(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(measure(job, load, stage))
    })
}

async fn measure(job: &Job, load: &Single, stage: &mut ParentLink) -> Outcome<Figures> {
    let [url] = &job.settings.urls[..] else { return Err("expected one server".into()) };
    let mut server = redis::Client::open(url.as_str())?.get_multiplexed_async_connection().await?;
    redis::cmd("SET").arg(HELD).arg(HOLDER).arg("EX").arg(600).exec_async(&mut server).await?;
    let mut lockers = match load.threads {
        Threads::Blocking => Lockers::Blocking(BlockingLockers::new(job, load.tasks)?),
        _ => Lockers::Async(Locker::new(job, &load.url_query, server.clone())?),
    };
    lockers.count_cycles(load, job.warm_up).await?;
    stage.ready().await?;
    let executed = executed_commands(&mut server).await?;
    let cpu = stage::cpu()?;
    let begin = Instant::now();
    let cycles = lockers.count_cycles(load, job.window).await? as f64;
    let seconds = begin.elapsed().as_secs_f64();
    let mut figures = Figures::new();
    note(&mut figures, "cycles", cycles);
    note(&mut figures, "cycles_per_s", cycles / seconds);
    note(&mut figures, "client_cpu_s", (stage::cpu()? - cpu).as_secs_f64());
    let executed = executed_commands(&mut server).await? - executed;
    note(&mut figures, "executed_per_cycle", executed / cycles);
    note(&mut figures, "executed_per_s", executed / seconds);
    stage.done().await?;
    Ok(figures)
}

/// Returns how many commands the server has executed.
async fn executed_commands(server: &mut MultiplexedConnection) -> Outcome<f64> {
    let stats: String = redis::cmd("INFO").arg("stats").query_async(server).await?;
    Ok(servers::sum(&stats, &["total_commands_processed"]))
}

enum Lockers {
    Async(Locker),
    Blocking(BlockingLockers),
}

impl Lockers {
    async fn count_cycles(&mut self, load: &Single, window: Duration) -> Outcome<u64> {
        match self {
            Self::Async(locker) => count_cycles(locker, load.call, load.tasks, window).await,
            Self::Blocking(lockers) => block_in_place(|| lockers.count_cycles(window)),
        }
    }
}

/// Returns how many calls `tasks` tasks complete in `window`.
async fn count_cycles(locker: &Locker, call: Call, tasks: usize, window: Duration) -> Outcome<u64> {
    let until = Instant::now() + window;
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let mut locker = locker.clone();
        running.spawn(async move {
            let mut cycles = 0;
            while Instant::now() < until {
                let name = || format!("bench:{task}:{cycles}");
                match call {
                    Call::Lock => locker.lock(name(), async {}).await?,
                    Call::Irregular => {
                        let pause = Duration::from_micros(rand::rng().random_range(0..=2_000));
                        sleep(pause).await;
                        locker.lock(name(), yielding_work()).await?;
                    }
                    // Each name leaves a counter behind, so the names repeat.
                    Call::Fenced => locker.fence(format!("bench:{task}:{}", cycles % 100)).await?,
                    Call::Several => locker.lock_all(names(task, cycles, 3)).await?,
                    Call::Read => locker.read(name()).await?,
                    Call::Denied => locker.find_held().await?,
                    Call::Wait => locker.wait(window).await?,
                }
                cycles += 1;
            }
            Outcome::<u64>::Ok(cycles)
        });
    }
    running.join_all().await.into_iter().sum()
}

async fn yielding_work() {
    let yields = rand::rng().random_range(1..=3);
    for _ in 0..yields {
        yield_now().await;
    }
}

#[derive(Clone)]
enum Locker {
    Quorlock(Redlock),
    Raw(ByHand),
}

#[derive(Clone)]
struct ByHand {
    connection: MultiplexedConnection,
    scripts: Arc<Scripts>,
    ttl_ms: u64,
}

struct Scripts {
    release: Script,
    read: Script,
    fence: Script,
    lock_all: Script,
    release_all: Script,
}

impl ByHand {
    async fn set_nx(&mut self, name: &str, value: &str) -> Outcome<bool> {
        let mut set = redis::cmd("SET");
        set.arg(name).arg(value).arg("NX").arg("PX").arg(self.ttl_ms);
        Ok(set.query_async(&mut self.connection).await?)
    }

    async fn release(&mut self, name: &str, value: &str) -> Outcome {
        expect(self.scripts.release.key(name).arg(value).invoke_async(&mut self.connection).await?)
    }
}

fn random_value() -> String {
    format!("{:032x}", rand::rng().random::<u128>())
}

fn expect(is_as_planned: bool) -> Outcome {
    if is_as_planned { Ok(()) } else { Err("a free lock was denied, or a held one granted".into()) }
}

impl Locker {
    fn new(job: &Job, url_query: &str, connection: MultiplexedConnection) -> Outcome<Self> {
        let mut settings = job.settings.clone();
        if job.contender == Name::Quorlock {
            settings.urls[0].push_str(url_query);
            return Ok(Self::Quorlock(libraries::builder(&settings).build()?));
        }
        Ok(Self::Raw(ByHand {
            connection,
            scripts: Arc::new(Scripts {
                release: Script::new(RELEASE),
                read: Script::new(READ),
                fence: Script::new(FENCE),
                lock_all: Script::new(LOCK_ALL),
                release_all: Script::new(RELEASE_ALL),
            }),
            ttl_ms: u64::try_from(settings.ttl.as_millis())?,
        }))
    }

    async fn lock(&mut self, name: String, work: impl Future<Output = ()>) -> Outcome {
        match self {
            Self::Quorlock(redlock) => Ok(redlock.lock(name).run(work).await?),
            Self::Raw(raw) => {
                let value = random_value();
                expect(raw.set_nx(&name, &value).await?)?;
                work.await;
                raw.release(&name, &value).await
            }
        }
    }

    async fn fence(&mut self, name: String) -> Outcome {
        match self {
            Self::Quorlock(redlock) => Ok(redlock.lock(name).fenced().run(async |_| ()).await?),
            Self::Raw(raw) => {
                let value = random_value();
                let mut acquire = raw.scripts.fence.key(&name);
                acquire.key(format!("fence:{name}")).arg(&value).arg(raw.ttl_ms);
                expect(acquire.invoke_async::<u64>(&mut raw.connection).await? > 0)?;
                raw.release(&name, &value).await
            }
        }
    }

    async fn lock_all(&mut self, names: Vec<String>) -> Outcome {
        match self {
            Self::Quorlock(redlock) => Ok(redlock.lock(names).run(async {}).await?),
            Self::Raw(ByHand { connection, scripts, ttl_ms }) => {
                let value = random_value();
                let mut acquire = scripts.lock_all.key(&names);
                expect(acquire.arg(&value).arg(*ttl_ms).invoke_async(connection).await?)?;
                expect(scripts.release_all.key(&names).arg(&value).invoke_async(connection).await?)
            }
        }
    }

    async fn read(&mut self, name: String) -> Outcome {
        match self {
            Self::Quorlock(redlock) => Ok(redlock.read(name).run(async {}).await?),
            Self::Raw(ByHand { connection, scripts, ttl_ms }) => {
                let value = random_value();
                let mut acquire = scripts.read.key(&name);
                acquire.key(format!("writer:{name}")).arg(&value).arg(*ttl_ms);
                expect(acquire.invoke_async(connection).await?)?;
                expect(redis::cmd("ZREM").arg(&name).arg(&value).query_async(connection).await?)
            }
        }
    }

    async fn find_held(&mut self) -> Outcome {
        match self {
            Self::Quorlock(redlock) => {
                expect(redlock.try_lock(HELD).run(async {}).await?.is_none())
            }
            Self::Raw(raw) => expect(!raw.set_nx(HELD, &random_value()).await?),
        }
    }

    async fn wait(&mut self, limit: Duration) -> Outcome {
        if let Self::Quorlock(redlock) = self {
            let result = redlock.lock(HELD).wait_for(limit).await;
            return expect(matches!(result, Err(Error::Held { .. })));
        }
        let until = Instant::now() + limit;
        while Instant::now() < until {
            self.find_held().await?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
