//! The two channels from a supervisor to its descendants: a socket, and a file that holds the
//! lock's deadline.
//!
//! The supervisor is not dumpable, and neither is the launcher unless it is PID 1. This protects their
//! passwords. If `/proc` is mounted with `hidepid` (systemd's `ProtectProc=`), it also hides them from
//! their own user, so both channels have a fallback that does not use the supervisor's directory in
//! `/proc`.
//!
//! The deadline's fallback is a file in `/dev/shm`, `$TMPDIR`, `$RUNTIME_DIRECTORY` or
//! `$XDG_RUNTIME_DIR`, which are tried in that order. It is removed when the job finishes, unless
//! the supervisor is killed with SIGKILL.

use std::fs::{File, Permissions, read, read_link};
use std::io::{self, Write};
use std::iter::once_with;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::{env, thread};

use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, getpid, getuid};
use tempfile::NamedTempFile;

use crate::unix::linux::tree;
use crate::unix::{SUPERVISORS_VARIABLE, SetupStep};

/// The published deadline until the lock is acquired.
const NOT_HELD: &[u8] = b"0.000\n";

/// The supervisor's end of both channels. The variants differ in where they store the deadline.
pub(crate) enum Contact {
    /// The deadline is the name of one of the supervisor's threads. This needs no writable
    /// directory or disk space, and it disappears with the supervisor.
    ThreadName { file: File, path: PathBuf, is_hidden: bool },
    /// The deadline is in a temporary file, because `/proc` hides the supervisor or is read-only.
    File(NamedTempFile),
}

impl Contact {
    pub(crate) fn new() -> io::Result<Self> {
        let is_hidden = proc_hides_processes();
        if is_hidden && let Some(file) = public_file() {
            return Ok(Self::File(file));
        }
        Self::thread_name(is_hidden)
            .or_else(|error| public_file().map(Self::File).ok_or(error))
            .step("provide QUORLOCK_VALID_UNTIL in /proc or in a temporary directory")
    }

    fn thread_name(is_hidden: bool) -> io::Result<Self> {
        let (send, thread) = channel();
        thread::Builder::new().spawn(move || {
            let _ = send.send(read_link("/proc/thread-self"));
            loop {
                thread::park();
            }
        })?;
        let thread = thread.recv().map_err(io::Error::other)??;
        let path = Path::new("/proc").join(thread).join("comm");
        let mut file = File::options().write(true).open(&path)?;
        file.write_all(NOT_HELD)?;
        Ok(Self::ThreadName { file, path, is_hidden })
    }

    /// Returns a warning if the command may be unable to read the deadline.
    pub(crate) fn warning(&self) -> Option<&'static str> {
        let is_hidden = matches!(self, Self::ThreadName { is_hidden: true, .. });
        (is_hidden && !getuid().is_root()).then_some(
            "the command cannot read QUORLOCK_VALID_UNTIL because /proc hides processes and no \
             temporary directory is writable; set TMPDIR to a writable directory",
        )
    }

    /// Returns the environment variables that tell the command about both channels.
    ///
    /// The deadline is passed as a path, so every descendant of the command can read it without
    /// inheriting a file descriptor.
    pub(crate) fn variables(&self) -> Vec<(&'static str, String)> {
        let path = match self {
            Self::ThreadName { path, .. } => path,
            Self::File(file) => file.path(),
        };
        vec![
            ("QUORLOCK_VALID_UNTIL", path.display().to_string()),
            (SUPERVISORS_VARIABLE, std::process::id().to_string()),
        ]
    }

    pub(crate) fn publish(&self, deadline: &[u8]) -> io::Result<()> {
        match self {
            Self::ThreadName { file, .. } => (&*file).write_all(deadline),
            Self::File(file) => file.as_file().write_all_at(deadline, 0),
        }
    }

    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        UnixListener::bind_addr(&address(getpid())?)
    }
}

/// Connects to the supervisors among the ancestors of this process, nearest first.
///
/// Following parent PIDs works even if `sudo` or `env -i` has cleared the environment. That search
/// stops at the first hidden ancestor, so the supervisor named in the environment is tried
/// afterwards.
pub(crate) fn ancestor_supervisors() -> impl Iterator<Item = UnixStream> {
    tree::parents().filter_map(connect).chain(once_with(supervisor_in_environment).flatten())
}

fn supervisor_in_environment() -> Option<UnixStream> {
    let supervisor = tree::parse_pid(&env::var(SUPERVISORS_VARIABLE).ok()?)
        .filter(|_| proc_hides_processes())?;
    let socket = connect(supervisor)?;
    // A daemon can outlive its supervisor, whose PID may then be reused by another user.
    let owner = socket_peercred(&socket).ok()?.uid;
    (owner.is_root() || owner == getuid()).then_some(socket)
}

fn connect(supervisor: Pid) -> Option<UnixStream> {
    let socket = UnixStream::connect_addr(&address(supervisor).ok()?).ok()?;
    // Any process can bind an abstract address.
    (socket_peercred(&socket).ok()?.pid == supervisor).then_some(socket)
}

/// Returns the supervisor's abstract socket address. It includes the PID namespace because
/// containers that share a network namespace can have the same PIDs.
fn address(supervisor: Pid) -> io::Result<SocketAddr> {
    let container = read_link("/proc/self/ns/pid")?;
    let name = format!("quorlock {} {}", container.display(), supervisor.as_raw_pid());
    SocketAddr::from_abstract_name(name)
}

/// Creates a file that every user can read, preferably in memory.
fn public_file() -> Option<NamedTempFile> {
    let create = |directory: PathBuf| {
        let file =
            tempfile::Builder::new().prefix("quorlock-valid-until-").tempfile_in(directory)?;
        file.as_file().set_permissions(Permissions::from_mode(0o444))?;
        // Allocate the file's only block now, so that a full disk cannot fail a later update.
        file.as_file().write_all_at(NOT_HELD, 0)?;
        io::Result::Ok(file)
    };
    let runtime = ["RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR"].into_iter().filter_map(env::var_os);
    let runtime = runtime.filter_map(|list| env::split_paths(&list).next());
    let mut directories = ["/dev/shm".into(), env::temp_dir()].into_iter().chain(runtime);
    directories.find_map(|directory| create(directory).ok())
}

fn proc_hides_processes() -> bool {
    has_hidepid(&String::from_utf8_lossy(&read("/proc/self/mounts").unwrap_or_default()))
}

/// Returns whether a mount table has `/proc` mounted with `hidepid` enabled.
fn has_hidepid(mounts: &str) -> bool {
    let proc = mounts.lines().filter(|line| line.split(' ').nth(1) == Some("/proc"));
    let options = proc.flat_map(|line| line.split([' ', ',']));
    options.filter_map(|it| it.strip_prefix("hidepid=")).any(|mode| !["0", "off"].contains(&mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidepid_is_recognized_by_name_and_by_number() {
        for (mounts, expected) in [
            ("proc /proc proc rw,relatime 0 0", false),
            ("proc /proc proc rw,hidepid=off 0 0", false),
            ("proc /srv/jail/proc proc rw,hidepid=2 0 0", false),
            ("proc /proc proc rw,hidepid=2,gid=26 0 0", true),
            ("proc /proc proc rw 0 0\nproc /proc proc rw,hidepid=invisible 0 0", true),
        ] {
            assert_eq!(has_hidepid(mounts), expected, "{mounts}");
        }
    }
}
