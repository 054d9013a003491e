//! Tests quorlock through failovers and partitions of real Sentinel groups and clusters.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `scenario` | Defines what a scenario consists of and what it must show. |
//! | `sentinel`, `cluster` | Script the faults of each scenario. |
//! | `random` | Injects random faults. |
//! | `stage` | Runs the group and the competing clients of one scenario. |
//! | `verdict` | Judges and reports the result. |

mod cluster;
mod random;
mod scenario;
mod sentinel;
mod stage;
mod verdict;

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use futures::{StreamExt, stream};
use quorlock_testkit::Backend;

use self::scenario::{Expected, Scenario};
use self::stage::{Settings, Stage};
use self::verdict::Verdict;

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The number of times that a scenario is run before it fails for not breaking the plain lock.
const ATTEMPTS: usize = 3;
/// The exit status for a run that could not be carried out.
const EXIT_ERROR: u8 = 2;

/// Run quorlock and a plain SET NX lock side by side on real Sentinel groups and clusters, through
/// failovers and partitions, and check that quorlock never has two holders.
///
/// The server is the redis-server or valkey-server on PATH, or QUORLOCK_REDIS_SERVER. Containers use
/// QUORLOCK_REDIS_IMAGE.
///
/// Exit status: 0 if all checks passed, 1 if a check failed, and 2 if a scenario could not be
/// carried out.
#[derive(Debug, Parser)]
#[command(name = "failovers")]
struct Options {
    /// Run these scenarios. A name that ends in * selects all that start with it [default: all
    /// except the random ones]
    #[arg(value_name = "SCENARIO")]
    names: Vec<String>,
    /// List the scenarios
    #[arg(long)]
    list: bool,
    /// Run the servers as processes or as containers
    #[arg(long, value_enum, default_value = "processes")]
    backend: Backend,
    /// Run N scenarios at a time
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=32))]
    jobs: u16,
    /// Inject faults for N minutes in each random scenario
    #[arg(long, value_name = "N", default_value_t = 2)]
    minutes: u16,
    /// Set the seed that determines the random faults [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Allow locks to resume N seconds after the end of the quarantine, for reconnecting
    #[arg(long, value_name = "N", default_value_t = 5)]
    allowance: u16,
    /// Print each random fault, and how long locks took to resume
    #[arg(long)]
    verbose: bool,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let options = Options::parse();
    let all = [sentinel::scenarios(), cluster::scenarios(), random::scenarios()].concat();
    if options.list {
        all.iter().for_each(|it| println!("{:32} {}", it.name, it.description));
        return ExitCode::SUCCESS;
    }
    match select(&all, &options.names) {
        Ok(selected) => run_all(&selected, &options).await,
        Err(unknown) => {
            eprintln!("failovers: no scenario matches `{unknown}`; --list shows their names");
            ExitCode::from(EXIT_ERROR)
        }
    }
}

/// Returns the scenarios that match any of `names`, or the first name that matches none.
fn select<'a>(
    all: &[Scenario],
    names: &'a [String],
) -> std::result::Result<Vec<Scenario>, &'a str> {
    let matches = |scenario: &Scenario, name: &str| match name.strip_suffix('*') {
        Some(start) => scenario.name.starts_with(start),
        None => scenario.name == name,
    };
    if let Some(unknown) = names.iter().find(|name| !all.iter().any(|it| matches(it, name))) {
        return Err(unknown);
    }
    let is_selected = |scenario: &&Scenario| match names {
        [] => !matches(scenario, "random-*"),
        _ => names.iter().any(|name| matches(scenario, name)),
    };
    Ok(all.iter().filter(is_selected).copied().collect())
}

async fn run_all(scenarios: &[Scenario], options: &Options) -> ExitCode {
    let settings = Settings {
        backend: options.backend,
        length: Duration::from_mins(1) * options.minutes.into(),
        seed: options.seed.unwrap_or_else(|| rand::random::<u32>().into()),
        allowance: Duration::from_secs(options.allowance.into()),
        is_verbose: options.verbose,
    };
    verdict::print_heading();
    let runs = stream::iter(scenarios).map(|scenario| run(scenario, settings));
    let verdicts: Vec<_> = runs.buffer_unordered(options.jobs.into()).collect().await;
    let count = |verdict| verdicts.iter().filter(|it| **it == verdict).count();
    let (failed, broken) = (count(Verdict::Failed), count(Verdict::Broken));
    let failed = failed + count(Verdict::Inconclusive);
    let (passed, skipped) = (count(Verdict::Passed), count(Verdict::Skipped));
    println!("{passed} passed, {failed} failed, {broken} could not run, {skipped} skipped");
    match (failed, broken) {
        (0, 0) => ExitCode::SUCCESS,
        (0, _) => ExitCode::from(EXIT_ERROR),
        _ => ExitCode::FAILURE,
    }
}

/// Runs a scenario. It is repeated only if quorlock passed but the plain lock did not fail.
async fn run(scenario: &Scenario, settings: Settings) -> Verdict {
    for _ in 0..ATTEMPTS {
        let verdict = match Stage::new((scenario.group)(), settings).await {
            Ok(stage) => {
                let is_refused = scenario.expected == Expected::Refusal;
                let played = stage.play(scenario.script, is_refused).await;
                verdict::judge(scenario, &stage, played)
            }
            Err(error) => {
                println!("{:32} COULD NOT RUN: {error}", scenario.name);
                Verdict::Broken
            }
        };
        if verdict != Verdict::Inconclusive {
            return verdict;
        }
    }
    Verdict::Inconclusive
}
