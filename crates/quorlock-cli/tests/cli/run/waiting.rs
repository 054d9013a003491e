//! Records how long `run` and `hold` wait, for each combination of their options and obstacles.
//!
//! All commands of a test start together. Each obstacle lasts until the commands that give up on it
//! have exited, and for long enough to show that the others do not. Finally, the lock becomes free.

use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use quorlock_testkit::command_proxy::{Action, CommandProxy};
use quorlock_testkit::{Backend, Cluster};

use self::Obstacle::{Held, Outage, Quarantine};
use crate::environment::cli;
use crate::support::{Nodes, Started};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Obstacle {
    Held,
    Outage,
    Quarantine,
}

/// The sequences of obstacles, which are the columns of [`TABLE`].
const SEQUENCES: [&[Obstacle]; 7] = [
    &[Held],
    &[Outage],
    &[Quarantine],
    &[Held, Outage],
    &[Outage, Held],
    &[Quarantine, Held],
    &[Held, Quarantine],
];

/// The exit status for each sequence. A `-` means that the command outlasts an obstacle, and then gets
/// the lock unless a status follows.
const TABLE: [(&str, [&str; 7]); 14] = [
    ("run", ["-", "69", "-", "-69", "69", "--", "--"]),
    ("run -n", ["75", "69", "69", "75", "69", "69", "75"]),
    ("run -w 2s", ["75", "69", "69", "75", "69", "69", "75"]),
    ("run -w 5m", ["-", "-", "-", "--", "--", "--", "--"]),
    ("run --wait-for-nodes 2s", ["-", "69", "69", "-69", "69", "69", "-69"]),
    ("run --wait-for-nodes 5m", ["-", "-", "-", "--", "--", "--", "--"]),
    ("run -n --wait-for-nodes 5m", ["75", "-", "-", "75", "-75", "-75", "75"]),
    ("run -w 5m --wait-for-nodes 2s", ["-", "69", "69", "-69", "69", "69", "-69"]),
    ("run --once 1", ["-", "-", "-", "--", "--", "--", "--"]),
    ("run --once 1 -w 2s", ["75", "-", "-", "75", "-75", "-75", "75"]),
    ("run --timezone UTC --schedule NOW -n", ["75", "-", "-", "75", "-75", "-75", "75"]),
    ("hold", ["-", "69", "69", "-69", "69", "69", "-69"]),
    ("hold -n", ["75", "69", "69", "75", "69", "69", "75"]),
    ("hold -w 5m", ["-", "-", "-", "--", "--", "--", "--"]),
];

/// The lock name and the process of one row, and the part of its cell that has yet to be checked.
struct Row {
    name: String,
    line: &'static str,
    process: Started,
    rest: &'static str,
}

fn check(column: usize) {
    let nodes = Nodes::with(1, "").with_default_timeout();
    let record = nodes.first_value("quorlock:marker:").unwrap();
    // A missing record starts no quarantine on a server that has been up for long, unless it was flushed.
    nodes.flush();
    nodes.query(&["SET", "quorlock:marker:", &record]);
    let names: Vec<_> = (0..TABLE.len()).map(|row| format!("job{row}")).collect();
    let hold_all = || names.iter().for_each(|it| _ = nodes.query(&["SET", it, "x", "EX", "600"]));
    let sequence = SEQUENCES[column];
    // A lock must already be held when the earlier obstacle ends.
    if sequence.contains(&Held) {
        hold_all();
    }
    let mut rows = Vec::new();
    for &obstacle in sequence {
        match obstacle {
            Held => {}
            Outage => nodes.freeze_only(&[0]),
            Quarantine => _ = nodes.query(&["DEL", "quorlock:marker:"]),
        }
        if obstacle == sequence[0] {
            rows.extend(
                TABLE.iter().zip(&names).map(|(row, name)| start(&nodes, row, column, name)),
            );
        }
        outlast(obstacle, &mut rows);
        match obstacle {
            Held => {}
            Outage => nodes.freeze_only(&[]),
            Quarantine => _ = nodes.query(&["SET", "quorlock:marker:", &record]),
        }
    }
    for Row { name, .. } in rows.iter().filter(|_| sequence.contains(&Held)) {
        nodes.query(&["DEL", name]);
    }
    for Row { line, process, .. } in &mut rows {
        assert_eq!(process.wait().code(), Some(0), "{line}");
    }
}

