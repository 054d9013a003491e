//! The loads that a contender runs in the measured child process.
//!
//! The child process exits when its parent does.

mod arrivals;
mod contended;
mod cycles;
mod held;
mod paced;
mod single;
mod waiting;

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(crate) use self::arrivals::Arrivals;
pub(crate) use self::contended::{Competition, LockKind, ideal};
pub(crate) use self::single::{Call, Single, Threads};
use crate::Outcome;
use crate::contender::behind_mutex::BehindMutex;
use crate::contender::by_hand::Raw;
use crate::contender::libraries::{Distributed, Quorlock, Rslock};
use crate::contender::set_nx::SetNx;
use crate::contender::{Contender, Name, Settings};
use crate::stage::{FAILED, NOTED, ParentLink, RESULT, one_line};
use crate::stats::Figures;

/// One kind of load.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Load {
    /// `tasks` tasks share one set of connections. Each one repeatedly acquires and releases an
    /// uncontended lock on `resources` resources.
    Cycles { tasks: usize, resources: usize },
    /// Tasks repeat one call, with the code that users write for a single server.
    Single(Single),
    /// Clients contend for a lock, or for one of several slots.
    Contended(Competition),
    /// `locks` locks are held together and renewed automatically.
    Held { locks: usize },
    /// `handles` clients with separate connections acquire and release uncontended locks, with a
    /// short pause after each.
    Paced { handles: usize },
    /// Two clients take turns on each of `names` locks, and hold it for seconds.
    Waiting { names: usize, is_staggered: bool },
    /// Calls arrive at a fixed rate, and share one worker thread.
    Arrivals(Arrivals),
}

/// The instructions that the parent passes to the child process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) contender: Name,
    pub(crate) settings: Settings,
    pub(crate) load: Load,
    /// The unmeasured time in which connections open, and tables and buffers reach their working
    /// size.
    pub(crate) warm_up: Duration,
    pub(crate) window: Duration,
    /// Whether to also measure the plain network round trip to the nodes.
    pub(crate) echo: bool,
}

/// Runs the JSON-encoded `job`, reports the result to the parent, and exits the process.
pub(crate) async fn run(job: &str) -> Outcome {
    let mut stage = ParentLink::open();
    let job: Job = serde_json::from_str(job)?;
    let line = match dispatch(&job, &mut stage).await {
        Ok(figures) => format!("{RESULT}{}", serde_json::to_string(&figures)?),
        Err(error) => format!("{FAILED}{}", one_line(&error.to_string())),
    };
    if let Some(why) = stage.note.take() {
        stage.say(&format!("{NOTED}{}", one_line(&why))).await?;
    }
    stage.say(&line).await?;
    // Exit without shutting down the runtime. Some contenders never stop their tasks, and a
    // shutdown would wait for those that block.
    std::process::exit(0);
}

async fn dispatch(job: &Job, stage: &mut ParentLink) -> Outcome<Figures> {
    match (job.contender, &job.load) {
        (Name::Floor, Load::Cycles { tasks, resources: 1 }) => {
            cycles::run_floor(job, *tasks, stage).await
        }
        (Name::Floor, _) => Err("`floor` does not support this load".into()),
        (Name::Raw, Load::Contended(competition)) if competition.is_one_lock_in_one_handle() => {
            contended::run::<BehindMutex>(job, *competition, stage).await
        }
        (Name::Raw, _) => run_load::<Raw>(job, stage).await,
        (Name::SetNx, &Load::Arrivals(arrivals)) => {
            arrivals::run::<SetNx<true>>(job, arrivals, stage).await
        }
        (Name::SetNxNoTimeout, &Load::Arrivals(arrivals)) => {
            arrivals::run::<SetNx<false>>(job, arrivals, stage).await
        }
        (Name::Quorlock, _) => run_load::<Quorlock<false>>(job, stage).await,
        (Name::QuorlockFenced, _) => run_load::<Quorlock<true>>(job, stage).await,
        (Name::Rslock, _) => run_load::<Rslock>(job, stage).await,
        (Name::DistributedLockRedis, _) => run_load::<Distributed>(job, stage).await,
        #[cfg(feature = "etcd")]
        (Name::Etcd, _) => run_load::<crate::contender::etcd::Etcd>(job, stage).await,
        #[cfg(feature = "postgres")]
        (Name::Postgres, _) => run_load::<crate::contender::postgres::Postgres>(job, stage).await,
        (other, _) => Err(format!("`{other}` is not built into this executable").into()),
    }
}

async fn run_load<C: Contender>(job: &Job, stage: &mut ParentLink) -> Outcome<Figures> {
    match job.load {
        Load::Cycles { tasks, resources } => cycles::run::<C>(job, tasks, resources, stage).await,
        Load::Single(ref load) => single::run(job, load, stage).await,
        Load::Contended(competition) => contended::run::<C>(job, competition, stage).await,
        Load::Arrivals(arrivals) => arrivals::run::<C>(job, arrivals, stage).await,
        Load::Held { locks } => held::run(job, locks, stage).await,
        Load::Paced { handles } => paced::run::<C>(job, handles, stage).await,
        Load::Waiting { names, is_staggered } => {
            waiting::run::<C>(job, names, is_staggered, stage).await
        }
    }
}
