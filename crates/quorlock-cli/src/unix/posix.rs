//! What `quorlock run` does with POSIX alone, as on macOS.
//!
//! The command has a process group of its own, so that one signal ends all that it has started. So
//! has the keeper, which then outlives a `kill -9` of the caller's group. The keys of a terminal
//! reach the front, and are passed on; the command gets the terminal when it first needs it.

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

use crate::unix::KEEPERS;
use crate::unix::signals::{DEATH, Received, boot_time};

/// How long after a suspended machine has woken up an alarm may ring.
const WAKING: Duration = Duration::from_millis(100);
/// What terminals and shells send to all processes of a job.
const FOR_THE_JOB: [Signal; 8] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TSTP,
    Signal::TTIN,
    Signal::TTOU,
    Signal::CONT,
    Signal::WINCH,
];

/// Starts this program once more, in a process group of its own.
pub(crate) fn another(name: &str) -> io::Result<Command> {
    let mut command = Command::new(env::current_exe()?);
    command.arg0(name).process_group(0);
    Ok(command)
}

/// The command and its process group, whose id no other process gets while it has a member.
#[derive(Clone, Copy)]
pub(crate) struct Tree {
    pub(crate) command: Pid,
}

impl Tree {
    /// Passes a signal on to the command, which must not have been reaped.
    pub(crate) fn signal(self, signal: Signal) {
        let send = if FOR_THE_JOB.contains(&signal) { kill_process_group } else { kill_process };
        let _ = send(self.command, signal);
    }

    /// Whether a process runs that is not below this one any more. For a process without children.
    pub(crate) fn has_orphans(self) -> bool {
        test_kill_process_group(self.command).is_ok()
    }

    /// Asks all to end, also those that are stopped. Returns how many signals it takes to kill
    /// them.
    pub(crate) fn terminate(self) -> usize {
        for signal in [Signal::TERM, Signal::CONT] {
            let _ = kill_process_group(self.command, signal);
        }
        1
    }

