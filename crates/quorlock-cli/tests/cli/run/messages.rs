//! The messages that `run` prints when it waits, skips the command or loses its lock.

use std::io::pipe;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::screen::Screen;
use crate::environment::cli;
use crate::support::{Nodes, Process, Started, text, until};

/// Runs a command under a lock with a short TTL, calls `cause_loss`, and returns the error message
/// without the advice at its end.
fn loss_message(nodes: &Nodes, name: &str, cause_loss: impl FnOnce(&mut Started)) -> String {
    let script =
        format!("exec \"$QUORLOCK\" run --ttl 3s {name} -- sh -c 'echo ready; sleep 60' 2>&1");
    let mut run = Started::new(&mut nodes.shell(&script));
    assert_eq!(run.line(), "ready");
    cause_loss(&mut run);
    assert_eq!(run.wait().code(), Some(124));
    let message = run.line();
    assert!(message.starts_with(&format!("quorlock: `{name}`: ")), "{message}");
    let advice = ". Check what the command has already done before you retry";
    message.strip_suffix(advice).expect(&message).to_owned()
}

#[test]
fn the_loss_message_lists_the_error_of_each_node() {
    let nodes = Nodes::start();
    let deleted = loss_message(&nodes, "deleted", |run| {
        until("the loss is detected", || {
            nodes.delete("deleted");
            run.ended()
        });
    });
    let (nodes_without_key, _) = deleted.split_once(": the key is gone").unwrap();
    assert_eq!(nodes_without_key.matches("/0").count(), 3, "{deleted}");
    assert!(deleted.contains(". Failures: "), "{deleted}");
    let frozen = loss_message(&nodes, "frozen", |_| {
        // A node that is frozen during its handshake would have another error.
        until("every node has the key", || (nodes.keys("frozen") == 5).then_some(()));
        nodes.freeze_only(&[0, 2, 4]);
    });
    let (silent_nodes, _) = frozen.rsplit_once("no reply within the request timeout").unwrap();
    assert_eq!(silent_nodes.matches("/0").count(), 3, "{frozen}");
}

#[test]
fn the_loss_message_explains_a_local_cause() {
    let nodes = Nodes::shared();
    let killed =
        loss_message(nodes, "killed-supervisor", |run| run.process().child().signal(Signal::KILL));
    assert!(killed.ends_with("the process that renews it (`ql-keeper`) was killed"), "{killed}");
    let stopped =
        loss_message(nodes, "stopped-supervisor", |run| run.process().child().signal(Signal::STOP));
    assert!(stopped.ends_with("is not responding"), "{stopped}");
    let paused = loss_message(nodes, "paused", |run| {
        let all = [run.process(), run.process().child(), run.process().child().child()];
        all.iter().for_each(|process: &Process| process.signal(Signal::STOP));
        std::thread::sleep(Duration::from_secs(4));
        // Resume the launcher last, because it kills the others.
        all.iter().rev().for_each(|process| process.signal(Signal::CONT));
    });
    assert!(paused.contains("was paused for at least"), "{paused}");
}

#[test]
fn the_reason_for_waiting_is_printed_on_a_terminal_but_not_under_cron() {
    let nodes = Nodes::start();
    let mut holder = nodes.script("deploy", "echo held; sleep 60");
    let mut holder = Started::new(holder.env("QUORLOCK_LABEL", "web-2"));
    assert_eq!(holder.line(), "held");
    let wait = |script: &str| {
        Screen::start(&["sh", "-c", script], |command| {
            let command = command.env("QUORLOCK", env!("CARGO_BIN_EXE_quorlock"));
            command.envs(nodes.settings())
        })
    };
    for command in ["run deploy -- true", "hold deploy"] {
        wait(&format!("\"$QUORLOCK\" {command}"))
            .wait_for("waiting: `deploy` is held by `web-2`, for ");
    }
    let output = nodes.script("-w 2s deploy", "true").output().unwrap();
    assert_eq!((output.status.code(), text(&output).as_str()), (Some(75), ""));
    holder.process().signal(Signal::TERM);
    holder.wait();
    nodes.freeze_only(&[0, 2, 4]);
    wait("\"$QUORLOCK\" run deploy -- true")
        .wait_for("waiting: too few nodes are ready to grant locks (");
}

