//! Which run a start with `--schedule` belongs to, and what happens when that is in doubt.

use std::process::Command;

use jiff::{SignedDuration, Timestamp};
use quorlock_testkit::skip;
use rustix::process::Signal;

use crate::support::{Nodes, Started, text, until, zone_with};

/// Returns the time `seconds` from now, in whole seconds.
fn from_now(seconds: i64) -> Timestamp {
    Timestamp::from_second(Timestamp::now().as_second() + seconds).unwrap()
}

fn finish(command: &mut Command) -> (i32, String) {
    let output = command.output().unwrap();
    (output.status.code().unwrap(), text(&output))
}

#[test]
fn a_job_with_several_runs_a_day_is_identified_by_the_instant() {
    let (nodes, at) = (Nodes::shared(), from_now(-60));
    let run = |schedule, hour, at| {
        let script = "echo $QUORLOCK_ONCE $QUORLOCK_SCHEDULED_AT";
        let mut run = nodes.run(["--schedule", schedule, "twice", "--", "sh", "-c", script]);
        finish(run.env("TZ", zone_with(hour, at)))
    };
    let morning = at - SignedDuration::from_hours(1);
    assert_eq!(run("0 2,14 * * *", 2, morning), (0, format!("{morning} {morning}\n")));
    // The test moves the time of day by changing the zone. Another spelling of the schedule keeps
    // quorlock from warning about that.
    assert_eq!(run("*-*-* 02,14:00:00", 14, at), (0, format!("{at} {at}\n")));
    assert_eq!(run("0 2,14 * * *", 14, at), (0, String::new()));
}

#[test]
fn an_early_start_sleeps_until_the_run_is_due() {
    let (nodes, at) = (Nodes::shared(), from_now(3));
    let mut run = nodes.script("--no-wait --schedule 02:00 early", "date +%s");
    let (code, printed) = finish(run.env("TZ", zone_with(2, at)));
    assert!(code == 0 && printed.trim().parse::<i64>().unwrap() >= at.as_second(), "{printed}");
}

#[test]
fn an_early_start_holds_no_lock_and_can_be_interrupted() {
    let nodes = Nodes::shared();
    let mut run = nodes.script("--schedule 02:00 asleep", "echo ran");
    let mut asleep = Started::new(run.env("TZ", zone_with(2, from_now(290))));
    asleep.process().child();
    assert_eq!(finish(&mut nodes.run(["--wait", "20s", "asleep", "--", "true"])).0, 0);
    asleep.process().signal(Signal::TERM);
    assert!(!asleep.wait().success());
    assert_eq!(asleep.line(), "");
}

#[test]
fn verbose_explains_the_wait_of_an_early_start() {
    let script = "exec quorlock run --verbose --schedule 02:00 explained -- true 2>&1";
    let run = Started::new(Nodes::shared().shell(script).env("TZ", zone_with(2, from_now(290))));
    let line = run.line();
    assert!(line.contains("waiting: the next run is due"), "{line}");
}

#[test]
fn a_success_at_another_time_on_the_same_date_is_reported() {
    let (nodes, zone) = (Nodes::shared(), zone_with(15, from_now(0)));
    let quorlock = |line: &str| finish(nodes.quorlock(line.split(' ')).env("TZ", &zone));
    let (code, date) = quorlock("run --schedule 02:00 two -- printenv QUORLOCK_ONCE");
    assert_eq!(code, 0);
    for (line, expected) in
        [("run --schedule 14:00 two -- printenv", 125), ("status --schedule 14:00 two", 1)]
    {
        let (code, printed) = quorlock(line);
        assert!(code == expected && printed.contains("\"0 2,14 * * *\""), "{printed}");
    }
    assert_eq!(quorlock("status --schedule 02:00 two").0, 0);
    // A record without a time covers the whole day.
    assert_eq!(quorlock(&format!("run --once {} marked -- true", date.trim())).0, 0);
    assert_eq!(quorlock("run --schedule 14:00 marked -- false"), (0, String::new()));
}

#[test]
fn status_accepts_the_previous_run_only_within_the_grace_period() {
    let (nodes, at) = (Nodes::shared(), from_now(-600));
    let quorlock = |line: &str, zone| finish(nodes.quorlock(line.split(' ')).env("TZ", zone)).0;
    let previous = at - SignedDuration::from_hours(1);
    let zone = zone_with(3, at);
    assert_eq!(quorlock(&format!("run --once {previous} grace -- true"), &zone), 0);
    for (grace, code) in [("", 1), ("--grace 5m ", 1), ("--grace 30m ", 0)] {
        assert_eq!(quorlock(&format!("status --schedule 2,3:00 {grace}grace"), &zone), code);
    }
}

#[test]
fn the_time_zone_comes_from_the_option_the_expression_or_cron_tz() {
    let nodes = Nodes::shared();
    // Runs once a year, so the scheduled instant shows the zone's offset.
    let run = |name, prefix: &str, options: &[&str]| {
        // Use a date in another month, so that the start is never early.
        let schedule = from_now(-40 * 86_400).strftime("0 12 1 %m *").to_string();
        let schedule = format!("{prefix}{schedule}");
        let mut run = nodes.run(["--schedule", &schedule, name]);
        run.args(options).args(["--", "printenv", "QUORLOCK_SCHEDULED_AT"]);
        finish(run.env("TZ", "UTC").env("CRON_TZ", "Etc/GMT-1"))
    };
    let printed = run("zone-1", "", &[]).1;
    assert!(printed.contains("T11:00:00Z\n") && printed.contains("ignore CRON_TZ"), "{printed}");
    assert!(run("zone-2", "CRON_TZ=Etc/GMT-2 ", &[]).1.ends_with("T10:00:00Z\n"));
    let printed = run("zone-3", "CRON_TZ=Etc/GMT-2 ", &["--timezone", "Etc/GMT-3"]).1;
    assert!(printed.ends_with("T09:00:00Z\n"), "{printed}");
    let (code, printed) = run("zone-4", "", &["--timezone", "Mars/Olympus"]);
    assert!(code == 125 && printed.contains("unknown time zone"), "{printed}");
}

