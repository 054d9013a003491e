//! The command line.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, Subcommand, ValueEnum};
use quorlock_testkit::Backend;

/// The time to live of every lock in the demo.
pub(crate) const TTL: Duration = Duration::from_secs(2);

/// Shows a lock that survives the loss of two of five nodes, and the restart of all of them in
/// turn.
///
/// Several processes contend for one lock while nodes are frozen, killed and restarted.
///
/// Exit codes: 0 if every guarantee was kept and every step went as expected, 1 if not, 2 if it
/// could not run, 130 after Ctrl-C.
#[derive(Parser, Debug)]
#[command(version, args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Option<Command>,

    /// The kind of the five nodes; `auto` is `QUORLOCK_BACKEND`, else the most real kind that this
    /// machine has
    #[arg(long, value_enum, default_value = "auto")]
    pub(crate) backend: BackendName,

    /// Use these running servers instead of starting five. Those on this machine are frozen for
    /// moments with CLIENT PAUSE; none is stopped
    #[arg(long, value_name = "URL,...")]
    pub(crate) nodes: Vec<String>,

    /// Number of processes that contend for the lock
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(crate) workers: u16,

    /// Print plain log lines, even on a terminal
    #[arg(long)]
    pub(crate) headless: bool,

    /// Length of the demo in seconds, about; steps that wait for something take the time that they
    /// need
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) seconds: u64,

    /// Write the report to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,

    /// Write the report to this file as a page with a time line; if the name ends in .svg, only the
    /// time line
    #[arg(long, value_name = "FILE.html")]
    pub(crate) report: Option<PathBuf>,

    /// Also show what the same failure does to one Redis with a replica that takes over, as hosted
    /// Redis is
    #[arg(long, value_enum)]
    pub(crate) compare: Option<Compared>,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Contend for the lock; ends with its standard input
    #[command(hide = true)]
    Worker,
}

/// The kind of the nodes that the demo starts. `Auto`: the best that is here.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum BackendName {
    Auto,
    Containers,
    Processes,
    Embedded,
}

/// What the nodes are compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Compared {
    /// One Redis with a replica that takes over
    Single,
}

impl Options {
    /// Reads the command line. Ends the process where it makes no sense, as clap does.
    pub(crate) fn from_arguments() -> Self {
        Self::parse_from(without_dashes(std::env::args_os()))
    }

    /// Whether this process is to contend for the lock, for the demo that started it.
    pub(crate) fn is_worker(&self) -> bool {
        self.command.is_some()
    }
}

/// `cargo demo` ends in `--` itself, and people write another one before the options, as for other
/// programs of cargo.
fn without_dashes<T: PartialEq<str>>(line: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    line.enumerate().filter(|(place, word)| *place != 1 || word != "--").map(|(_, word)| word)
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
        let line = ["failover-demo"].iter().chain(arguments).map(|word| (*word).to_owned());
        Options::try_parse_from(without_dashes(line)).expect("the arguments make sense")
    }

    #[test]
    fn the_list_of_nodes_is_left_to_the_library() {
        let list = "redis://:a,b@127.0.0.1:1,redis://127.0.0.1:2";
        assert_eq!(options(&["--nodes", list]).nodes, [list]);
    }

    #[test]
    fn a_demo_takes_half_a_minute_with_four_workers_if_nothing_else_is_said() {
        let options = options(&["--backend", "embedded"]);
        assert_eq!((options.seconds, options.workers), (30, 4));
        assert_eq!(options.nodes, [""; 0]);
        assert_eq!(Option::from(options.backend), Some(Backend::Embedded));
    }

    #[test]
    fn dashes_before_the_options_change_nothing() {
        assert_eq!(options(&["--", "--workers", "2"]).workers, 2);
    }

    #[test]
    fn no_workers_and_no_time_are_refused() {
        for nonsense in [["--workers", "0"], ["--seconds", "0"], ["--backend", "docker"]] {
            assert!(Options::try_parse_from(["failover-demo"].iter().chain(&nonsense)).is_err());
        }
    }
}
