//! Tests which run a time belongs to. The CLI's `year_tests.rs` compares whole years with cron.

use super::*;
use crate::schedule::zone::named_zone;

fn schedule(text: &str, zone: &str) -> Schedule {
    Schedule::new(&Expression::parse(text).unwrap(), named_zone(zone).unwrap())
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

#[test]
fn an_optional_run_can_be_started_but_is_not_expected() {
    // Berlin repeats the hour from 01:00 UTC on that date, and 2027-01-10 is a Sunday.
    for (text, optional, before, after) in [
        ("*:0/15", "2027-10-31T01:30", "2027-10-31T00:45", "2027-10-31T02:00"),
        ("hourly", "2027-10-31T01:00", "2027-10-31T00:00", "2027-10-31T02:00"),
        ("0 2 * * 1/2", "2027-01-10T01:00", "2027-01-08T01:00", "2027-01-11T01:00"),
        ("0 2 * * MON/2", "2027-01-10T01:00", "2027-01-08T01:00", "2027-01-11T01:00"),
    ] {
        let schedule = schedule(text, "Europe/Berlin");
        let Start::Due(started) = schedule.start(utc(optional)).unwrap() else { panic!("{text}") };
        assert_eq!((started.at, started.next), (utc(optional), utc(after)), "{text}");
        let expected = schedule.latest(utc(optional)).unwrap();
        assert_eq!((expected.at, expected.next), (utc(before), utc(after)), "{text}");
        assert!(schedule.has(&started), "{text}");
    }
    for (text, at) in [
        ("*/15 * * * *", "2027-10-31T01:30"),
        ("@hourly", "2027-10-31T01:00"),
        ("0 2 * * 1-7/2", "2027-01-10T01:00"),
        ("0 2 * * 0,1/2", "2027-01-10T01:00"),
        ("0 2 * * 7/2", "2027-01-10T01:00"),
        ("0 2 10 * 1/2", "2027-01-10T01:00"),
    ] {
        assert_eq!(schedule(text, "Europe/Berlin").latest(utc(at)).unwrap().at, utc(at), "{text}");
    }
}

#[test]
fn another_spelling_has_the_same_consecutive_runs() {
    let run = schedule("0 2 * * *", "Asia/Tokyo").latest(utc("2027-01-09T18:00")).unwrap();
    let has =
        |text| schedule(text, "UTC").has_consecutive_runs(run.at.as_second(), run.next.as_second());
    assert_eq!(
        ["17:00", "Sat 17:00", "0 5,17 * * *", "18:00"].map(has),
        [true, false, false, false]
    );
}

#[test]
fn the_history_stores_a_schedule_up_to_its_limit() {
    let schedule = schedule("02:00", "UTC");
    let run = schedule.latest(utc("2027-01-04T14:00")).unwrap();
    let plan = |bytes: usize| schedule.plan(&run, &"x".repeat(bytes - "02:00".len()));
    assert!(plan(MAX_PLAN_BYTES).is_ok());
    assert!(plan(MAX_PLAN_BYTES + 1).unwrap_err().contains("321 bytes"));
}
