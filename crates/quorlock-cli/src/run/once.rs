//! Determines which run of a run-once job is due, and whether it has already succeeded.

use std::ffi::OsString;
use std::future::pending;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use quorlock::seam::history::{MAX_PLAN_BYTES, Plan};
use quorlock::{Error, Guard, Redlock, Success};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::clock;
use crate::failure::{Code, Failure};
use crate::history::show::{local_zone, time_and_host};
use crate::print::{is_stderr_watched, say};
use crate::run::program::{is_same_job, script_of};
use crate::schedule::{DATE_RECORD_DAYS, Expression, Run, Schedule, Start, zone};

/// Characters that indicate a variable or command that the shell or scheduler did not expand.
const NOT_REPLACED: [char; 3] = ['$', '`', '%'];
/// The note in a completion record that contains the scheduled `HH:MM` of a daily run.
const TIME_NOTE: &str = "at";
/// The note in a completion record that contains the instant at which a daily run was due.
const DUE_NOTE: &str = "due";
/// The note in a completion record that names the script behind a wrapper or interpreter.
const SCRIPT_NOTE: &str = "script";
/// How often an early start reads the clock, which may be adjusted while it sleeps.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug, Default, Deserialize, Serialize)]
pub(crate) struct OnceArgs {
    /// Skip the command if it has already succeeded for LABEL on any host
    ///
    /// LABEL is the run ID, such as a date, a month or a version. If that run has succeeded,
    /// `quorlock run` does nothing and exits with status 0. If it has not, `quorlock status` exits
    /// with status 1.
    ///
    /// A run succeeds if the command exits with status 0 (see --success-codes), was not interrupted
    /// by a signal, and held the lock throughout. Otherwise, the next host retries it. The nodes
    /// keep the completion record for 35 days. Never reuse a LABEL.
    #[arg(long, value_name = "LABEL", value_parser = label, requires = "names")]
    once: Option<String>,
    /// Skip the command if its most recent scheduled run has already succeeded on any host
    ///
    /// SCHEDULE is the schedule on which cron, systemd or Kubernetes starts the job. It can be a
    /// cron expression such as "0 2,14 * * *" or @daily, an OnCalendar value such as "Mon..Fri
    /// 02:00" or "*:0/15", or a time such as 02:00.
    ///
    /// The run ID is the local date if the schedule has at most one run a day, and otherwise the
    /// scheduled time in UTC. If `quorlock run` starts up to five minutes early (or a quarter of
    /// the interval, if that is less), it sleeps until the scheduled time, even with --no-wait. It
    /// stops waiting for the lock when the next run is about to start.
    #[arg(long, visible_alias = "once-since", value_parser = schedule, conflicts_with = "once", requires = "names")]
    schedule: Option<String>,
    /// Interpret the schedule in this time zone, such as UTC or Europe/Berlin
    ///
    /// The default is the zone in the schedule, then CRON_TZ, and then the system's time zone.
    #[arg(long, value_name = "ZONE", requires = "schedule", conflicts_with = "once")]
    timezone: Option<String>,
    /// Use the schedule even if this host's clock is more than five minutes from the nodes' clocks
    #[arg(long, requires = "schedule", conflicts_with = "once")]
    no_clock_check: bool,
    /// The scheduled run that this process attempts, once [`Self::wait_until_due`] has chosen it.
    #[arg(skip)]
    #[serde(skip)]
    run: Option<Run>,
    /// The name under which the history stores the schedule's time zone.
    #[arg(skip)]
    #[serde(skip)]
    zone_name: Option<String>,
    /// The completion record that a lookup has found. Only `--force` runs the command despite it.
    #[arg(skip)]
    #[serde(skip)]
    found: OnceLock<Success>,
}

impl OnceArgs {
    /// Returns whether this is a run-once job.
    pub(crate) fn is_set(&self) -> bool {
        self.once.is_some() || self.schedule.is_some()
    }

    /// Returns the run ID. A scheduled job has none until [`Self::wait_until_due`] has returned.
    pub(crate) fn label(&self) -> Option<&str> {
        self.once.as_deref().or_else(|| Some(self.run.as_ref()?.id.as_str()))
    }

    /// Returns when the run was due, if the job has a schedule.
    pub(crate) fn scheduled_at(&self) -> Option<Timestamp> {
        self.run.as_ref().map(|run| run.at)
    }

    /// Returns what the history needs in order to tell when the job's other runs are due.
    pub(crate) fn plan(&self) -> Option<Plan> {
        let run = self.run.as_ref()?;
        let zone = self.zone_name.clone()?;
        let schedule = self.schedule.as_ref()?.split_whitespace().collect::<Vec<_>>().join(" ");
        let due = run.at.as_second();
        let next = run.next.as_second();
        (schedule.len() + zone.len() <= MAX_PLAN_BYTES).then_some(Plan {
            schedule,
            zone,
            due,
            next,
        })
    }

