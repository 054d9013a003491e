//! Jobs that have to succeed once: which run is due, and whether it has succeeded.

use std::ffi::OsString;
use std::future::pending;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use jiff::civil::{Date, Time, Weekday};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime};
use quorlock::{Error, Redlock, Success};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::failure::{Code, Failure};
use crate::print::is_stderr_watched;
use crate::run::RunArgs;

/// The longest name of a program that the library accepts, in bytes.
const LONGEST_PROGRAM: usize = 64;
/// Left where a shell or a scheduler should have put a value.
const NOT_REPLACED: [char; 3] = ['$', '`', '%'];

#[derive(Args, Debug, Deserialize, Serialize)]
pub(crate) struct OnceArgs {
    /// Skip the command if it has already succeeded for LABEL on any host
    ///
    /// LABEL is the run ID, such as a date, a month or a version. If that run has succeeded,
    /// `quorlock run` does nothing and exits with status 0. If it has not, `quorlock status` exits
    /// with status 1.
    ///
    /// A run succeeds if the command exits with status 0, was not interrupted by a signal, and held
    /// the lock throughout. Otherwise, the next host retries it. The nodes keep the completion
    /// record for 35 days. Never reuse a LABEL.
    #[arg(long, value_name = "LABEL", value_parser = label, requires = "names")]
    once: Option<String>,
    /// Use the date of the most recent scheduled run as the --once LABEL
    ///
    /// The date is the last day on which the local time reached HH:MM, counting only DAYS if given.
    /// Examples are "02:00", "Mon-Fri 02:00", "Sun 02:00", and "1 02:00" for the first of each
    /// month. A day of the month must be between 1 and 28.
    ///
    /// Use the same time and time zone as the scheduler that starts the job. `quorlock run` waits
    /// for the lock until five minutes before the next scheduled run.
    #[arg(long, value_name = "[DAYS ]HH:MM", value_parser = run_now, conflicts_with = "once", requires = "names")]
    once_since: Option<Run>,
}

impl OnceArgs {
    /// The label of the run that has to succeed once, if one has to.
    pub(crate) fn label(&self) -> Option<&str> {
        self.once.as_deref().or_else(|| Some(self.once_since.as_ref()?.date.as_str()))
    }

    /// The labels for which a job may have succeeded: that of this run, else the dates that the
    /// nodes may remember, the latest first.
    pub(crate) fn labels(&self) -> Vec<String> {
        self.label().map_or_else(last_dates, |label| vec![label.to_owned()])
    }

    /// Waits until the next run of the job is near. For ever if none is planned.
    pub(crate) async fn is_late(&self) {
        match &self.once_since {
            Some(run) => sleep(run.wait).await,
            None => pending().await,
        }
    }

    /// The success of this run, if the nodes have it.
    pub(crate) async fn success(
        &self,
        redlock: &Redlock,
        names: &[String],
    ) -> Result<Option<Success>, Error> {
        match self.label() {
            Some(label) => Ok(redlock.successes(names.to_vec(), [label]).await?.pop()),
            None => Ok(None),
        }
    }
}

/// Checks that a label has its values. The library checks the rest.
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

/// The name under which the success of `command` is recorded. None for `true`, which marks the run
/// of any program as done.
pub(crate) fn program_of(command: &[OsString]) -> String {
    let program = command.first().and_then(|program| Path::new(program).file_name());
    let name = program.unwrap_or_default().to_string_lossy();
    let mut name: String = name.chars().filter(|char| !char.is_control()).collect();
    while name.len() > LONGEST_PROGRAM {
        name.pop();
    }
    if name == "true" { String::new() } else { name }
}

/// The end of a job that has succeeded before. Says so if somebody reads it: `cron` would send it
/// by mail. It is a failure if another program has succeeded.
pub(crate) fn done(success: &Success, args: &RunArgs) -> Failure {
    let text = format!("{} already succeeded for `{}`", args.quoted_names(), success.label);
    let own = program_of(&args.command);
    match &success.program {
        Some(program) if !own.is_empty() && *program != own => Failure::new(
            Code::Misuse,
            format!(
                "{text}, but with a different program, `{program}`; give each job its own lock name"
            ),
        ),
        _ if is_stderr_watched() => Failure::new(Code::Success, text + &when_and_where(success)),
        _ => Failure::new(Code::Success, ""),
    }
}

/// When a job has succeeded, if its record says it.
pub(crate) fn time_of(success: &Success) -> Option<Timestamp> {
    Timestamp::try_from(success.at?).ok()
}

/// The end of a sentence about a success, as far as its record says it: `, at 02:07 on web-2`, with
/// the date if the label is another one.
pub(crate) fn when_and_where(success: &Success) -> String {
    let at = time_of(success).map(|at| {
        let at = at.to_zoned_datetime(TimeZone::system());
        let date = Some(at.date().to_string()).filter(|date| *date != success.label);
        let date = date.map(|date| format!("{date} ")).unwrap_or_default();
        format!(", at {date}{}", at.strftime("%H:%M"))
    });
    let by = success.by.as_ref().map(|by| format!(" on {by}"));
    [at, by].map(Option::unwrap_or_default).concat()
}

