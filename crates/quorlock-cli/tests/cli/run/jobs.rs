//! The table of `quorlock jobs`, its filters, and its behavior at the limits of the history.

use std::process::Stdio;

use jiff::Timestamp;
use quorlock::seam::cli::MAX_KEY_BYTES;
use quorlock::seam::cli::history::{MAX_JOBS, MAX_UNSCHEDULED_JOBS};
use quorlock_testkit::{sampled, scaled, skip};

use super::history::{hourly_entry, job_row, json_lines, outcomes, quorlock};
use crate::support::{Nodes, Started, text, until};

fn first_words(table: &str) -> Vec<&str> {
    table.lines().filter_map(|line| line.split(' ').next()).collect()
}

#[test]
fn failures_come_first_and_jobs_can_be_filtered() {
    let nodes = Nodes::with(1, "");
    for line in ["db-dump -- true", "db-vacuum -- false", "mail -- true"] {
        quorlock(&nodes, &format!("run {line}"));
    }
    nodes.add_history("retired", &[hourly_entry(5)]);
    for (arguments, expected) in [
        ("", &["JOB", "db-vacuum", "retired", "db-dump", "mail"][..]),
        (" --failed", &["JOB", "db-vacuum", "retired"]),
        (" db-* ma?l mail", &["JOB", "db-vacuum", "db-dump", "mail"]),
        (" --failed mail", &[]),
    ] {
        let (code, table) = quorlock(&nodes, &format!("jobs{arguments}"));
        assert_eq!((code, &*first_words(&table)), (0, expected), "{arguments}");
    }
    assert_eq!(json_lines(&nodes, "jobs --json --failed db-*")[0]["name"], "db-vacuum");
    let (code, printed) = quorlock(&nodes, "jobs mial mail");
    assert!(code == 1 && printed.contains("\nmail ") && printed.contains("did you mean `mail`"));
}

#[test]
fn the_table_fits_eighty_columns_and_colors_only_failures() {
    let nodes = Nodes::with(1, "");
    quorlock(&nodes, "run healthy -- true");
    let failed = hourly_entry(200).replace("ok:0", "unstarted:127");
    nodes.add_history(&"a-long-name-".repeat(9), &[failed]);
    let table = |line: &str, variable: &str| {
        let mut command = nodes.quorlock(line.split(' '));
        command.env("COLUMNS", "80").env(variable, "1");
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    };
    let plain = table("jobs", "UNUSED");
    for table in [&plain, &table(&format!("history {}", "a-long-name-".repeat(9)), "UNUSED")] {
        assert!(table.lines().count() > 2 && table.lines().all(|it| it.chars().count() <= 80));
    }
    for part in ["STATUS", "DURATION", "MISSED", "NEXT", "overdue"] {
        assert!(plain.contains(part) && !plain.contains('\x1b'), "{plain}");
    }
    let colored = table("jobs", "CLICOLOR_FORCE");
    let is_colored: Vec<_> = colored.lines().map(|line| line.contains('\x1b')).collect();
    assert_eq!(is_colored, [false, true, false]);
}

#[test]
fn a_job_shows_its_missed_runs_its_next_run_and_how_long_it_has_been_running() {
    let nodes = Nodes::shared();
    nodes.add_history("gap", &[hourly_entry(72), hourly_entry(0)]);
    let job = &json_lines(nodes, "jobs --json gap")[0];
    let next: Timestamp = job["next_run_at"].as_str().unwrap().parse().unwrap();
    assert!(next.as_second() % 3_600 == 0 && next.duration_since(Timestamp::now()).as_mins() <= 60);
    assert!(job_row(nodes, "gap").contains(" ago 71 "), "{}", job_row(nodes, "gap"));

    let _run = Started::new(nodes.script("in-progress", "exec sleep 30").stderr(Stdio::null()));
    until("it runs", || (outcomes(nodes, "in-progress") == ["running"]).then_some(()));
    let row = job_row(nodes, "in-progress");
    assert!(row.ends_with("s - - - -"), "{row}");
}

