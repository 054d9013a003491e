//! Checks that the command and its descendants exit before another client can acquire the lock,
//! whatever happens to the nodes or to the processes of `run`. The tests rely on what those
//! descendants log themselves.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorlock_testkit::scaled;
use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::{DETACH, Nodes, Process, Started, rounds, until};

/// A script that starts a daemon. Both processes ignore SIGTERM, and log the current time and the
/// lock's deadline after every [`TICK`].
const TICKER: &str = r#"
trap '' TERM
tick() {
    exec {never}<> <(:)
    while read up _ </proc/uptime && read until _ <"${QUORLOCK_VALID_UNTIL:-/proc/uptime}"; do
        echo "$up $until"
        read -t $TICK -u $never
    done >"$1"
}
case $1 in
    daemon) tick daemon ;;
    *) ($2 bash "$0" daemon &); tick command ;;
esac"#;

/// The resolution of `/proc/uptime`, in seconds.
const RESOLUTION: f64 = 0.01;

/// The pause between ticks, in seconds. Faster tickers would compete with their own supervisors for
/// the CPUs.
const TICK: f64 = RESOLUTION / 2.0;

/// The TTL of a ticker's lock. SIGKILL is due 2% of this before the deadline, and a busy host must
/// schedule the supervisor within that margin.
const TTL: Duration = Duration::from_secs(10);

/// A run of [`TICKER`] in its own directory.
struct Ticker {
    directory: TempDir,
    run: Started,
}

impl Ticker {
    fn start(nodes: &Nodes, name: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("ticker"), TICKER).unwrap();
        let ttl = format!("--ttl={}s", TTL.as_secs());
        let mut command = nodes.run([&ttl, name, "--", "bash", "ticker", "command", DETACH]);
        command.env("TICK", TICK.to_string());
        let run = Started::new(command.current_dir(&directory).stderr(Stdio::null()));
        let ticker = Self { directory, run };
        until("both processes have ticked", || ticker.last().is_some().then_some(()));
        ticker
    }

    /// Returns the time of the latest tick of either process, and the deadline logged with it.
    fn last(&self) -> Option<(f64, f64)> {
        let last = |name| last_tick(&self.directory.path().join(name));
        let (command, daemon) = (last("command")?, last("daemon")?);
        Some(if command.0 > daemon.0 { command } else { daemon })
    }
}

fn last_tick(file: &Path) -> Option<(f64, f64)> {
    let text = std::fs::read_to_string(file).ok()?;
    let (up, deadline) = text.lines().last()?.split_once(' ')?;
    Some((up.parse().ok()?, deadline.parse().ok()?))
}

/// Starts a run that waits for the lock and then prints the time at which it acquired it.
fn next(nodes: &Nodes, name: &str) -> Started {
    Started::new(&mut nodes.run(["-w", "30s", name, "--", "cat", "/proc/uptime"]))
}

fn acquired_at(next: &mut Started) -> f64 {
    assert!(next.wait().success());
    next.line().split(' ').next().unwrap().parse().unwrap()
}

#[test]
fn all_processes_exit_before_the_deadline_when_a_majority_freezes() {
    // A frozen embedded node keeps the connections that clients abandon. With five nodes, these
    // would use up most of a limit of 256 open files.
    let nodes = Nodes::with(3, "");
    let names = ["a", "b", "c", "d"];
    for round in 0..rounds(1) {
        let mut tickers = names.map(|name| {
            // Spread the renewals over a third of the TTL.
            std::thread::sleep(TTL / 3 / names.len() as u32);
            (name, Ticker::start(&nodes, name))
        });
        std::thread::sleep(Duration::from_millis(round as u64 * 37 % 1000));
        nodes.freeze_only(&[0, 2]);
        let frozen = seconds("/proc/uptime");
        let mut next = names.map(|name| next(&nodes, name));
        // The responsive node keeps renewing the lock, but it expires on the frozen majority.
        let expired = frozen + TTL.as_secs_f64();
        for (name, ticker) in &mut tickers {
            assert_eq!(ticker.run.wait().code(), Some(124), "{name}");
        }
        nodes.freeze_only(&[]);
        for ((name, ticker), next) in tickers.iter().zip(&mut next) {
            let (last, deadline) = ticker.last().unwrap();
            // Only Linux publishes the exact deadline to the command.
            let deadline = if cfg!(linux) { deadline } else { expired };
            let margin = (deadline - last) * 1000.0;
            println!("{name}: the last tick was {margin:.0} ms before the deadline");
            assert!(last + TICK + RESOLUTION < deadline, "{name}: {last} {deadline}");
            assert!(acquired_at(next) > last, "{name}");
        }
    }
}

