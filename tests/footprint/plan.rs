//! Parses the command line, which selects the scenarios and their sizes.

use std::time::Duration;

use quorlock::{Builder, Redlock};

use crate::Outcome;

/// A request timeout that no round exceeds, so that a slow reply cannot fail a memory measurement.
const LONG_TIMEOUT: Duration = Duration::from_secs(20);

/// The `max_ttl` of all handles, and therefore the upper limit for `--ttl`.
pub(crate) const MAX_TTL: Duration = Duration::from_hours(1);

/// Returns a builder with the settings that all clients of these nodes must share.
pub(crate) fn shared_builder(urls: Vec<String>) -> Builder {
    Redlock::builder(urls).max_ttl(MAX_TTL)
}

/// The parsed command line.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) scenarios: Vec<String>,
    /// The number of locks that are held together.
    pub(crate) locks: u64,
    /// The TTL of those locks in seconds. They are renewed after every third of it.
    pub(crate) ttl: u64,
    /// The number of seconds for which held locks or waiting tasks are sampled.
    pub(crate) hold: u64,
    /// The number of tasks that wait for one lock.
    pub(crate) waiters: u64,
    /// The number of locks that are acquired and released before the first reading with a frozen
    /// node. At least three times as many follow before the second reading.
    pub(crate) cycles: u64,
    /// The minimum number of seconds for which the node stays frozen.
    pub(crate) frozen: u64,
    /// The minimum number of batches, and so of readings, to which the slope is fitted.
    pub(crate) batches: u64,
    /// The minimum duration of the `slope` scenario in seconds.
    pub(crate) slope: u64,
    /// The maximum number of processes that wait for one lock.
    pub(crate) processes: u64,
    /// The number of scheduled jobs.
    pub(crate) jobs: u64,
    /// The number of seconds for which each job works.
    pub(crate) work: u64,
    /// The number of nodes to start.
    pub(crate) nodes_to_start: u64,
    urls: Vec<String>,
}

impl Plan {
    /// Parses scenario names, node URLs and `--OPTION NUMBER` pairs.
    ///
    /// # Errors
    ///
    /// Fails if an option is unknown, or its value is missing or not a number.
    pub(crate) fn parse(mut args: impl Iterator<Item = String>) -> Outcome<Self> {
        let mut plan = Self {
            scenarios: Vec::new(),
            locks: 10_000,
            ttl: 60,
            hold: 45,
            waiters: 1_000,
            cycles: 5_000,
            frozen: 60,
            batches: 40,
            slope: 300,
            processes: 500,
            jobs: 10_000,
            work: 1,
            nodes_to_start: 5,
            urls: Vec::new(),
        };
        while let Some(arg) = args.next() {
            if arg.contains("://") {
                plan.urls.push(arg);
            } else if let Some(option) = arg.strip_prefix("--") {
                let value = args.next().ok_or_else(|| format!("{arg} requires a number"))?;
                *plan.option(option).ok_or_else(|| format!("unknown option {arg}"))? =
                    value.parse()?;
            } else {
                plan.scenarios.push(arg);
            }
        }
        Ok(plan)
    }

    fn option(&mut self, name: &str) -> Option<&mut u64> {
        Some(match name {
            "locks" => &mut self.locks,
            "ttl" => &mut self.ttl,
            "hold" => &mut self.hold,
            "waiters" => &mut self.waiters,
            "cycles" => &mut self.cycles,
            "frozen" => &mut self.frozen,
            "batches" => &mut self.batches,
            "slope" => &mut self.slope,
            "processes" => &mut self.processes,
            "jobs" => &mut self.jobs,
            "work" => &mut self.work,
            "nodes" => &mut self.nodes_to_start,
            _ => return None,
        })
    }

    /// Returns a builder whose request timeout is so long that no reply arrives too late.
    pub(crate) fn with_long_timeout(&self) -> Builder {
        self.with_defaults().ttl(3 * LONG_TIMEOUT).time_limit(LONG_TIMEOUT)
    }

    /// Returns a builder with the default TTL and request timeout.
    pub(crate) fn with_defaults(&self) -> Builder {
        shared_builder(self.urls.clone())
    }

    pub(crate) fn nodes(&self) -> usize {
        self.urls.len()
    }
}
