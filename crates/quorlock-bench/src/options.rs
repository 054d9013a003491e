//! The command line.

use std::path::PathBuf;

use clap::Parser;

use crate::contender::Name;
use crate::workload::Scale;

/// The first argument of the process that is timed.
pub(crate) const CELL: &str = "cell";

const QUICK_ROUNDS: usize = 1;
const FULL_ROUNDS: usize = 5;

const METHOD: &str = "\
Contenders:
  quorlock, quorlock-fenced   this library, without and with a fencing token
  raw                         a loop over the connections of redis-rs: continues at the third reply, never renews or reconnects
  floor                       one thread with hand-written commands: the least that is possible
  rslock, distributed-lock-redis

Method: each contender runs each load in a process of its own, on five fresh nodes. Contenders take turns within a round, and every
ratio is within one round. Every lock has a name of its own, except in `contended`. One without a way of waiting retries after 1 to
5 ms. A contender that hangs or fails is stopped and reported.

QUORLOCK_BACKEND=processes measures real servers on this machine. Files are written after every round, so an interrupted run is not
lost. Current results: docs/performance.md.";

/// Compares the speed of quorlock with other programs that take the same locks, on five nodes that
/// it starts itself
#[derive(Debug, Parser)]
#[command(after_help = METHOD)]
pub(crate) struct Options {
    /// Take two minutes instead of an hour: shorter, fewer cases, one round
    #[arg(long)]
    pub(crate) quick: bool,
    /// Only these workloads (see --list)
    #[arg(long, value_delimiter = ',', value_name = "NAME,..")]
    pub(crate) only: Vec<String>,
    /// Only these contenders
    #[arg(long, value_delimiter = ',', value_name = "NAME,..")]
    pub(crate) contenders: Vec<Name>,
    /// Number of rounds [default: 5, with --quick 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) rounds: Option<u16>,
    /// Write all results to this file
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Write a page with tables and plots to this file
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Write the plots as SVG files into this folder
    #[arg(long, value_name = "DIR")]
    pub(crate) plots: Option<PathBuf>,
    /// Print the workloads and their contenders, and measure nothing
    #[arg(long)]
    pub(crate) list: bool,
}

impl Options {
    pub(crate) fn scale(&self) -> Scale {
        Scale { quick: self.quick }
    }

    pub(crate) fn rounds(&self) -> usize {
        let usual = if self.quick { QUICK_ROUNDS } else { FULL_ROUNDS };
        self.rounds.map_or(usual, usize::from)
    }
}
