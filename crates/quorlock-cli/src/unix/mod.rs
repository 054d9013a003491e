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

use rustix::process::{WaitOptions, wait};
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout};
use tokio::runtime::{Builder, Runtime};

#[cfg(linux)]
pub(crate) use self::linux as system;
#[cfg(not(linux))]
pub(crate) use self::posix as system;

/// The environment variable that a nested `quorlock` uses to find the enclosing supervisors.
const SUPERVISORS_VARIABLE: &str = "QUORLOCK_KEEPERS";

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
    Builder::new_current_thread().enable_all().build()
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
/// closes it instead of when this process exits.
pub(crate) fn close_stdin_and_stdout() -> io::Result<()> {
    let null = null()?;
    dup2_stdin(&null)?;
    Ok(dup2_stdout(&null)?)
}

/// Redirects standard error to `/dev/null`. Call this after printing the last message.
pub(crate) fn close_stderr() -> io::Result<()> {
    Ok(dup2_stderr(null()?)?)
}

fn null() -> io::Result<File> {
    File::options().read(true).write(true).open("/dev/null")
}
