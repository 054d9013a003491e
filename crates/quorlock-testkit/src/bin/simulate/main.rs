//! Runs quorlock simulations for a range of seeds in parallel, then prints statistics and the seeds
//! that failed.
//!
//! Run `simulate --help` for the options and exit codes.

mod jobs;
mod options;
mod report;

use std::error::Error;
use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use quorlock_testkit::simulation::{Extent, Finding, Outcome, Plan, html, shrink, timeline};

use self::jobs::Watchdog;
use self::options::{Options, replay_command};
use self::report::{Report, Tally};

const EXIT_FAILED: u8 = 1;
/// The arguments are invalid, or a file could not be written.
const EXIT_USAGE: u8 = 2;

fn main() -> ExitCode {
    let options = Options::read();
    jobs::capture_panics(options.verbose);
    let watchdog = Arc::new(Watchdog::new(&options));
    let monitor = Arc::clone(&watchdog);
    thread::spawn(move || monitor.monitor());
    let (begun, mut tally) = (Instant::now(), Tally::default());
    jobs::run(&options, &watchdog, |index, verdict| {
        tally.add(index, verdict);
        let over = options.fail_fast && tally.first.is_some();
        if over { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    let report = Report { options: &options, tally: &tally, took: begun.elapsed() };
    print!("{report}");
    let coverage_problems = report.coverage_problems();
    let printer = SeedPrinter { options: &options, watchdog: &watchdog };
    if let Err(error) = printer.all(&tally) {
        eprintln!("simulate: {error}");
        return ExitCode::from(EXIT_USAGE);
    }
    println!("\ndigest: {}", tally.digest());
    match tally.first.and_then(|index| Some((index, options.seeds.get(index)?))) {
        None => {
            println!("first failure: none (after {} seeds)", tally.seeds);
            for problem in &coverage_problems {
                println!("coverage check failed: {problem}");
            }
            if coverage_problems.is_empty() {
                ExitCode::SUCCESS
            } else {
                ExitCode::from(EXIT_FAILED)
            }
        }
        Some((index, seed)) => {
            println!("first failure: seed {seed} (after {} seeds)", index + 1);
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// The number of failing seeds that are shrunk and shown as a timeline. For the others, only the
/// findings are printed.
const MAX_TIMELINES: usize = 3;
/// The maximum number of findings printed for a seed with a timeline.
const MAX_FINDINGS: usize = 10;
/// The maximum number of findings printed for a seed without a timeline.
const MAX_FINDINGS_BRIEF: usize = 2;

/// Prints the details of individual seeds.
struct SeedPrinter<'a> {
    options: &'a Options,
    watchdog: &'a Watchdog,
}

impl SeedPrinter<'_> {
    /// Prints the failing seeds. If only one seed was run, it is printed even if it passed.
    fn all(&self, tally: &Tally) -> Result<(), Box<dyn Error>> {
        let Options { seeds, history, .. } = self.options;
        if let (Some(seed), Some(file)) = (seeds.only(), history) {
            let mut to = BufWriter::new(File::create(file)?);
            self.run(&self.options.plan(seed)).history.write_lines(&mut to)?;
            to.flush()?;
        }
        for (number, (index, findings)) in tally.listed.iter().enumerate() {
            let Some(seed) = seeds.get(*index) else { continue };
            let plan = self.options.plan(seed);
            println!("\nseed {seed} failed: {}", self.command(&plan));
            if number < MAX_TIMELINES {
                print_findings(findings, MAX_FINDINGS);
                self.draw_failing(&plan, findings, number == 0)?;
            } else {
                print_findings(findings, MAX_FINDINGS_BRIEF);
            }
        }
        let more = tally.failed - tally.listed.len() as u64;
        if more > 0 {
            println!("\n{more} more seeds failed");
        }
        if let (Some(seed), None) = (seeds.only(), tally.first) {
            let plan = self.options.plan(seed);
            println!("\nseed {seed}: {}", self.command(&plan));
            self.draw(&plan, &self.run(&plan), true)?;
        }
        Ok(())
    }

    fn command(&self, plan: &Plan) -> String {
        let episodes = if self.options.episodes { " --episodes" } else { "" };
        let twice = if self.options.twice { " --twice" } else { "" };
        replay_command(plan) + episodes + twice
    }

    fn run(&self, plan: &Plan) -> Outcome {
        self.watchdog.run(self.options.jobs(), plan)
    }

    fn draw_failing(
        &self,
        plan: &Plan,
        findings: &[Finding],
        is_first: bool,
    ) -> Result<(), Box<dyn Error>> {
        let kind = findings.first().map(|finding| finding.kind);
        let fails =
            |plan: &Plan| self.run(plan).findings.iter().any(|finding| Some(finding.kind) == kind);
        let small = if self.options.as_is { plan.clone() } else { shrink(plan, fails) };
        let outcome = self.run(&small);
        if small != *plan {
            println!("shrunk to a smaller failing case: {}", self.command(&small));
            print_findings(&outcome.findings, MAX_FINDINGS);
        }
        self.draw(&small, &outcome, is_first)
    }

    fn draw(&self, plan: &Plan, outcome: &Outcome, is_first: bool) -> Result<(), Box<dyn Error>> {
        let extent = if self.options.full { Extent::Full } else { Extent::NearFindings };
        println!("\n{}", timeline(plan, outcome, extent));
        if let (Some(file), true) = (&self.options.html, is_first) {
            fs::write(file, html(plan, outcome))?;
        }
        Ok(())
    }
}

fn print_findings(findings: &[Finding], most: usize) {
    findings.iter().take(most).for_each(|finding| println!("    {finding}"));
    if let Some(more @ 1..) = findings.len().checked_sub(most) {
        println!("    and {more} more findings");
    }
}