#[test]
fn a_clock_that_most_nodes_contradict_chooses_no_run() {
    let (nodes, zone) = (Nodes::with(5, ""), zone_with(3, from_now(0)));
    if !nodes.are_embedded() {
        skip("this test sets the clocks of embedded nodes");
        return;
    }
    let quorlock = |line: &str| finish(nodes.quorlock(line.split(' ')).env("TZ", &zone));
    nodes.advance_clocks(0..2);
    assert_eq!(quorlock("run --schedule 02:00 a -- echo ran"), (0, "ran\n".to_owned()));
    nodes.advance_clocks(2..3);
    for line in ["run --schedule 02:00 b -- echo ran", "status --schedule 02:00 a"] {
        let (code, printed) = quorlock(line);
        assert!(code == 125 && printed.contains("this host's clock shows"), "{printed}");
    }
    let unchecked = quorlock("run --schedule 02:00 --no-clock-check b -- echo ran");
    assert_eq!(unchecked, (0, "ran\n".to_owned()));
}

#[test]
fn the_clock_is_checked_again_under_the_lock() {
    let nodes = Nodes::with(1, "");
    if !nodes.are_embedded() {
        skip("this test sets the clocks of embedded nodes");
        return;
    }
    nodes.query(&["SET", "a", "somebody", "EX", "3600"]);
    let time = from_now(-60).strftime("%H:%M");
    let script = format!("exec \"$QUORLOCK\" run --schedule '{time} UTC' a -- echo ran 2>&1");
    let run = Started::new(&mut nodes.shell(&script));
    let is_queued = || nodes.query(&["KEYS", "quorlock:queue:*"]) != [redis::Value::Array(vec![])];
    until("the job waits for the lock", || is_queued().then_some(()));
    nodes.advance_clocks(0..1);
    nodes.query(&["DEL", "a"]);
    let printed = run.line();
    assert!(printed.contains("this host's clock shows"), "{printed}");
}

#[test]
fn a_job_is_identified_by_its_script_behind_a_wrapper() {
    let nodes = Nodes::shared();
    let run = |command: &str| {
        finish(
            &mut nodes.run(["--once", "1", "wrapped", "--"].into_iter().chain(command.split(' '))),
        )
    };
    assert_eq!(run("env pwd").0, 0);
    assert_eq!(run("nice -n 5 pwd"), (0, String::new()));
    let (code, printed) = run("env id");
    assert!(code == 125 && printed.contains("`pwd`") && printed.contains("renamed"), "{printed}");
}

#[test]
fn hosts_in_different_zones_share_a_run_that_is_due_at_the_same_instant() {
    let (nodes, at) = (Nodes::shared(), from_now(-60));
    let run = |time, hour| {
        let mut run = nodes.run(["--schedule", time, "zones", "--", "echo", "ran"]);
        finish(run.env("TZ", zone_with(hour, at)))
    };
    // `zone_with` wraps around at the current UTC hour, which would give the zones different dates.
    let hour = if at.as_second() % 86_400 / 3_600 == 2 { 5 } else { 2 };
    let times = [hour, hour + 1].map(|hour| format!("{hour:02}:00"));
    assert_eq!(run(&times[0], hour), (0, "ran\n".to_owned()));
    assert_eq!(run(&times[1], hour + 1), (0, String::new()));
}

#[test]
fn status_finds_a_success_in_a_zone_whose_date_is_ahead() {
    let nodes = Nodes::shared();
    let schedule = from_now(14 * 3_600 - 60).strftime("%H:%M Etc/GMT-14").to_string();
    let run = ["--schedule", &schedule, "ahead", "--", "printenv", "QUORLOCK_ONCE"];
    let (_, date) = finish(&mut nodes.run(run));
    let (_, printed) = finish(nodes.quorlock(["status", "ahead"]).env("TZ", "XXX12"));
    assert!(date.starts_with("20") && printed.contains(date.trim()), "{date} {printed}");
}

#[test]
fn generated_scripts_are_the_same_job() {
    let nodes = Nodes::shared();
    for _ in 0..2 {
        let script = tempfile::NamedTempFile::new().unwrap();
        let run = ["--once", "v1", "generated", "--", "sh", script.path().to_str().unwrap()];
        assert_eq!(finish(&mut nodes.run(run)), (0, String::new()));
    }
}

#[test]
fn cron_tz_accepts_the_spellings_of_the_c_library() {
    for zone in ["UTC0", ":UTC"] {
        let mut status = Nodes::shared().quorlock(["status", "--schedule", "02:00", "spelling"]);
        assert_eq!(finish(status.env("CRON_TZ", zone).env("TZ", "UTC0")).0, 1, "{zone}");
    }
}

#[test]
fn a_list_of_times_is_rejected_instead_of_being_read_as_minutes() {
    let mut run = Nodes::shared().run(["--schedule", "02:00,14:00", "list", "--", "true"]);
    assert_eq!(finish(&mut run).0, 125);
}
