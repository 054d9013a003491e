//! Defines the command-line options.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Parser, Subcommand, ValueEnum};
use quorlock_testkit::Backend;

/// The TTL of every lock in the demo.
pub(crate) const TTL: Duration = Duration::from_secs(2);

/// Demonstrates that a lock survives the loss of two of five nodes, and a rolling restart of all
/// five.
///
/// Several worker processes compete for one lock while nodes are frozen, killed and restarted.
///
/// Exit status: 0 if every guarantee held and every step went as expected, 1 otherwise, 2 if the
/// demo could not run, and 130 if it was interrupted.
#[derive(Parser, Debug)]
#[command(version, args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Option<Command>,

    /// Choose how to run the five nodes. `auto` uses `QUORLOCK_BACKEND` if it is set, and otherwise
    /// the first available of containers, processes and embedded
    #[arg(long, value_enum, default_value = "auto")]
    pub(crate) backend: BackendName,

    /// Use these existing servers instead of starting five. The demo never stops them, but briefly
    /// freezes them with CLIENT PAUSE if they are all on this host. Quitting waits for a freeze to
    /// end, and removes the demo's keys
    #[arg(long, value_name = "URL,...")]
    pub(crate) nodes: Vec<String>,

    /// Set the number of worker processes that compete for the lock
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) workers: u16,

    /// Print plain log lines instead of the live dashboard, even on a terminal
    #[arg(long)]
    pub(crate) headless: bool,

    /// Run for about this many seconds. Steps that wait for a condition may take longer
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) seconds: u64,

    /// Write the report to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,

    /// Write the report to this file as an HTML page with a timeline. If the name ends in .svg,
    /// write only a simplified timeline, and hold the lock long enough to show each turn
    #[arg(long, value_name = "FILE.html")]
    pub(crate) report: Option<PathBuf>,

    /// Also run a failover on a conventional Redis setup, for comparison
    #[arg(long, value_enum)]
    pub(crate) compare: Option<Compared>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Compete for the lock until standard input is closed
    #[command(hide = true)]
    Worker,
}

/// How the demo runs its nodes. `Auto` leaves the choice to the test kit.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum BackendName {
    Auto,
    Containers,
    Processes,
    Embedded,
}

/// The setup that quorlock is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Compared {
    /// One Redis primary that fails over to a replica, as in a managed Redis service
    Single,
    /// A plain lock and quorlock on the same Sentinel group, through the same partition
    Sentinel,
}

impl Options {
    /// Parses the command line. Exits the process if the arguments are invalid.
    pub(crate) fn from_arguments() -> Self {
        Self::parse_from(strip_leading_dashes(std::env::args_os()))
    }

    /// Returns whether this process is a worker that the demo has spawned.
    pub(crate) fn is_worker(&self) -> bool {
        self.command.is_some()
    }
}

/// Returns whether the report at `path` is a picture instead of an HTML page.
pub(crate) fn is_svg(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "svg")
}

/// Removes a leading `--` argument. The `cargo demo` alias already ends in `--`, but users often
/// add another one, as they would for `cargo run`.
fn strip_leading_dashes<T: PartialEq<str>>(
    line: impl Iterator<Item = T>,
) -> impl Iterator<Item = T> {
    line.enumerate()
        .filter(|(index, argument)| *index != 1 || argument != "--")
        .map(|(_, argument)| argument)
}

impl From<BackendName> for Option<Backend> {
    fn from(name: BackendName) -> Self {
        match name {
            BackendName::Auto => None,
            BackendName::Containers => Some(Backend::Containers),
            BackendName::Processes => Some(Backend::Processes),
            BackendName::Embedded => Some(Backend::Embedded),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(arguments: &[&str]) -> Options {
        let line = ["failover-demo"].iter().chain(arguments).map(|argument| (*argument).to_owned());
        Options::try_parse_from(strip_leading_dashes(line)).expect("the arguments should be valid")
    }

    #[test]
    fn the_node_list_is_not_split_at_commas() {
        let list = "redis://:a,b@127.0.0.1:1,redis://127.0.0.1:2";
        assert_eq!(options(&["--nodes", list]).nodes, [list]);
    }

    #[test]
    fn the_defaults_are_30_seconds_and_four_workers() {
        let options = options(&["--backend", "embedded"]);
        assert_eq!((options.seconds, options.workers), (30, 4));
        assert_eq!(options.nodes, [""; 0]);
        assert_eq!(Option::from(options.backend), Some(Backend::Embedded));
    }

    #[test]
    fn a_leading_double_dash_is_ignored() {
        assert_eq!(options(&["--", "--workers", "2"]).workers, 2);
    }

    #[test]
    fn invalid_option_values_are_rejected() {
        for invalid in [["--workers", "0"], ["--seconds", "0"], ["--backend", "docker"]] {
            assert!(Options::try_parse_from(["failover-demo"].iter().chain(&invalid)).is_err());
        }
    }
}