#[test]
#[cfg_attr(not(linux), ignore = "only Linux publishes the deadline")]
fn many_processes_that_ignore_sigterm_are_killed_in_time() {
    let nodes = Nodes::start();
    // The margin for SIGKILL is 2% of the TTL, or a millisecond per process if that is more. A busy
    // machine needs longer for each.
    let (count, options) = scaled((20, "--ttl 25s many"), (300, "--ttl 4s many"));
    let job = format!(
        "trap '' TERM; for i in $(seq {count}); do sleep 60 & done; echo $QUORLOCK_VALID_UNTIL; wait"
    );
    let mut run = Started::new(nodes.script(options, &job).stderr(Stdio::null()));
    let valid_until = run.line();
    nodes.freeze_only(&[0, 2, 4]);
    // A renewal may still be in flight.
    std::thread::sleep(Duration::from_millis(500));
    let deadline = seconds(&valid_until);
    // The output closes when the last process exits. At that point, quorlock is still waiting for
    // its release.
    assert_eq!(run.line(), "");
    assert!(seconds("/proc/uptime") < deadline);
    assert_eq!(run.wait().code(), Some(124));
}

fn seconds(file: &str) -> f64 {
    let text = std::fs::read_to_string(file).unwrap();
    text.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
fn deleting_the_keys_kills_the_command_without_a_grace_period() {
    let nodes = Nodes::shared();
    let script = "trap 'echo TERM' TERM; echo ready; while :; do sleep 0.01; done";
    let mut run = Started::new(nodes.script("--ttl 6s deleted", script).stderr(Stdio::null()));
    assert_eq!(run.line(), "ready");
    // Delete repeatedly, because the key is repaired on a node that loses it before the others.
    let status = until("the loss is detected", || {
        nodes.delete("deleted");
        run.ended()
    });
    assert_eq!((status.code(), run.line().as_str()), (Some(124), ""));
}

#[test]
fn the_command_is_terminated_after_max_hold() {
    let script = "trap 'echo TERM; exit 0' TERM; while :; do sleep 0.01; done";
    let output = Nodes::shared().script("--max-hold 1s long", script).output().unwrap();
    assert_eq!((output.status.code(), &*output.stdout), (Some(124), &b"TERM\n"[..]));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--max-hold"));
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("Check what the command has already done")
    );
}

#[test]
fn killing_the_launcher_terminates_all_processes_and_releases_the_lock() {
    let nodes = Nodes::shared();
    let script = "trap 'echo TERM; exit 0' TERM; sleep 30 & echo $!; wait";
    let run = Started::new(nodes.script("--ttl 60s launcher", script).stderr(Stdio::null()));
    let sleep = Process::sleeping(&run.line());
    run.process().signal(Signal::KILL);
    assert_eq!(run.line(), "TERM");
    until("all processes have exited", || (!sleep.is_running()).then_some(()));
    until("the lock is released", || (nodes.keys("launcher") == 0).then_some(()));
}

#[test]
fn sigkill_to_the_callers_group_terminates_all_processes() {
    let mut run = Nodes::shared().script("job", "sleep 300 & echo $!; wait");
    let run = Started::new(run.process_group(0).stderr(Stdio::null()));
    let sleep = Process::sleeping(&run.line());
    run.process().signal_group(Signal::KILL);
    until("all processes have exited", || (!sleep.is_running()).then_some(()));
}