#[test]
fn verbose_explains_a_wait_without_a_terminal() {
    let nodes = Nodes::with(1, "");
    let assert_explains = |reason: &str| {
        for options in ["", "--once 1"] {
            let script = format!("exec quorlock run --verbose {options} a -- true 2>&1");
            let line = Started::new(&mut nodes.shell(&script)).line();
            assert!(line.starts_with("quorlock: waiting: "), "{options}: {line}");
            assert!(line.contains(reason), "{options}: {line}");
        }
    };
    nodes.query(&["SET", "a", "other", "EX", "3600"]);
    assert_explains("`a` is held by");
    nodes.flush();
    assert_explains("a quarantine is normal");
}

#[test]
fn the_reason_for_waiting_is_printed_only_once_the_connection_has_an_outcome() {
    let nodes = Nodes::with(1, "");
    nodes.freeze_only(&[0]);
    let line = Started::new(&mut nodes.shell("exec quorlock run -v a -- true 2>&1")).line();
    assert!(line.starts_with("quorlock: waiting: ") && line.contains("no reply"), "{line}");
}

#[test]
fn giving_up_on_a_held_lock_is_reported_on_a_terminal_but_not_under_cron() {
    let nodes = Nodes::shared();
    let holder = Started::new(&mut nodes.script("gives-up", "echo held; sleep 300"));
    assert_eq!(holder.line(), "held");
    for option in ["--no-wait", "--wait=2s"] {
        let run = ["quorlock", "run", option, "gives-up", "--", "true"];
        Screen::start(&run, |command| command.envs(nodes.settings()))
            .wait_for("`gives-up`: skipped: another client holds the lock");
        let output = nodes.run([option, "gives-up", "--", "true"]).output().unwrap();
        assert_eq!((output.status.code(), text(&output).as_str()), (Some(75), ""), "{option}");
    }
}

#[test]
fn giving_up_on_a_held_lock_is_explained_in_a_pod_and_in_the_journal() {
    let nodes = Nodes::shared();
    let holder = Started::new(&mut nodes.script("logged", "echo held; sleep 300"));
    assert_eq!(holder.line(), "held");
    let skipped = "skipped: another client holds the lock";
    for (args, status, message) in [
        ("run --no-wait logged -- true", 75, skipped),
        ("run --no-wait --busy-code 0 --once 1 logged -- true", 0, skipped),
        ("hold --no-wait logged", 75, "held"),
    ] {
        for place in ["pod", "journal", "cron"] {
            let log = tempfile::NamedTempFile::new().unwrap();
            let file = log.path().metadata().unwrap();
            let (variable, value) = match place {
                "pod" => ("KUBERNETES_SERVICE_HOST", "set".to_owned()),
                "journal" => ("JOURNAL_STREAM", format!("{}:{}", file.dev(), file.ino())),
                // A job can inherit the variable from the cron daemon, whose stream is another one.
                _ => ("JOURNAL_STREAM", "1:1".to_owned()),
            };
            let mut command = nodes.quorlock(args.split(' '));
            let output = command.env(variable, value).stderr(log.reopen().unwrap()).output();
            assert_eq!(output.unwrap().status.code(), Some(status), "{place}: {args}");
            let logged = std::fs::read_to_string(log.path()).unwrap();
            let is_right =
                if place == "cron" { logged.is_empty() } else { logged.contains(message) };
            assert!(is_right, "{place}: {args}: {logged}");
        }
    }
}

