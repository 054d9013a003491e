//! Implements `quorlock jobs` and `quorlock history`, which show what happened to each job.
//!
//! `read.rs` asks the nodes, `timeline.rs` decides what their replies mean, and `show.rs` and
//! `prometheus.rs` format the result.

mod prometheus;
pub(crate) mod read;
pub(crate) mod show;
pub(crate) mod timeline;

use std::io::{Write, stdout};
use std::time::Duration;

use clap::Args;
use futures::{StreamExt, stream};
use jiff::Timestamp;
use quorlock::Redlock;
use quorlock::seam::history::{MAX_ATTEMPTS, MAX_UNSCHEDULED_JOBS};

use self::read::{Job, JobReader, incomplete};
use self::timeline::{MAX_MISSED, Summary};
use crate::clock;
use crate::config::{ClusterArgs, duration};
use crate::failure::{Code, Failure, describe_input};
use crate::nodes::with_handle;
use crate::print::{is_stderr_watched, print_json, print_table, say};

/// The number of each job's attempts that `quorlock jobs` reads.
const SUMMARY_ATTEMPTS: usize = 20;
/// The number of jobs that are read at the same time.
const CONCURRENT_JOBS: usize = 16;
/// How similar a job's name must be to be suggested, between 0 and 1.
const MIN_SIMILARITY: f64 = 0.8;

/// List all jobs, with each one's latest attempt or missed run
///
/// A job is a lock name that `quorlock run` has used. It is listed until 35 days after its last
/// attempt or, if it has a schedule, until 35 days after its next run was due.
///
/// A job with a schedule is judged only by its scheduled runs. It is overdue if its latest run has
/// been due for the grace period and has not succeeded, unless that run is running and the outcome
/// before it was a success. The exit status does not depend on the outcomes of the jobs. It is
/// nonzero if the history could not be read completely.
#[derive(Args, Debug)]
pub(crate) struct JobsArgs {
    #[command(flatten)]
    view: ViewArgs,
    /// Print metrics in the Prometheus text format
    #[arg(long, conflicts_with = "json")]
    prometheus: bool,
}

/// List the attempts of a job, most recent first
///
/// The nodes keep the last 100 attempts. An attempt has died if it never finished and no longer
/// holds the lock. A scheduled run is missed if no host has started it.
///
/// The exit status is 1 if the job has no history.
#[derive(Args, Debug)]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    view: ViewArgs,
    /// Delete the job's history, so that a retired job is no longer listed or overdue
    ///
    /// The completion records are kept, so a run that has succeeded is still skipped.
    #[arg(long, conflicts_with_all = ["json", "grace", "no_clock_check"])]
    forget: bool,
    /// The job's lock name
    name: String,
}

#[derive(Args, Debug)]
struct ViewArgs {
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    /// Give the hosts DURATION to start a scheduled run before reporting it
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "5m")]
    grace: Duration,
    /// Use the schedules even if this host's clock is more than five minutes from the nodes' clocks
    #[arg(long)]
    no_clock_check: bool,
}

impl ViewArgs {
    /// Fails if the output would depend on a clock that the nodes contradict.
    async fn check_clock(&self, redlock: &Redlock, has_schedule: bool) -> Result<(), String> {
        if has_schedule && !self.no_clock_check { clock::check(redlock).await } else { Ok(()) }
    }
}

pub(crate) fn jobs(cluster: &ClusterArgs, args: &JobsArgs) -> Result<(), Failure> {
    with_handle(&cluster.resolve()?.for_reading(), async |redlock| {
        redlock.connect().await?;
        let names = redlock.history().names().await;
        let mut problems = Vec::from_iter(incomplete("the list of jobs", &names));
        if names.value.is_empty() && !problems.is_empty() {
            return report(problems);
        }
        if names.value.len() >= MAX_UNSCHEDULED_JOBS {
            say(format_args!(
                "the history has {MAX_UNSCHEDULED_JOBS} jobs or more, so new jobs may be missing from it; remove some with `quorlock history --forget`"
            ));
        }
        let reader = JobReader { redlock, limit: SUMMARY_ATTEMPTS, grace: args.view.grace };
        let mut jobs =
            stream::iter(&names.value).map(|it| reader.read(it)).buffered(CONCURRENT_JOBS);
        let mut summaries = Vec::new();
        while let Some(Job { name, timeline, problem }) = jobs.next().await {
            // Without a quorum, every job would report the same problem.
            problems.extend(problem.filter(|_| names.has_quorum));
            summaries.extend(timeline.summary().map(|summary| (name, summary)));
        }
        args.view.check_clock(redlock, summaries.iter().any(|it| it.1.plan.is_some())).await?;
        if args.prometheus {
            return print_metrics(&summaries, problems);
        }
        print_jobs(&summaries, args)?;
        report(problems)
    })
}

