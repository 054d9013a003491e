//! Follows the recipes in `docs/cron-jobs.md` that can skip a run, just before a run is due and
//! while one is running.
//!
//! The tests set the time of day by changing the time zone.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use quorlock_testkit::{manual_page, sampled};
use rustix::process::Signal;
use tempfile::{TempDir, tempdir};

use super::history::json_lines;
use crate::support::{Nodes, Started, until};

const NIGHTLY: &str = "--schedule '0 2 * * *' nightly";
/// The job logs its run ID, and keeps running while the file `busy` exists.
const JOB: &str = "echo $QUORLOCK_ONCE >>runs; while [ -e busy ]; do sleep 0.05; done";

/// Returns the `quorlock` commands in the code spans and listings between `start` and `end`.
fn commands(start: &str, end: &str) -> Vec<&'static str> {
    let (_, rest) = manual_page("cron-jobs.md").split_once(start).unwrap();
    let (passage, _) = rest.split_once(end).unwrap();
    let code = passage.split('`').skip(1).step_by(2).flat_map(str::lines);
    code.filter(|line| line.contains("quorlock ")).collect()
}

/// The hosts of a job, with their own node and a time of day that the test chooses.
struct Hosts {
    nodes: Nodes,
    directory: TempDir,
    today: Date,
    zone: String,
}

impl Hosts {
    fn at(hour: i8, minute: i8) -> Self {
        let directory = tempdir().unwrap();
        fs::write(directory.path().join("job"), JOB).unwrap();
        let today = Timestamp::now().to_zoned_datetime(TimeZone::UTC).date();
        let mut hosts = Self { nodes: Nodes::with(1, ""), directory, today, zone: String::new() };
        hosts.set_time(hour, minute);
        hosts
    }

    /// Returns hosts on which a start would sleep until today's run, and yesterday's run of the job.
    /// That run has succeeded unless it `is_running`.
    fn just_before_a_run(is_running: bool) -> (Self, Started) {
        println!("is_running: {is_running}");
        let hosts = Self::at(1, 56);
        let mut previous = hosts.start_latest_run();
        if !is_running {
            hosts.finish(&mut previous);
        }
        (hosts, previous)
    }

    fn set_time(&mut self, hour: i8, minute: i8) {
        let utc = Timestamp::now().to_zoned_datetime(TimeZone::UTC).datetime();
        let west = utc.duration_since(self.today.at(hour, minute, 1, 0)).as_secs();
        let sign = if west < 0 { "-" } else { "" };
        let west = west.abs();
        self.zone = format!("XXX{sign}{}:{:02}:{:02}", west / 3_600, west / 60 % 60, west % 60);
    }

    fn yesterday(&self) -> Date {
        self.today.yesterday().unwrap()
    }

    fn start(&self, script: &str) -> Started {
        let mut shell = self.nodes.shell(&format!("exec 2>>messages; {script}"));
        Started::new(shell.env("TZ", &self.zone).current_dir(&self.directory))
    }

    fn start_job(&self, arguments: &str) -> Started {
        self.start(&format!("exec quorlock run {arguments} -- sh job"))
    }

    /// Starts the most recent run, which continues until [`Self::finish`].
    fn start_latest_run(&self) -> Started {
        fs::write(self.directory.path().join("busy"), "").unwrap();
        let run = self.start_job(&format!("--force {NIGHTLY}"));
        until("the job is running", || self.runs().pop());
        until("the attempt is in the history", || self.listed_jobs().pop());
        run
    }

    #[track_caller]
    fn finish(&self, run: &mut Started) {
        self.run("rm -f busy");
        self.expect_status(run, 0);
    }

    #[track_caller]
    fn run(&self, script: &str) {
        self.expect_status(&mut self.start(script), 0);
    }

    /// Starts the job on two hosts, and waits for both.
    #[track_caller]
    fn run_job(&self, arguments: &str) {
        for mut host in [self.start_job(arguments), self.start_job(arguments)] {
            self.expect_status(&mut host, 0);
        }
    }

    #[track_caller]
    fn expect_status(&self, process: &mut Started, status: i32) {
        assert_eq!(process.wait().code(), Some(status), "{}", self.read("messages"));
    }

    /// Returns the run ID of every attempt so far.
    fn runs(&self) -> Vec<Date> {
        self.read("runs").lines().map(|line| line.parse().unwrap()).collect()
    }

    fn listed_jobs(&self) -> Vec<String> {
        let jobs = json_lines(&self.nodes, "jobs --json");
        jobs.iter().map(|job| job["name"].as_str().unwrap().to_owned()).collect()
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.directory.path().join(file)).unwrap_or_default()
    }
}

/// Gives a process that was just started the time to find the lock held.
fn let_it_queue() {
    sleep(Duration::from_millis(200));
}

