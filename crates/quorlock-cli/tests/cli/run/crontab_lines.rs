//! Runs each form of crontab line in `docs/cron-jobs.md` on three hosts that share a directory.
//!
//! The work fails on the first host, succeeds on the second, and must be skipped on the third.

use std::fs;

use jiff::Timestamp;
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
    program cronic '"$@" >output 2>errors && [ ! -s errors ] || cat errors output'
    program stop 'echo stopped >>service'
    program start 'echo started >>service'
    program is-primary '[ $QUORLOCK_LABEL != standby ]'
    program is-workday '[ ! -e holiday ]'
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

/// Returns a line that wraps the manual's inline command that contains `word`.
fn inline_line(word: &str) -> String {
    let mut spans = section().split('`').skip(1).step_by(2);
    let command = spans.find(|span| span.contains(word)).unwrap();
    format!("quorlock run ... -- {command}")
}

struct Hosts {
    nodes: Nodes,
    directory: TempDir,
    line: String,
}

impl Hosts {
    fn new(line: &str) -> Self {
        println!("{line}");
        let directory = tempdir().unwrap();
        let mut install = isolated("sh");
        install.args(["-ec", INSTALL_PROGRAMS]).current_dir(&directory);
        assert!(install.status().unwrap().success());
        // This run is already due, so no start sleeps.
        let job = Timestamp::now().strftime("--timezone UTC --schedule '0 %H * * *' job");
        let line = line.replace("...", &job.to_string());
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

#[test]
fn a_condition_that_all_hosts_share_completes_a_run_that_has_no_work() {
    let line = inline_line("is-workday");
    assert_eq!(Hosts::new(&line).fail_retry_and_skip(), [FIRST, SECOND, ""]);

    let hosts = Hosts::new(&line);
    hosts.write("holiday", "");
    assert_eq!(hosts.run("first"), "");
    hosts.expect_latest_attempt("succeeded", "first");
}