/// By how much the clock of a machine may be slow, and how long before the next run nobody waits
/// for this one any more.
const EARLY: SignedDuration = SignedDuration::from_mins(5);
/// For how many days the nodes remember a success.
const REMEMBERED: usize = 35;
/// The last day that each month has.
const LAST_DAY: i8 = 28;
const WEEKDAYS: [&str; 7] =
    ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// One run of a schedule.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct Run {
    /// The date on which it was planned.
    pub(crate) date: String,
    /// How long it may be waited for.
    pub(crate) wait: Duration,
}

/// Reads `[DAYS ]HH:MM`, and returns the run that is due now in the time zone of this machine.
///
/// # Errors
///
/// What would be right, for the user.
pub(crate) fn run_now(text: &str) -> Result<Run, String> {
    run_at(text, &ZonedDateTime::now().with_time_zone(time_zone()?))
}

/// The dates of all planned runs that the nodes may remember, the latest first.
pub(crate) fn last_dates() -> Vec<String> {
    let soon = ZonedDateTime::now().saturating_add(EARLY).date();
    let back = std::iter::successors(Some(soon), |date| date.yesterday().ok());
    back.take(REMEMBERED).map(|date| date.to_string()).collect()
}

/// The local time zone. A machine without any has UTC; one whose data are missing is refused.
fn time_zone() -> Result<TimeZone, String> {
    TimeZone::try_system().or_else(|_| {
        let zone = std::env::var("TZ").ok();
        if zone.is_none() && std::fs::symlink_metadata("/etc/localtime").is_err() {
            return Ok(TimeZone::UTC);
        }
        Err(format!(
            "no data found for time zone {:?}; install `tzdata`, or set TZ=UTC if the schedule uses UTC",
            zone.as_deref().unwrap_or("/etc/localtime")
        ))
    })
}

fn run_at(text: &str, now: &ZonedDateTime) -> Result<Run, String> {
    let wrong = || {
        format!(
            "invalid schedule {text:?}: expected a time such as 02:00, \"Mon-Fri 02:00\", \"Sun 02:00\", or \"1 02:00\" for the first of each month (days 1 to {LAST_DAY})"
        )
    };
    let text = text.trim();
    let (days, time) = text.rsplit_once(' ').unwrap_or(("", text));
    let time = clock_time(time).ok_or_else(wrong)?;
    let days = days.split(',').map(str::trim).filter(|_| !days.trim().is_empty());
    let days = days.map(Days::read).collect::<Option<Vec<_>>>().ok_or_else(wrong)?;
    let is_planned = |date: &Date| days.is_empty() || days.iter().any(|days| days.contain(*date));
    plan(time, is_planned, now).ok_or_else(wrong)
}

/// The date is that of the local time a little later, less the planned time, then back to a day of
/// the plan.
fn plan(time: Time, is_planned: impl Fn(&Date) -> bool, now: &ZonedDateTime) -> Option<Run> {
    let soon = now.checked_add(EARLY).ok()?.datetime();
    let since_midnight = time.duration_since(Time::midnight());
    let latest = soon.checked_sub(since_midnight).ok()?.date();
    let back = std::iter::successors(Some(latest), |date| date.yesterday().ok());
    let date = back.take(31).find(&is_planned)?;
    let mut ahead = std::iter::successors(latest.tomorrow().ok(), |date| date.tomorrow().ok());
    let next = ahead.find(is_planned)?.to_datetime(time);
    // An hour that comes twice may have begun already.
    let next = now.time_zone().to_ambiguous_zoned_datetime(next).later().ok()?;
    let wait = next.duration_since(now) - EARLY;
    Some(Run { date: date.to_string(), wait: wait.try_into().unwrap_or_default() })
}

fn clock_time(text: &str) -> Option<Time> {
    let (hour, minute) = text.split_once(':')?;
    let is_number = |text: &str, least| {
        (least..=2).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit())
    };
    let is_time = is_number(hour, 1) && is_number(minute, 2);
    Time::new(hour.parse().ok()?, minute.parse().ok()?, 0, 0).ok().filter(|_| is_time)
}

/// A part of DAYS.
enum Days {
    /// From one to the other, maybe over the end of the week.
    OfWeek(Weekday, Weekday),
    OfMonth(i8),
}

