//! Tests the conclusions that are drawn from a job's attempts, holders and completion records.

use quorlock::seam::cli::history::Ending;
use quorlock::{Error, InMemory, Redlock};

use super::*;

const GRACE: Duration = Duration::from_mins(5);
const OK: Option<Ending> = Some(Ending::Succeeded(Some(0)));
const FAILED: Option<Ending> = Some(Ending::Failed(Some(3)));

fn utc(time: &str) -> Timestamp {
    format!("2027-{time}Z").parse().unwrap()
}

/// Returns the attempt of a host that starts at `at`.
pub(super) fn attempt(
    text: &str,
    zone: &str,
    run: &Run,
    at: Timestamp,
    end: Option<Ending>,
) -> Attempt {
    let (due, next) = (run.at.as_second(), run.next.as_second());
    Attempt {
        started: at.as_duration().unsigned_abs(),
        client: at.to_string(),
        label: Some("web-1".to_owned()),
        pid: 1,
        run: Some(run.id.clone()),
        slot: 1,
        has_long_hold: false,
        plan: Some(Plan { schedule: text.to_owned(), zone: zone.to_owned(), due, next }),
        end: end.map(|ending| (ending, Duration::from_secs(1))),
    }
}

fn start(text: &str, at: &str, end: Option<Ending>) -> Attempt {
    let plan = Plan { schedule: text.to_owned(), zone: "UTC".to_owned(), due: 0, next: 0 };
    attempt(text, "UTC", &Schedule::of_plan(&plan).unwrap().latest(utc(at)).unwrap(), utc(at), end)
}

fn evidence(recent: &[Attempt], holders: Option<&Holders>, now: &str) -> Evidence {
    let attempts = Attempts { recent: recent.to_vec(), ..Attempts::default() };
    Evidence::new(attempts, holders, "a", utc(now), GRACE)
}

/// Returns each row's run ID without the year, and its outcome, followed by any `overdue`.
fn describe(timeline: &Timeline) -> String {
    let row = |row: &Row| format!("{} {}", &row.run.as_ref().unwrap()[5..], row.state.name());
    let overdue = (timeline.is_overdue == Some(true)).then(|| "overdue".to_owned());
    timeline.rows.iter().map(row).chain(overdue).collect::<Vec<_>>().join(", ")
}

fn conclude(recent: &[Attempt], now: &str) -> String {
    describe(&evidence(recent, None, now).timeline(Some(&[])))
}

/// Returns a completion record that `by` wrote at `at`.
async fn record(run: &str, by: &str, at: &str) -> Success {
    let redlock = Redlock::in_memory();
    redlock
        .lock("a")
        .run_job(run, async { Ok::<_, Error>(()) })
        .await
        .unwrap()
        .into_result()
        .unwrap();
    let mut record = redlock.successes("a", [run]).await.unwrap().remove(0);
    (record.by, record.at) =
        (Some(by.to_owned()), Some(std::time::UNIX_EPOCH + utc(at).as_duration().unsigned_abs()));
    record
}

#[test]
fn a_run_is_reported_once_its_grace_period_is_over() {
    let recent = [start("02:00", "01-01T02:00", OK)];
    assert_eq!(conclude(&recent, "01-02T02:04:59"), "01-01 succeeded");
    assert_eq!(conclude(&recent, "01-02T02:05"), "01-01 succeeded, 01-02 missed, overdue");
    // The day before the job's first run does not count.
    let recent = [start("02:00", "01-01T02:00", FAILED)];
    assert_eq!(conclude(&recent, "01-01T02:01"), "01-01 failed");
    assert_eq!(conclude(&recent, "01-01T02:05"), "01-01 failed, overdue");
}

#[test]
fn a_changed_schedule_reports_only_the_runs_that_both_schedules_have() {
    let changed = |from, to| [start(from, "01-01T03:00", OK), start(to, "01-03T14:00", OK)];
    let found = conclude(&changed("02:00", "14:00"), "01-03T15:00");
    assert_eq!(found, "01-01 succeeded, 01-02 missed, 01-03 succeeded");
    for (from, to) in [("02:00", "@hourly"), ("@hourly", "Sun 14:00"), ("Fri 02:00", "14:00")] {
        let found = conclude(&changed(from, to), "01-03T14:30");
        assert!(!found.contains("missed") && !found.contains("overdue"), "{from}, {to}: {found}");
    }
}

#[test]
fn a_month_of_missed_minutes_takes_a_bounded_number_of_lookups() {
    let evidence = evidence(&[start("* * * * *", "01-01T00:00", OK)], None, "02-01T00:00:30");
    assert_eq!(
        evidence.runs_in_doubt().len(),
        MAX_MISSED + 5,
        "five runs are in their grace period"
    );
    let summary = evidence.timeline(Some(&[])).summary().unwrap();
    assert_eq!(summary.latest.run.as_deref(), Some("2027-01-31T23:55:00Z"));
    assert_eq!((summary.repeats, summary.may_repeat_more), (MAX_MISSED, true));
    assert_eq!(summary.is_overdue, Some(true));
}

#[test]
fn a_success_from_a_clock_that_was_ahead_hides_no_missed_run() {
    let recent = [start("02:00", "01-01T02:00", OK), start("02:00", "06-01T02:00", OK)];
    assert!(conclude(&recent, "01-02T03:00").contains("01-02 missed"));
    assert!(conclude(&recent, "01-02T03:00").ends_with("overdue"));
}

