//! Signals to `quorlock run`: who gets them, and what they leave behind.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use crate::support::{DETACH, Nodes, Process, Started, until, with_default_signals};

/// Prints each signal that it gets, and ends at SIGUSR2. SIGINT may be ignored where these tests
/// run in the background.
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
    // Ended children, and those that no process can catch.
    let numbers = (1..=64).filter(|number| ![9, 17, 19, 32, 33].contains(number));
    // Without Linux: nor real-time signals, SIGPIPE, and those that go to the children as well.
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
    let front = run.process().id();
    for number in numbers {
        let kill = Command::new("kill").args([&format!("-{number}"), &front]).status().unwrap();
        assert!(kill.success());
        assert_eq!(run.line(), number);
    }
}

#[test]
fn the_first_process_of_a_container_reaps_what_others_leave_behind() {
    let container = ["--pid", "--fork", "--mount-proc"];
    if !Command::new("unshare").args(container).arg("true").status().is_ok_and(|it| it.success()) {
        eprintln!("skipped: no right to make a process namespace");
        return;
    }
    let run = Nodes::shared().script("container", "echo ready; exec sleep 30");
    let mut unshare = Command::new("unshare");
    unshare.args(container).arg(run.get_program()).args(run.get_args());
    let run = Started::new(unshare.env("QUORLOCK_NODES", Nodes::shared().urls()));
    assert_eq!(run.line(), "ready");
    let first = run.process().child();
    let check = ["--pid", "--mount", "sh", "-c", "sleep 0.1 & echo $!"];
    let check = Command::new("nsenter").args(["--target", &first.id()]).args(check).output();
    assert!(check.unwrap().status.success());
    until("the command alone is left", || (first.children().len() == 1).then_some(()));
    first.signal(Signal::TERM);
}

#[test]
fn a_signal_to_the_whole_group_reaches_the_command_once() {
    let mut run = Nodes::shared().script("once", PRINTS_SIGNALS);
    let mut run = Started::new(run.process_group(0));
    assert_eq!(run.line(), "ready");
    run.process().signal_group(Signal::TERM);
    assert_eq!(run.line(), "TERM");
    // A second SIGTERM would come before this one.
    run.process().signal(Signal::USR1);
    assert_eq!(run.line(), "USR1");
    run.process().signal(Signal::USR2);
    assert_eq!(run.wait().code(), Some(5));
}

#[test]
fn run_is_stopped_each_time_that_the_command_is() {
    let mut run = Nodes::shared().script("stops", "echo ready; while :; do sleep 0.01; done");
    // Nobody could continue it in a group that has no parent in the session.
    let run = Started::new(run.process_group(0));
    assert_eq!(run.line(), "ready");
    let front = run.process();
    let (keeper, command) = (front.child(), front.child().child());
    let stop = |process: Process, signal| {
        process.signal(signal);
        until("it is stopped", || process.is_stopped().then_some(()));
    };
    stop(command, Signal::TSTP);
    until("`run` is stopped as well", || front.is_stopped().then_some(()));
    // On a busy machine, the keeper sees one stop where there were two.
    stop(keeper, Signal::STOP);
    for process in [front, command] {
        process.signal(Signal::CONT);
        until("it goes on", || (!process.is_stopped()).then_some(()));
    }
    stop(command, Signal::TSTP);
    keeper.signal(Signal::CONT);
    until("`run` is stopped again", || front.is_stopped().then_some(()));
}

#[test]
fn nothing_is_left_of_a_command_that_a_signal_has_ended() {
    let nodes = Nodes::shared();
    let dies = "sleep 30 & echo $!; wait";
    let traps = "trap 'exit 3' TERM; sleep 30 & echo $!; wait";
    for (script, signal, code) in
        [(dies, Signal::TERM, None), (traps, Signal::TERM, Some(3)), (dies, Signal::KILL, None)]
    {
        let mut run = Started::new(&mut nodes.script("left-behind", script));
        let sleep = Process::sleeping(&run.line());
        let (front, command) = (run.process(), run.process().child().child());
        if signal == Signal::KILL { command } else { front }.signal(signal);
        let status = run.wait();
        let expected = (code, code.is_none().then_some(signal.as_raw()));
        assert_eq!((status.code(), status.signal()), expected);
        assert!(!sleep.is_running(), "{script}");
    }
}

#[test]
fn a_daemon_lives_on_after_a_normal_end_without_the_lock() {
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
fn with_wait_for_group_the_lock_is_held_until_the_last_daemon_has_ended() {
    let (nodes, folder) = (Nodes::shared(), tempfile::tempdir().unwrap());
    let script =
        &format!("({DETACH} sh -c 'until [ -e end ]; do sleep 0.01; done; echo end' &); echo main");
    let mut run = nodes.script("--wait-for-group group", script);
    let mut run = Started::new(run.current_dir(&folder));
    assert_eq!(run.line(), "main");
    std::thread::sleep(Duration::from_millis(200));
    assert!(nodes.keys("group") > 2);
    std::fs::write(folder.path().join("end"), "").unwrap();
    assert_eq!(run.line(), "end");
    assert!(run.wait().success());
}

#[test]
fn whoever_is_stopped_while_it_waits_or_starts_leaves_no_key() {
    let nodes = Nodes::shared();
    let signals = [Signal::USR1, Signal::TERM, Signal::USR2];
    for round in 0..12 {
        // No key expires during this test.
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
fn nothing_is_started_when_the_wait_for_the_lock_is_killed() {
    let nodes = Nodes::shared();
    let holder = Started::new(&mut nodes.script("killed-wait", "echo held; sleep 30"));
    assert_eq!(holder.line(), "held");
    let mut run = Started::new(&mut nodes.script("killed-wait", "echo ran"));
    let keeper = run.process().child();
    let waiting = keeper.child();
    keeper.signal(Signal::KILL);
    assert_eq!((run.wait().code(), run.line().as_str()), (Some(125), ""));
    until("no process is left", || (!waiting.is_running()).then_some(()));
}
