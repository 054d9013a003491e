//! The workload that checks that a job succeeds only once per run ID (G9).

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorlock::Error;
use quorlock::seam::cli::job::{Patience, Policy};
use quorlock::seam::run_job_with_policy;
use tokio::time::sleep;

use super::fault::Kind;
use super::ground_truth::{JOB, JobStep, completion_key};
use super::pairs::Feature;
use super::worker::{MS, Worker, request_timeout};

/// The number of seconds after which a new run ID becomes the latest one.
const RUN_ID_PERIOD_SECS: u64 = 2;

/// The result of a job, or `None` if the call was canceled.
type Outcome = Option<Result<Option<Result<(), ()>>, Error>>;

/// The callers of `job::claim`, which handle faults in different ways.
#[derive(Clone, Copy, Default)]
enum Caller {
    #[default]
    RunJob,
    Scheduler,
    Cli,
}

impl Caller {
    fn feature(self) -> Feature {
        match self {
            Self::RunJob => Feature::RunJob,
            Self::Scheduler => Feature::SchedulerJob,
            Self::Cli => Feature::CliJob,
        }
    }
}

/// One run of a job.
pub(super) struct Job {
    run_id: String,
    ttl: Duration,
    wait: Duration,
    work_time: Duration,
    succeeds: bool,
    caller: Caller,
    /// If set, the call is canceled after this long.
    cancel: Option<Duration>,
}

impl Job {
    /// Creates a job that succeeds and is never canceled.
    pub(super) fn new(run_id: String, ttl: Duration, wait: Duration) -> Self {
        Self {
            run_id,
            ttl,
            wait,
            work_time: Duration::ZERO,
            succeeds: true,
            caller: Caller::RunJob,
            cancel: None,
        }
    }

    /// Returns the caller's policy, or `None` for `run_job`, which chooses its own.
    fn policy(&self) -> Option<Policy> {
        match self.caller {
            Caller::RunJob => None,
            Caller::Scheduler => Some(Policy::fail_fast()),
            Caller::Cli => Some(Policy::new(Patience {
                for_nodes: Some(2 * self.wait),
                for_holder: Some(self.wait),
                ..Patience::default()
            })),
        }
    }
}

impl Worker {
    /// Runs a sequence of jobs. Half of them use the latest run ID, and the rest pick any run ID so
    /// far.
    pub(super) async fn run_jobs(self) {
        let ttls = self.plan.ttls();
        for number in 0..2 * self.plan.deals {
            let mut dice = self.plan.dice(&format!("{} {number}", self.name));
            sleep(dice.millis(0, 3_000)).await;
            self.plan.wait_for_end_of_lull(self.record.now()).await;
            let latest = (self.record.now().as_secs() / RUN_ID_PERIOD_SECS) as usize;
            let run_id = if dice.chance(0.5) { latest } else { dice.below(latest + 1) };
            let ttl = dice.pick(&ttls).unwrap_or_default();
            let job = Job {
                work_time: dice.millis(0, 300),
                succeeds: dice.chance(0.6),
                cancel: (self.plan.has(Kind::Cancel) && dice.chance(0.2))
                    .then(|| dice.millis(0, 500)),
                ..Job::new(run_id.to_string(), ttl, dice.millis(0, 4_000))
            };
            let caller = dice.pick(&[Caller::RunJob, Caller::Scheduler, Caller::Cli]);
            self.run_job(&Job { caller: caller.unwrap_or_default(), ..job }).await;
        }
    }

