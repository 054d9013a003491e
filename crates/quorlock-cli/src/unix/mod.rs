//! What the processes of `quorlock run` need of the operating system.
//!
//! `system` has what differs, under the same names: `linux/` finds every process below the command,
//! and `posix.rs`, for macOS, works with a process group.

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

/// The environment variable through which a nested `quorlock` finds the keepers above it.
const KEEPERS: &str = "QUORLOCK_KEEPERS";

/// Sets environment variables of a process, or removes those without a value.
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

/// Prepares this process to watch those below it, and starts its runtime.
pub(crate) fn prepare() -> io::Result<Runtime> {
    #[cfg(linux)]
    system::supervise()?;
    Builder::new_current_thread().enable_all().build()
}

/// Reaps children whose exit codes do not matter. Returns whether there are none left.
pub(crate) fn reap_all() -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => return false,
            Err(_) => return true,
        }
    }
}

/// Closes the standard input and output: a pipe ends when the command closes it, not when this
/// process ends.
pub(crate) fn close_pipes() -> io::Result<()> {
    let null = null()?;
    dup2_stdin(&null)?;
    Ok(dup2_stdout(&null)?)
}

/// Closes standard error, when there is nothing more to say.
pub(crate) fn close_errors() -> io::Result<()> {
    Ok(dup2_stderr(null()?)?)
}

fn null() -> io::Result<File> {
    File::options().read(true).write(true).open("/dev/null")
}
