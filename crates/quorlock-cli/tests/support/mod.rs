//! Nodes for the tests of the command, and the command on them.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use quorlock_testkit::{Backend, Cluster};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::runtime::{Builder, Runtime};

/// Longer than any process of these tests runs.
const PATIENCE: Duration = Duration::from_secs(30);
/// The default of `max_ttl`.
const MAX_TTL: Duration = Duration::from_secs(60);

/// Begins a command in the background that is as far from its parent as `run` can follow.
pub(crate) const DETACH: &str = if cfg!(linux) { "setsid" } else { "env" };

/// Begins a command without variables, but for the one by which it finds its caller without Linux.
pub(crate) const BARE: &str =
    if cfg!(linux) { "env -i" } else { "env -i QUORLOCK_KEEPERS=$QUORLOCK_KEEPERS" };

/// Five nodes that grant locks, of the kind that `QUORLOCK_BACKEND` chooses.
pub(crate) struct Nodes {
    cluster: Cluster,
    /// Runs embedded nodes while a test waits for a process.
    runtime: Runtime,
}

impl Nodes {
    /// Nodes of one test alone, for faults.
    pub(crate) fn start() -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let cluster = runtime.block_on(async {
            let cluster = Cluster::start(5).await.unwrap();
            cluster.bootstrap("", MAX_TTL).await.unwrap();
            cluster
        });
        Self { cluster, runtime }
    }

    /// Nodes of all tests that do them no harm. Each test has names of its own.
    pub(crate) fn shared() -> &'static Self {
        static SHARED: LazyLock<Nodes> = LazyLock::new(Nodes::start);
        &SHARED
    }

    /// Whether they are no real servers, which have settings.
    pub(crate) fn are_embedded(&self) -> bool {
        self.cluster.backend() == Backend::Embedded
    }

    /// The value of `QUORLOCK_NODES`.
    pub(crate) fn urls(&self) -> String {
        self.cluster.urls().join(",")
    }

    /// `quorlock run ARGS`, without standard input.
    pub(crate) fn run<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Command {
        self.quorlock(["run"].into_iter().chain(args))
    }

    /// `quorlock ARGS`, without standard input.
    pub(crate) fn quorlock<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorlock"));
        command.args(args).env("QUORLOCK_NODES", self.urls()).stdin(Stdio::null());
        command
    }

    /// `quorlock run OPTIONS -- sh -c SCRIPT`. The options are separated by blanks.
    pub(crate) fn script(&self, options: &str, script: &str) -> Command {
        self.run(options.split(' ').chain(["--", "sh", "-c", script]))
    }

    /// A shell in which `"$QUORLOCK" run` is known.
    pub(crate) fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]).env("QUORLOCK", env!("CARGO_BIN_EXE_quorlock"));
        command.env("QUORLOCK_NODES", self.urls());
        command
    }

    /// How many nodes have a key for this lock.
    pub(crate) fn keys(&self, name: &str) -> usize {
        let count = async {
            let mut count = 0;
            for node in self.cluster.nodes() {
                count += usize::from(node.get(name).await.unwrap().is_some());
            }
            count
        };
        self.runtime.block_on(count)
    }

    /// These nodes answer nothing from now on, and all others do.
    pub(crate) fn freeze_only(&self, frozen: &[usize]) {
        self.runtime.block_on(async {
            for (index, node) in self.cluster.nodes().iter().enumerate() {
                let done =
                    if frozen.contains(&index) { node.pause().await } else { node.resume().await };
                done.unwrap();
            }
        });
    }

    /// A numeric field of `INFO` on each node.
    pub(crate) fn info(&self, field: &str) -> Vec<u64> {
        let read = |node: &quorlock_testkit::Node| {
            let info = self.runtime.block_on(node.command(&["INFO"])).unwrap();
            let info: String = redis::from_redis_value(info).unwrap();
            let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
            value.unwrap().parse().unwrap()
        };
        self.cluster.nodes().iter().map(read).collect()
    }

    /// A majority loses the key of this lock.
    pub(crate) fn delete(&self, name: &str) {
        self.type_into(3, &["DEL", name]);
    }

    /// Sends a command to the first `count` nodes.
    pub(crate) fn type_into(&self, count: usize, command: &[&str]) {
        self.runtime.block_on(async {
            for node in &self.cluster.nodes()[..count] {
                node.command(command).await.unwrap();
            }
        });
    }
}

