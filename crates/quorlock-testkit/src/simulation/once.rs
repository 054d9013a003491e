//! A client that runs jobs which succeed once for a label (G9).

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorlock::Error;
use tokio::time::sleep;

use super::fault::Kind;
use super::ground_truth::{JOB, Step, key};
use super::worker::{MS, Worker, time_limit};

/// For how long a label is the latest one, in seconds.
const DAY: u64 = 2;

/// What a run has returned; `None` if the call was dropped.
type Outcome = Option<Result<Option<Result<(), ()>>, Error>>;

/// One run of a job.
pub(super) struct Job {
    label: String,
    ttl: Duration,
    wait: Duration,
    takes: Duration,
    succeeds: bool,
    /// When the call is dropped, if it is.
    cancel: Option<Duration>,
}

impl Job {
    /// One that succeeds.
    pub(super) fn new(label: String, ttl: Duration, wait: Duration) -> Self {
        Self { label, ttl, wait, takes: Duration::ZERO, succeeds: true, cancel: None }
    }
}

impl Worker {
    /// Runs one job after the other: half of them for the latest label, the others for any that
    /// there was.
    pub(super) async fn run_jobs(self) {
        let ttls = self.plan.ttls();
        for number in 0..2 * self.plan.deals {
            let mut dice = self.plan.dice(&format!("{} {number}", self.name));
            sleep(dice.millis(0, 3_000)).await;
            let latest = (self.record.now().as_secs() / DAY) as usize;
            let label = if dice.chance(0.5) { latest } else { dice.below(latest + 1) };
            let ttl = dice.pick(&ttls).unwrap_or_default();
            let job = Job {
                takes: dice.millis(0, 300),
                succeeds: dice.chance(0.6),
                cancel: (self.plan.has(Kind::Cancel) && dice.chance(0.2))
                    .then(|| dice.millis(0, 500)),
                ..Job::new(label.to_string(), ttl, dice.millis(0, 4_000))
            };
            self.run_job(&job).await;
        }
    }

    /// Runs a job. Returns whether it has succeeded, now or before.
    pub(super) async fn run_job(&self, job: &Job) -> bool {
        let Some(jobs) = self.record.jobs() else { return false };
        let (label, limit) = (&job.label, time_limit(job.ttl));
        let (has_begun, is_known) = (AtomicBool::new(false), AtomicBool::new(false));
        let _in_flight = self.counting.operation(self.client);
        let granted = jobs.begin(self.client, label);
        let work = async {
            let _in_flight = self.counting.operation(self.client);
            has_begun.store(true, Ordering::Relaxed);
            jobs.step(self.client, Step::Looked);
            self.record.note(format!("{} works for {label}", self.name));
            // At least until every node has answered the look in time, or has not.
            sleep(limit + job.takes).await;
            if !job.succeeds {
                return Err(());
            }
            self.record.note(format!("{} has succeeded for {label}", self.name));
            jobs.step(self.client, Step::Worked(self.record.now()));
            // The next faults may meet the record.
            drop(self.counting.operation(self.client));
            Ok(())
        };
        let look = async {
            granted.notified().await;
            let _in_flight = self.counting.operation(self.client);
            self.look_behind(&key(label), limit, &is_known).await;
            pending().await
        };
        let request = self.redlock.lock(JOB).ttl(job.ttl).wait_for(job.wait);
        let mut run = pin!(request.run_once(label, work));
        let outcome = tokio::select! {
            biased;
            outcome = &mut run => Some(outcome),
            () = look => None,
            () = sleep(job.cancel.unwrap_or(Duration::MAX)) => None,
        };
        if outcome.is_none() {
            // Its lock may be released before a quorum has the record.
            jobs.step(self.client, Step::Begun);
        }
        let has_begun = has_begun.load(Ordering::Relaxed);
        if has_begun && is_known.load(Ordering::Relaxed) {
            let what = format!("worked for {label}, and a node knew of its success");
            self.report("success not once", &what);
        }
        self.check_outcome(&outcome, has_begun, jobs.has_succeeded(label));
        matches!(outcome, Some(Ok(None | Some(Ok(())))))
    }

    /// Only what has succeeded is found, and only a loss ends the work.
    fn check_outcome(&self, outcome: &Outcome, has_begun: bool, has_succeeded: bool) {
        self.counting.count_outcome(match outcome {
            None => "job cancelled",
            Some(Ok(None)) => "job done before",
            Some(Ok(Some(Ok(())))) => "job succeeded",
            Some(Ok(Some(Err(())))) => "job failed",
            Some(Err(Error::Lost { .. })) => "job lost",
            Some(Err(_)) => "job not begun",
        });
        match outcome {
            Some(Ok(None)) if !has_succeeded => {
                self.report_untrue("a job has succeeded before that never did".to_owned());
            }
            Some(Err(error)) if has_begun && !matches!(error, Error::Lost { .. }) => {
                self.report_untrue(format!("a job has begun, and then: {error}"));
            }
            Some(Err(error)) => self.check_error(error),
            _ => {}
        }
    }

    /// Asks every node for a record, behind the look of the library and on the same connection. So
    /// whoever answers this in time has answered the look.
    async fn look_behind(&self, key: &str, limit: Duration, is_known: &AtomicBool) {
        let in_time = self.record.now() + limit.saturating_sub(2 * MS);
        let nodes = self.redlock.nodes();
        let looks = nodes.iter().map(|(node, _)| async move {
            let found = self.redlock.raw_command(node, &["GET", key]).await;
            let found = found.is_ok_and(|texts| !texts.is_empty());
            if found && self.record.now() <= in_time {
                is_known.store(true, Ordering::Relaxed);
            }
        });
        join_all(looks).await;
    }
}