impl Days {
    fn read(text: &str) -> Option<Self> {
        if let Ok(day) = text.parse() {
            return (1..=LAST_DAY).contains(&day).then_some(Self::OfMonth(day));
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(Self::OfWeek(weekday(first)?, weekday(last)?))
    }

    fn contain(&self, date: Date) -> bool {
        match self {
            Self::OfWeek(first, last) => first.until(date.weekday()) <= first.until(*last),
            Self::OfMonth(day) => date.day() == *day,
        }
    }
}

/// Reads `Mon` or `Monday`, in capitals or not.
fn weekday(text: &str) -> Option<Weekday> {
    let text = text.trim().to_lowercase();
    let index = WEEKDAYS.iter().position(|name| text == *name || text == name[..3])?;
    Weekday::from_monday_zero_offset(index.try_into().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_without_its_values_is_refused() {
        for text in ["", "$VERSION", "$(JOB)", "`date`", "+%F", "v-$"] {
            assert!(label(text).is_err(), "{text}");
        }
        assert_eq!(label("2026-12-23.04"), Ok("2026-12-23.04".to_owned()));
    }

    #[tokio::test]
    async fn a_success_is_told_with_its_date_where_that_is_not_the_label() {
        let redlock = Redlock::in_memory();
        let job = redlock.lock("a").run_once("v2", async { Ok::<_, Error>(()) });
        job.await.unwrap();
        let mut success = redlock.successes("a", ["v2"]).await.unwrap().remove(0);
        let at = time_of(&success).unwrap().to_zoned_datetime(TimeZone::system());
        let (date, time) = (at.date().to_string(), at.strftime("%H:%M").to_string());
        assert_eq!(when_and_where(&success), format!(", at {date} {time} on {}", redlock.id()));
        success.label = date;
        assert_eq!(when_and_where(&success), format!(", at {time} on {}", redlock.id()));
    }

    #[test]
    fn a_program_is_known_by_its_name_wherever_it_is_installed() {
        for (program, name) in [
            ("/usr/local/bin/nightly.sh", "nightly.sh"),
            ("./nightly.sh", "nightly.sh"),
            ("a\nb", "ab"),
            ("/bin/true", ""),
            ("..", ""),
        ] {
            assert_eq!(program_of(&[program.into(), "x".into()]), name);
        }
        assert_eq!(program_of(&["ü".repeat(40).into()]), "ü".repeat(32));
    }

    #[test]
    fn a_start_belongs_to_the_last_planned_run_also_if_its_clock_is_slow() {
        // A Wednesday.
        for (text, now, expected) in [
            ("02:00", "2026-12-23T02:00", "2026-12-23"),
            ("02:00", "2026-12-23T01:55", "2026-12-23"),
            ("02:00", "2026-12-23T01:54", "2026-12-22"),
            ("2:00", "2026-12-24T01:00", "2026-12-23"),
            ("23:00", "2026-12-24T00:10", "2026-12-23"),
            ("00:00", "2026-12-23T23:56", "2026-12-24"),
            ("Sun 02:00", "2026-12-23T02:00", "2026-12-20"),
            ("sunday 02:00", "2026-12-20T01:00", "2026-12-13"),
            ("Mon-Fri 02:00", "2026-12-27T12:00", "2026-12-25"),
            ("Sat-Mon 02:00", "2026-12-23T12:00", "2026-12-21"),
            ("Mon, Thu 02:00", "2026-12-23T12:00", "2026-12-21"),
            ("1 02:00", "2027-01-01T01:00", "2026-12-01"),
            ("28 02:00", "2027-03-27T12:00", "2027-02-28"),
        ] {
            let run = run_at(text, &format!("{now}[Europe/London]").parse().unwrap()).unwrap();
            assert_eq!(run.date, expected, "{text} {now}");
        }
    }

    #[test]
    fn each_run_has_its_own_date_and_is_waited_for_until_the_next_over_daylight_saving() {
        for zone in ["Europe/London", "America/New_York", "Australia/Lord_Howe"] {
            for time in ["00:00", "00:30", "01:30", "02:00", "02:30", "23:59"] {
                let zone = TimeZone::get(zone).unwrap();
                let (hour, minute) = (time[..2].parse().unwrap(), time[3..].parse().unwrap());
                let mut day = jiff::civil::date(2026, 1, 1);
                while day.year() < 2028 {
                    let planned =
                        |day: Date| zone.to_zoned_datetime(day.at(hour, minute, 0, 0)).unwrap();
                    let (now, next) = (planned(day), planned(day.tomorrow().unwrap()));
                    let run = run_at(time, &now).unwrap();
                    assert_eq!(run.date, day.to_string(), "{now}");
                    let end = now.timestamp() + run.wait;
                    let hour = SignedDuration::from_hours(1);
                    // Where an hour comes twice, the second one counts.
                    let late = end.duration_since(next.timestamp() - EARLY);
                    assert!((SignedDuration::ZERO..=hour).contains(&late), "{now} {late:?}");
                    day = day.tomorrow().unwrap();
                }
            }
        }
    }

    #[test]
    fn anything_else_is_refused_with_what_would_be_right() {
        for text in [
            "",
            "2",
            "24:00",
            "02:60",
            "2:0",
            "+2:00",
            "02:00:00",
            "Mon",
            "Mox 02:00",
            "0 02:00",
            "29 02:00",
            "1-5 02:00",
            "* 02:00",
            "Mon,, 02:00",
            "Mon-Tue-Wed 02:00",
        ] {
            let now = "2026-12-23T02:00[UTC]".parse().unwrap();
            assert!(run_at(text, &now).unwrap_err().contains("such as 02:00"), "{text}");
        }
    }
}