    /// Kills all, and calls `reap` until the command is gone: the others are for the system to
    /// reap. Returns the command if this process may not end it, since it belongs to another user.
    pub(crate) fn destroy(self, mut reap: impl FnMut() -> bool) -> Vec<Pid> {
        let end = Instant::now() + DEATH;
        while !reap() && Instant::now() < end {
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

/// The terminal, which the keeper lends to the command. It goes back when this is dropped.
pub(crate) struct Terminal {
    tree: Tree,
    /// With the process group of the front. `None` without a terminal.
    device: Option<(File, Pid)>,
    stopped_by: Option<Signal>,
    /// Whether no script or pipeline needs the terminal beside the command.
    is_alone: bool,
}

impl Terminal {
    pub(crate) fn new(tree: Tree) -> Self {
        let device =
            File::open("/dev/tty").ok().and_then(|it| Some((it, getpgid(getppid()).ok()?)));
        Self { tree, device, stopped_by: None, is_alone: false }
    }

    /// The command begins. If it was typed at a prompt it gets the terminal at once, since macOS
    /// fails a call that lacked it (`EINTR`) instead of repeating it.
    pub(crate) fn begin(&mut self) {
        let leads_job = self.device.as_ref().is_some_and(|(_, front)| Some(*front) == getppid());
        self.is_alone = leads_job && io::stdout().is_terminal();
        self.lend_if_alone();
    }

    fn lend_if_alone(&self) {
        if let Some((device, front)) = self.device.as_ref().filter(|_| self.is_alone) {
            pass(device, *front, self.tree.command);
        }
    }

    /// The command was stopped. Returns whether it goes on, since it only lacked the terminal.
    pub(crate) fn lend(&mut self, stopped_by: Option<i32>) -> bool {
        self.stopped_by = stopped_by.and_then(Signal::from_named_raw);
        let Some((device, front)) = &self.device else { return false };
        let needs_it = matches!(self.stopped_by, Some(Signal::TTIN | Signal::TTOU));
        let is_lent = needs_it && pass(device, *front, self.tree.command);
        if is_lent {
            self.tree.signal(Signal::CONT);
        } else {
            self.take_back();
        }
        is_lent
    }

    /// The front goes on. Where no shell could continue it, Ctrl-Z has stopped the command alone.
    pub(crate) fn front_goes_on(&mut self) {
        self.lend_if_alone();
        if self.stopped_by.take() == Some(Signal::TSTP) {
            self.tree.signal(Signal::CONT);
        }
    }

    fn take_back(&self) {
        if let Some((device, front)) = &self.device {
            pass(device, self.tree.command, *front);
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.take_back();
    }
}

/// Passes a terminal from one process group to another. Returns whether the first one had it.
fn pass(device: &File, from: Pid, to: Pid) -> bool {
    tcgetpgrp(device) == Ok(from) && tcsetpgrp(device, to).is_ok()
}

/// How the processes below a keeper reach it: by a socket in a folder that only its user can enter.
pub(crate) struct Contact(TempDir);

impl Contact {
    pub(crate) fn new() -> io::Result<Self> {
        let private = Permissions::from_mode(0o700);
        tempfile::Builder::new().prefix("quorlock").permissions(private).tempdir().map(Self)
    }

    /// Returns the environment variables for the command: the sockets of all keepers above it, in
    /// the format of `PATH`.
    pub(crate) fn variables(&self) -> Vec<(&'static str, String)> {
        let sockets = env::join_paths([self.socket()].into_iter().chain(sockets_above()));
        vec![(KEEPERS, sockets.unwrap_or_default().display().to_string())]
    }

    /// Does nothing: a script has no clock here with which to compare the end of the lock.
    pub(crate) fn publish(&self, _end: &[u8]) -> io::Result<()> {
        Ok(())
    }

    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        UnixListener::bind(self.socket())
    }

    fn socket(&self) -> PathBuf {
        self.0.path().join("keeper")
    }
}

/// Connects to the keepers that this process runs under, the nearest one first.
pub(crate) fn keepers_above() -> impl Iterator<Item = UnixStream> {
    // A daemon may outlive its keeper, and then any user may take the name.
    let is_own = |path: &PathBuf| path.metadata().is_ok_and(|it| it.uid() == getuid().as_raw());
    sockets_above().into_iter().filter(is_own).filter_map(|path| UnixStream::connect(path).ok())
}

fn sockets_above() -> Vec<PathBuf> {
    env::var_os(KEEPERS).iter().flat_map(env::split_paths).collect()
}

/// The blocked signals of this process as they come, from a thread that waits for them.
pub(crate) struct Signals(UnboundedReceiver<Received>);

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        // A write to a pipe that is closed sends SIGPIPE to whoever writes.
        let mut blocked: SigSet =
            SigSet::thread_get_mask()?.iter().filter(|it| *it != SIGPIPE).collect();
        let (send, signals) = unbounded_channel();
        // macOS discards a blocked SIGWINCH, and takes a process for stopped that has waited for
        // its SIGCONT. So these two get handlers.
        for handled in [SIGCONT, SIGWINCH] {
            let (mut heard, send) = (signal(SignalKind::from_raw(handled as i32))?, send.clone());
            blocked.remove(handled);
            SigSet::from(handled).thread_unblock()?;
            tokio::spawn(async move {
                while heard.recv().await.is_some() {
                    let _ = send.send(Received { number: handled as u32, sender: 0 });
                }
            });
        }
        thread::Builder::new().spawn(move || {
            // On macOS, a handler that runs in this thread would end the wait without a signal.
            let _ = SigSet::all().thread_block();
            while !send.is_closed() {
                if let Ok(signal) = blocked.wait() {
                    let _ = send.send(Received { number: signal as u32, sender: 0 });
                }
            }
        })?;
        Ok(Self(signals))
    }

    /// # Cancel safety
    ///
    /// Safe: no signal is lost.
    pub(crate) async fn next(&mut self) -> Received {
        match self.0.recv().await {
            Some(received) => received,
            None => std::future::pending().await,
        }
    }

    /// The next one that has come already.
    pub(crate) fn pending(&mut self) -> Option<Received> {
        self.0.try_recv().ok()
    }
}

/// A timer on the boot clock. Those of the runtime stand still while the machine is suspended.
pub(crate) struct Alarm;

impl Alarm {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self)
    }

    /// Resolves at `time`, or at once if it has passed.
    pub(crate) async fn at(&self, time: Duration) {
        while let Some(left) = time.checked_sub(boot_time()) {
            tokio::time::sleep(left.min(WAKING)).await;
        }
    }
}
