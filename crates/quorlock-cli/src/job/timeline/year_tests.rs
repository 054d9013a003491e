//! Compares a year of each schedule's runs, and the reports on them, with a simulation of cron.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::civil::{Date, date};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Timestamp};
use quorlock::seam::cli::history::{Attempts, Ending};
use quorlock::seam::cli::schedule::{Expression, MAX_EARLY, Run, Schedule, Start, named_zone};
use quorlock_testkit::scaled;

use super::tests::attempt;
use super::{Evidence, State};

const SECOND: SignedDuration = SignedDuration::from_secs(1);

fn schedule(text: &str, zone: &str) -> Schedule {
    Schedule::new(&Expression::parse(text).unwrap(), named_zone(zone).unwrap())
}

fn utc(time: &str) -> Timestamp {
    format!("{time}Z").parse().unwrap()
}

/// A schedule, and its hours, minutes and days written out independently of the parser.
type Case = (&'static str, &'static [i8], &'static [i8], fn(Date) -> bool);

const ALL_HOURS: &[i8] =
    &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23];
const EVEN_HOURS: &[i8] = &[0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22];

fn weekday(day: Date) -> i8 {
    day.weekday().to_monday_one_offset()
}

/// Schedules that run once in a repeated hour, and right after a skipped one.
const FIXED: [Case; 17] = [
    ("02:00", &[2], &[0], |_| true),
    ("30 1 * * *", &[1], &[30], |_| true),
    ("*-*-* 02:30:00", &[2], &[30], |_| true),
    ("@daily", &[0], &[0], |_| true),
    ("23:30", &[23], &[30], |_| true),
    ("Sat 23:30", &[23], &[30], |day| weekday(day) == 6),
    ("0 2,14 * * *", &[2, 14], &[0], |_| true),
    ("0 0-23/2 * * *", EVEN_HOURS, &[0], |_| true),
    ("15,45 1-3 * * 7", &[1, 2, 3], &[15, 45], |day| weekday(day) == 7),
    ("Mon..Fri 02:00", &[2], &[0], |day| weekday(day) <= 5),
    ("59 23 L * *", &[23], &[59], |day| day == day.last_of_month()),
    ("*-*~01 02:00", &[2], &[0], |day| day == day.last_of_month()),
    ("1 00:00", &[0], &[0], |day| day.day() == 1),
    ("0 2 13 * FRI", &[2], &[0], |day| day.day() == 13 || weekday(day) == 5),
    ("0 2 */2 * 0", &[2], &[0], |day| day.day() % 2 == 1 && weekday(day) == 7),
    ("Sun *-*-01..07 02:00", &[2], &[0], |day| day.day() <= 7 && weekday(day) == 7),
    ("quarterly", &[0], &[0], |day| day.day() == 1 && day.month() % 3 == 1),
];
/// Schedules that follow the wall clock, so they run twice in a repeated hour.
const INTERVALS: [Case; 4] = [
    ("*/15 * * * *", ALL_HOURS, &[0, 15, 30, 45], |_| true),
    ("15 * * * *", ALL_HOURS, &[15], |_| true),
    ("0 */2 * * *", EVEN_HOURS, &[0], |_| true),
    ("*/30 2 * * *", &[2], &[0, 30], |_| true),
];

/// Returns the times at which Vixie cron would start the job in 2027.
fn cron_starts((_, hours, minutes, days): Case, is_fixed: bool, zone: &TimeZone) -> Vec<Timestamp> {
    let year = std::iter::successors(Some(date(2027, 1, 1)), |day| day.tomorrow().ok()).take(365);
    let mut starts = BTreeSet::new();
    for day in year.filter(|day| days(*day)) {
        for time in hours.iter().flat_map(|h| minutes.iter().map(|m| day.at(*h, *m, 0, 0))) {
            let at = zone.to_ambiguous_timestamp(time);
            let (earlier, later) = (at.earlier().unwrap(), at.later().unwrap());
            match (at.offset(), is_fixed) {
                (AmbiguousOffset::Gap { .. }, true) => {
                    starts.insert(zone.following(earlier).next().unwrap().timestamp());
                }
                (AmbiguousOffset::Gap { .. }, false) => {}
                (_, true) => starts.extend([earlier]),
                (_, false) => starts.extend([earlier, later]),
            }
        }
    }
    starts.into_iter().collect()
}

