//! Everything that the command has started has ended before another client can have the lock,
//! whatever happens to the nodes or to the processes of `run`. Judged by what those processes note
//! themselves.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::{DETACH, Nodes, Process, Started, rounds, until};

/// Ignores SIGTERM, and has a daemon that does so too. Both note the time and the end of their lock
/// each millisecond.
const TICKER: &str = r#"
trap '' TERM
tick() {
    exec {never}<> <(:)
    while read up _ </proc/uptime && read until _ <"${QUORLOCK_VALID_UNTIL:-/proc/uptime}"; do
        echo "$up $until"
        read -t 0.001 -u $never
    done >"$1"
}
case $1 in
    daemon) tick daemon ;;
    *) ($2 bash "$0" daemon &); tick command ;;
esac"#;

/// The clock that scripts read has hundredths of a second.
const RESOLUTION: f64 = 0.01;

/// A command that ticks in a folder of its own.
struct Ticker {
    folder: TempDir,
    run: Started,
}

impl Ticker {
    fn start(nodes: &Nodes, options: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("ticker"), TICKER).unwrap();
        let args = options.split(' ').chain(["--", "bash", "ticker", "command", DETACH]);
        let run = Started::new(nodes.run(args).current_dir(&folder).stderr(Stdio::null()));
        let ticker = Self { folder, run };
        until("both tick", || ticker.last().is_some().then_some(()));
        ticker
    }

    /// The later one of both last ticks, with the end of the lock as it was known then.
    fn last(&self) -> Option<(f64, f64)> {
        let last = |name| last_tick(&self.folder.path().join(name));
        let (command, daemon) = (last("command")?, last("daemon")?);
        Some(if command.0 > daemon.0 { command } else { daemon })
    }
}

fn last_tick(file: &Path) -> Option<(f64, f64)> {
    let text = std::fs::read_to_string(file).ok()?;
    let (up, end) = text.lines().last()?.split_once(' ')?;
    Some((up.parse().ok()?, end.parse().ok()?))
}

/// Waits for the lock, and returns when it got it.
fn next(nodes: &Nodes, name: &str) -> Started {
    Started::new(&mut nodes.run(["-w", "30s", name, "--", "cat", "/proc/uptime"]))
}

fn begun(next: &mut Started) -> f64 {
    assert!(next.wait().success());
    next.line().split(' ').next().unwrap().parse().unwrap()
}

#[test]
fn all_has_ended_in_time_whenever_a_majority_freezes() {
    let nodes = Nodes::start();
    let names = ["a", "b", "c", "d"];
    for round in 0..rounds(1) {
        let mut tickers = names.map(|name| {
            // Their extends are spread over a third of the TTL.
            std::thread::sleep(Duration::from_millis(250));
            (name, Ticker::start(&nodes, &format!("--ttl 3s {name}")))
        });
        std::thread::sleep(Duration::from_millis(round as u64 * 37 % 1000));
        nodes.freeze_only(&[0, 2, 4]);
        let frozen = seconds("/proc/uptime");
        let mut next = names.map(|name| next(&nodes, name));
        // The nodes that still answer extend it, but a majority lets it expire.
        let expired = frozen + 3.0;
        for (name, ticker) in &mut tickers {
            assert_eq!(ticker.run.wait().code(), Some(124), "{name}");
        }
        nodes.freeze_only(&[]);
        for ((name, ticker), next) in tickers.iter().zip(&mut next) {
            let (last, end) = ticker.last().unwrap();
            // Only Linux tells the command the exact end.
            let end = if cfg!(linux) { end } else { expired };
            println!("{name}: the last tick was {:.0} ms before the end", (end - last) * 1000.0);
            assert!(last + RESOLUTION < end, "{name}: {last} {end}");
            assert!(begun(next) > last, "{name}");
        }
    }
}

#[test]
#[cfg_attr(not(linux), ignore = "only Linux publishes the end of the lock")]
fn hundreds_of_processes_that_ignore_sigterm_have_ended_in_time() {
    let nodes = Nodes::start();
    let job =
        "trap '' TERM; for i in $(seq 300); do sleep 60 & done; echo $QUORLOCK_VALID_UNTIL; wait";
    let mut run = Started::new(nodes.script("--ttl 4s many", job).stderr(Stdio::null()));
    let valid_until = run.line();
    nodes.freeze_only(&[0, 2, 4]);
    // An extend may have been under way.
    std::thread::sleep(Duration::from_millis(500));
    let end = seconds(&valid_until);
    // The output ends when the last process has exited. quorlock then still waits for its release.
    assert_eq!(run.line(), "");
    assert!(seconds("/proc/uptime") < end);
    assert_eq!(run.wait().code(), Some(124));
}

