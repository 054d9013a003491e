//! Wraps the operating system calls that the test kit and its programs need.
//!
//! This is the Unix implementation. `windows.rs` provides the same interface for Windows.

use std::io;
use std::os::unix::fs::MetadataExt;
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

/// Checks that this platform can start real servers and remove them if this process is killed.
pub(crate) fn check_server_support() -> Result<(), String> {
    Ok(())
}

/// Returns a command that waits until its standard input is closed, then cleans up after the test
/// process with this directory and run ID. See `cluster/reaper.sh` for the arguments.
pub(crate) fn reaper(directory: &Path, run: &str, mode: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", include_str!("../cluster/reaper.sh"), "quorlock-testkit-reaper"]);
    command.arg(directory).args([run, mode]);
    command
}

/// Returns the user and group IDs of a file's owner, in the form `UID:GID`.
pub(crate) fn owner(path: &Path) -> io::Result<String> {
    path.metadata().map(|file| format!("{}:{}", file.uid(), file.gid()))
}

/// Reads the monotonic clock, which is shared by all processes on the host.
pub(crate) fn monotonic() -> io::Result<Duration> {
    Ok(Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC)?))
}

/// Returns whether the process may still exist.
pub(crate) fn is_alive(process: u32) -> bool {
    pid(process).is_ok_and(|pid| signal::kill(pid, None) != Err(Errno::ESRCH))
}

/// Configures `command` to run in its own process group, so that Ctrl-C in a terminal does not
/// reach it. The caller is responsible for stopping the process.
pub fn apart(command: &mut Command) -> &mut Command {
    command.process_group(0)
}

/// Pauses the process with this PID by sending it `SIGSTOP`.
///
/// # Errors
///
/// Returns an error if the process does not exist or belongs to another user.
pub fn freeze(process: u32) -> io::Result<()> {
    Ok(signal::kill(pid(process)?, Signal::SIGSTOP)?)
}

/// Resumes a paused process by sending it `SIGCONT`.
///
/// # Errors
///
/// Returns an error if the process does not exist or belongs to another user.
pub fn thaw(process: u32) -> io::Result<()> {
    Ok(signal::kill(pid(process)?, Signal::SIGCONT)?)
}

/// Limits the address space of this process to `limit` bytes.
///
/// # Errors
///
/// Returns an error if the operating system rejects the limit.
pub fn limit_memory(limit: u64) -> io::Result<()> {
    Ok(setrlimit(Resource::RLIMIT_AS, limit, limit)?)
}

/// Sets this process's soft limit on open files to `limit`, or to the hard limit if that is lower.
///
/// # Errors
///
/// Returns an error if the operating system rejects the limit.
pub fn limit_files(limit: u64) -> io::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(setrlimit(Resource::RLIMIT_NOFILE, limit.min(hard), hard)?)
}

/// Raises the soft limit on open files toward `wanted`, as far as the hard limit allows, and
/// returns the resulting limit.
pub(crate) fn raise_file_limit(wanted: u64) -> u64 {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return wanted };
    let raised = wanted.min(hard);
    if raised > soft && limit_files(raised).is_ok() { raised } else { soft }
}

/// A listener for Ctrl-C and `SIGTERM`. It captures any signal that arrives after its creation.
#[derive(Debug)]
pub struct Interrupt([unix::Signal; 2]);

impl Interrupt {
    /// Installs the signal handlers.
    ///
    /// # Errors
    ///
    /// Returns an error if a handler cannot be installed.
    pub fn new() -> io::Result<Self> {
        Ok(Self([unix::signal(SignalKind::interrupt())?, unix::signal(SignalKind::terminate())?]))
    }

    /// Waits for the next Ctrl-C or `SIGTERM`.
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
