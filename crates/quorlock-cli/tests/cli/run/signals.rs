//! How `quorlock run` forwards signals, and which processes and keys remain afterwards.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Command;
use std::time::Duration;

use quorlock_testkit::skip;
use rustix::process::Signal;

use crate::environment::isolated;
use crate::support::{DETACH, Nodes, Process, Started, text, until, with_default_signals};

/// A script that prints each signal it receives and exits on SIGUSR2. It avoids SIGINT, which may
/// be ignored when these tests run in the background.
const PRINTS_SIGNALS: &str = "\
trap 'echo TERM' TERM; trap 'echo USR1' USR1; trap 'exit 5' USR2
echo ready
while :; do sleep 0.01; done";

#[test]
fn a_signal_to_run_reaches_the_command_each_time() {
    let mut run = Started::new(&mut Nodes::shared().script("each-time", PRINTS_SIGNALS));
    assert_eq!(run.line(), "ready");
    for (signal, name) in [(Signal::TERM, "TERM"), (Signal::USR1, "USR1"), (Signal::TERM, "TERM")] {
        run.process().signal(signal);
        assert_eq!(run.line(), name);
    }
    run.process().signal(Signal::USR2);
    assert_eq!(run.wait().code(), Some(5));
}

#[test]
fn every_signal_that_can_be_caught_reaches_the_command() {
    // Skip SIGCHLD and the signals that a program cannot catch.
    let numbers = (1..=64).filter(|number| ![9, 17, 19, 32, 33].contains(number));
    // The POSIX build also skips real-time signals, SIGPIPE, and signals that are forwarded to the
    // command's whole group.
    let others = [1, 2, 3, 13, 20, 21, 22];
    let numbers = numbers.filter(|it| cfg!(linux) || *it < 32 && !others.contains(it));
    let numbers: Vec<_> = numbers.map(|number: i32| number.to_string()).collect();
    let script = format!(
        "for i in {}; do trap \"echo $i\" $i; done; echo ready; while :; do sleep 0.01; done",
        numbers.join(" ")
    );
    let run = Nodes::shared().run(["every", "--", "bash", "-c", &script]);
    let run = Started::new(&mut with_default_signals(&run));
    assert_eq!(run.line(), "ready");
    let launcher = run.process().id();
    for number in numbers {
        // Use the shell's builtin, because minimal systems have no `kill` program.
        let kill = format!("kill -{number} {launcher}");
        assert!(Command::new("bash").args(["-c", &kill]).status().unwrap().success());
        assert_eq!(run.line(), number);
    }
}

#[test]
fn run_reaps_orphans_as_pid_1() {
    let container = ["--pid", "--fork", "--mount-proc"];
    if !Command::new("unshare").args(container).arg("true").status().is_ok_and(|it| it.success()) {
        skip("no permission to create a PID namespace");
        return;
    }
    let run = Nodes::shared().script("container", "echo ready; exec sleep 30");
    let mut unshare = isolated("unshare");
    unshare.args(container).arg(run.get_program()).args(run.get_args());
    let run = Started::new(unshare.env("QUORLOCK_NODES", Nodes::shared().urls()));
    assert_eq!(run.line(), "ready");
    let first = run.process().child();
    let check = ["--pid", "--mount", "sh", "-c", "sleep 0.1 & echo $!"];
    let check = Command::new("nsenter").args(["--target", &first.id()]).args(check).output();
    assert!(check.unwrap().status.success());
    until("only one child remains", || (first.children().len() == 1).then_some(()));
    first.signal(Signal::TERM);
}

#[test]
fn a_signal_to_the_whole_group_reaches_the_command_once() {
    let mut run = Nodes::shared().script("once", PRINTS_SIGNALS);
    let mut run = Started::new(run.process_group(0));
    assert_eq!(run.line(), "ready");
    run.process().signal_group(Signal::TERM);
    assert_eq!(run.line(), "TERM");
    // A duplicate SIGTERM would arrive before this signal.
    run.process().signal(Signal::USR1);
    assert_eq!(run.line(), "USR1");
    run.process().signal(Signal::USR2);
    assert_eq!(run.wait().code(), Some(5));
}

#[test]
fn run_stops_each_time_the_command_stops() {
    let mut run = Nodes::shared().script("stops", "echo ready; while :; do sleep 0.01; done");
    // Use a new process group, because SIGTSTP has no effect in an orphaned one.
    let run = Started::new(run.process_group(0));
    assert_eq!(run.line(), "ready");
    let launcher = run.process();
    let (supervisor, command) = (launcher.child(), launcher.child().child());
    let stop = |process: Process, signal| {
        process.signal(signal);
        until("the process is stopped", || process.is_stopped().then_some(()));
    };
    stop(command, Signal::TSTP);
    until("`run` is stopped as well", || launcher.is_stopped().then_some(()));
    // Simulate a busy host, on which the supervisor sees two stops as one.
    stop(supervisor, Signal::STOP);
    for process in [launcher, command] {
        process.signal(Signal::CONT);
        until("the process has resumed", || (!process.is_stopped()).then_some(()));
    }
    stop(command, Signal::TSTP);
    supervisor.signal(Signal::CONT);
    until("`run` is stopped again", || launcher.is_stopped().then_some(()));
}