fn seconds(file: &str) -> f64 {
    let text = std::fs::read_to_string(file).unwrap();
    text.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn deleted_keys_end_the_command_without_a_grace_period() {
    let nodes = Nodes::shared();
    let script = "trap 'echo TERM' TERM; echo ready; while :; do sleep 0.01; done";
    let mut run = Started::new(nodes.script("--ttl 1s deleted", script).stderr(Stdio::null()));
    assert_eq!(run.line(), "ready");
    // A node that loses its key earlier than the others gets it again.
    let status = until("the loss is noticed", || {
        nodes.delete("deleted");
        run.ended()
    });
    assert_eq!((status.code(), run.line().as_str()), (Some(124), ""));
}

#[test]
fn the_command_is_ended_after_its_maximum_time() {
    let script = "trap 'echo TERM; exit 0' TERM; while :; do sleep 0.01; done";
    let output = Nodes::shared().script("--max-hold 1s long", script).output().unwrap();
    assert_eq!((output.status.code(), &*output.stdout), (Some(124), &b"TERM\n"[..]));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--max-hold"));
}

#[test]
fn a_killed_front_takes_everything_along_and_the_lock_is_released() {
    let nodes = Nodes::shared();
    let script = "trap 'echo TERM; exit 0' TERM; sleep 30 & echo $!; wait";
    let run = Started::new(nodes.script("--ttl 60s front", script).stderr(Stdio::null()));
    let sleep = Process::sleeping(&run.line());
    run.process().signal(Signal::KILL);
    assert_eq!(run.line(), "TERM");
    until("all has ended", || (!sleep.is_running()).then_some(()));
    until("the lock is released", || (nodes.keys("front") == 0).then_some(()));
}

#[test]
fn sigkill_to_the_group_of_the_caller_takes_everything_along() {
    let mut run = Nodes::shared().script("job", "sleep 300 & echo $!; wait");
    let run = Started::new(run.process_group(0).stderr(Stdio::null()));
    let sleep = Process::sleeping(&run.line());
    run.process().signal_group(Signal::KILL);
    until("all has ended", || (!sleep.is_running()).then_some(()));
}

#[test]
fn a_killed_keeper_takes_everything_along() {
    let nodes = Nodes::shared();
    let script = "trap 'echo TERM; exit 0' TERM; sleep 30 & echo $!; wait";
    let mut run = Started::new(nodes.script("keeper", script).stderr(Stdio::null()));
    let sleep = Process::sleeping(&run.line());
    run.process().child().signal(Signal::KILL);
    assert_eq!(run.wait().code(), Some(124));
    assert!(!sleep.is_running());
}

#[test]
fn a_stopped_keeper_does_not_let_the_command_run_on() {
    let nodes = Nodes::shared();
    let mut ticker = Ticker::start(nodes, "--ttl 1s hangs");
    ticker.run.process().child().signal(Signal::STOP);
    let mut next = next(nodes, "hangs");
    assert_eq!(ticker.run.wait().code(), Some(124));
    assert!(begun(&mut next) >= ticker.last().unwrap().0);
}

#[test]
fn the_lock_is_kept_while_the_front_is_stopped() {
    let nodes = Nodes::shared();
    let mut run = Started::new(&mut nodes.script("--ttl 500ms stopped", "echo ready; sleep 2"));
    assert_eq!(run.line(), "ready");
    run.process().signal(Signal::STOP);
    std::thread::sleep(Duration::from_millis(1500));
    assert_eq!(nodes.script("-n stopped", "true").status().unwrap().code(), Some(75));
    run.process().signal(Signal::CONT);
    assert!(run.wait().success());
}

#[test]
fn what_was_frozen_together_is_ended_when_it_goes_on() {
    let nodes = Nodes::shared();
    let mut run = Started::new(
        nodes
            .script("--ttl 500ms thawed", "echo ready; while :; do sleep 0.01; done")
            .stderr(Stdio::null()),
    );
    assert_eq!(run.line(), "ready");
    let front = run.process();
    let all = [front, front.child(), front.child().child()];
    all.iter().for_each(|process| process.signal(Signal::STOP));
    std::thread::sleep(Duration::from_millis(700));
    // The command first: it may work until the others notice.
    all.into_iter().rev().for_each(|process| process.signal(Signal::CONT));
    assert_eq!(run.wait().code(), Some(124));
    assert!(!all[2].is_running());
}
