//! What the test kit and its programs ask of the operating system: here of Unix, in `windows.rs`
//! the same of Windows.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{self, Signal};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;
use tokio::signal::unix::{self, SignalKind};

/// Checks whether servers can be started, and removed when this process is killed. The error says
/// why not.
pub(crate) fn has_servers() -> Result<(), String> {
    Ok(())
}

/// A program that waits until its standard input ends, and removes what the process with this id
/// and folder has left.
pub(crate) fn reaper(folder: &Path, run: &str, more: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", include_str!("reaper.sh"), "quorlock-testkit-reaper"]);
    command.arg(folder).args([run, more]);
    command
}

/// The clock that all processes of the machine read alike.
pub(crate) fn monotonic() -> io::Result<Duration> {
    Ok(Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC)?))
}

/// Whether a process may still be there.
pub(crate) fn lives(process: u32) -> bool {
    pid(process).is_ok_and(|pid| signal::kill(pid, None) != Err(Errno::ESRCH))
}

/// Keeps Ctrl-C in a terminal from the program that will be started: whoever starts it ends it.
pub fn apart(command: &mut Command) -> &mut Command {
    command.process_group(0)
}

/// Freezes a process.
///
/// # Errors
///
/// It has ended, or belongs to somebody else.
pub fn freeze(process: u32) -> io::Result<()> {
    Ok(signal::kill(pid(process)?, Signal::SIGSTOP)?)
}

/// Lets a frozen process go on.
///
/// # Errors
///
/// It has ended, or belongs to somebody else.
pub fn thaw(process: u32) -> io::Result<()> {
    Ok(signal::kill(pid(process)?, Signal::SIGCONT)?)
}

/// Limits the memory of this process, in bytes.
///
/// # Errors
///
/// The system refuses.
pub fn limit_memory(most: u64) -> io::Result<()> {
    Ok(setrlimit(Resource::RLIMIT_AS, most, most)?)
}

/// Limits how many files this process may have open.
///
/// # Errors
///
/// The system refuses.
pub fn limit_files(most: u64) -> io::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, most.min(hard), hard)?)
}

/// Raises the soft limit on open files toward `wanted`, as far as the hard limit allows, and
/// returns the resulting limit.
pub(crate) fn raise_file_limit(wanted: u64) -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return wanted };
    let raised = wanted.min(hard);
    if raised > soft && limit_files(raised).is_ok() { raised } else { soft }
}

/// Hears from the moment it exists that this process is asked to end: by Ctrl-C, or by SIGTERM.
#[derive(Debug)]
pub struct Interrupt([unix::Signal; 2]);

impl Interrupt {
    /// Begins to listen.
    ///
    /// # Errors
    ///
    /// The system gives no handlers.
    pub fn new() -> io::Result<Self> {
        Ok(Self([unix::signal(SignalKind::interrupt())?, unix::signal(SignalKind::terminate())?]))
    }

    /// Resolves each time this process is asked to end.
    pub async fn heard(&mut self) {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}

fn pid(process: u32) -> io::Result<Pid> {
    process.try_into().map(Pid::from_raw).map_err(io::Error::other)
}