#[test]
fn a_renamed_job_neither_repeats_its_latest_run_nor_skips_the_next_one() {
    let steps = commands("### How do I rename a job or a lock?", "\n#");
    let [show, mark, forget, ..] = steps[..] else { panic!("{steps:?}") };
    for is_running in [false, true] {
        let (mut hosts, mut previous) = Hosts::just_before_a_run(is_running);
        let history = hosts.start(&show.replace("OLD", "nightly"));
        let _header = history.line();
        let latest = history.line();
        let run_id = latest.split(' ').next().unwrap();
        hosts.run(&mark.replace("RUN_ID", run_id));
        hosts.finish(&mut previous);
        hosts.run(&forget.replace("OLD", "nightly"));

        let renamed = NIGHTLY.replace("nightly", "NEW");
        // At this time, a start still counts as yesterday's run.
        hosts.set_time(1, 50);
        hosts.run_job(&renamed);
        hosts.set_time(2, 0);
        hosts.run_job(&renamed);
        assert_eq!(hosts.runs(), [hosts.yesterday(), hosts.today]);
        assert_eq!(hosts.listed_jobs(), ["NEW"]);
    }
}

#[test]
fn pausing_a_job_skips_only_the_marked_runs() {
    let listing = commands("### How do I pause a job for a week?", "\n#")[0];
    for (is_running, skips_today) in
        sampled(3, [(false, true), (false, false), (true, true), (true, false)])
    {
        let (mut hosts, mut previous) = Hosts::just_before_a_run(is_running);
        let day = if skips_today { hosts.today } else { hosts.today.tomorrow().unwrap() };
        let pause = listing
            .replace("01 02 03 04 05 06 07", &day.strftime("%d").to_string())
            .replace("2027-02", &day.strftime("%Y-%m").to_string());
        let mut pausing = hosts.start(&pause);
        if is_running {
            let_it_queue();
            assert_eq!(pausing.ended(), None);
        }
        hosts.finish(&mut previous);
        hosts.expect_status(&mut pausing, 0);

        hosts.set_time(2, 0);
        hosts.run_job(NIGHTLY);
        hosts.run(&format!("quorlock status {NIGHTLY}"));
        if skips_today {
            assert_eq!(hosts.runs(), [hosts.yesterday()]);
            hosts.finish(&mut hosts.start_job(&format!("--force {NIGHTLY}")));
        }
        assert_eq!(hosts.runs(), [hosts.yesterday(), hosts.today]);
    }
}

#[test]
fn a_retired_job_stays_forgotten_only_if_it_has_finished() {
    let forget = commands("| Retire a job |", "\n")[0];
    for is_running in [false, true] {
        let (hosts, mut previous) = Hosts::just_before_a_run(is_running);
        if is_running {
            hosts.run(forget);
            hosts.finish(&mut previous);
            assert_eq!(hosts.listed_jobs(), ["nightly"]);
        }
        hosts.run(forget);
        assert!(hosts.listed_jobs().is_empty());
        // The completion record remains, so a host that was overlooked does not repeat the run.
        hosts.run(&format!("quorlock status --once {} nightly", hosts.yesterday()));
    }
}

#[test]
fn a_stopped_job_is_retried_unless_its_run_is_marked_as_done() {
    let mark = commands("| Mark a run as done |", "\n")[0];
    let crontab_line = commands("### Retry for several hours", "\n#")[0];
    let (_, retry) = crontab_line.split_once("quorlock run ").unwrap();
    let (retry, _program) = retry.split_once(" -- ").unwrap();
    for (is_marked, attempts) in [(false, 2), (true, 1)] {
        let hosts = Hosts::at(2, 10);
        let mut running = hosts.start_latest_run();
        running.process().signal(Signal::TERM);
        assert!(!running.wait().success());
        if is_marked {
            hosts.run(&mark.replace("2026-12-23", &hosts.today.to_string()));
        }
        hosts.finish(&mut hosts.start_job(retry));
        assert_eq!(hosts.runs(), vec![hosts.today; attempts]);
    }
}

#[test]
fn a_daily_job_that_is_moved_just_before_it_is_due_runs_once_that_day() {
    // The scheduler starts the job at the later hour. The earlier one needs a start by hand.
    for (is_running, hour) in sampled(3, [(false, 1), (false, 3), (true, 1), (true, 3)]) {
        let (mut hosts, mut previous) = Hosts::just_before_a_run(is_running);
        if hour == 3 {
            hosts.set_time(3, 0);
        }
        let moved = format!("--schedule '0 {hour} * * *' nightly");
        let mut next = hosts.start_job(&moved);
        if is_running {
            let_it_queue();
            assert_eq!(hosts.runs(), [hosts.yesterday()], "{moved}");
        }
        hosts.finish(&mut previous);
        hosts.expect_status(&mut next, 0);
        hosts.run_job(&moved);
        assert_eq!(hosts.runs(), [hosts.yesterday(), hosts.today], "{moved}");
    }
}

#[test]
fn a_daily_job_that_is_moved_to_a_later_hour_refuses_a_second_run_that_day() {
    let hosts = Hosts::at(3, 0);
    let moved = "--schedule '0 3 * * *' nightly";
    let mut running = hosts.start_latest_run();
    let mut waiting = hosts.start_job(moved);
    let_it_queue();
    hosts.finish(&mut running);
    hosts.expect_status(&mut waiting, 125);
    hosts.expect_status(&mut hosts.start_job(moved), 125);
    assert_eq!(hosts.runs(), [hosts.today]);
}