fn start(
    nodes: &Nodes,
    (line, cells): &(&'static str, [&'static str; 7]),
    column: usize,
    name: &str,
) -> Row {
    let words = line.replace("NOW", &Timestamp::now().strftime("%H:%M").to_string());
    let command = if line.starts_with("run") { &["--", "true"][..] } else { &[] };
    let mut quorlock = nodes.quorlock(words.split(' '));
    let process = Started::new(quorlock.arg(name).args(command).stderr(Stdio::null()));
    Row { name: name.to_owned(), line, process, rest: cells[column] }
}

/// Checks which commands give up on `obstacle`, and removes their rows.
fn outlast(obstacle: Obstacle, rows: &mut Vec<Row>) {
    let started = Instant::now();
    for mut row in rows.extract_if(.., |row| !row.rest.starts_with('-')) {
        assert_eq!(row.process.wait().code(), row.rest.parse().ok(), "{obstacle:?}: {}", row.line);
    }
    // By default, a call gives up after ten seconds without a quorum.
    let shortest = Duration::from_secs(if obstacle == Held { 4 } else { 13 });
    sleep(shortest.saturating_sub(started.elapsed()));
    for row in rows {
        assert_eq!(row.process.ended(), None, "{obstacle:?}: {}", row.line);
        row.rest = &row.rest[1..];
    }
}

#[test]
fn a_held_lock_an_outage_or_a_quarantine() {
    std::thread::scope(|scope| (0..3).for_each(|column| _ = scope.spawn(move || check(column))));
}

#[test]
fn a_change_between_a_held_lock_and_an_outage() {
    std::thread::scope(|scope| (3..5).for_each(|column| _ = scope.spawn(move || check(column))));
}

#[test]
fn a_change_between_a_held_lock_and_a_quarantine() {
    std::thread::scope(|scope| (5..7).for_each(|column| _ = scope.spawn(move || check(column))));
}

#[test]
fn an_outage_does_not_use_up_the_wait_for_the_holder() {
    let nodes = Nodes::with(1, "").with_default_timeout();
    nodes.query(&["SET", "a", "x", "EX", "600"]);
    nodes.freeze_only(&[0]);
    let row = ("run -w 12s --wait-for-nodes 5m", ["--"; 7]);
    let mut rows = vec![start(&nodes, &row, 0, "a")];
    outlast(Outage, &mut rows);
    nodes.freeze_only(&[]);
    outlast(Held, &mut rows);
}

#[test]
fn an_outage_does_not_end_the_wait_for_a_quarantine() {
    let nodes = Nodes::with(1, "").with_default_timeout();
    nodes.flush();
    let run = Started::new(&mut nodes.shell("exec quorlock run -v a -- true 2>&1"));
    assert!(run.line().contains("a quarantine is normal"));
    nodes.freeze_only(&[0]);
    let mut rows = vec![Row { name: "a".to_owned(), line: "run", process: run, rest: "--" }];
    outlast(Outage, &mut rows);
    outlast(Held, &mut rows);
    nodes.freeze_only(&[]);
}

#[test]
fn a_completed_run_is_skipped_after_an_outage_although_its_lock_is_held() {
    let nodes = Nodes::with(1, "").with_default_timeout();
    assert!(nodes.run(["--once", "1", "a", "--", "true"]).status().unwrap().success());
    nodes.query(&["SET", "a", "x", "EX", "600"]);
    nodes.freeze_only(&[0]);
    let table = [("run --once 1", ["-"; 7]), ("run --once 1 -n", ["-"; 7])];
    let mut rows = table.iter().map(|row| start(&nodes, row, 0, "a")).collect();
    outlast(Outage, &mut rows);
    nodes.freeze_only(&[]);
    for row in &mut rows {
        assert_eq!(row.process.wait().code(), Some(0), "{}", row.line);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wait_timeout_limits_lookups_that_keep_failing_under_the_lock() {
    let nodes = Cluster::builder(1).backend(Backend::Embedded).start().await.unwrap();
    let is_lookup = |words: &[String]| words.iter().any(|word| word == "quorlock:done:a 1");
    let proxy =
        CommandProxy::start(nodes.node(0).addr(), Action::reject("TRYAGAIN").when(is_lookup));
    let mut run = cli();
    run.args(["run", "--wait", "1s", "--once", "1", "a", "--", "echo", "ran"])
        .stderr(Stdio::null());
    run.env("QUORLOCK_NODES", format!("redis://{}?quarantine=off", proxy.addr()));
    assert_eq!(Started::new(&mut run).wait().code(), Some(69));
}
