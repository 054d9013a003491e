//! Process supervision for `quorlock run` using only POSIX features, as on macOS.
//!
//! The command has its own process group, so that one signal reaches the processes it starts. The
//! supervisor also has its own group, so that it survives a `kill -9` of the caller's group.
//!
//! Signals from the keyboard go to the launcher, which forwards them. The command is given the
//! terminal when it first needs it.

use std::fs::{File, Permissions};
use std::io::IsTerminal;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, io, thread};

use nix::sys::signal::{SIGCONT, SIGPIPE, SIGWINCH, SigSet};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, getpgid, getppid, getuid, kill_process, kill_process_group, test_kill_process,
    test_kill_process_group,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tempfile::TempDir;
pub(crate) use tempfile::tempfile as unnamed_file;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::unix::signals::{KILL_TIMEOUT, Received, boot_time};
use crate::unix::{Orphan, SUPERVISORS_VARIABLE, SetupStep};

/// The longest that an overdue alarm can be delayed after a suspended host wakes up.
const ALARM_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The signals that terminals and shells send to every process in a job.
const JOB_SIGNALS: [Signal; 8] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TSTP,
    Signal::TTIN,
    Signal::TTOU,
    Signal::CONT,
    Signal::WINCH,
];

/// Returns a command that runs this program again in a new process group, with `name` as `argv[0]`.
pub(crate) fn reexec(name: &str) -> io::Result<Command> {
    let mut command = Command::new(env::current_exe().step("find the quorlock executable")?);
    command.arg0(name).process_group(0);
    Ok(command)
}

/// The command and its process group. The group's ID cannot be reused while it has members.
#[derive(Clone, Copy)]
pub(crate) struct Tree {
    pub(crate) command: Pid,
}

impl Tree {
    /// Forwards a signal to the command, which must not have been reaped yet.
    pub(crate) fn signal(self, signal: Signal) {
        let send = if JOB_SIGNALS.contains(&signal) { kill_process_group } else { kill_process };
        let _ = send(self.command, signal);
    }

    /// Signals the command's process group.
    pub(crate) fn signal_own_group(self, signal: Signal) {
        let _ = kill_process_group(self.command, signal);
    }

    /// Returns whether `pid` is in the command's process group.
    pub(crate) fn contains(self, pid: Pid) -> bool {
        getpgid(Some(pid)) == Ok(self.command)
    }

    /// Returns the group's ID while it has members. They cannot be listed, so the whole group counts
    /// as one orphan.
    pub(crate) fn orphans(self) -> Vec<Pid> {
        self.has_orphans().then_some(self.command).into_iter().collect()
    }

    /// Reports that no signal is known to have reached the group, whose members may ignore it.
    pub(crate) fn inspect(self, _group: Pid) -> Orphan {
        Orphan::default()
    }

    /// Names the group for a message.
    pub(crate) fn describe(self, group: Pid) -> String {
        format!("process group {}", group.as_raw_pid())
    }

    /// Sends SIGTERM to the whole group.
    pub(crate) fn terminate_orphan(self, _group: Pid) {
        self.terminate();
    }

    /// Returns whether the command's group still has members. When this process has no children
    /// left, any members are orphans.
    pub(crate) fn has_orphans(self) -> bool {
        test_kill_process_group(self.command).is_ok()
    }

    /// Sends SIGTERM to the group, followed by SIGCONT to wake any stopped processes. Returns the
    /// number of signals needed to kill them all, which is always 1.
    pub(crate) fn terminate(self) -> usize {
        for signal in [Signal::TERM, Signal::CONT] {
            self.signal_own_group(signal);
        }
        1
    }

    /// Kills the group and calls `reap` until the command is gone. The system reaps the other
    /// members.
    ///
    /// Returns the command's PID if it could not be killed because it belongs to another user.
    pub(crate) fn kill_all(self, mut reap: impl FnMut() -> bool) -> Vec<Pid> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        while !reap() && Instant::now() < deadline {
            let _ = kill_process_group(self.command, Signal::KILL);
            match test_kill_process(self.command) {
                Ok(()) => thread::sleep(Duration::from_millis(1)),
                Err(Errno::PERM) => return vec![self.command],
                Err(_) => break,
            }
        }
        Vec::new()
    }
}

/// The controlling terminal, which the supervisor lends to the command. Dropping this value returns
/// the terminal to the launcher.
pub(crate) struct Terminal {
    tree: Tree,
    /// The terminal and the launcher's process group, or `None` if there is no terminal.
    device: Option<(File, Pid)>,
    stopped_by: Option<Signal>,
    /// Whether the command is the only user of the terminal, with no enclosing script or pipeline.
    is_alone: bool,
}

impl Terminal {
    pub(crate) fn new(tree: Tree) -> Self {
        let device =
            File::open("/dev/tty").ok().and_then(|it| Some((it, getpgid(getppid()).ok()?)));
        Self { tree, device, stopped_by: None, is_alone: false }
    }

    /// Prepares for the command to start. A command that was typed at a prompt gets the terminal
    /// immediately, because on macOS a call that was stopped for lack of the terminal fails with
    /// `EINTR` instead of being restarted.
    pub(crate) fn begin(&mut self) {
        let leads_job =
            self.device.as_ref().is_some_and(|(_, launcher)| Some(*launcher) == getppid());
        self.is_alone = leads_job && io::stdout().is_terminal();
        self.lend_if_alone();
    }