#[tokio::test]
async fn an_unfinished_attempt_is_judged_by_its_lock() {
    let redlock = InMemory::new().redlock();
    let _guard = redlock.lock("a").await.unwrap();
    let mut holders = redlock.holders("a").await.unwrap();
    let own = |at| Attempt { client: redlock.id(), ..start("02:00", at, None) };
    let recent = [start("02:00", "01-01T02:00", None), own("01-01T02:01"), own("01-01T02:02")];
    let found = |holders: &Holders, now| {
        describe(&evidence(&recent, Some(holders), now).timeline(Some(&[])))
    };
    assert_eq!(found(&holders, "01-01T09:00"), "01-01 died, 01-01 died, 01-01 running, overdue");
    assert!(found(&holders, "01-02T09:00").ends_with("01-01 running, 01-02 overlapped, overdue"));
    (holders.total, holders.needed, holders.answered) = (3, 2, 2);
    assert_eq!(found(&holders, "01-01T02:03"), "01-01 died, 01-01 died, 01-01 unknown");
    holders.answered = 3;
    assert_eq!(found(&holders, "01-01T02:03"), "01-01 died, 01-01 died, 01-01 died");
}

#[tokio::test]
async fn a_completion_record_overrides_what_the_history_lacks() {
    let holders = Redlock::in_memory().holders("a").await.unwrap();
    let died = [start("02:00", "01-01T02:00", None)];
    for (run, by, at, expected) in [
        ("2027-01-01", "web-1", "01-01T02:01", "01-01 succeeded, 01-02 missed, overdue"),
        ("2027-01-01", "old", "01-01T02:01", "01-01 died, 01-01 succeeded, 01-02 missed, overdue"),
        (
            "2027-01-01",
            "web-1",
            "01-01T01:00",
            "01-01 succeeded, 01-01 died, 01-02 missed, overdue",
        ),
        ("2027-01-02", "old", "01-02T02:01", "01-01 died, 01-02 succeeded"),
    ] {
        let evidence = evidence(&died, Some(&holders), "01-02T03:00");
        assert!(evidence.runs_in_doubt().contains(run));
        let timeline = evidence.timeline(Some(&[record(run, by, at).await]));
        assert_eq!(describe(&timeline), expected);
    }
    let unknown = evidence(&died, Some(&holders), "01-02T03:00").timeline(None);
    assert_eq!((&*describe(&unknown), unknown.is_overdue), ("01-01 unknown, 01-02 unknown", None));
}

#[test]
fn the_grace_period_applies_to_every_run() {
    let recent = [start("* * * * *", "01-01T10:07", OK)];
    assert_eq!(conclude(&recent, "01-01T10:12:59"), "01-01T10:07:00Z succeeded");
    assert!(conclude(&recent, "01-01T10:13").ends_with("10:08:00Z missed, overdue"));
}

#[test]
fn a_slow_job_is_judged_by_its_attempts_and_not_by_the_runs_that_they_overlap() {
    for (ending, outcome) in [(OK, "succeeded"), (FAILED, "failed")] {
        let mut slow = start("*/10 * * * *", "01-01T10:00", ending);
        slow.end = ending.map(|ending| (ending, Duration::from_mins(25)));
        let timeline = |now| evidence(std::slice::from_ref(&slow), None, now).timeline(Some(&[]));
        let summary = timeline("01-01T10:26").summary().unwrap();
        assert_eq!((summary.last_ended.unwrap().state.name(), summary.missed), (outcome, 0));
        let later = timeline("01-01T10:35");
        let states: Vec<_> = later.rows.iter().map(|row| row.state.name()).collect();
        assert_eq!(states, [outcome, "overlapped", "overlapped", "missed"]);
    }
}

#[test]
fn a_schedule_is_forgotten_when_its_history_would_have_expired() {
    let plain = Attempt { plan: None, ..start("02:00", "02-05T02:00", OK) };
    let recent = [start("02:00", "01-01T02:00", OK), Attempt { run: None, ..plain }];
    let summary = |now| evidence(&recent, None, now).timeline(Some(&[])).summary().unwrap();
    assert!(summary("02-06T02:00").needs_attention());
    let summary = summary("02-06T02:00:01");
    assert!(!summary.needs_attention() && summary.plan.is_none() && summary.next_run.is_none());
}

#[tokio::test]
async fn two_runs_with_the_same_date_in_different_zones_are_told_apart() {
    let plan =
        Plan { schedule: "02:00".to_owned(), zone: "Asia/Tokyo".to_owned(), due: 0, next: 0 };
    let run = Schedule::of_plan(&plan).unwrap().latest(utc("02-01T17:00")).unwrap();
    let recent =
        [attempt("02:00", "Asia/Tokyo", &run, run.at, OK), start("17:00", "02-02T17:00", FAILED)];
    let mut record = record(&run.id, "web-1", "02-01T17:00:01").await;
    record.notes = run.record(run.at).1.into_iter().map(|(name, it)| (name.into(), it)).collect();
    let timeline = evidence(&recent, None, "02-02T18:00").timeline(Some(&[record]));
    assert_eq!(describe(&timeline), "02-02 succeeded, 02-02 failed, overdue");
}
