//! A table of the ways in which `run` ends, with everything that each of them leaves behind.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use quorlock_testkit::command_proxy::{Action, CommandProxy};
use rustix::process::Signal;
use tempfile::TempDir;

use self::Key::{Foreign, Free, Kept};
use self::Status::{Exited, Killed};
use super::history::json_lines;
use crate::support::{Nodes, Started, try_until, until, with_default_signals};

/// One way to end.
struct Case {
    /// The name of the case, and of its lock.
    name: &'static str,
    options: &'static str,
    /// The program to run, if it is not a shell with `script`.
    program: Option<&'static str>,
    script: &'static str,
    is_node_down: bool,
    /// Prepares the node, given the lock's name.
    before: fn(&Nodes, &str),
    /// Interferes with the run.
    during: fn(&Run<'_>),
    status: Status,
    key: Key,
    /// The shortest time for which the key stays.
    held_for: Duration,
    has_record: bool,
    /// The outcome and the details of each attempt.
    history: &'static [&'static str],
    /// A part of the messages, or an empty string if there must be none.
    message: &'static str,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Status {
    Exited(i32),
    Killed(i32),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Key {
    Free,
    /// The key still has this run's lock value.
    Kept,
    /// The key has [`FOREIGN_VALUE`].
    Foreign,
}

const FOREIGN_VALUE: &str = "other";
/// For how long `--hold-at-least` applies to a command that has not succeeded.
const HOLD_AFTER_FAILURE: Duration = Duration::from_secs(3);

/// A run-once job whose command exits with status 0 when it is asked to stop, or finds the file `end`.
const JOB: Case = Case {
    name: "",
    options: "--once 1",
    program: None,
    script: "trap 'exit 0' TERM INT; echo started; until [ -e end ]; do sleep 0.05; done",
    is_node_down: false,
    before: |_, _| {},
    during: |_| {},
    status: Exited(0),
    key: Free,
    held_for: Duration::ZERO,
    has_record: false,
    history: &[],
    message: "",
};
const SUCCESS: Case = Case { script: "exit 0", history: &["succeeded exit_code=0"], ..JOB };
const FAILURE: Case =
    Case { script: "exit 7", status: Exited(7), history: &["failed exit_code=7"], ..JOB };
const NOT_FOUND: Case = Case {
    program: Some("/no/such/program"),
    status: Exited(127),
    history: &["failed exit_code=127 reason=not_started"],
    message: "quorlock: /no/such/program: ",
    ..JOB
};
const TOO_LONG: Case = Case {
    status: Exited(124),
    history: &["failed reason=max_hold"],
    message: "--max-hold",
    ..JOB
};
const LOSS: Case = Case {
    options: "--once 1 --ttl 3s",
    status: Exited(124),
    history: &["lock_lost"],
    message: "was lost",
    ..JOB
};
const LAUNCHER_KILLED: Case = Case {
    during: |run| run.signal(Signal::KILL),
    status: Killed(9),
    history: &["failed signal=9"],
    message: "quorlock was killed",
    ..JOB
};

const CASES: &[Case] = &[
    // The command exits by itself.
    Case { name: "success", has_record: true, ..SUCCESS },
    Case { name: "plain-success", options: "", ..SUCCESS },
    Case { name: "held-success", options: "--hold-at-least 50s", key: Kept, ..SUCCESS },
    Case {
        name: "success-code",
        options: "--once 1 --success-codes 3,7",
        script: "exit 7",
        has_record: true,
        history: &["succeeded exit_code=7"],
        ..JOB
    },
    Case { name: "failure", ..FAILURE },
    Case { name: "plain-failure", options: "", ..FAILURE },
    Case {
        name: "held-failure",
        options: "--hold-at-least 50s",
        held_for: HOLD_AFTER_FAILURE,
        ..FAILURE
    },
    // The command dies from a signal.
    Case {
        name: "sigkill",
        script: "kill -9 $$",
        status: Killed(9),
        history: &["failed signal=9"],
        ..JOB
    },
    Case {
        name: "sigalrm",
        script: "kill -14 $$",
        status: Killed(14),
        history: &["failed signal=14"],
        ..JOB
    },
    Case {
        name: "plain-sigterm",
        options: "",
        script: "kill -15 $$",
        status: Killed(15),
        history: &["failed signal=15"],
        ..JOB
    },
    // `run` cannot raise a real-time signal.
    Case {
        name: "real-time-signal",
        script: "kill -40 $$",
        status: Exited(128 + 40),
        history: &["failed signal=40"],
        ..JOB
    },
    // The command is asked to stop, and exits with status 0.
    Case {
        name: "stopped",
        during: |run| run.signal(Signal::TERM),
        status: Killed(15),
        history: &["failed signal=15"],
        message: "does not count as a success",
        ..JOB
    },
    Case {
        name: "interrupted",
        during: |run| run.signal(Signal::INT),
        status: Killed(2),
        history: &["failed signal=2"],
        message: "does not count as a success",
        ..JOB
    },
    Case {
        name: "plain-stopped",
        options: "",
        during: |run| run.signal(Signal::TERM),
        history: SUCCESS.history,
        ..JOB
    },
    // quorlock terminates the command.
    Case { name: "too-long", options: "--once 1 --max-hold 300ms", ..TOO_LONG },
    Case {
        name: "held-too-long",
        options: "--hold-at-least 50s --max-hold 1s",
        held_for: HOLD_AFTER_FAILURE,
        ..TOO_LONG
    },
    Case {
        name: "held-far-too-long",
        options: "--hold-at-least 50s --max-hold 4s",
        held_for: HOLD_AFTER_FAILURE,
        ..TOO_LONG
    },
    Case { name: "launcher-killed", ..LAUNCHER_KILLED },
    Case {
        name: "held-launcher-killed",
        options: "--hold-at-least 50s",
        held_for: HOLD_AFTER_FAILURE,
        ..LAUNCHER_KILLED
    },
    // The attempt counts as running until its lock expires.
    Case {
        name: "supervisor-killed",
        options: "--once 1",
        during: kill_supervisor,
        key: Kept,
        history: &["running"],
        ..LOSS
    },
    Case { name: "taken-over", during: take_over, key: Foreign, ..LOSS },
    Case {
        name: "held-lost",
        options: "--ttl 3s --hold-at-least 50s",
        during: outlast_ttl,
        ..LOSS
    },
    // The command exits after the lock has expired. A unit test of the supervisor covers the rarer
    // order, in which it notices the exit before the loss.
    Case { name: "late-success", during: exit_after_expiry, ..LOSS },
    Case { name: "plain-late-success", options: "--ttl 3s", during: exit_after_expiry, ..LOSS },
    // The command does not start.
    Case { name: "not-found", ..NOT_FOUND },
    Case {
        name: "plain-not-on-path",
        options: "",
        program: Some("no-such-program"),
        message: "quorlock: no-such-program: ",
        ..NOT_FOUND
    },
    Case {
        name: "not-executable",
        program: Some("/etc/passwd"),
        status: Exited(126),
        history: &["failed exit_code=126 reason=not_started"],
        message: "quorlock: /etc/passwd: ",
        ..JOB
    },
    Case {
        name: "busy",
        options: "--once 1 --no-wait",
        before: occupy,
        status: Exited(75),
        key: Foreign,
        ..JOB
    },
    Case {
        name: "stopped-while-waiting",
        before: occupy,
        during: stop_waiting,
        status: Killed(15),
        key: Foreign,
        ..JOB
    },
    Case {
        name: "no-quorum",
        options: "--once 1 --wait-for-nodes 100ms",
        is_node_down: true,
        status: Exited(69),
        message: "no quorum",
        ..JOB
    },
    Case {
        name: "killed-before-start",
        before: occupy,
        during: kill_waiting_process,
        status: Exited(125),
        history: &["failed exit_code=125 reason=not_started"],
        message: "failed to start the command",
        ..JOB
    },
    Case { name: "already-done", before: succeed, has_record: true, ..SUCCESS },
];

#[test]
fn each_ending_leaves_its_status_key_record_history_and_deadline() {
    // Several cases wait for a lock to expire.
    const THREADS: usize = 4;
    let nodes = &Nodes::with(1, "");
    thread::scope(|scope| {
        for first in 0..THREADS {
            scope.spawn(move || {
                for case in CASES.iter().skip(first).step_by(THREADS) {
                    println!("starting {}", case.name);
                    check(nodes, case);
                }
            });
        }
    });
}

fn check(nodes: &Nodes, case: &Case) {
    let name = case.name;
    (case.before)(nodes, name);
    let started = Instant::now();
    let mut run = Run::start(nodes, case);
    (case.during)(&run);
    assert_eq!(run.wait(), case.status, "{name}: {}", run.messages());

    // The supervisor can outlive the launcher, and some keys are left to expire.
    try_until(|| {
        let has_settled = run.key() == case.key && run.history() == case.history;
        (has_settled && run.messages().contains(case.message)).then_some(())
    });
    assert!(started.elapsed() >= case.held_for, "{name}: {:?}", started.elapsed());
    assert_eq!(run.key(), case.key, "{name}");
    assert_eq!(run.history(), case.history, "{name}");
    let record = nodes.first_value(&format!("quorlock:done:{name} 1"));
    assert_eq!(record.is_some(), case.has_record, "{name}: {record:?}");
    let messages = run.messages();
    assert!(messages.contains(case.message), "{name}: {messages}");
    assert_eq!(messages.is_empty(), case.message.is_empty(), "{name}: {messages}");

    // A daemon of the command must never see a deadline for a lock that has been released.
    assert_eq!(run.deadline_at_end.get().copied().flatten(), None, "{name}");
    assert_eq!(published_deadline(run.directory.path()), None, "{name}");
}

fn occupy(nodes: &Nodes, name: &str) {
    nodes.query(&["SET", name, FOREIGN_VALUE, "PX", "60000"]);
}

fn succeed(nodes: &Nodes, name: &str) {
    assert!(nodes.run(["--once", "1", name, "--", "true"]).status().unwrap().success());
}

fn take_over(run: &Run<'_>) {
    run.wait_for_command();
    occupy(run.nodes, run.name);
}

fn kill_supervisor(run: &Run<'_>) {
    run.wait_for_command();
    until("the attempt is recorded", || run.history().pop());
    run.launcher.process().child().signal(Signal::KILL);
}

fn stop_waiting(run: &Run<'_>) {
    until("the run has asked the node about its lock", || {
        run.proxy.received().into_iter().find(|command| command.contains(run.name))
    });
    run.launcher.process().signal(Signal::TERM);
}

/// Kills the process that would become the command, and then lets the run acquire its lock.
fn kill_waiting_process(run: &Run<'_>) {
    let process = run.launcher.process().child().child();
    process.signal(Signal::KILL);
    until("the process has exited", || (!process.is_running()).then_some(()));
    run.nodes.query(&["DEL", run.name]);
}

/// Pauses quorlock's processes until the lock has expired and the command has exited.
fn exit_after_expiry(run: &Run<'_>) {
    run.wait_for_command();
    let launcher = run.launcher.process();
    let supervisor = launcher.child();
    let command = supervisor.child();
    launcher.signal(Signal::STOP);
    supervisor.signal(Signal::STOP);
    until("the lock has expired", || (run.key() == Free).then_some(()));
    fs::write(run.directory.path().join("end"), "").unwrap();
    until("the command has exited", || (!command.is_running()).then_some(()));
    // The launcher resumes last, because it would kill a supervisor that has missed the deadline.
    supervisor.signal(Signal::CONT);
    until("the end is reported", || run.deadline_at_end.get());
    launcher.signal(Signal::CONT);
}

/// Pauses quorlock for longer than a TTL of three seconds.
fn outlast_ttl(run: &Run<'_>) {
    run.wait_for_command();
    let launcher = run.launcher.process();
    let supervisor = launcher.child();
    launcher.signal(Signal::STOP);
    supervisor.signal(Signal::STOP);
    thread::sleep(Duration::from_millis(3_500));
    supervisor.signal(Signal::CONT);
    until("the end is reported", || run.deadline_at_end.get());
    launcher.signal(Signal::CONT);
}

/// A `quorlock run` that reaches the node through a proxy.
struct Run<'a> {
    nodes: &'a Nodes,
    name: &'static str,
    launcher: Started,
    proxy: CommandProxy,
    /// The published deadline when the end of the attempt reached the proxy, just before the release.
    /// It cannot be read afterward, because its file disappears with the supervisor.
    deadline_at_end: Arc<OnceLock<Option<f64>>>,
    directory: TempDir,
}

