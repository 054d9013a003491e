//! Command-line options.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use quorlock_testkit::Backend;
use serde::{Deserialize, Serialize};

/// The role of this process.
#[derive(Debug)]
pub(crate) enum Mode {
    /// Coordinate a run.
    Run(Options),
    /// Act as a client in the parent process's run.
    Client,
    /// Act as the store in the parent process's run.
    Store,
}

/// Run client processes against five real servers while nodes, networks and clients fail at random,
/// and check that no guarantee is violated.
///
/// Press Ctrl-C once to stop injecting faults and check the run so far. Press it again to exit
/// immediately.
///
/// Exit status: 0 if all checks passed, 1 if a check failed, 2 if the run could not be carried out,
/// and 130 after a second Ctrl-C.
#[derive(Debug, Parser)]
#[command(name = "chaos", args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    role: Option<ChildRole>,
    /// Run the nodes on this backend [default: QUORLOCK_BACKEND, or the most realistic backend
    /// available]
    #[arg(long, value_enum)]
    pub(crate) backend: Option<Backend>,
    /// Inject faults for N minutes
    #[arg(long, value_name = "N", conflicts_with = "seconds")]
    minutes: Option<u64>,
    /// Inject faults for N seconds
    #[arg(long, value_name = "N", default_value_t = 60)]
    seconds: u64,
    /// Run the clients without faults, as a baseline for comparison
    #[arg(long)]
    pub(crate) calm: bool,
    /// Set the seed that determines which faults occur and when [default: random]
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
    /// Run N client processes, each with three tasks
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) clients: u16,
    /// Write the history and an HTML timeline to DIR, which must be new or empty
    #[arg(long, value_name = "DIR")]
    pub(crate) report: Option<PathBuf>,
    /// Compete for the same locks with PROGRAM, a `quorlock-test-client` from another version
    #[arg(long = "beside", value_name = "PROGRAM")]
    pub(crate) other_version: Option<PathBuf>,
    /// Enable a deliberate bug that the checks should detect
    #[arg(long, value_enum, hide = true)]
    pub(crate) plant: Option<Plant>,
}

#[derive(Clone, Copy, Debug, Subcommand)]
enum ChildRole {
    /// Acquire and release locks until standard input is closed
    #[command(hide = true)]
    Client,
    /// Record the order of client accesses until standard input is closed
    #[command(hide = true)]
    Store,
}

impl Mode {
    /// Parses the command line, and exits the process if it is invalid.
    pub(crate) fn from_arguments() -> Self {
        let options = Options::parse();
        match options.role {
            Some(ChildRole::Client) => Self::Client,
            Some(ChildRole::Store) => Self::Store,
            None => Self::Run(options),
        }
    }
}

impl Options {
    /// Returns how long faults are injected.
    pub(crate) fn length(&self) -> Duration {
        Duration::from_secs(self.minutes.map_or(self.seconds, |minutes| minutes * 60))
    }

    /// Returns a command line that repeats the same fault plan.
    pub(crate) fn command(&self, seed: u64, backend: Backend) -> String {
        let (seconds, clients) = (self.length().as_secs(), self.clients);
        let extra =
            self.other_version.iter().map(|program| format!(" --beside {}", program.display()));
        let extra = extra.collect::<String>();
        format!(
            "chaos --backend {backend} --seconds {seconds} --seed {seed} --clients {clients}{extra}"
        )
    }
}

/// A deliberate bug, used to test that the checks work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Plant {
    /// Clients keep working after they have lost a lock.
    WorksOn,
    /// Clients never release their locks, so the locks are renewed forever.
    NeverReleases,
    /// The store accepts writes with stale fencing tokens.
    IgnoresTokens,
    /// Clients stop requesting the lock for which they should always be waiting.
    StopsWaiting,
}