/// Prints no metrics without a quorum, because they would be wrong. Damaged data is counted instead
/// of causing a failure, so that one job cannot stop the monitoring of all others.
fn print_metrics(jobs: &[(&str, Summary)], mut problems: Vec<Failure>) -> Result<(), Failure> {
    problems.sort_by_key(|problem| problem.is(Code::NoQuorum));
    if problems.last().is_some_and(|problem| problem.is(Code::NoQuorum)) {
        return report(problems);
    }
    stdout().write_all(prometheus::text(jobs, problems.len(), Timestamp::now()).as_bytes())?;
    problems.into_iter().for_each(say);
    Ok(())
}

fn print_jobs(jobs: &[(&str, Summary)], args: &JobsArgs) -> std::io::Result<()> {
    let now = Timestamp::now();
    if args.view.json {
        return jobs.iter().try_for_each(|(name, job)| print_json(&show::job_json(name, job)));
    }
    if jobs.is_empty() && is_stderr_watched() {
        say("no job has run on these nodes with this prefix");
    }
    print_table(show::JOB_COLUMNS, jobs.iter().map(|(name, job)| show::job_cells(name, job, now)))
}

pub(crate) fn history(cluster: &ClusterArgs, args: &HistoryArgs) -> Result<(), Failure> {
    let HistoryArgs { view, name, .. } = args;
    with_handle(&cluster.resolve()?.for_reading(), async |redlock| {
        // A damaged list of jobs can contain any name, so `--forget` accepts invalid ones.
        if args.forget {
            redlock.connect().await?;
            return forget(redlock, name).await;
        }
        redlock.history().check_name(name.as_bytes()).map_err(|error| describe_input(&error))?;
        redlock.connect().await?;
        let reader = JobReader { redlock, limit: MAX_ATTEMPTS, grace: view.grace };
        let Job { timeline, problem, .. } = reader.read(name).await;
        if timeline.rows.is_empty() {
            let Some(problem) = problem else { return Err(no_history(redlock, name).await) };
            return Err(problem);
        }
        view.check_clock(redlock, timeline.plan.is_some()).await?;
        let mut rows = timeline.rows.iter().rev();
        if view.json {
            rows.try_for_each(|row| print_json(&show::row_json(name, row)))?;
        } else {
            let zone = show::local_zone();
            print_table(show::ROW_COLUMNS, rows.map(|row| show::row_cells(row, &zone)))?;
        }
        if timeline.has_more_missed {
            say(format_args!(
                "older missed runs are not listed, because only the latest {MAX_MISSED} runs without an attempt are examined"
            ));
        }
        problem.map_or(Ok(()), Err)
    })
}

async fn forget(redlock: &Redlock, name: &str) -> Result<(), Failure> {
    let replies = redlock.history().forget(name).await;
    if !replies.failures.is_empty() {
        let what = format!(
            "`{name}` may still be listed, so repeat the command when every node accepts it"
        );
        return Err(read::node_failure(&what, &replies.failures));
    }
    if replies.value { Ok(()) } else { Err(no_history(redlock, name).await) }
}

/// Reports that there is no such job, and suggests a similar name.
async fn no_history(redlock: &Redlock, name: &str) -> Failure {
    let names = redlock.history().names().await.value;
    let similar = names.iter().map(|other| (strsim::jaro_winkler(name, other), other));
    let closest = similar.filter(|it| it.0 >= MIN_SIMILARITY).max_by(|a, b| a.0.total_cmp(&b.0));
    let advice = match closest {
        Some((_, other)) if other != name => format!("did you mean `{other}`?"),
        _ => "`quorlock jobs` lists the jobs that have one".to_owned(),
    };
    Failure::new(Code::NotSucceeded, format!("`{name}` has no history; {advice}"))
}

/// Prints all problems but the last, which determines the exit status.
fn report(mut problems: Vec<Failure>) -> Result<(), Failure> {
    let last = problems.pop();
    problems.into_iter().for_each(say);
    last.map_or(Ok(()), Err)
}
