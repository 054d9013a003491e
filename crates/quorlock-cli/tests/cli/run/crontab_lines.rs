//! Runs each form of crontab line in `docs/cron-jobs.md` on three hosts that share a directory.
//!
//! The work fails on the first host, succeeds on the second, and must be skipped on the third.

use std::fs;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};
use quorlock_testkit::manual_page;
use tempfile::{TempDir, tempdir};

use super::history::{json_lines, outcomes};
use crate::environment::isolated;
use crate::support::{Nodes, is_supported, text};

/// Writes the stand-ins for the lines' programs. A shell does this, because a file that this process
/// has written can be busy while another test forks.
const INSTALL_PROGRAMS: &str = r#"
    program() { printf '#!/bin/sh\n%s\n' "$2" >"$1" && chmod +x "$1"; }
    program dump 'echo "data from $QUORLOCK_LABEL"; [ $QUORLOCK_LABEL != first ]'
    program backup 'exec dump'
    program gzip 'exec cat'
    program logger 'cat >>reports'
    program mail 'echo "mail: $(cat)" >>reports'
    program alert 'echo "alert from $QUORLOCK_LABEL" >>reports'
    program ping-monitor 'echo "status $1" >>reports'
    program cronic '"$@" >cronic.out 2>errors && [ ! -s errors ] || cat errors cronic.out'
    program stop 'echo stopped >>service'
    program start 'echo started >>service'
    program is-primary '[ $QUORLOCK_LABEL != standby ]'
    program is-workday '[ "${1:-$(date -u +%Y-%m-%d)}" = "$(cat workday)" ]'
    program psql 'echo "$2"; exec dump'
    program long-report 'dd if=/dev/zero bs=1024 count=2048 2>/dev/null | tr "\0" "\n" && exec dump'
"#;

/// The output of the attempt that fails.
const FIRST: &str = "data from first\n";
/// The output of the attempt that succeeds.
const SECOND: &str = "data from second\n";

fn section() -> &'static str {
    let heading = "### Which parts of a line do I wrap?";
    let (_, rest) = manual_page("cron-jobs.md").split_once(heading).unwrap();
    rest.split("\n#").next().unwrap()
}

/// Returns the line of the manual's listing that contains `word`.
fn listed_line(word: &str) -> &'static str {
    let listing = section().split("```").nth(1).unwrap();
    listing.lines().find(|line| line.contains(word)).unwrap()
}

/// Returns the manual's inline code that contains `word`.
fn inline_code(word: &str) -> &'static str {
    let mut spans = section().split('`').skip(1).step_by(2);
    spans.find(|span| span.contains(word)).unwrap()
}

/// Returns a line that wraps the manual's inline command that contains `word`.
fn inline_line(word: &str) -> String {
    format!("quorlock run ... -- {}", inline_code(word))
}

/// Returns the last day of a recent month, which is never today.
fn past_month_end() -> Date {
    let today = Timestamp::now().to_zoned_datetime(TimeZone::UTC).date();
    today.first_of_month() - 1.day()
}

struct Hosts {
    nodes: Nodes,
    directory: TempDir,
    line: String,
}

impl Hosts {
    fn new(line: &str) -> Self {
        // This run is already due, so no start sleeps.
        Self::with_schedule(line, &Timestamp::now().strftime("0 %H * * *").to_string())
    }

    /// Returns hosts that start the run of `date` after that day has ended.
    fn late_for(line: &str, date: Date) -> Self {
        Self::with_schedule(line, &format!("59 23 {} {} *", date.day(), date.month()))
    }

    fn with_schedule(line: &str, schedule: &str) -> Self {
        println!("{schedule} {line}");
        let directory = tempdir().unwrap();
        let mut install = isolated("sh");
        install.args(["-ec", INSTALL_PROGRAMS]).current_dir(&directory);
        assert!(install.status().unwrap().success());
        assert!(!line.replace(r"\%", "").contains('%'), "cron would end the command at `%`");
        let job = format!("--timezone UTC --schedule '{schedule}' job");
        let line = line.replace("...", &job).replace(r"\%", "%");
        Self { nodes: Nodes::with(1, ""), directory, line }
    }

    /// Runs the line on `host`, and returns what cron would email.
    fn run(&self, host: &str) -> String {
        let mut shell = self.nodes.shell(&format!("PATH=$PWD:$PATH; {}", self.line));
        shell.env("QUORLOCK_LABEL", host).current_dir(&self.directory);
        text(&shell.output().unwrap())
    }

    /// Runs the line on each host, checks what quorlock has recorded, and returns cron's emails.
    fn fail_retry_and_skip(&self) -> [String; 3] {
        let first = self.run("first");
        self.expect_latest_attempt("failed", "first");
        let second = self.run("second");
        let third = self.run("third");
        self.expect_latest_attempt("succeeded", "second");
        assert_eq!(outcomes(&self.nodes, "job"), ["succeeded", "failed"]);
        [first, second, third]
    }

    #[track_caller]
    fn expect_latest_attempt(&self, outcome: &str, host: &str) {
        let jobs = json_lines(&self.nodes, "jobs --json");
        assert_eq!(jobs[0]["latest"]["outcome"], outcome);
        assert_eq!(jobs[0]["latest"]["host"], host);
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.directory.path().join(file)).unwrap()
    }

    fn write(&self, file: &str, contents: &str) {
        fs::write(self.directory.path().join(file), contents).unwrap();
    }
}

/// Checks that only a successful attempt of the manual's line for `file` replaces that file.
fn check_backup_to(file: &str) {
    let hosts = Hosts::new(listed_line(file));
    assert_eq!(hosts.fail_retry_and_skip(), ["", "", ""]);
    assert_eq!(hosts.read(file), SECOND);

    let hosts = Hosts::new(listed_line(file));
    hosts.write(file, "yesterday's data");
    hosts.run("first");
    assert_eq!(hosts.read(file), "yesterday's data");
}