/// Checks a year of runs. Runs that are near a clock change, and a sample of the others, are also
/// started early, late and repeatedly.
fn simulate_year(zone_name: &str) {
    let zone = named_zone(zone_name).unwrap();
    let changes = zone.following(utc("2027-01-01T00:00")).take(2);
    let changes: Vec<_> = changes.map(|change| change.timestamp()).collect();
    let cases = FIXED.map(|case| (case, true)).into_iter();
    // Intervals have most of the runs.
    let intervals = INTERVALS.into_iter().rev().take(scaled(1, INTERVALS.len()));
    for (case, is_fixed) in cases.chain(intervals.map(|case| (case, false))) {
        let (schedule, mut ids) = (schedule(case.0, zone_name), BTreeSet::new());
        let (starts, mut runs) = (cron_starts(case, is_fixed, &zone), Vec::new());
        for (index, pair) in starts.windows(2).enumerate() {
            let (at, next) = (pair[0], pair[1]);
            let start = |now| schedule.start(now).unwrap();
            let Start::Due(run) = start(at) else { panic!("{} is not due at {at}", case.0) };
            assert_eq!((run.at, run.next), (at, next), "{}", case.0);
            assert!(ids.insert(run.id.clone()), "{} repeats the run ID {}", case.0, run.id);
            runs.push(run.clone());
            let is_near = |change: &Timestamp| at.duration_since(*change).abs().as_hours() < 26;
            if index % 97 != 0 && !changes.iter().any(is_near) {
                continue;
            }
            let early = next - MAX_EARLY.min(next.duration_since(at) / 4);
            let retries = (0..12).map(|step| at + SignedDuration::from_mins(20 * step) + SECOND);
            for now in retries.filter(|now| *now < early).chain([early - SECOND]) {
                assert_eq!(start(now), Start::Due(run.clone()), "{} at {now}", case.0);
            }
            for now in [early, next - SECOND] {
                assert_eq!(start(now), Start::Early(next), "{} at {now}", case.0);
            }
        }
        check_reports(case.0, zone_name, &runs, &changes);
    }
}

/// Leaves some of `runs` unstarted, and checks that the history reports exactly those as missed.
/// Like an operator, it reads the history often enough that nothing is trimmed in between.
fn check_reports(text: &str, zone: &str, runs: &[Run], changes: &[Timestamp]) {
    // Each period begins with a run that is started, because a history begins with an attempt.
    for first in (0..runs.len() - 1).step_by(40) {
        let period = &runs[first..runs.len().min(first + 41)];
        let (mut recent, mut expected) = (Vec::new(), Vec::new());
        for (index, run) in period.iter().enumerate() {
            let is_near = |change: &Timestamp| (run.at..=run.next).contains(change);
            if index > 0 && (index % 11 >= 9 || index == 40 || changes.iter().any(is_near)) {
                expected.push((Some(run.id.clone()), State::Missed));
                continue;
            }
            // Some runs start late, and some fail before a retry succeeds.
            let late = run.at + run.next.duration_since(run.at) / 2 * i32::from(index % 3 == 0);
            let failures = (index % 4 == 1).then_some(Ending::Failed(Some(1)));
            for ending in failures.into_iter().chain([Ending::Succeeded(Some(0))]) {
                recent.push(attempt(text, zone, run, late, Some(ending)));
                expected.push((Some(run.id.clone()), State::Ended(ending)));
            }
        }
        let now = period[period.len() - 1].next - SECOND;
        let evidence = Evidence::new(
            Attempts { recent, ..Attempts::default() },
            None,
            "a",
            now,
            Duration::ZERO,
        );
        let rows = evidence.timeline(Some(&[])).rows;
        let found: Vec<_> = rows.into_iter().map(|row| (row.run, row.state)).collect();
        assert_eq!(found, expected, "{text}");
    }
}

#[test]
fn each_run_of_a_year_is_found_once_in_berlin() {
    simulate_year("Europe/Berlin");
}

#[test]
fn each_run_of_a_year_is_found_once_in_new_york() {
    simulate_year("America/New_York");
}

#[test]
fn each_run_of_a_year_is_found_once_where_clocks_change_by_half_an_hour() {
    simulate_year("Australia/Lord_Howe");
}

#[test]
fn each_run_of_a_year_is_found_once_where_midnight_is_skipped() {
    simulate_year("America/Santiago");
}

#[test]
fn each_run_of_a_year_is_found_once_where_the_last_hour_of_a_day_is_skipped() {
    simulate_year("America/Nuuk");
}
