//! The public API for a job that the replicas of a service run on a schedule.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::error::invalid_input::InvalidInput;
use crate::error::{Error, MissCause};
use crate::handle::Redlock;
use crate::handle::request::LockRequest;
use crate::job::attempt::{JobOutcome, RunRequest, Running, Skip};
use crate::job::claim::{Claim, JobKind, Policy, Stage, Steps, claim};
use crate::job::schedule::clock_check;
use crate::job::schedule::record::Completion;
use crate::job::schedule::runs::{Run, Schedule};
use crate::job::schedule::standby::{MIN_ERROR_DELAY, Now, Standby, between};
use crate::job::schedule::syntax::{Expression, named_zone};
use crate::lock::guard::Guard;
use crate::resources::Resources;
use crate::runtime::clock::{Clock, saturating_add};

/// The time zone of a schedule that names none.
const DEFAULT_ZONE: &str = "UTC";

impl LockRequest {
    /// Turns the request into a job that runs on a schedule, on one of a service's replicas.
    ///
    /// Every replica calls [`ScheduledJob::next`] in a loop. When a run is due, one replica receives
    /// an attempt at it, and the others stand by. They take over if the work fails or its replica
    /// dies, and skip the run once it has succeeded. The work must therefore be safe to retry.
    ///
    /// `schedule` can be:
    ///
    /// - five cron fields, such as `*/5 * * * *`, or a name such as `@daily`;
    /// - a systemd `OnCalendar` value, such as `Mon..Fri 02:00`;
    /// - a time of day, such as `02:00`.
    ///
    /// The time zone is UTC unless the schedule names one, as in `CRON_TZ=Europe/Berlin 0 2 * * *`
    /// or `02:00 Europe/Berlin`. It never comes from the environment.
    ///
    /// Attempts are always recorded in the [history](Self::with_history), so `quorlock jobs` reports
    /// failed, missed and overdue runs. [`wait_for`](Self::wait_for) and
    /// [`hold_at_least`](Self::hold_at_least) are ignored. Set [`max_hold`](Self::max_hold), because
    /// work that hangs would otherwise block all later runs.
    ///
    /// This method requires the `schedule` feature, and does not contact the nodes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidInput`] if the schedule, its time zone or the request is invalid, or
    /// if the request has more than one name.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::{Duration, SystemTime};
    ///
    /// use quorlock::{Error, JobOutcome, Redlock};
    ///
    /// async fn report_nightly(redlock: Redlock, stop: impl Future) -> Result<(), Error> {
    ///     let mut stop = std::pin::pin!(stop);
    ///     let limit = Duration::from_secs(3600);
    ///     let mut job = redlock.lock("report").max_hold(limit).schedule("0 2 * * *")?;
    ///     loop {
    ///         // Only the wait is canceled, so a shutdown never interrupts the work.
    ///         let next = tokio::select! {
    ///             _ = &mut stop => return Ok(()),
    ///             next = job.next() => next,
    ///         };
    ///         match next {
    ///             Ok(attempt) => {
    ///                 let work = report(attempt.scheduled_at());
    ///                 match attempt.run(work).await {
    ///                     Ok(JobOutcome::Failed(error)) => eprintln!("the report failed: {error}"),
    ///                     Ok(_) => {}
    ///                     Err(error) => eprintln!("the report did not finish: {error}"),
    ///                 }
    ///             }
    ///             Err(Error::Closed) => return Ok(()),
    ///             Err(error) => eprintln!("{error}"),
    ///         }
    ///     }
    /// }
    /// # async fn report(_: SystemTime) -> std::io::Result<()> { Ok(()) }
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Error> {
    /// #     let stop = tokio::time::sleep(Duration::from_secs(86_400));
    /// #     tokio::spawn(report_nightly(Redlock::in_memory(), stop)).await.unwrap()
    /// # }
    /// ```
    #[doc(alias = "cron")]
    pub fn schedule(mut self, schedule: &str) -> Result<ScheduledJob, Error> {
        let invalid = |reason| InvalidInput::Schedule { reason };
        let expression = Expression::parse(schedule).map_err(invalid)?;
        let zone = expression.zone().map_or(Ok(TimeZone::UTC), named_zone).map_err(invalid)?;
        let zone_name = zone.iana_name().unwrap_or(DEFAULT_ZONE).to_owned();
        let schedule = Schedule::new(&expression, zone);
        schedule.check_length(&zone_name).map_err(invalid)?;

        self.options.wait_for = None;
        self.options.hold_at_least = Duration::ZERO;
        self.options.has_history = true;
        // This validates the request, for which any valid run ID will do.
        let request = RunRequest::new(self.options.clone(), "1".to_owned(), JobKind::Lock)?;
        Ok(ScheduledJob {
            redlock: Redlock { client: Arc::clone(&request.client) },
            resources: request.resources().clone(),
            standby: Standby::new(self.options.max_hold),
            request: self,
            schedule,
            zone_name,
            latest: None,
            was_closed: false,
        })
    }
}

/// One replica's part in a job that runs on a schedule.
///
/// It is returned by [`LockRequest::schedule`], which has an example.
#[must_use = "a scheduled job does nothing until `next` is awaited"]
pub struct ScheduledJob {
    redlock: Redlock,
    request: LockRequest,
    resources: Resources,
    schedule: Schedule,
    zone_name: String,
    standby: Standby,
    /// The run that was the latest one when the clock was last read.
    latest: Option<Run>,
    /// Whether `next` has already reported that the handle is closed.
    was_closed: bool,
}

impl ScheduledJob {
    /// Sets how long after a run's due time a replica that has just started still joins that run.
    ///
    /// The default is one hour. A deployment at 02:10 therefore resumes the nightly run, but the
    /// first deployment of a monthly job does not repeat last month's. A replica starts with its
    /// first call to [`next`](Self::next), and only ever joins the most recent run.
    pub fn catch_up(mut self, limit: Duration) -> Self {
        self.standby.catch_up = limit;
        self
    }