    fn lend_if_alone(&self) {
        if let Some((device, launcher)) = self.device.as_ref().filter(|_| self.is_alone) {
            pass(device, *launcher, self.tree.command);
        }
    }

    /// Handles a stop of the command. If the command only needed the terminal and the launcher has
    /// it, hands it over, continues the command and returns `true`.
    pub(crate) fn lend(&mut self, stopped_by: Option<i32>) -> bool {
        self.stopped_by = stopped_by.and_then(Signal::from_named_raw);
        let Some((device, launcher)) = &self.device else { return false };
        let needs_it = matches!(self.stopped_by, Some(Signal::TTIN | Signal::TTOU));
        let is_lent = needs_it && pass(device, *launcher, self.tree.command);
        if is_lent {
            self.tree.signal(Signal::CONT);
        } else {
            self.take_back();
        }
        is_lent
    }

    /// Handles the launcher resuming. If no shell could continue the launcher, Ctrl-Z stopped only
    /// the command, so the command is continued here.
    pub(crate) fn launcher_resumed(&mut self) {
        self.lend_if_alone();
        if self.stopped_by.take() == Some(Signal::TSTP) {
            self.tree.signal(Signal::CONT);
        }
    }

    fn take_back(&self) {
        if let Some((device, launcher)) = &self.device {
            pass(device, self.tree.command, *launcher);
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back();
    }
}

/// Makes `to` the foreground process group if `from` currently is. Returns whether that succeeded.
fn pass(device: &File, from: Pid, to: Pid) -> bool {
    tcgetpgrp(device) == Ok(from) && tcsetpgrp(device, to).is_ok()
}

/// The channel from a supervisor to its descendants: a socket in a directory that only the
/// supervisor's user can access.
pub(crate) struct Contact(TempDir);

impl Contact {
    pub(crate) fn new() -> io::Result<Self> {
        let private = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new().prefix("quorlock").permissions(private).tempdir();
        directory.map(Self).step("create a temporary directory")
    }

    /// Returns the environment variable that lists the sockets of all enclosing supervisors for the
    /// command, in the format of `PATH`.
    pub(crate) fn variables(&self) -> Vec<(&'static str, String)> {
        let sockets = env::join_paths([self.socket()].into_iter().chain(sockets_above()));
        vec![(SUPERVISORS_VARIABLE, sockets.unwrap_or_default().display().to_string())]
    }

    /// Does nothing, because on these systems a script has no clock to compare the deadline with.
    pub(crate) fn publish(&self, _deadline: &[u8]) -> io::Result<()> {
        Ok(())
    }

    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        UnixListener::bind(self.socket())
    }

    fn socket(&self) -> PathBuf {
        self.0.path().join("keeper")
    }
}

/// Connects to the supervisors that this process runs under, nearest first.
pub(crate) fn ancestor_supervisors() -> impl Iterator<Item = UnixStream> {
    // A daemon can outlive its supervisor, after which any user could create the same path.
    let is_own = |path: &PathBuf| path.metadata().is_ok_and(|it| it.uid() == getuid().as_raw());
    sockets_above().into_iter().filter(is_own).filter_map(|path| UnixStream::connect(path).ok())
}

fn sockets_above() -> Vec<PathBuf> {
    env::var_os(SUPERVISORS_VARIABLE).iter().flat_map(env::split_paths).collect()
}

/// A stream of the signals that this process has blocked, fed by a thread that waits for them.
pub(crate) struct Signals(UnboundedReceiver<Received>);

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        // Exclude SIGPIPE, which this process causes itself by writing to a closed pipe.
        let mut blocked: SigSet =
            SigSet::thread_get_mask()?.iter().filter(|it| *it != SIGPIPE).collect();
        let (send, signals) = unbounded_channel();
        // These two signals need handlers. macOS discards a blocked SIGWINCH, and it still
        // considers a process stopped after the process has received SIGCONT through `sigwait`.
        for handled in [SIGCONT, SIGWINCH] {
            let mut stream = signal(SignalKind::from_raw(handled as i32))?;
            let send = send.clone();
            blocked.remove(handled);
            SigSet::from(handled).thread_unblock()?;
            tokio::spawn(async move {
                while stream.recv().await.is_some() {
                    let _ = send.send(Received { number: handled as u32, sender: 0 });
                }
            });
        }
        thread::Builder::new().spawn(move || {
            // On macOS, a handler running on this thread would make the wait return without a
            // signal.
            let _ = SigSet::all().thread_block();
            while !send.is_closed() {
                if let Ok(signal) = blocked.wait() {
                    let _ = send.send(Received { number: signal as u32, sender: 0 });
                }
            }
        })?;
        Ok(Self(signals))
    }

    /// Waits for the next signal.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. No signal is lost if the future is dropped.
    pub(crate) async fn next(&mut self) -> Received {
        match self.0.recv().await {
            Some(received) => received,
            None => std::future::pending().await,
        }
    }

    /// Returns the next signal that has already arrived, if any.
    pub(crate) fn pending(&mut self) -> Option<Received> {
        self.0.try_recv().ok()
    }
}

/// A timer on the boot clock. It polls, because the runtime's timers pause while the host is
/// suspended.
pub(crate) struct Alarm;

impl Alarm {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self)
    }

    /// Waits until `time`. Returns immediately if it has already passed.
    pub(crate) async fn at(&self, time: Duration) {
        while let Some(left) = time.checked_sub(boot_time()) {
            tokio::time::sleep(left.min(ALARM_POLL_INTERVAL)).await;
        }
    }
}