#[test]
fn wait_for_group_is_explained_on_a_terminal_but_not_under_cron() {
    let nodes = Nodes::shared();
    let run = ["quorlock", "run", "--wait-for-group", "explained", "--", "sh", "-c", "sleep 60 &"];
    let mut screen = Screen::start(&run, |command| command.envs(nodes.settings()));
    let jobs = [0, 24].map(|status| {
        let options = format!("--wait-for-group --success-codes 24 unexplained-{status}");
        let mut job = nodes.script(&options, &format!("sleep 4 & exit {status}"));
        (status, job.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    });
    for (status, job) in jobs {
        let output = job.wait_with_output().unwrap();
        assert_eq!((output.status.code(), text(&output).as_str()), (Some(0), ""), "{status}");
    }
    screen.wait_for("quorlock still holds `explained` for process ");
}

#[test]
fn the_wait_for_a_completion_record_is_explained_even_under_cron() {
    let nodes = Nodes::with(1, "");
    let (stdin, keep_running) = pipe().unwrap();
    let mut job = nodes.shell("exec quorlock run --once 1 a -- sh -c 'echo ready; cat' 2>&1");
    let mut job = Started::new(job.stdin(stdin));
    assert_eq!(job.line(), "ready");
    nodes.freeze_only(&[0]);
    drop(keep_running);
    let message = job.line();
    assert!(message.contains("waiting: `a` for `1` has succeeded, but too few"), "{message}");
    assert!(message.contains(&format!(":{}/0: ", nodes.first_address().port())), "{message}");
    nodes.freeze_only(&[]);
    assert_eq!((job.wait().code(), job.line().as_str()), (Some(0), ""));
}

#[test]
fn the_error_about_a_different_program_suggests_an_option_that_works() {
    let nodes = Nodes::shared();
    let run = |args: &str| text(&nodes.run(args.split(' ')).output().unwrap());
    run("--once 1 trial -- pwd");
    let error = run("--once 1 trial -- echo real");
    assert!(error.contains("pass --force"), "{error}");
    assert_eq!(run("--force --once 1 trial -- echo real"), "real\n");
}

#[test]
fn the_help_and_the_man_page_say_how_to_avoid_the_quarantine_in_ci() {
    for args in ["--help", "help run", "man"] {
        let help = text(&cli().args(args.split(' ')).output().unwrap());
        assert!(help.contains("?quarantine=off"), "{args}");
    }
}

#[test]
fn wait_for_nodes_limits_the_wait_for_a_quorum_in_every_mode() {
    let nodes = Nodes::start();
    let held = Started::new(&mut nodes.script("held", "echo held; sleep 60"));
    assert_eq!(held.line(), "held");
    let mut waits = nodes.script("--wait-for-nodes 1s held", "echo ran");
    let mut waits = Started::new(waits.stderr(Stdio::null()));
    // Give the waiter time to find that the lock is held.
    std::thread::sleep(Duration::from_secs(1));
    nodes.freeze_only(&[0, 2, 4]);
    for options in ["", "-n ", "--once 1 ", "-w 1m "] {
        let begun = Instant::now();
        let output = nodes.script(&format!("{options}--wait-for-nodes 1s a"), "echo ran").output();
        let output = output.unwrap();
        let message = text(&output);
        assert_eq!(
            (output.status.code(), message.matches("/0").count()),
            (Some(69), 3),
            "{message}"
        );
        // The default timeout would be ten seconds.
        assert!(begun.elapsed() < Duration::from_secs(8), "{options}: {:?}", begun.elapsed());
    }
    assert_eq!(waits.wait().code(), Some(69));
}

#[test]
fn a_wrong_password_fails_without_waiting_for_nodes() {
    let nodes = Nodes::shared();
    for options in ["", "--once 1 "] {
        let mut run = nodes.script(&format!("{options}--wait-for-nodes 10m password"), "echo ran");
        run.env("QUORLOCK_NODES", nodes.urls().replace("://", "://nobody:wrong@"));
        let mut run = Started::new(run.stderr(Stdio::null()));
        assert_eq!(run.wait().code(), Some(69));
    }
}
