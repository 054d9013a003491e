//! The command-line options and help text.

use std::path::PathBuf;

use clap::Parser;

use crate::contender::Name;
use crate::workload::{Contention, Scale};

/// The first argument that makes this program act as the measured child process.
pub(crate) const CHILD_ARG: &str = "cell";

const QUICK_ROUNDS: usize = 1;
const FULL_ROUNDS: usize = 5;

const METHOD: &str = "\
Contenders:
  quorlock, quorlock-fenced   This library, without and with a fencing token.
  raw                         A handwritten loop over redis-rs connections. It continues after a
                              quorum has replied, and never renews locks or reconnects.
  set-nx, set-nx-no-timeout   A plain SET NX on one server, with redis-rs's default response timeout
                              and without one.
  floor                       One thread with handwritten commands, as a lower bound.
  rslock, distributed-lock-redis
                              Other Rust libraries.
  etcd, postgres              etcd's lock on five members, and PostgreSQL's advisory lock on one
                              server. Each needs the Cargo feature of the same name, and its server
                              on PATH.
  baseline, baseline-fenced   This library as built into the executable that --baseline names.

Method:
  Each contender runs each load in a separate process, on five fresh nodes. The contenders take
  turns within a round, and ratios only compare results from the same round. Every lock has a unique
  name, except in the `contended`, `handover`, `queues`, `network` and `outage` workloads. A
  contender without built-in waiting retries after 1 to 5 ms. A contender that hangs or fails is
  stopped and reported.
  The `groups` workload uses a Sentinel group or a cluster as the only node, and is skipped without
  real servers.
  The `single` workload uses one server, on which `raw` is a plain SET NX and a release script.
  In its `irregular` cases, each task pauses for up to 2 ms before a call, and its work yields. In its
  `blocking` cases, each task is a thread, and `raw` has a connection for each.

  The `network` workload uses three nodes or etcd members behind proxies that add a round trip of 1
  or 20 ms, or of 100 ms for a slow node. It compares each case with an ideal lock that hands over
  in two measured round trips.

  The `outage` workload starts 5,000 calls per second on one worker thread, and freezes a majority of
  one or three nodes for the first 8 seconds. The libraries keep their default retry delays, and `raw`
  retries after 50 to 150 ms. A contender that does not recover has `inf` as its time. Names are
  distinct or drawn at random. In a case with a limit, a call needs one of 100 permits to start, and
  keeps it while it acquires the lock, but for at most 100 ms.

  In the `fleet` case of that workload, 20 instances with separate connections share 1,000 calls per
  second, and their only node freezes for 4 seconds. The node always runs in a container with 0.15 of
  a core. The case is skipped if Docker cannot provide that.

  The `handover` workload runs eight tasks that contend for one lock on one server. They share one
  handle or have one each. `raw` holds a tokio mutex from before its SET NX until after its release
  script, so it never retries.

  The `queues` workload measures the CPU time of contended locks, with four tasks for each of 100
  names. The server's CPU time is the sum of all nodes.

Set QUORLOCK_BACKEND=processes to measure real servers on this host. Output files are written after
every round, so an interrupted run still leaves results. See docs/alternatives.md for current results.";

/// Benchmark quorlock against other lock implementations, on servers that this program starts
#[derive(Debug, Parser)]
#[command(after_help = METHOD)]
pub(crate) struct Options {
    /// Run fewer and shorter cases in one round, which takes a few minutes instead of an hour
    #[arg(long)]
    pub(crate) quick: bool,
    /// Run only these workloads (see --list)
    #[arg(long, value_delimiter = ',', value_name = "NAME,..")]
    pub(crate) only: Vec<String>,
    /// Run only the cases whose name contains TEXT, and those they are compared with (repeatable)
    #[arg(long = "case", value_name = "TEXT")]
    pub(crate) cases: Vec<String>,
    /// Run only these contenders
    #[arg(long, value_delimiter = ',', value_name = "NAME,..")]
    pub(crate) contenders: Vec<Name>,
    /// Also run the quorlock of another quorlock-bench executable, to measure the effect of a change
    #[arg(long, value_name = "PATH")]
    pub(crate) baseline: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) contention: Contention,
    /// Set the number of rounds [default: 5, or 1 with --quick]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) rounds: Option<u16>,
    /// Write all results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// List the workloads and their contenders, and exit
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