    /// Runs a job. Returns whether this run succeeded or found that an earlier run had.
    pub(super) async fn run_job(&self, job: &Job) -> bool {
        let Some(jobs) = self.record.jobs() else { return false };
        let (run_id, limit) = (&job.run_id, request_timeout(job.ttl));
        let (has_started, has_record) = (AtomicBool::new(false), AtomicBool::new(false));
        let _in_flight = self.counters.operation(self.client);
        let remember_for = self.plan.remember_for(run_id);
        let granted = jobs.begin(self.client, run_id, self.plan.record_lifetime(run_id));
        let work = async {
            let _in_flight = self.counters.operation(self.client);
            has_started.store(true, Ordering::Relaxed);
            if !self.record.is_healed() {
                self.counters.note_features(&[job.caller.feature()]);
                self.counters.note_features(remember_for.map(|_| Feature::RememberFor).as_slice());
            }
            jobs.step(self.client, JobStep::Working);
            self.record.note(format!("{} starts run {run_id}", self.name));
            // Work at least until every node has replied to the record lookup or timed out.
            sleep(limit + job.work_time).await;
            if !job.succeeds {
                return Err(());
            }
            self.record.note(format!("{} completes run {run_id}", self.name));
            jobs.step(self.client, JobStep::Succeeded(self.record.now()));
            // Signal a new operation, so that the nemesis can hit the write of the completion
            // record.
            drop(self.counters.operation(self.client));
            Ok(())
        };
        let lookup = async {
            granted.notified().await;
            let _in_flight = self.counters.operation(self.client);
            self.read_completion_records(&completion_key(run_id), limit, &has_record).await;
            pending().await
        };
        let mut request = self.redlock.lock(JOB).ttl(job.ttl).wait_for(job.wait);
        if let Some(time) = remember_for {
            request = request.remember_for(time);
        }
        let mut run = pin!(async {
            let outcome = match job.policy() {
                None => request.run_job(run_id, work).await?,
                Some(policy) => run_job_with_policy(request, run_id.clone(), policy, work).await?,
            };
            Ok(outcome.into_result().transpose())
        });
        let outcome = tokio::select! {
            biased;
            outcome = &mut run => Some(outcome),
            () = lookup => None,
            () = sleep(job.cancel.unwrap_or(Duration::MAX)) => None,
        };
        if outcome.is_none() {
            jobs.cancel(self.client);
        }
        let has_started = has_started.load(Ordering::Relaxed);
        if has_started && has_record.load(Ordering::Relaxed) {
            let what = format!("started run {run_id} although a node had its completion record");
            self.report("run_once violated", &what);
        }
        self.check_outcome(&outcome, has_started, jobs.has_succeeded(run_id));
        matches!(outcome, Some(Ok(None | Some(Ok(())))))
    }

    /// Counts the outcome, and checks that a job is only skipped after a real success, and that
    /// started work only fails with a lost lock.
    fn check_outcome(&self, outcome: &Outcome, has_started: bool, has_succeeded: bool) {
        self.counters.count_outcome(match outcome {
            None => "job canceled",
            Some(Ok(None)) => "job already done",
            Some(Ok(Some(Ok(())))) => "job succeeded",
            Some(Ok(Some(Err(())))) => "job failed",
            Some(Err(Error::Lost { .. })) => "job lost",
            Some(Err(_)) => "job not started",
        });
        match outcome {
            Some(Ok(None)) if !has_succeeded => {
                self.report_wrong_result(
                    "a job was skipped although it never succeeded".to_owned(),
                );
            }
            Some(Err(error)) if has_started && !matches!(error, Error::Lost { .. }) => {
                self.report_wrong_result(format!("unexpected error after a job started: {error}"));
            }
            Some(Err(error)) => self.check_error(error),
            _ => {}
        }
    }

    /// Reads the completion record from every node, and sets `has_record` if any node returns it in
    /// time.
    ///
    /// These requests follow the library's own lookup on the same connections. A node that replies
    /// to them in time has therefore also replied to the library.
    async fn read_completion_records(&self, key: &str, limit: Duration, has_record: &AtomicBool) {
        let deadline = self.record.now() + limit.saturating_sub(2 * MS);
        let nodes = self.redlock.nodes();
        let lookups = nodes.iter().map(|(node, _)| async move {
            let found = self.redlock.raw_command(node, &["GET", key]).await;
            let found = found.is_ok_and(|values| !values.is_empty());
            if found && self.record.now() <= deadline {
                has_record.store(true, Ordering::Relaxed);
            }
        });
        join_all(lookups).await;
    }
}