    /// Waits until this replica should attempt a run, and returns with the lock held.
    ///
    /// A run never starts early, and a run that has succeeded on any replica is skipped. The replica
    /// stands by for a run until the next one is due. After slow work or an outage, only the most
    /// recent run starts. If this replica's attempt fails, it is offered the run again after 10
    /// seconds, and that delay doubles with each failure. Other replicas take over immediately.
    ///
    /// # Errors
    ///
    /// No work has started if this method fails. Stop after [`Error::Closed`]. After any other
    /// error, log it and call `next` again.
    ///
    /// - [`Error::Missed`] reports, once, that runs which this replica stood by for have not
    ///   succeeded anywhere.
    /// - [`Error::OtherProgram`] or [`Error::OtherTime`] if another job with the same name has
    ///   completed the run ID. The run is skipped.
    /// - [`Error::WrongClock`] if this host's clock is more than five minutes from the nodes'.
    /// - [`Error::ForeignRecord`], or any error that [`Redlock::lock`] returns.
    ///
    /// The errors in the last two items do not use up the run. The following call tries again after
    /// a delay of between a second and a minute, so a loop cannot spin.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. Dropping the future leaves no keys on the nodes, and loses neither
    /// a run nor a report.
    pub async fn next(&mut self) -> Result<JobAttempt<'_>, Error> {
        if self.was_closed {
            // Keep a loop that ignores `Error::Closed` from spinning.
            self.clock().sleep_until(saturating_add(self.clock().now(), MIN_ERROR_DELAY)).await;
        }
        let (run, running, guard) = match self.wait_for_attempt().await {
            Ok(started) => started,
            Err(error) => {
                self.note_error(&error);
                return Err(error);
            }
        };
        self.standby.note_attempt();
        Ok(JobAttempt { running, guard, report: Report { job: self, run, has_succeeded: false } })
    }

    fn note_error(&mut self, error: &Error) {
        match error {
            // These have settled their runs, so they cannot repeat.
            Error::Missed { .. } | Error::OtherProgram { .. } | Error::OtherTime { .. } => {}
            Error::Closed | Error::Forked => self.was_closed = true,
            _ => self.standby.note_error(self.latest.as_ref(), error, self.now()),
        }
    }

    async fn wait_for_attempt(&mut self) -> Result<(Run, Running, Guard), Error> {
        loop {
            self.redlock.client.check_open()?;
            let now = self.now();
            self.standby.observe(now);
            let run = self.latest_run(now.wall);
            let delay = self.standby.delay(run.as_ref().ok(), now);
            if !delay.is_zero() {
                let sleep = self.clock().sleep_toward_wall_time(delay);
                self.redlock.client.unless_closed(sleep).await?;
                continue;
            }
            let run = run?;
            if let Some((running, guard)) = self.try_run(&run).await? {
                return Ok((run, running, guard));
            }
        }
    }

