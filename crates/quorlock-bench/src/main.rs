//! Benchmarks quorlock against other Redlock implementations, etcd and PostgreSQL.
//!
//! `quorlock-bench --help` describes the contenders and the method.
//!
//! `.ci/run` only lints this crate, with its default features. After a change, run
//! `.ci/release bench-build bench`, which also checks the etcd and PostgreSQL clients, and runs the tests.

mod child;
mod contender;
mod groups;
mod host;
mod load;
mod network;
mod options;
mod plan;
mod quota;
mod report;
mod rivals;
mod servers;
mod stage;
mod stats;
mod workload;

use std::error::Error;
use std::process::ExitCode;

use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};

use self::contender::Name;
use self::options::{CHILD_ARG, Options};
use self::plan::Plan;
use self::report::Record;
use self::stage::{METHOD_ARG, method};
use self::workload::Case;

/// The result type of this program. An error ends either one contender's run or the whole program.
pub(crate) type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("quorlock-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Outcome {
    let mut arguments = std::env::args().skip(1);
    match (arguments.next().as_deref(), arguments.next()) {
        (Some(CHILD_ARG), Some(job)) => return load::run(&job).await,
        (Some(METHOD_ARG), None) => {
            println!("{}", method());
            return Ok(());
        }
        _ => {}
    }
    let options = Options::parse();
    let plan = Plan::new(&options)?;
    if options.list {
        list(&plan.cases);
        return Ok(());
    }
    print!("{}", measure(&plan, &options).await?);
    Ok(())
}

fn list(cases: &[Case]) {
    for case in cases {
        let names: Vec<_> = case.contenders.iter().map(ToString::to_string).collect();
        println!("{:<11} {:<44} {}", case.workload, case.name, names.join(" "));
    }
}

/// Runs all rounds, and returns the table of results.
///
/// Every round includes every contender, so that background load on the host affects them equally.
/// The output files are written after each round, so an interrupted run still leaves results.
async fn measure(plan: &Plan, options: &Options) -> Outcome<String> {
    let (cases, rounds) = (&plan.cases, options.rounds());
    let total: usize = cases.iter().map(|case| case.contenders.len() * rounds).sum();
    let bar = progress(total);
    let mut records = Vec::with_capacity(total);
    let mut table = String::new();
    for round in 0..rounds {
        for case in cases {
            for contender in running_order(&case.contenders, round) {
                bar.set_message(format!("{}/{}/{contender}", case.workload, case.name));
                let outcome = host::run_case(case, contender, options.baseline.as_deref()).await;
                if let Err(why) | Ok((_, Some(why))) = &outcome {
                    bar.suspend(|| eprintln!("{}/{}/{contender}: {why}", case.workload, case.name));
                }
                records.push(Record::new(case, contender, round, outcome));
                bar.inc(1);
            }
        }
        table = report::write(options, plan, round + 1, &records)?;
    }
    bar.finish_and_clear();
    Ok(table)
}

/// Returns the contenders in the order in which they run. Every other round is reversed, so that
/// the order does not bias the results.
fn running_order(contenders: &[Name], round: usize) -> Vec<Name> {
    let forward = contenders.iter().copied();
    if round.is_multiple_of(2) { forward.collect() } else { forward.rev().collect() }
}

fn progress(total: usize) -> ProgressBar {
    let bar = ProgressBar::new(total as u64);
    let style = ProgressStyle::with_template("[{elapsed_precise}] {bar:40} {pos}/{len} {msg}");
    // The template is a constant, so the fallback should never be needed.
    bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar
}
