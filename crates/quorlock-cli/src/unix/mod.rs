//! Operating system support for the processes of `quorlock run`.
//!
//! `system` is an alias for one of two modules with the same interface. `linux/` tracks every
//! descendant of the command. `posix.rs`, which is used on macOS, relies on a process group.

#[cfg(linux)]
pub(crate) mod linux;
pub(crate) mod lock_info;
#[cfg(not(linux))]
pub(crate) mod posix;
pub(crate) mod signals;

use std::fs::File;
use std::io;
use std::process::Command;
use std::time::Duration;

use rustix::process::{WaitOptions, wait};
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout};
use tokio::runtime::{Builder, Runtime};

#[cfg(linux)]
pub(crate) use self::linux as system;
#[cfg(not(linux))]
pub(crate) use self::posix as system;
use self::signals::Actions;

/// The environment variable that a nested `quorlock` uses to find the enclosing supervisors.
const SUPERVISORS_VARIABLE: &str = "QUORLOCK_KEEPERS";

/// What is known about a descendant of the command whose parent has exited.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Orphan {
    /// Whether the signals for the launcher's process group reach this process.
    pub(crate) gets_group_signals: bool,
    /// A time on the boot clock just after the process started, or zero if that is unknown.
    pub(crate) started_by: Duration,
    pub(crate) actions: Actions,
}

/// Names the setup step that has failed. A sandbox can deny almost any system call, and the error
/// number alone does not say which one.
pub(crate) trait SetupStep<T> {
    /// Prefixes the error with "cannot `action`".
    fn step(self, action: &str) -> io::Result<T>;
}

impl<T, E: Into<io::Error>> SetupStep<T> for Result<T, E> {
    fn step(self, action: &str) -> io::Result<T> {
        self.map_err(|error| {
            let error: io::Error = error.into();
            io::Error::new(error.kind(), format!("cannot {action}: {error}"))
        })
    }
}

/// Sets environment variables for `command`, and removes the ones whose value is `None`.
pub(crate) fn set_variables<'a>(
    command: &mut Command,
    variables: impl IntoIterator<Item = (&'a String, &'a Option<String>)>,
) {
    for (name, value) in variables {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
}

/// Sets up this process to supervise its descendants, and builds its runtime.
pub(crate) fn prepare() -> io::Result<Runtime> {
    #[cfg(linux)]
    system::supervise()?;
    Builder::new_current_thread().enable_all().build().step("start the async runtime")
}

/// Hides this process's memory and environment from other processes of the same user, on Linux.
pub(crate) fn hide_passwords() -> io::Result<()> {
    #[cfg(linux)]
    system::hide_passwords()?;
    Ok(())
}

/// Returns whether `process` is the service manager of the system or of a user.
pub(crate) fn is_systemd(process: rustix::process::Pid) -> bool {
    let name = std::fs::read(format!("/proc/{}/comm", process.as_raw_pid()));
    name.is_ok_and(|name| name == b"systemd\n")
}

/// Reaps exited children and discards their statuses. Returns `true` if no children remain.
pub(crate) fn reap_all() -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => return false,
            Err(_) => return true,
        }
    }
}

/// Redirects standard input and output to `/dev/null`, so that a pipe closes as soon as the command
/// closes it instead of when this process exits. A failure only delays that, so it is ignored.
pub(crate) fn close_stdin_and_stdout() {
    if let Ok(null) = null() {
        let _ = dup2_stdin(&null);
        let _ = dup2_stdout(&null);
    }
}

/// Redirects standard error to `/dev/null`, if possible. Call this after printing the last message.
pub(crate) fn close_stderr() {
    if let Ok(null) = null() {
        let _ = dup2_stderr(null);
    }
}

fn null() -> io::Result<File> {
    File::options().read(true).write(true).open("/dev/null")
}