impl<'a> Run<'a> {
    fn start(nodes: &'a Nodes, case: &Case) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let deadline_at_end = Arc::new(OnceLock::new());
        let deadline = Arc::clone(&deadline_at_end);
        let path = directory.path().to_owned();
        let action = if case.is_node_down { Action::Abort } else { Action::Forward };
        let proxy = CommandProxy::start(nodes.first_address(), move |words: &[String]| {
            if words.iter().any(|word| word.contains("\tend=")) {
                deadline.get_or_init(|| published_deadline(&path));
            }
            action.clone()
        });

        let mut command = nodes.run(case.options.split_whitespace().chain([case.name, "--"]));
        let script = format!("echo \"$QUORLOCK_VALID_UNTIL\" >deadline-path; {}", case.script);
        match case.program {
            Some(program) => command.arg(program),
            None => command.args(["sh", "-c", &script]),
        };
        command.env("QUORLOCK_NODES", format!("redis://{}", proxy.addr()));
        // A key that is not released must outlast the wait for its release.
        command.env("QUORLOCK_TTL", "60s");
        let messages = File::create(directory.path().join("messages")).unwrap();
        let mut command = with_default_signals(&command);
        let launcher = Started::new(command.current_dir(&directory).stderr(messages));
        Self { nodes, name: case.name, launcher, proxy, deadline_at_end, directory }
    }

