//! The loads, each done by one contender in a process of its own, which ends when the one that
//! started it does.

mod contended;
mod cycles;
mod held;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Outcome;
use crate::contender::by_hand::Raw;
use crate::contender::libraries::{Distributed, Quorlock, Rslock};
use crate::contender::{Contender, Name, Terms};
use crate::stage::{FAILED, NOTED, RESULT, Stage, one_line};
use crate::stats::Figures;

/// One kind of load.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Load {
    /// So many tasks take and give back locks of so many resources of their own, over one set of
    /// connections.
    Cycles { tasks: usize, resources: usize },
    /// So many clients with connections of their own want one lock, and hold it for so long.
    Contended { clients: usize, hold: Duration },
    /// So many locks are held at once, each with its keeper.
    Held { locks: usize },
}

/// What a child process is told to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) contender: Name,
    pub(crate) terms: Terms,
    pub(crate) load: Load,
    /// Not measured: connections, tables and buffers get their size.
    pub(crate) warm_up: Duration,
    pub(crate) window: Duration,
    /// Whether the way to the nodes is timed by itself too.
    pub(crate) echo: bool,
}

/// Does the job and says what came of it.
pub(crate) async fn run(job: &str) -> Outcome {
    let mut stage = Stage::open();
    let job: Job = serde_json::from_str(job)?;
    let said = match act(&job, &mut stage).await {
        Ok(figures) => format!("{RESULT}{}", serde_json::to_string(&figures)?),
        Err(error) => format!("{FAILED}{}", one_line(&error.to_string())),
    };
    if let Some(why) = stage.note.take() {
        stage.say(&format!("{NOTED}{}", one_line(&why))).await?;
    }
    stage.say(&said).await?;
    // Some contenders keep tasks forever, and a runtime that ends waits for what blocks.
    std::process::exit(0);
}

async fn act(job: &Job, stage: &mut Stage) -> Outcome<Figures> {
    match (job.contender, &job.load) {
        (Name::Floor, Load::Cycles { tasks, resources: 1 }) => {
            cycles::run_floor(job, *tasks, stage).await
        }
        (Name::Floor, _) => Err("the floor cannot do that".into()),
        (Name::Raw, _) => general::<Raw>(job, stage).await,
        (Name::Quorlock, _) => general::<Quorlock<false>>(job, stage).await,
        (Name::QuorlockFenced, _) => general::<Quorlock<true>>(job, stage).await,
        (Name::Rslock, _) => general::<Rslock>(job, stage).await,
        (Name::DistributedLockRedis, _) => general::<Distributed>(job, stage).await,
    }
}

async fn general<C: Contender>(job: &Job, stage: &mut Stage) -> Outcome<Figures> {
    match job.load {
        Load::Cycles { tasks, resources } => cycles::run::<C>(job, tasks, resources, stage).await,
        Load::Contended { clients, hold } => contended::run::<C>(job, clients, hold, stage).await,
        Load::Held { locks } => held::run(job, locks, stage).await,
    }
}
