//! Runs the demo binary end to end, with embedded nodes and real worker processes.

use std::{
    fs::File,
    io::{Read, Write},
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

use nix::{
    pty::{Winsize, openpty},
    sys::{
        signal::{Signal, kill},
        termios::tcgetattr,
    },
    unistd::Pid,
};
use quorlock_testkit::poll::until;

/// The timeout for every wait, which is generous enough for a heavily loaded host.
const WITHIN: Duration = Duration::from_mins(2);

/// A running demo. Dropping it kills the demo, and the workers then exit on their own.
struct Demo(Child);

impl Demo {
    fn start(more: &[&str]) -> Self {
        let child = Command::new(env!("CARGO_BIN_EXE_failover-demo"))
            .args(["--backend", "embedded", "--headless", "--seconds", "1", "--workers", "2"])
            .args(more)
            .stdout(Stdio::null())
            .spawn()
            .expect("the demo should start");
        Self(child)
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.0.id().try_into().expect("a PID should fit in an i32"))
    }

    fn end(&mut self) -> ExitStatus {
        until(WITHIN, "the demo exits", || {
            self.0.try_wait().expect("waiting for the demo should succeed")
        })
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        // The process may have exited already.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[test]
#[cfg_attr(not(full_scale), ignore = "needs QUORLOCK_SCALE=full")]
fn a_short_demo_passes_and_writes_a_json_report() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("out.json");
    let mut demo = Demo::start(&["--json", file.to_str().unwrap()]);
    let status = demo.end();
    let report: serde_json::Value = read(&file);
    assert!(status.success(), "{report:#}");
    for zero in ["violations", "lost_late", "residue_keys"] {
        assert_eq!(report[zero], 0, "{zero}");
    }
    assert!(report["acquisitions"].as_u64().unwrap() > 0);
    assert_eq!(report["backend"], "embedded");
    let steps = report["steps"].as_array().unwrap();
    assert_eq!(steps.len(), 9);
    assert!(steps.iter().all(|step| step["ok"] == true), "{report:#}");
}

#[test]
fn the_dashboard_handles_keys_and_restores_the_terminal() {
    let size = Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
    let terminal = openpty(&size, None).unwrap();
    let before = tcgetattr(&terminal.slave).unwrap();
    let end = || Stdio::from(terminal.slave.try_clone().unwrap());
    let mut command = Command::new(env!("CARGO_BIN_EXE_failover-demo"));
    command.args(["--backend", "embedded", "--seconds", "600", "--workers", "2"]);
    command.env("TERM", "xterm-256color").stdin(end()).stdout(end()).stderr(end());
    let mut demo = Demo(command.spawn().unwrap());
    drop(command);
    let shown = Arc::new(Mutex::new(String::new()));
    let (mut keyboard, screen) = (File::from(terminal.master), Arc::clone(&shown));
    let mut output = keyboard.try_clone().unwrap();
    // This thread runs until the test process exits, because the terminal stays open.
    std::thread::spawn(move || {
        let mut bytes = [0; 4096];
        while let Ok(count) = output.read(&mut bytes) {
            screen.lock().unwrap().push_str(&String::from_utf8_lossy(&bytes[..count]));
        }
    });
    let shows =
        |words: &str| until(WITHIN, words, || shown.lock().unwrap().contains(words).then_some(()));
    shows("1 of 9: all nodes are healthy");
    keyboard.write_all(b"f").unwrap();
    // The message starts with its time, because the script may restore the node later.
    shows(" s: node-0 is frozen");
    keyboard.write_all(b"n").unwrap();
    // Only changed cells are redrawn, so text that overlaps earlier text arrives in fragments.
    shows("healthy:");
    keyboard.write_all(b"q").unwrap();
    assert_eq!(demo.end().code(), Some(130));
    shows("\x1b[?1049l");
    assert_eq!(tcgetattr(&terminal.slave).unwrap(), before);
}

#[test]
fn an_invalid_node_url_exits_with_status_2() {
    let mut demo = Demo::start(&["--nodes", "nonsense"]);
    assert_eq!(demo.end().code(), Some(2));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn an_interrupted_demo_stops_its_workers_and_exits_with_status_130() {
    let mut demo = Demo::start(&[]);
    let workers = until(WITHIN, "two workers run", || workers_of(demo.0.id()));
    kill(demo.pid(), Signal::SIGINT).unwrap();
    assert_eq!(demo.end().code(), Some(130));
    // If the demo was still starting its workers, it killed them without waiting, and they may take
    // a moment to exit on a loaded host.
    until(WITHIN, "no worker runs", || workers.iter().all(|worker| !runs(*worker)).then_some(()));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn the_workers_exit_when_the_demo_is_killed() {
    let mut demo = Demo::start(&[]);
    let workers = until(WITHIN, "two workers run", || workers_of(demo.0.id()));
    kill(demo.pid(), Signal::SIGKILL).unwrap();
    demo.end();
    until(WITHIN, "no worker runs", || workers.iter().all(|worker| !runs(*worker)).then_some(()));
}

fn read(file: &Path) -> serde_json::Value {
    serde_json::from_str(&std::fs::read_to_string(file).expect("the report should exist"))
        .expect("the report should be valid JSON")
}

/// Returns the PIDs of the demo's two workers, once both are running.
fn workers_of(demo: u32) -> Option<Vec<u32>> {
    let tasks = std::fs::read_dir(format!("/proc/{demo}/task")).ok()?;
    let children =
        tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("children")).ok());
    let pids: Vec<u32> = children
        .flat_map(|line| {
            line.split_whitespace().filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>()
        })
        .collect();
    let workers: Vec<u32> =
        pids.into_iter().filter(|pid| command_line(*pid).ends_with("worker")).collect();
    (workers.len() == 2).then_some(workers)
}

fn command_line(pid: u32) -> String {
    let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&words).trim_end_matches('\0').to_owned()
}

/// Returns whether a process exists and is not a zombie.
fn runs(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|rest| !rest.is_empty() && !rest.starts_with(" Z"))
}
