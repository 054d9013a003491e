//! Runs the commands that need a second thread in a process that cannot start one.

use std::fs::{self, File};
use std::process::{Command, Output};

use nix::pty::openpty;

use crate::support::{Nodes, text};

pub(crate) fn without_threads(command: &mut Command) -> &mut Command {
    // Unlike a process limit, a stack that cannot be allocated also affects root.
    command.env("RUST_MIN_STACK", (usize::MAX / 2).to_string())
}

fn run_without_threads(command: &mut Command) -> Output {
    without_threads(command).output().unwrap()
}

#[test]
fn a_command_that_cannot_start_a_thread_exits_with_125_and_changes_nothing() {
    let nodes = Nodes::with(1, "");
    let job = nodes.run(["--once", "1", "exported", "--", "true"]).output().unwrap();
    assert!(job.status.success(), "{}", text(&job));
    nodes.query(&["SET", "held", "another library's lock", "PX", "600000"]);
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup");
    fs::write(&backup, "an earlier export").unwrap();
    for line in [
        "export backup",
        "export /dev/null",
        "import backup",
        "hold --ttl 60s --lease /dev/null free",
        "--config /dev/stdin run free -- true",
        "release",
        "release --force held",
    ] {
        let terminal = openpty(None, None).unwrap();
        let mut command = nodes.quorlock(line.split(' '));
        command.current_dir(&directory);
        if line.contains("--force") {
            command.stdin(terminal.slave);
        }
        let output = run_without_threads(&mut command);
        let shown = text(&output);
        assert_eq!(output.status.code(), Some(125), "{line}: {shown}");
        assert!(shown.contains("cannot start a thread"), "{line}: {shown}");
        assert_eq!((nodes.keys("held"), nodes.keys("free")), (1, 0), "{line}");
        assert_eq!(fs::read_to_string(&backup).unwrap(), "an earlier export", "{line}");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "{line}");
    }
}

#[test]
fn a_command_that_cannot_wait_for_a_lease_file_leaves_it_unchanged() {
    let nodes = Nodes::with(1, "");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("lease");
    let lease = nodes.quorlock(["hold", "--ttl", "60s", "held"]).output().unwrap().stdout;
    fs::write(&path, &lease).unwrap();
    let file = File::open(&path).unwrap();
    file.lock().unwrap();
    for (line, reason) in [
        ("release --lease lease", "cannot start a thread"),
        ("hold --ttl 60s --lease lease free", "may still be held"),
    ] {
        let output = run_without_threads(nodes.quorlock(line.split(' ')).current_dir(&directory));
        let shown = text(&output);
        assert_eq!(output.status.code(), Some(125), "{line}: {shown}");
        assert!(shown.contains(reason), "{line}: {shown}");
        assert_eq!((nodes.keys("held"), nodes.keys("free")), (1, 0), "{line}");
        assert_eq!(fs::read(&path).unwrap(), lease, "{line}");
    }
}