    /// Returns whether the job's schedule was given as `--schedule`, and not by its older name.
    pub(crate) fn has_schedule_option(&self) -> bool {
        let mut options = std::env::args_os().take_while(|word| word != "--");
        self.schedule.is_some()
            && !options.any(|it| it.as_encoded_bytes().starts_with(b"--once-since"))
    }

    /// Rejects an unknown time zone, and warns about a doubtful one.
    pub(crate) fn check(&self) -> Result<(), String> {
        if let Some((_, Some(warning))) = self.resolve()? {
            say(warning);
        }
        Ok(())
    }

    /// Chooses the scheduled run. If this start is early, first sleeps until that run is due,
    /// unless `is_forced` asks to repeat the latest run.
    pub(crate) async fn wait_until_due(&mut self, is_forced: bool) -> Result<(), String> {
        let Some((schedule, _)) = self.resolve()? else { return Ok(()) };
        let mut should_report = is_stderr_watched();
        self.zone_name = schedule.zone_name(Timestamp::now());
        if is_forced {
            self.run = Some(schedule.latest(Timestamp::now())?);
        }
        while self.run.is_none() {
            let now = Timestamp::now();
            match schedule.start(now)? {
                Start::Due(run) => self.run = Some(run),
                Start::Early(due) => {
                    if std::mem::take(&mut should_report) {
                        say(format_args!("waiting: the next run is due at {due}"));
                    }
                    sleep(due.duration_since(now).unsigned_abs().min(CLOCK_POLL_INTERVAL)).await;
                }
            }
        }
        Ok(())
    }

    /// Returns the run IDs that `quorlock status` looks up, newest first. If no run was specified,
    /// these are the dates that the nodes may still have records for.
    pub(crate) fn labels(&self, grace: Duration) -> Result<Vec<String>, String> {
        let Some((schedule, _)) = self.resolve()? else {
            return Ok(self.once.clone().map_or_else(last_dates, |label| vec![label]));
        };
        Ok(schedule.runs_within(grace, Timestamp::now())?.into_iter().map(|run| run.id).collect())
    }

    /// Waits until it is too late to start this run. Never returns if the job has no schedule.
    pub(crate) async fn is_late(&self) {
        match &self.run {
            Some(run) => sleep(run.wait_limit(Timestamp::now())).await,
            None => pending().await,
        }
    }

    /// Fails if the run depends on this host's clock and the connected nodes contradict that clock.
    pub(crate) async fn check_clock(&self, redlock: &Redlock) -> Result<(), String> {
        if self.schedule.is_none() || self.no_clock_check {
            return Ok(());
        }
        clock::check(redlock).await
    }

    /// Returns the completion record of this run, if the nodes have one.
    pub(crate) async fn success(
        &self,
        redlock: &Redlock,
        names: &[String],
    ) -> Result<Option<Success>, Error> {
        let Some(label) = self.label() else { return Ok(None) };
        let success = redlock.successes(names.to_vec(), [label]).await?.pop();
        Ok(success.inspect(|success| drop(self.found.set(success.clone()))))
    }

    /// Writes the completion record of this run. If `--force` has repeated the run with another
    /// program, the existing record is kept, so that the job's usual command still recognizes it.
    pub(crate) async fn record(&self, guard: &Guard, command: &[OsString]) -> Result<(), Error> {
        let Some(label) = self.label() else { return Ok(()) };
        if self.found.get().is_some_and(|found| other_program(found, command).is_some()) {
            return Ok(());
        }
        let run = self.run.as_ref();
        let script = script_of(command);
        let time = run.and_then(|run| run.daily_time.as_deref()).map(|time| (TIME_NOTE, time));
        let script = script.as_deref().map(|script| (SCRIPT_NOTE, script));
        let due = run.filter(|run| run.daily_time.is_some()).map(|run| run.at.to_string());
        let due = due.as_deref().map(|due| (DUE_NOTE, due));
        let notes: Vec<_> = [time, due, script].into_iter().flatten().collect();
        let ttl = run.map(|run| run.record_ttl(Timestamp::now()));
        guard.record_success_with(label, ttl, &notes).await
    }

    /// If `success` belongs to a run at another time on the same date, explains that and how to fix
    /// it. A record without a time covers the whole day.
    pub(crate) fn other_time(&self, success: &Success) -> Option<String> {
        // Hosts in different time zones can describe the same instant with different times.
        let (schedule, _) = self.resolve().ok()??;
        let due = success.notes.get(DUE_NOTE).and_then(|due| due.parse().ok());
        if due.is_some_and(|due| schedule.latest(due).is_ok_and(|run| run.at == due)) {
            return None;
        }
        let expression = Expression::parse(self.schedule.as_ref()?).ok()?;
        let own = expression.daily_time()?;
        let other = success.notes.get(TIME_NOTE).filter(|other| *other != own)?;
        let advice = match expression.combined_with(other) {
            Some(both) => format!(
                "use --schedule \"{both}\" if both run on the same days, and otherwise give each time its own lock name"
            ),
            None => "give each time its own lock name".to_owned(),
        };
        Some(format!(
            "that success was for the run at {other}, not {own}. To run the job at both times, {advice}. If you moved the job to {own}, it will run again on its next date"
        ))
    }