    /// Acquires the lock for `run`. Returns `None` if the run has succeeded or is over.
    async fn try_run(&mut self, run: &Run) -> Result<Option<(Running, Guard)>, Error> {
        let request = RunRequest::new(self.request.options.clone(), run.id.clone(), JobKind::Lock)?;
        let redlock = self.redlock.clone();
        let mut steps = ScheduledSteps { job: self, run, request: &request };
        let claimed = claim(&redlock, &mut steps, &mut Policy::for_scheduler()).await?;
        let Claim::Granted(guard) = claimed else { return Ok(None) };
        self.report_earlier_runs(run).await?;
        guard.check_valid()?;
        let now = self.now().wall;
        if !(run.at..run.next).contains(&now) {
            return Ok(None);
        }
        let plan = self.schedule.plan(run, &self.zone_name).ok();
        let (ttl, notes) = run.record(now);
        let mut running = request.start(plan);
        running.ttl = Some(ttl);
        running.notes = notes;
        Ok(Some((running, guard)))
    }

    /// Waits for the lock until `run` is over, or until earlier runs must be reported.
    async fn acquire(&mut self, run: &Run) -> Result<Claim<()>, Error> {
        let earlier = self.standby.earlier_runs(&self.schedule, run, self.now());
        let report_at = self.standby.report_at(&earlier);
        let end = report_at.map_or(run.next, |report_at| report_at.min(run.next));
        let acquired = tokio::select! {
            biased;
            () = self.sleep_until(end) => None,
            guard = self.request.clone().into_future() => Some(guard?),
        };
        let Some(guard) = acquired else {
            self.note_holder(run).await?;
            if report_at == Some(end) {
                self.report_earlier_runs(run).await?;
            }
            return Ok(Claim::Skipped(()));
        };

        Ok(Claim::Granted(guard))
    }

    /// Returns whether `run` has a completion record, and settles it if so.
    async fn is_complete(&mut self, run: &Run, request: &RunRequest) -> Result<bool, Error> {
        let completion = self.completion(run).await?;
        // The lookup has connected to the nodes. Its result means nothing if the clock is wrong.
        clock_check::check(&self.redlock.client).await?;
        let (record, other_time) = match completion {
            Completion::Pending => return Ok(false),
            Completion::Done(record) => (record, None),
            Completion::OtherTime(record, reason) => (record, Some(reason)),
        };
        self.report_earlier_runs(run).await?;
        self.standby.settle(run);
        request.check_program(&record)?;
        if let Some(reason) = other_time {
            let resources = self.resources.clone();
            return Err(Error::OtherTime { resources, label: record.label, reason });
        }
        request.report_skip(Skip::AlreadyDone);
        Ok(true)
    }

    /// Settles the runs before `latest`, and fails if any of them has not succeeded.
    ///
    /// Slow work can complete a run after the next one is due. This method is therefore called only
    /// once the lock has changed hands, or after a long wait for that.
    async fn report_earlier_runs(&mut self, latest: &Run) -> Result<(), Error> {
        let earlier = self.standby.earlier_runs(&self.schedule, latest, self.now());
        let completions = join_all(earlier.iter().map(|run| self.completion(run))).await;
        let mut missed = Vec::new();
        for (run, completion) in earlier.iter().zip(completions) {
            match completion {
                Ok(Completion::Done(_)) => {}
                Ok(_) | Err(Error::ForeignRecord { .. }) => missed.push(run),
                Err(error) => return Err(error),
            }
        }
        if let Some(run) = earlier.last() {
            self.standby.settle(run);
        }
        let (Some(first), Some(last)) = (missed.first(), missed.last()) else { return Ok(()) };
        Err(Error::Missed {
            resources: self.resources.clone(),
            first: to_system_time(first.at),
            last: to_system_time(last.at),
            count: missed.len(),
            cause: self.standby.last_cause(first, last),
        })
    }

    /// Finds out who has kept this replica from acquiring the lock for `run`.
    async fn note_holder(&mut self, run: &Run) -> Result<(), Error> {
        let holders = self.redlock.holders(self.resources.clone()).await?;
        if let Some(holder) = holders.by_quorum.into_iter().next() {
            self.standby.note_cause(run, MissCause::Held(Box::new(holder)));
        }
        Ok(())
    }

    async fn completion(&self, run: &Run) -> Result<Completion, Error> {
        self.schedule.completion(&self.redlock, &self.resources, run).await
    }