/// The same command with no signal ignored. A shell ignores SIGINT for tests that it starts in the
/// background, and `run` leaves that as it is.
pub(crate) fn with_default_signals(command: &Command) -> Command {
    let mut env = Command::new("env");
    env.arg("--default-signal").arg(command.get_program()).args(command.get_args());
    env.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    env.stdin(Stdio::null());
    env
}

/// A process whose output is read line by line. It is killed if the test ends before it.
pub(crate) struct Started {
    child: Child,
    lines: Receiver<String>,
}

impl Started {
    pub(crate) fn new(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (send, lines) = channel();
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| send.send(line))
        });
        Self { child, lines }
    }

    /// The next line, or nothing at the end.
    #[track_caller]
    pub(crate) fn line(&self) -> String {
        match self.lines.recv_timeout(PATIENCE) {
            Err(RecvTimeoutError::Timeout) => panic!("not in time: a line"),
            line => line.unwrap_or_default(),
        }
    }

    pub(crate) fn process(&self) -> Process {
        Process(Pid::from_child(&self.child))
    }

    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    #[track_caller]
    pub(crate) fn wait(&mut self) -> ExitStatus {
        until("the process has ended", || self.ended())
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Any process, by its id.
#[derive(Clone, Copy)]
pub(crate) struct Process(Pid);

impl Process {
    fn numbered(id: &str) -> Self {
        Self(Pid::from_raw(id.parse().unwrap()).unwrap())
    }

    /// A `sleep` that a shell has started. Before that, it is a shell that may ignore signals.
    pub(crate) fn sleeping(id: &str) -> Self {
        let name = || std::fs::read_to_string(format!("/proc/{id}/comm")).unwrap_or_default();
        until("it sleeps", || (name() == "sleep\n").then_some(()));
        Self::numbered(id)
    }

    pub(crate) fn signal(self, signal: Signal) {
        kill_process(self.0, signal).unwrap();
    }

    pub(crate) fn signal_group(self, signal: Signal) {
        kill_process_group(self.0, signal).unwrap();
    }

    pub(crate) fn is_running(self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.0.as_raw_pid()));
        stat.is_ok_and(|stat| !stat.contains(") Z "))
    }

    pub(crate) fn is_stopped(self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.0.as_raw_pid()));
        stat.is_ok_and(|stat| stat.contains(") T "))
    }

    /// The keeper of a front, the command of a keeper.
    pub(crate) fn child(self) -> Self {
        until("there is a child", || self.children().first().copied())
    }

    pub(crate) fn children(self) -> Vec<Self> {
        let id = self.id();
        let list = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
        list.unwrap_or_default().split_whitespace().map(Self::numbered).collect()
    }

    pub(crate) fn id(self) -> String {
        self.0.as_raw_pid().to_string()
    }
}

/// How often a test of chance is repeated: `QUORLOCK_ROUNDS`, or as often as CI has time for.
pub(crate) fn rounds(few: usize) -> usize {
    std::env::var("QUORLOCK_ROUNDS").map_or(few, |rounds| rounds.parse().unwrap())
}

/// Looks again until there is a result.
#[track_caller]
pub(crate) fn until<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    in_time(look).unwrap_or_else(|| panic!("not in time: {what}"))
}

/// The same, or nothing after a long time.
pub(crate) fn in_time<T>(mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let begun = Instant::now();
    while begun.elapsed() < PATIENCE {
        if let Some(found) = look() {
            return Some(found);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    None
}

/// What a command prints, errors included.
pub(crate) fn text(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text)).concat()
}

/// Starts a command as PID 1 of a new PID namespace, like a container runtime.
pub(crate) const AS_PID_1: &str = "unshare --pid --kill-child --mount-proc";

/// Returns whether a shell command that needs root or an optional tool succeeds here. If it does
/// not, reports that the test is skipped.
pub(crate) fn is_supported(probe: &str) -> bool {
    let output = Command::new("sh").args(["-c", probe]).output().unwrap();
    if !output.status.success() {
        eprintln!("skipped: `{probe}` fails here: {}", text(&output));
    }
    output.status.success()
}