    /// Returns the outcome for a run that already has a completion record. `names` is the quoted
    /// lock name.
    pub(crate) fn done(
        &self,
        success: &Success,
        names: &str,
        command: &[OsString],
        is_verbose: bool,
    ) -> Failure {
        let text = format!("{names} already succeeded for `{}`", success.label);
        if let Some(program) = other_program(success, command) {
            return Failure::from(format!(
                "{text}, but with a different program, `{program}`. If these are two jobs, give each its own lock name. If the program was renamed, keep the lock name: this run is done, and the next one will run normally"
            ));
        }
        match self.other_time(success) {
            Some(why) => Failure::from(format!("{text}, but {why}")),
            None if is_verbose => {
                let run = &success.label;
                let when = when_and_where(success);
                Failure::new(
                    Code::Success,
                    format!("{names} for `{run}`: skipped: it already succeeded{when}"),
                )
            }
            None if is_stderr_watched() => {
                Failure::new(Code::Success, text + &when_and_where(success))
            }
            // Print nothing, because cron would email the output.
            None => Failure::new(Code::Success, ""),
        }
    }

    /// Returns the schedule in its time zone, and any warning about the choice of that zone.
    fn resolve(&self) -> Result<Option<(Schedule, Option<String>)>, String> {
        let Some(text) = &self.schedule else { return Ok(None) };
        let expression = Expression::parse(text)?;
        let (zone, warning) = zone::choose(self.timezone.as_deref(), &expression)?;
        Ok(Some((Schedule::new(&expression, zone), warning)))
    }
}

/// Returns the program or script that `success` names, if `command` runs a different one.
fn other_program<'a>(success: &'a Success, command: &[OsString]) -> Option<&'a str> {
    let program = success.program.as_deref()?;
    let script = success.notes.get(SCRIPT_NOTE).map(String::as_str);
    (!is_same_job(command, program, script)).then(|| script.unwrap_or(program))
}

fn schedule(text: &str) -> Result<String, String> {
    Expression::parse(text).map(|_| text.to_owned())
}

/// Rejects a run ID that contains an unexpanded variable. The library performs the other checks.
fn label(text: &str) -> Result<String, String> {
    match text.find(NOT_REPLACED) {
        _ if text.is_empty() => {
            Err("the run ID is empty; if it comes from a variable, check that it is set".to_owned())
        }
        Some(_) => {
            Err("the run ID contains an unexpanded `$`, backquote or `%`, so the job would run only once every 35 days"
                .to_owned())
        }
        None => Ok(text.to_owned()),
    }
}

/// Returns when a job succeeded, if its record contains the time.
pub(crate) fn time_of(success: &Success) -> Option<Timestamp> {
    Timestamp::try_from(success.at?).ok()
}

/// Formats the time and host of a completion record with [`time_and_host`].
pub(crate) fn when_and_where(success: &Success) -> String {
    time_and_host(&success.label, time_of(success), success.by.as_deref())
}

/// Returns the dates that the nodes may still have records for, newest first.
fn last_dates() -> Vec<String> {
    // A schedule's time zone can be ahead of this host's. No zone is more than 14 hours ahead of UTC.
    let ahead = Timestamp::now() + SignedDuration::from_hours(14);
    let newest = ahead.to_zoned_datetime(TimeZone::UTC).date();
    let newest = newest.max(Timestamp::now().to_zoned_datetime(local_zone()).date());
    let back = std::iter::successors(Some(newest), |date| date.yesterday().ok());
    back.take(DATE_RECORD_DAYS as usize + 2).map(|date| date.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_id_with_an_unexpanded_variable_is_rejected() {
        for text in ["", "$VERSION", "$(JOB)", "`date`", "+%F", "v-$"] {
            assert!(label(text).is_err(), "{text}");
        }
        assert_eq!(label("2026-12-23.04"), Ok("2026-12-23.04".to_owned()));
    }

    #[tokio::test]
    async fn a_success_is_shown_with_its_date_unless_that_is_the_run_id() {
        let redlock = Redlock::in_memory();
        let job = redlock.lock("a").run_once("v2", async { Ok::<_, Error>(()) });
        job.await.unwrap();
        let mut success = redlock.successes("a", ["v2"]).await.unwrap().remove(0);
        let at = time_of(&success).unwrap().to_zoned_datetime(local_zone());
        let (date, time) = (at.date().to_string(), at.strftime("%H:%M").to_string());
        assert_eq!(when_and_where(&success), format!(", at {date} {time} on {}", redlock.id()));
        success.label = date;
        assert_eq!(when_and_where(&success), format!(", at {time} on {}", redlock.id()));
    }
}