#[test]
fn no_descendant_survives_a_command_that_exits_on_a_signal() {
    let nodes = Nodes::shared();
    let dies = "sleep 30 & echo $!; wait";
    let traps = "trap 'exit 3' TERM; sleep 30 & echo $!; wait";
    for (script, signal, code) in
        [(dies, Signal::TERM, None), (traps, Signal::TERM, Some(3)), (dies, Signal::KILL, None)]
    {
        let mut run = Started::new(&mut nodes.script("left-behind", script));
        let sleep = Process::sleeping(&run.line());
        let (launcher, command) = (run.process(), run.process().child().child());
        if signal == Signal::KILL { command } else { launcher }.signal(signal);
        let status = run.wait();
        let expected = (code, code.is_none().then_some(signal.as_raw()));
        assert_eq!((status.code(), status.signal()), expected);
        assert!(!sleep.is_running(), "{script}");
    }
}

#[test]
fn a_daemon_keeps_running_without_the_lock_after_a_normal_exit() {
    let nodes = Nodes::shared();
    let mut run = Started::new(
        &mut nodes.script("--ttl 60s daemon", "setsid sleep 30 >/dev/null 2>&1 & echo $!"),
    );
    let daemon = Process::sleeping(&run.line());
    assert!(run.wait().success());
    assert!(daemon.is_running());
    until("the lock is released", || (nodes.keys("daemon") == 0).then_some(()));
    daemon.signal(Signal::KILL);
}

#[test]
fn a_helper_that_a_job_leaves_behind_neither_fails_its_run_nor_delays_a_retry() {
    let nodes = Nodes::shared();
    // The helper exits when the test closes this pipe.
    let (reader, _writer) = std::io::pipe().unwrap();
    let script = "exec 3<&0; cat <&3 >/dev/null 2>&1 & echo ran; exit $STATUS";
    for (status, printed) in [(3, "ran\n"), (0, "ran\n"), (0, "")] {
        let mut job = nodes.script("--once 1 --max-hold 20s with-helper", script);
        job.env("STATUS", status.to_string()).stdin(reader.try_clone().unwrap());
        let output = job.output().unwrap();
        assert_eq!((output.status.code(), &*text(&output)), (Some(status), printed));
    }
}

#[test]
fn wait_for_group_holds_the_lock_until_the_last_daemon_exits() {
    let (nodes, directory) = (Nodes::shared(), tempfile::tempdir().unwrap());
    let script =
        &format!("({DETACH} sh -c 'until [ -e end ]; do sleep 0.01; done; echo end' &); echo main");
    let mut run = nodes.script("--wait-for-group group", script);
    let mut run = Started::new(run.current_dir(&directory));
    assert_eq!(run.line(), "main");
    std::thread::sleep(Duration::from_millis(200));
    assert!(nodes.keys("group") > 2);
    std::fs::write(directory.path().join("end"), "").unwrap();
    assert_eq!(run.line(), "end");
    assert!(run.wait().success());
}

#[test]
fn a_run_interrupted_while_waiting_or_starting_leaves_no_key() {
    let nodes = Nodes::shared();
    let signals = [Signal::USR1, Signal::TERM, Signal::USR2];
    for round in 0..12 {
        // The TTL is long enough that no key expires during this test.
        let options = "--ttl 60s cancelled";
        let mut holder = (round % 2 == 1).then(|| {
            let holder = Started::new(&mut nodes.script(options, "echo held; sleep 30"));
            assert_eq!(holder.line(), "held");
            holder
        });
        let mut run = Started::new(&mut nodes.script(options, "sleep 30"));
        std::thread::sleep(Duration::from_millis(round * 3));
        let signal = signals[round as usize % 3];
        run.process().signal(signal);
        assert_eq!(run.wait().signal(), Some(signal.as_raw()));
        if let Some(holder) = &mut holder {
            assert!(nodes.keys("cancelled") > 2);
            holder.process().signal(Signal::TERM);
            holder.wait();
        }
        until("no key is left", || (nodes.keys("cancelled") == 0).then_some(()));
    }
}

#[test]
fn an_ignored_signal_stays_ignored() {
    let script = "trap '' HUP; exec \"$QUORLOCK\" run nohup -- sh -c 'kill -HUP $$; echo lives'";
    let run = Started::new(&mut Nodes::shared().shell(script));
    assert_eq!(run.line(), "lives");
}

#[test]
fn the_command_never_starts_if_the_supervisor_is_killed_while_waiting() {
    let nodes = Nodes::shared();
    let holder = Started::new(&mut nodes.script("killed-wait", "echo held; sleep 30"));
    assert_eq!(holder.line(), "held");
    let mut run = Started::new(&mut nodes.script("killed-wait", "echo ran"));
    let supervisor = run.process().child();
    let waiting = supervisor.child();
    supervisor.signal(Signal::KILL);
    assert_eq!((run.wait().code(), run.line().as_str()), (Some(125), ""));
    until("no process is left", || (!waiting.is_running()).then_some(()));
}
