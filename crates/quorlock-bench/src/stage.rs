//! The measured child process's protocol with its parent, and its own resource usage.
//!
//! The child writes these lines to standard output, in this order:
//!
//! 1. `ready`, after the warm-up. It then waits for a line on standard input.
//! 2. `done`, after the measurement. It then waits for another line.
//! 3. `noted` and a message, if a non-fatal error occurred.
//! 4. `result` and the figures as JSON. If the run fails at any point, the last line is `failed`
//!    and the reason instead.

use std::io::BufRead;
use std::time::Duration;

use nix::sys::resource::{Resource, UsageWho, getrlimit, getrusage, setrlimit};
use nix::sys::time::TimeValLike;
use tokio::io::{AsyncWriteExt, Stdout};
use tokio::sync::mpsc::{Receiver, channel};

use crate::Outcome;

/// The argument that makes this program print its [`method`] and exit.
pub(crate) const METHOD_ARG: &str = "--method-version";
/// The version of the protocol and the loads. Increase it whenever a change to either makes the
/// figures of older executables incomparable.
const METHOD_VERSION: u32 = 7;
pub(crate) const BUILD: &str = if cfg!(debug_assertions) { "debug" } else { "release" };

pub(crate) const READY: &str = "ready";
pub(crate) const DONE: &str = "done";
pub(crate) const NOTED: &str = "noted ";
pub(crate) const RESULT: &str = "result ";
pub(crate) const FAILED: &str = "failed ";

/// The link to the parent process, which reads server statistics and injects faults while the child
/// waits.
pub(crate) struct ParentLink {
    out: Stdout,
    proceed: Receiver<()>,
    pub(crate) note: Option<String>,
}

impl ParentLink {
    pub(crate) fn open() -> Self {
        let (sender, proceed) = channel(1);
        // Use a plain thread, so that the parent's exit is detected even if a contender blocks the
        // runtime.
        std::thread::spawn(move || {
            for line in std::io::stdin().lock().lines() {
                if line.is_err() || sender.blocking_send(()).is_err() {
                    break;
                }
            }
            std::process::exit(0);
        });
        Self { out: tokio::io::stdout(), proceed, note: None }
    }

    /// Records a non-fatal error, which is reported along with the figures.
    pub(crate) fn note(&mut self, why: Option<String>) {
        self.note = why;
    }

    /// Reports that the warm-up is complete, and waits until the measurement may begin.
    pub(crate) async fn ready(&mut self) -> Outcome {
        self.say(READY).await?;
        self.proceed().await
    }

    /// Reports that the measurement is complete, and waits until the parent has read the server
    /// statistics.
    pub(crate) async fn done(&mut self) -> Outcome {
        self.say(DONE).await?;
        self.proceed().await
    }

    async fn proceed(&mut self) -> Outcome {
        self.proceed.recv().await.ok_or_else(|| "the parent process has exited".into())
    }

    pub(crate) async fn say(&mut self, line: &str) -> Outcome {
        self.out.write_all(format!("{line}\n").as_bytes()).await?;
        Ok(self.out.flush().await?)
    }
}

/// Returns a line that is equal for two executables if their figures can be compared.
pub(crate) fn method() -> String {
    format!("method {METHOD_VERSION}, {BUILD} build")
}

/// Collapses a message into one line, and truncates it.
pub(crate) fn one_line(text: &str) -> String {
    /// The maximum length in characters. Longer messages are those that list every node.
    const LONGEST: usize = 160;
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(LONGEST).collect()
}

/// Returns the user and system CPU time of all threads of this process.
pub(crate) fn cpu() -> Outcome<Duration> {
    let usage = getrusage(UsageWho::RUSAGE_SELF)?;
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Ok(Duration::from_micros(u64::try_from(micros)?))
}

/// Returns the resident set size of this process.
pub(crate) fn resident_bytes() -> Outcome<u64> {
    status_bytes("VmRSS")
}

/// Returns the largest resident set size that this process has had.
pub(crate) fn peak_resident_bytes() -> Outcome<u64> {
    status_bytes("VmHWM")
}

fn status_bytes(field: &str) -> Outcome<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB"));
    let kilobytes = kilobytes.ok_or_else(|| format!("/proc/self/status has no {field} line"))?;
    Ok(kilobytes.parse::<u64>()? * 1024)
}

/// Raises the open file limit to its maximum, because a hundred clients with separate connections
/// can exceed the usual limit.
pub(crate) fn raise_open_files() -> Outcome {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, most, most)?)
}