#[test]
fn a_redirection_keeps_the_last_good_backup() {
    check_backup_to("dump.sql");
}

#[test]
fn a_pipe_keeps_the_last_good_backup() {
    if is_supported("bash -c true") {
        check_backup_to("dump.gz");
    }
}

#[test]
fn only_the_hosts_that_do_the_work_mail_its_output() {
    if is_supported("bash -c true") {
        let hosts = Hosts::new(&inline_line("pipefail -c '...'").replace("'...'", "'dump | mail'"));
        assert_eq!(hosts.fail_retry_and_skip(), ["", "", ""]);
        assert_eq!(hosts.read("reports"), format!("mail: {FIRST}mail: {SECOND}"));
    }
}

#[test]
fn a_filter_that_finds_nothing_neither_causes_nor_hides_a_failure() {
    if is_supported("bash -c true") {
        let hosts = Hosts::new(&inline_line("grep warning"));
        assert_eq!(hosts.fail_retry_and_skip(), ["", "", ""]);
    }
}

#[test]
fn a_filter_that_shortens_the_output_neither_causes_nor_hides_a_failure() {
    if is_supported("bash -c true") {
        // The report is too long for a pipe's buffer.
        let work = format!("'long-report | {} >top'", inline_code("sed "));
        let hosts = Hosts::new(&inline_line("pipefail -c '...'").replace("'...'", &work));
        assert_eq!(hosts.fail_retry_and_skip(), ["", "", ""]);
        assert_eq!(hosts.read("top").lines().count(), 20);
    }
}

#[test]
fn nested_quotes_keep_their_argument_and_the_rest_of_the_command() {
    let hosts = Hosts::new(&inline_line("psql"));
    assert_eq!(hosts.fail_retry_and_skip(), ["", "", ""]);
    assert_eq!(hosts.read("orders.txt"), format!("TABLE orders\n{SECOND}"));
}

#[test]
fn a_line_for_bash_keeps_its_meaning() {
    if is_supported("bash -c true") {
        let hosts = Hosts::new(&inline_line("bash -c").replace("'...'", "'A=b dump &>dump.sql'"));
        assert_eq!(hosts.fail_retry_and_skip(), ["", "", ""]);
        assert_eq!(hosts.read("dump.sql"), SECOND);
    }
}

#[test]
fn a_last_step_runs_after_a_failure_without_hiding_it() {
    let hosts = Hosts::new(&inline_line("stop;"));
    assert_eq!(hosts.fail_retry_and_skip(), [FIRST, SECOND, ""]);
    assert_eq!(hosts.read("service"), "stopped\nstarted\n".repeat(2));
}

#[test]
fn a_log_gets_both_attempts_and_only_the_failure_raises_an_alert() {
    let hosts = Hosts::new(listed_line("alert"));
    assert_eq!(hosts.fail_retry_and_skip(), ["", "", ""]);
    assert_eq!(hosts.read("backup.log"), [FIRST, SECOND].concat());
    assert_eq!(hosts.read("reports"), "alert from first\n");
}

#[test]
fn logger_gets_both_attempts() {
    let hosts = Hosts::new(listed_line("logger"));
    assert_eq!(hosts.fail_retry_and_skip(), ["", "", ""]);
    assert_eq!(hosts.read("reports"), [FIRST, SECOND].concat());
}

#[test]
fn a_monitor_gets_the_status_of_the_run_from_every_host() {
    let hosts = Hosts::new("quorlock run ... -- backup; ping-monitor $?");
    assert_eq!(hosts.fail_retry_and_skip(), [FIRST, SECOND, ""]);
    assert_eq!(hosts.read("reports"), "status 1\nstatus 0\nstatus 0\n");
}

#[test]
fn cronic_reports_only_the_failure() {
    let hosts = Hosts::new("cronic quorlock run ... -- backup");
    assert_eq!(hosts.fail_retry_and_skip(), [FIRST, "", ""]);
}

#[test]
fn a_standby_records_neither_a_success_nor_a_failure() {
    let hosts = Hosts::new(listed_line("is-primary"));
    assert_eq!(hosts.run("standby"), "");
    assert_eq!(hosts.fail_retry_and_skip(), [FIRST, SECOND, ""]);
}

/// Checks that late starts of `line` do the work for the run of `workday`, and complete the
/// previous day's run without it.
fn check_date_test(line: &str, workday: Date) {
    let hosts = Hosts::late_for(line, workday);
    hosts.write("workday", &workday.to_string());
    assert_eq!(hosts.fail_retry_and_skip(), [FIRST, SECOND, ""]);

    let hosts = Hosts::late_for(line, workday - 1.day());
    hosts.write("workday", &workday.to_string());
    assert_eq!(hosts.run("first"), "");
    hosts.expect_latest_attempt("succeeded", "first");
}

#[test]
fn a_start_after_midnight_tests_the_date_of_its_run() {
    check_date_test(&inline_line("is-workday"), past_month_end());
}

#[test]
fn gnu_date_finds_the_weekday_and_the_end_of_the_month_of_a_late_run() {
    if is_supported("date -u -d '2000-01-01 tomorrow'") {
        let date = past_month_end();
        let is_weekday = format!("[ $({}) = {} ]", inline_code("%w"), date.strftime("%w"));
        for condition in [&is_weekday, inline_code("tomorrow")] {
            let line = format!("quorlock run ... -- sh -c 'if {condition}; then backup; fi'");
            check_date_test(&line, date);
        }
    }
}