    fn latest_run(&mut self, now: Timestamp) -> Result<Run, Error> {
        let run = match self.latest.take() {
            Some(run) if (run.at..run.next).contains(&now) => run,
            _ => self.schedule.latest(now).map_err(|reason| InvalidInput::Schedule { reason })?,
        };
        Ok(self.latest.insert(run).clone())
    }

    fn clock(&self) -> &dyn Clock {
        &*self.redlock.client.nodes.clock
    }

    fn now(&self) -> Now {
        let wall = self.clock().wall().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let wall = Timestamp::UNIX_EPOCH.checked_add(wall).unwrap_or(Timestamp::MAX);
        Now { wall, monotonic: self.clock().monotonic() }
    }

    /// Sleeps until the wall clock shows `end`.
    async fn sleep_until(&self, end: Timestamp) {
        while self.now().wall < end {
            self.clock().sleep_toward_wall_time(between(self.now().wall, end)).await;
        }
    }
}

/// The steps with which a replica claims one run.
struct ScheduledSteps<'a> {
    job: &'a mut ScheduledJob,
    run: &'a Run,
    request: &'a RunRequest,
}

impl Steps for ScheduledSteps<'_> {
    type Skip = ();

    async fn look_up(&mut self, _: Stage) -> Result<Option<()>, Error> {
        Ok(self.job.is_complete(self.run, self.request).await?.then_some(()))
    }

    async fn acquire(&mut self) -> Result<Claim<()>, Error> {
        self.job.acquire(self.run).await
    }
}

impl fmt::Debug for ScheduledJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScheduledJob")
            .field("resources", &self.resources)
            .field("schedule", &self.schedule.expression.text)
            .finish_non_exhaustive()
    }
}

/// An attempt at one run of a [`ScheduledJob`]. It holds the job's lock.
///
/// Dropping an attempt without calling [`run`](Self::run) counts as a failure, and releases the lock
/// in the background.
#[must_use = "dropping an attempt counts as a failure"]
pub struct JobAttempt<'a> {
    // The fields are dropped in this order. The history needs the outcome before the lock is released.
    running: Running,
    guard: Guard,
    report: Report<'a>,
}

impl JobAttempt<'_> {
    /// Returns when the run was due. Use it instead of the current time to choose the data to work
    /// on, because an attempt can start much later.
    pub fn scheduled_at(&self) -> SystemTime {
        to_system_time(self.report.run.at)
    }

    /// Returns the run ID, which is the same on every replica.
    ///
    /// It is the date in the schedule's time zone, such as `2027-02-02`, if the schedule has at most
    /// one run a day. Otherwise, it is the due time in UTC, such as `2027-02-02T14:05:00Z`.
    pub fn run_id(&self) -> &str {
        &self.report.run.id
    }

    /// Runs `work`, records its outcome and releases the lock.
    ///
    /// The outcome is [`JobOutcome::Succeeded`] or [`JobOutcome::Failed`]. A success is recorded as
    /// by [`run_job`](LockRequest::run_job), and with the same guarantees.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Lost`] if the lock was lost or [`max_hold`](LockRequest::max_hold) elapsed
    /// before `work` finished. In that case `work` has been dropped, and the attempt has failed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future while `work` is running drops `work`, and counts as a failure. Once `work`
    /// has returned `Ok`, the success is recorded even if the future is dropped.
    pub async fn run<T, E>(
        mut self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<JobOutcome<T, E>, Error> {
        let output = self.running.work(&self.guard, work).await?;
        let Self { running, guard, mut report } = self;
        // Set this before waiting for the nodes, because the future may be dropped meanwhile.
        report.has_succeeded = output.is_ok() && guard.is_valid();
        let outcome = running.end(guard, output).await;
        report.has_succeeded &= outcome.is_ok();
        outcome
    }
}

impl fmt::Debug for JobAttempt<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JobAttempt")
            .field("resources", &self.report.job.resources)
            .field("run_id", &self.run_id())
            .finish_non_exhaustive()
    }
}

/// Tells the job how an attempt has ended, when it is dropped.
struct Report<'a> {
    job: &'a mut ScheduledJob,
    run: Run,
    has_succeeded: bool,
}

impl Drop for Report<'_> {
    fn drop(&mut self) {
        if self.has_succeeded {
            self.job.standby.settle(&self.run);
        } else {
            let now = self.job.now();
            self.job.standby.note_failure(&self.run, now);
        }
    }
}

fn to_system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + between(Timestamp::UNIX_EPOCH, time)
}