#[test]
fn killing_the_supervisor_terminates_all_processes() {
    let nodes = Nodes::shared();
    let script = "trap 'echo TERM; exit 0' TERM; sleep 30 & echo $!; wait";
    let mut run = Started::new(nodes.script("supervisor", script).stderr(Stdio::null()));
    let sleep = Process::sleeping(&run.line());
    run.process().child().signal(Signal::KILL);
    assert_eq!(run.wait().code(), Some(124));
    assert!(!sleep.is_running());
}

#[test]
fn the_command_is_killed_in_time_if_the_supervisor_is_stopped() {
    let nodes = Nodes::shared();
    let mut ticker = Ticker::start(nodes, "hangs");
    ticker.run.process().child().signal(Signal::STOP);
    let mut next = next(nodes, "hangs");
    assert_eq!(ticker.run.wait().code(), Some(124));
    assert!(acquired_at(&mut next) >= ticker.last().unwrap().0);
}

#[test]
fn the_lock_is_renewed_while_the_launcher_is_stopped() {
    let nodes = Nodes::shared();
    let directory = tempfile::tempdir().unwrap();
    // The command must not exit by itself, because a busy host may be late to check the lock.
    let script = "echo ready; until [ -e checked ]; do sleep 0.05; done";
    let mut run = Started::new(nodes.script("--ttl 3s stopped", script).current_dir(&directory));
    assert_eq!(run.line(), "ready");
    run.process().signal(Signal::STOP);
    std::thread::sleep(Duration::from_secs(7));
    assert_eq!(nodes.script("-n stopped", "true").status().unwrap().code(), Some(75));
    std::fs::write(directory.path().join("checked"), "").unwrap();
    run.process().signal(Signal::CONT);
    assert!(run.wait().success());
}

#[test]
fn a_run_paused_past_its_deadline_is_terminated_when_it_resumes() {
    let nodes = Nodes::shared();
    let mut run = Started::new(
        nodes
            .script("--ttl 3s thawed", "echo ready; while :; do sleep 0.01; done")
            .stderr(Stdio::null()),
    );
    assert_eq!(run.line(), "ready");
    let launcher = run.process();
    let all = [launcher, launcher.child(), launcher.child().child()];
    all.iter().for_each(|process| process.signal(Signal::STOP));
    std::thread::sleep(Duration::from_millis(3_200));
    // Resume the command first. It can run until the other processes notice the expiry.
    all.into_iter().rev().for_each(|process| process.signal(Signal::CONT));
    assert_eq!(run.wait().code(), Some(124));
    assert!(!all[2].is_running());
}

#[test]
fn a_release_that_finds_another_holder_warns_and_keeps_the_exit_status() {
    let nodes = Nodes::with(1, "");
    let url = format!("{}?quarantine=off", nodes.urls());
    for (name, options, code) in [("a", "", 0), ("b", "", 3), ("c", "--once 1 ", 0)] {
        let (stdin, keep_running) = std::io::pipe().unwrap();
        let script = format!("echo started; cat; exit {code}");
        let mut job = nodes.script(&format!("--ttl 60s {options}{name}"), &script);
        // As under cron, the messages go to a pipe.
        let (messages, stderr) = std::io::pipe().unwrap();
        let mut run = Started::new(job.env("QUORLOCK_NODES", &url).stdin(stdin).stderr(stderr));
        drop(job);
        assert_eq!(run.line(), "started");
        nodes.query(&["SET", name, "other", "PX", "60000"]);
        drop(keep_running);
        assert_eq!(run.wait().code(), Some(code), "{name}");
        let messages = std::io::read_to_string(messages).unwrap();
        let warning = format!("quorlock: `{name}`: the release found another client");
        assert!(messages.starts_with(&warning) && messages.lines().count() == 1, "{messages}");
    }
}
