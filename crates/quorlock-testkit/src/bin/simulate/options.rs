//! The options of the command line.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::thread::available_parallelism;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser};
use quorlock_testkit::simulation::{Assumptions, Faults, Plan};

const AFTER_HELP: &str = "\
Exit codes: 0 if no seed failed; 1 if one did, or if in 500 seeds or more a fault or an outcome never occurred; 2 for wrong options;
3 if a seed did not end within --patience.

--nodes, --clients, --workers, --resources, --deals and --faults replace what the seed would choose. A failing seed is printed
with all of them: copy that line to repeat it.";

/// Runs the library in simulated worlds with random faults, one for each seed, and reports broken
/// promises.
///
/// No servers are needed, and no real time passes.
#[derive(Debug, Parser)]
#[command(name = "simulate", after_help = AFTER_HELP)]
pub(crate) struct Options {
    /// Seeds to run: a range `A..B` (B excluded), or one number
    #[arg(long, visible_alias = "seed", value_name = "A..B", default_value = "0..100")]
    #[arg(value_parser = seeds)]
    pub(crate) seeds: Seeds,
    /// Changes nothing: for scripts that name a depth
    #[arg(long = "depth", hide = true, value_parser = ["node", "wire"])]
    _depth: Option<String>,
    /// Seeds to run at the same time [default: one per core]
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// Faults to inject, comma-separated, or `none`. With one seed all of them occur; with many,
    /// each seed draws from this list
    #[arg(long, value_name = "LIST")]
    faults: Option<Faults>,
    /// Also inject faults that the guarantees exclude, such as wrong clocks. Two clients may then
    /// hold a lock, which is counted; every other broken promise still fails
    #[arg(long)]
    beyond_assumptions: bool,
    /// Number of nodes
    #[arg(long)]
    nodes: Option<NonZeroUsize>,
    /// Number of client processes, each with one handle
    #[arg(long)]
    clients: Option<NonZeroUsize>,
    /// Tasks per process that acquire locks
    #[arg(long)]
    workers: Option<NonZeroUsize>,
    /// Number of lock names
    #[arg(long)]
    resources: Option<NonZeroUsize>,
    /// Locks that each task tries to acquire
    #[arg(long)]
    deals: Option<NonZeroUsize>,
    /// Run every seed twice; fail if the two histories differ
    #[arg(long)]
    pub(crate) twice: bool,
    /// Stop at the first failing seed: the lowest, whatever the number of jobs
    #[arg(long)]
    pub(crate) fail_fast: bool,
    /// Print failing seeds as they are, without reducing them to a smaller case
    #[arg(long)]
    pub(crate) as_is: bool,
    /// Print complete timelines
    #[arg(long)]
    pub(crate) full: bool,
    /// Write a picture of the first failing seed, or of the only one
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Write the history of one seed, one JSON object per line
    #[arg(long, value_name = "FILE")]
    pub(crate) history: Option<PathBuf>,
    /// Print panics inside of the simulation when they happen
    #[arg(long)]
    pub(crate) verbose: bool,
    /// Seconds of real time after which a seed counts as stuck
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    patience: u64,
}

/// A range of seeds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seeds {
    first: u64,
    count: u64,
}

impl Options {
    /// Reads the command line. Ends the program if it is wrong.
    pub(crate) fn read() -> Self {
        let options = Self::parse();
        if let Err(problem) = options.check() {
            Self::command().error(ErrorKind::ValueValidation, problem).exit();
        }
        options
    }

    fn check(&self) -> Result<(), String> {
        if self.history.is_some() && self.seeds.only().is_none() {
            return Err("--history is for one seed".to_owned());
        }
        let mut faults = self.faults.iter().flat_map(Faults::iter);
        match faults.find(|kind| kind.breaks_assumptions() && !self.beyond_assumptions) {
            None => Ok(()),
            Some(kind) => {
                Err(format!("'{kind}' breaks the assumptions: it needs --beyond-assumptions"))
            }
        }
    }

    pub(crate) fn assumptions(&self) -> Assumptions {
        if self.beyond_assumptions { Assumptions::Broken } else { Assumptions::Kept }
    }

    pub(crate) fn jobs(&self) -> usize {
        self.jobs.or_else(|| available_parallelism().ok()).map_or(1, NonZeroUsize::get)
    }

    pub(crate) fn patience(&self) -> Duration {
        Duration::from_secs(self.patience)
    }

    /// Whether all kinds of faults can happen.
    pub(crate) fn has_all_faults(&self) -> bool {
        self.faults.is_none()
    }

    pub(crate) fn plan(&self, seed: u64) -> Plan {
        let mut plan = Plan::draw(seed, self.assumptions());
        if let Some(faults) = &self.faults {
            plan.faults = match self.seeds.only() {
                Some(_) => faults.clone(),
                None => plan.faults.and(faults),
            };
        }
        let given = |given: Option<NonZeroUsize>, drawn| given.map_or(drawn, NonZeroUsize::get);
        plan.nodes = given(self.nodes, plan.nodes);
        plan.clients = given(self.clients, plan.clients);
        plan.workers = given(self.workers, plan.workers);
        plan.resources = given(self.resources, plan.resources);
        plan.deals = given(self.deals, plan.deals);
        plan
    }
}

impl Seeds {
    pub(crate) fn count(self) -> u64 {
        self.count
    }

    /// Seed number `place` of the range, counted from 0.
    pub(crate) fn get(self, place: u64) -> Option<u64> {
        (place < self.count).then(|| self.first + place)
    }

    /// The seed, if there is only one.
    pub(crate) fn only(self) -> Option<u64> {
        (self.count == 1).then_some(self.first)
    }
}

/// The shell command that runs this plan again.
pub(crate) fn replay_command(plan: &Plan) -> String {
    format!("cargo run --release -p quorlock-testkit --bin simulate -- {plan}")
}

fn seeds(text: &str) -> Result<Seeds, String> {
    let number = |text: &str| {
        text.parse::<u64>().map_err(|_| format!("'{text}' is no seed: write A..B, or a number"))
    };
    let Some((from, to)) = text.split_once("..") else {
        return Ok(Seeds { first: number(text)?, count: 1 });
    };
    let (first, end) = (number(from)?, number(to)?);
    match end.checked_sub(first) {
        None | Some(0) => Err("the range is empty: B must be greater than A".to_owned()),
        Some(count) => Ok(Seeds { first, count }),
    }
}
