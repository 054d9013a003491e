//! Runs the cron, systemd and Kubernetes examples in the manual.

use jiff::Timestamp;
use quorlock_testkit::manual_page;

use crate::support::{Nodes, text};

/// Returns the command that a scheduler would run for this line of the page, if the line is a
/// crontab entry, a systemd `ExecStart=` or a Kubernetes `command`.
fn command(line: &str) -> Option<String> {
    if let Some((_, command)) = line.split_once(" root ") {
        assert!(
            !command.replace("\\%", "").contains('%'),
            "cron would cut this line at `%`: {line}"
        );
        return Some(command.replace("\\%", "%"));
    }
    if let Some(command) = line.strip_prefix("ExecStart=") {
        return Some(command.to_owned());
    }
    let list = line.trim().strip_circumfix("command: [", ']')?;
    Some(list.replace(", ", " "))
}

#[test]
fn each_documented_job_runs_once_when_two_hosts_start_it() {
    let nodes = Nodes::shared();
    let mut count = 0;
    let pages = ["cron-jobs.md", "kubernetes.md"].map(manual_page).concat();
    for (index, command) in pages.lines().filter_map(command).enumerate() {
        let Some((_, run)) = command.split_once("quorlock run ") else { continue };
        let (options, _program) = run.split_once(" -- ").unwrap();
        // Move the examples' time to this hour, because a start just before it would sleep.
        let hour = Timestamp::now().strftime("%H").to_string();
        let options = options
            .replace("\"0 2 ", &format!("\"0 {hour} "))
            .replace("\"*/15 * ", &format!("\"0 {hour} "))
            .replace("\"30 6,18 ", &format!("\"0 {hour} "))
            .replace("\"*/5 * ", &format!("\"0 {hour} "))
            .replace("02:00", &format!("{hour}:00"));
        let script = format!("TZ=XXX0 \"$QUORLOCK\" run {options}-{index} -- echo ran");
        let start = || text(&nodes.shell(&script).output().unwrap());
        assert_eq!([start(), start()], ["ran\n", ""], "{command}");
        count += 1;
    }
    assert!(count >= 5, "expected examples for cron, systemd and Kubernetes");
}
