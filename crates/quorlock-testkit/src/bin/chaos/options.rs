//! The options of the command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use quorlock_testkit::Backend;
use serde::{Deserialize, Serialize};

/// What this process is for.
#[derive(Debug)]
pub(crate) enum Task {
    /// A whole run.
    Run(Options),
    /// A client, for the process that started this one.
    Client,
    /// The store, for the process that started this one.
    Store,
}

/// Runs client processes with real locks on five real servers, while nodes, networks and clients
/// fail, and looks for broken promises.
///
/// Exit codes: 0 if every promise was kept; 1 if not; 2 if the run was not possible; 130 after a
/// second Ctrl-C. The first one ends the faults, and what has happened is judged.
#[derive(Debug, Parser)]
#[command(name = "chaos", args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    part: Option<Part>,
    /// The kind of the nodes [default: that of QUORLOCK_BACKEND, or the most realistic one that
    /// this machine can run]
    #[arg(long, value_enum)]
    pub(crate) backend: Option<Backend>,
    /// How long there are faults
    #[arg(long, value_name = "N", conflicts_with = "seconds")]
    minutes: Option<u64>,
    /// The same in seconds
    #[arg(long, value_name = "N", default_value_t = 60)]
    seconds: u64,
    /// No faults, only clients: what a fault changes shows in comparison
    #[arg(long)]
    pub(crate) calm: bool,
    /// Decides which faults happen, and when [default: another one each time]
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
    /// Number of client processes, each with three tasks
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) clients: u16,
    /// Write the history, and a page that shows it, into this new folder
    #[arg(long, value_name = "FOLDER")]
    pub(crate) report: Option<PathBuf>,
    /// A `quorlock-test-client` of another version, which competes for the same locks
    #[arg(long, value_name = "PROGRAM")]
    pub(crate) beside: Option<PathBuf>,
    /// Plant a bug that the run has to find
    #[arg(long, value_enum, hide = true)]
    pub(crate) plant: Option<Plant>,
}

#[derive(Clone, Copy, Debug, Subcommand)]
enum Part {
    /// Uses locks until the standard input ends
    #[command(hide = true)]
    Client,
    /// Orders what clients do until the standard input ends
    #[command(hide = true)]
    Store,
}

impl Task {
    /// Reads the command line. Ends the process if it is wrong.
    pub(crate) fn from_arguments() -> Self {
        let options = Options::parse();
        match options.part {
            Some(Part::Client) => Self::Client,
            Some(Part::Store) => Self::Store,
            None => Self::Run(options),
        }
    }
}

impl Options {
    /// How long there are faults.
    pub(crate) fn length(&self) -> Duration {
        Duration::from_secs(self.minutes.map_or(self.seconds, |minutes| minutes * 60))
    }

    /// The command that has the same faults again.
    pub(crate) fn command(&self, seed: u64, backend: Backend) -> String {
        let (seconds, clients) = (self.length().as_secs(), self.clients);
        let beside = self.beside.iter().map(|program| format!(" --beside {}", program.display()));
        let beside = beside.collect::<String>();
        format!(
            "chaos --backend {backend} --seconds {seconds} --seed {seed} --clients {clients}{beside}"
        )
    }
}

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Plant {
    /// Clients go on after they have lost a lock.
    WorksOn,
    /// Clients never release a lock, and so it is extended forever.
    NeverReleases,
    /// The store accepts writes with old fencing tokens.
    IgnoresTokens,
}