#[test]
fn every_job_is_listed_at_the_limit_and_a_job_beyond_it_is_explained() {
    const ADD_JOBS: &str = "for job = ARGV[1] + 1, ARGV[2] + 0 do
        local name = job .. ARGV[3]
        redis.call('ZADD', 'quorlock:history:' .. name, '1', ARGV[4])
        redis.call('ZADD', 'quorlock:jobs:', '9000000000000', name)
    end";
    // At full scale, the list of jobs has several megabytes.
    let nodes = Nodes::with(1, "").with_long_ttl();
    let entry = "1\tat=1\tclient=c\tpid=1\tend=ok:0\tms=5";
    let padding = "x".repeat(scaled(1, MAX_KEY_BYTES - 4));
    let mut total = 0;
    for (count, option) in
        sampled(2, [(MAX_UNSCHEDULED_JOBS, "--once 1"), (MAX_JOBS, "--schedule @daily")])
    {
        let [from, to] = [total, count].map(|it: usize| it.to_string());
        nodes.query(&["EVAL", ADD_JOBS, "0", &from, &to, &padding, entry]);
        total = count;
        let output = nodes.quorlock(["jobs", "--prometheus"]).output().unwrap();
        let metrics = text(&output);
        assert_eq!(String::from_utf8_lossy(&output.stderr), "");
        assert_eq!(metrics.matches("\nquorlock_job_running{").count(), count);
        assert!(metrics.contains(&format!("\nquorlock_history_jobs {count}\n")));

        quorlock(&nodes, &format!("run {option} --force new -- false"));
        for line in ["history new", "jobs new", &format!("status {option} new")] {
            let (code, printed) = quorlock(&nodes, line);
            assert!(code == 1 && printed.contains(&format!("limit of {count} jobs")), "{printed}");
        }
    }
}

#[test]
fn a_foreign_value_under_a_completion_record_affects_only_its_own_job() {
    let nodes = Nodes::with(3, "");
    quorlock(&nodes, "run --once v1 good -- true");
    quorlock(&nodes, "run --once v1 bad -- false");
    let key = "quorlock:done:bad v1";
    nodes.send_to_first(1, &["ZADD", key, "1", "x"]);
    assert_eq!(quorlock(&nodes, "run --once v1 bad -- false"), (1, String::new()));
    nodes.send_to_first(2, &["ZADD", key, "1", "x"]);
    for line in ["run --once v1 bad -- echo ran", "status --once v1 bad", "jobs"] {
        let (code, printed) = quorlock(&nodes, line);
        assert!(code == 125 && printed.contains(key) && !printed.contains("ran\n"), "{printed}");
    }
    let (code, metrics) = quorlock(&nodes, "jobs --prometheus");
    assert!(code == 0 && metrics.contains("\nquorlock_history_damaged_jobs 1\n"), "{metrics}");
    assert!(metrics.contains("{name=\"good\",outcome=\"succeeded\"}"), "{metrics}");
    assert_eq!(quorlock(&nodes, "run --once v2 bad -- echo ran"), (0, "ran\n".to_owned()));
}

#[test]
fn status_reports_that_a_password_is_required() {
    let nodes = Nodes::with(1, "");
    if nodes.urls_for_user("").is_none() {
        skip("this test needs real servers without TLS");
        return;
    }
    nodes.query(&["CONFIG", "SET", "requirepass", "example"]);
    let (code, printed) = quorlock(&nodes, "status a");
    assert!(code == 69 && printed.contains("set a username and password"), "{printed}");
}

#[test]
fn a_failed_login_is_explained_once() {
    let nodes = Nodes::with(3, "");
    let urls = nodes.urls();
    let with_wrong_login = |url: &str| {
        let (scheme, rest) = url.split_once("://").unwrap();
        format!("{scheme}://nobody:wrong@{}", rest.rsplit('@').next().unwrap())
    };
    let urls = urls.split(',').map(with_wrong_login).collect::<Vec<_>>().join(",");
    for line in ["jobs", "history a", "status a", "locks", "run a -- true"] {
        let output = nodes.quorlock(line.split(' ')).env("QUORLOCK_NODES", &urls).output();
        let printed = text(&output.unwrap());
        assert_eq!(printed.matches("check the username and password").count(), 1, "{printed}");
    }
}