    fn wait_for_command(&self) {
        assert_eq!(self.launcher.line(), "started", "{}: {}", self.name, self.messages());
        // Only Linux publishes the deadline.
        let deadline = published_deadline(self.directory.path());
        assert_eq!(deadline.is_some(), cfg!(linux), "{}", self.name);
    }

    /// Sends `signal` to the launcher once the command is running.
    fn signal(&self, signal: Signal) {
        self.wait_for_command();
        self.launcher.process().signal(signal);
    }

    fn wait(&mut self) -> Status {
        let status = until(&format!("`{}` has exited", self.name), || self.launcher.ended());
        match status.code() {
            Some(code) => Exited(code),
            None => Killed(status.signal().unwrap()),
        }
    }

    fn key(&self) -> Key {
        match self.nodes.first_value(self.name).as_deref() {
            None => Free,
            Some(FOREIGN_VALUE) => Foreign,
            Some(_) => Kept,
        }
    }

    fn history(&self) -> Vec<String> {
        let mut attempts = Vec::new();
        for row in json_lines(self.nodes, &format!("history --json {}", self.name)) {
            let mut words = vec![row["outcome"].to_string()];
            for detail in ["exit_code", "signal", "reason"] {
                if !row[detail].is_null() {
                    words.push(format!("{detail}={}", row[detail]));
                }
            }
            attempts.push(words.join(" ").replace('"', ""));
        }
        attempts
    }

    fn messages(&self) -> String {
        fs::read_to_string(self.directory.path().join("messages")).unwrap()
    }
}

/// Returns the deadline that the command in `directory` can read, unless it is zero or unavailable.
fn published_deadline(directory: &Path) -> Option<f64> {
    let path = fs::read_to_string(directory.join("deadline-path")).ok()?;
    let deadline: f64 = fs::read_to_string(path.trim_end()).ok()?.trim().parse().ok()?;
    (deadline > 0.0).then_some(deadline)
}
