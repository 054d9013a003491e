//! The process that measures: how it talks with the one that started it, and what it has used
//! itself.
//!
//! They talk over its standard input and output: `ready`, then it waits for a line; `done`, and
//! waits again; `noted` with what went wrong now and then; `result` with figures as JSON, or
//! `failed` with the reason.

use std::io::BufRead;
use std::time::Duration;

use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage, setrlimit};
use nix::sys::time::TimeValLike;
use tokio::io::{AsyncWriteExt, Stdout};
use tokio::sync::mpsc::{Receiver, channel};

use crate::Outcome;

pub(crate) const READY: &str = "ready";
pub(crate) const DONE: &str = "done";
pub(crate) const NOTED: &str = "noted ";
pub(crate) const RESULT: &str = "result ";
pub(crate) const FAILED: &str = "failed ";

/// The other process: it looks at the servers and breaks nodes while we wait.
pub(crate) struct Stage {
    out: Stdout,
    told: Receiver<()>,
    pub(crate) note: Option<String>,
}

impl Stage {
    pub(crate) fn open() -> Self {
        let (tell, told) = channel(1);
        // A thread, since it has to notice the end of the other process also while a contender
        // blocks the runtime.
        std::thread::spawn(move || {
            for line in std::io::stdin().lock().lines() {
                if line.is_err() || tell.blocking_send(()).is_err() {
                    break;
                }
            }
            std::process::exit(0);
        });
        Self { out: tokio::io::stdout(), told, note: None }
    }

    /// What went wrong, though not so that there is nothing to tell.
    pub(crate) fn note(&mut self, why: Option<String>) {
        self.note = why;
    }

    /// Everything is warm. Returns when the measurement may begin.
    pub(crate) async fn ready(&mut self) -> Outcome {
        self.say(READY).await?;
        self.told().await
    }

    /// The measurement is over. Returns when the servers were looked at.
    pub(crate) async fn done(&mut self) -> Outcome {
        self.say(DONE).await?;
        self.told().await
    }

    async fn told(&mut self) -> Outcome {
        self.told.recv().await.ok_or_else(|| "nobody listens".into())
    }

    pub(crate) async fn say(&mut self, line: &str) -> Outcome {
        self.out.write_all(format!("{line}\n").as_bytes()).await?;
        Ok(self.out.flush().await?)
    }
}

/// As much of a message as there is room for.
pub(crate) fn one_line(text: &str) -> String {
    /// Longer ones list every node.
    const LONGEST: usize = 160;
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(LONGEST).collect()
}

/// Processor time of all threads of this process, in the system's name as well.
pub(crate) fn cpu() -> Outcome<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Ok(Duration::from_micros(u64::try_from(micros)?))
}

/// Bytes of this process that are in memory.
pub(crate) fn resident_bytes() -> Outcome<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
    Ok(kilobytes.ok_or("the system does not say how much memory is used")?.parse::<u64>()? * 1024)
}

/// As many open files as the system allows: a hundred clients with connections of their own need
/// more than is usual.
pub(crate) fn raise_open_files() -> Outcome {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, most, most)?)
}
