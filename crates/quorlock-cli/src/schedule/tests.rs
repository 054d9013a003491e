//! Tests the schedule syntax, and compares the arithmetic with a simulation of cron.

use std::collections::BTreeSet;

use jiff::civil::{Date, date};
use quorlock::seam::history::{Attempts, Ending};

use super::*;
use crate::history::timeline::tests::attempt;
use crate::history::timeline::{Evidence, State};

const SECOND: SignedDuration = SignedDuration::from_secs(1);

fn schedule(text: &str, zone: &str) -> Schedule {
    Schedule::new(&Expression::parse(text).unwrap(), zone::named(zone).unwrap())
}

fn utc(time: &str) -> Timestamp {
    format!("{time}Z").parse().unwrap()
}

#[test]
fn a_start_belongs_to_the_latest_run_or_waits_for_an_imminent_one() {
    // 2026-12-23 is a Wednesday.
    for (text, now, expected) in [
        ("02:00", "2026-12-23T02:00", "2026-12-23"),
        ("02:00", "2026-12-23T01:59:59.999", "sleep until 2026-12-23T02:00:00Z"),
        ("02:00", "2026-12-23T01:55", "sleep until 2026-12-23T02:00:00Z"),
        ("02:00", "2026-12-23T01:54", "2026-12-22"),
        ("2:00", "2026-12-24T01:00", "2026-12-23"),
        ("23:00", "2026-12-24T00:10", "2026-12-23"),
        ("00:00", "2026-12-23T23:56", "sleep until 2026-12-24T00:00:00Z"),
        ("Sun 02:00", "2026-12-23T02:00", "2026-12-20"),
        ("sunday 02:00", "2026-12-20T01:00", "2026-12-13"),
        ("Mon-Fri 02:00", "2026-12-27T12:00", "2026-12-25"),
        ("Sat-Mon 02:00", "2026-12-23T12:00", "2026-12-21"),
        ("Mon, Thu 02:00", "2026-12-23T12:00", "2026-12-21"),
        ("Mon,22 02:00", "2026-12-23T12:00", "2026-12-22"),
        ("1 02:00", "2027-01-01T01:00", "2026-12-01"),
        ("28 02:00", "2027-03-27T12:00", "2027-02-28"),
        ("@weekly", "2026-12-23T12:00", "2026-12-20"),
        ("weekly", "2026-12-23T12:00", "2026-12-21"),
        ("*-*-01", "2026-12-23T12:00", "2026-12-01"),
        ("0 0 29 2 *", "2026-12-23T12:00", "2024-02-29"),
        ("0 2,14 * * *", "2026-12-23T15:00", "2026-12-23T14:00:00Z"),
        ("* * * * *", "2026-12-23T15:00:44", "2026-12-23T15:00:00Z"),
        ("* * * * *", "2026-12-23T15:00:45", "sleep until 2026-12-23T15:01:00Z"),
    ] {
        let found = match schedule(text, "Europe/London").start(utc(now)).unwrap() {
            Start::Due(run) => run.id,
            Start::Early(until) => format!("sleep until {until}"),
        };
        assert_eq!(found, expected, "{text} at {now}");
    }
}

#[test]
fn anything_else_is_refused_with_examples() {
    let refused = "|2|24:00|02:60|2:0|+2:00|02:00:30|Mon|Mox 02:00|0 02:00|29 02:00|1-5 02:00|* 02:00|\
        Mon,, 02:00|Mon-Tue-Wed 02:00|@reboot|0 2 * *|0 0 2 * * *|0 0 2 * * MON|60 * * * *|\
        */0 * * * *|2027-01-01 02:00|*-13-01|*-*~03|:15|ü ü ü ü ü|CRON_TZ=UTC";
    for text in refused.split('|') {
        assert!(Expression::parse(text).unwrap_err().contains("such as 02:00"), "{text}");
    }
    assert!(Expression::parse("0 0 30 2 *").unwrap_err().contains("never runs"));
}

#[test]
fn an_expression_can_name_its_zone() {
    for text in ["CRON_TZ=Asia/Tokyo 0 2 * * *", "daily Asia/Tokyo", "*-*-* 02:00:00 Asia/Tokyo"] {
        assert_eq!(Expression::parse(text).unwrap().zone.as_deref(), Some("Asia/Tokyo"));
    }
}

#[test]
fn two_daily_times_are_combined_if_cron_can_express_them() {
    let combined = |other| Expression::parse("Mon..Tue 14:00").unwrap().combined_with(other);
    assert_eq!(combined("02:00").as_deref(), Some("0 2,14 * * 1,2"));
    assert_eq!([combined("02:30"), combined("x")], [None, None]);
}

#[test]
fn a_record_outlives_the_next_run() {
    let now = utc("2027-01-04T14:00");
    for (text, days) in [("14:00", 35), ("@hourly", 2), ("Mon 13,14:00", 7), ("0 14 4 1 *", 366)] {
        let ttl = schedule(text, "UTC").latest(now).unwrap().record_ttl(now);
        assert_eq!(ttl.as_secs() / DAY.as_secs(), days, "{text}");
    }
}

#[test]
fn a_grace_period_reaches_back_to_the_run_before_it() {
    let ids = |text, minutes: u64| {
        let grace = Duration::from_secs(minutes * 60);
        let runs = schedule(text, "UTC").runs_within(grace, utc("2027-01-04T02:10")).unwrap();
        runs.into_iter().map(|run| run.id).collect::<Vec<_>>()
    };
    assert_eq!(ids("02:00", 10), ["2027-01-04"]);
    assert_eq!(ids("02:00", 11), ["2027-01-04", "2027-01-03"]);
    assert_eq!(ids("* * * * *", 600).len(), MAX_RECENT_RUNS + 1);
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
    ("*:0/15", ALL_HOURS, &[0, 15, 30, 45], |_| true),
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
    let zone = zone::named(zone_name).unwrap();
    let changes = zone.following(utc("2027-01-01T00:00")).take(2);
    let changes: Vec<_> = changes.map(|change| change.timestamp()).collect();
    let cases = FIXED.map(|case| (case, true)).into_iter();
    for (case, is_fixed) in cases.chain(INTERVALS.map(|case| (case, false))) {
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
        let evidence = Evidence::new(Attempts { recent, ..Attempts::default() }, None, "a", now);
        let rows = evidence.timeline(Some(&[]), Duration::ZERO).rows;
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
