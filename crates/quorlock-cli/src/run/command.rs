//! The command: how it is started, and how it has ended.
//!
//! Between fork and exec, a process would need `unsafe` to prepare itself. So this program is
//! started once more, prepares itself while the keeper waits for the lock, and becomes the command.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::{env, io};

use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getppid, wait};
use rustix::stdio::dup2_stdin;

use crate::failure::Code;
use crate::print::{LogFormat, format, say, set_format};
use crate::run::RunArgs;
use crate::run::course::Ended;
use crate::run::link::{hand_over, receive};
use crate::run::listener::Listener;
use crate::run::lock::Lock;
#[cfg(not(linux))]
use crate::unix::system::Terminal;
use crate::unix::system::{Tree, another};
use crate::unix::{set_variables, signals};

/// The name, in the place of the program's own, of the process that becomes the command.
pub(crate) const NAME: &str = "ql-exec";

/// In these variables, systemd names the process that it has started: only that one takes the
/// sockets, or answers the watchdog.
const NAMES_OF_PROCESS: [&str; 3] = ["LISTEN_PID", "WATCHDOG_PID", "SYSTEMD_EXEC_PID"];
/// The same for the sockets, in a form that another process cannot know of itself.
const OTHER_NAME_OF_PROCESS: &str = "LISTEN_PIDFDID";

/// What the command is told about its lock: variables, the process that the caller has started, and
/// the form of messages until then.
type Told = (BTreeMap<String, Option<String>>, i32, LogFormat);

/// The command and everything that it has started.
pub(crate) struct Children {
    pub(crate) tree: Tree,
    #[cfg(not(linux))]
    pub(crate) terminal: Terminal,
    /// To the process that becomes the command, and waits for that.
    socket: UnixStream,
    pub(crate) ended: Option<Ended>,
}

impl Children {
    /// Prepares a process for the command while the keeper waits for the lock. It ends with the
    /// keeper.
    pub(crate) fn prepare(command: &[OsString]) -> io::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        let mut child = another(NAME)?;
        child.arg(std::process::id().to_string()).args(command).stdin(OwnedFd::from(theirs));
        let tree = Tree { command: Pid::from_child(&child.spawn()?) };
        Ok(Self {
            tree,
            #[cfg(not(linux))]
            terminal: Terminal::new(tree),
            socket,
            ended: None,
        })
    }

    /// Starts the command.
    pub(crate) fn start(&mut self, stdin: OwnedFd, args: &RunArgs, lock: &Lock) -> io::Result<()> {
        let variables = [
            ("QUORLOCK_NAME", Some(args.names.join(","))),
            // Without a value, that of a lock under which this one was taken is removed.
            ("QUORLOCK_FENCING_TOKEN", lock.fencing_token.map(|token| token.to_string())),
            ("QUORLOCK_ONCE", args.once.label().map(str::to_owned)),
        ];
        let contact = lock.valid_until.command.variables().into_iter();
        let variables = contact.map(|(name, value)| (name, Some(value))).chain(variables);
        let variables = variables.map(|(name, value)| (name.to_owned(), value));
        let front = getppid().map_or(0, Pid::as_raw_pid);
        let told: Told = (variables.collect(), front, format());
        #[cfg(not(linux))]
        self.terminal.begin();
        hand_over(&mut self.socket, [stdin.as_fd()], &told)
    }

    /// Passes a signal on. The id cannot belong to another process, since only `reap` frees it.
    pub(crate) fn signal(&self, signal: Signal) {
        if self.ended.is_none() {
            self.tree.signal(signal);
        }
    }

    /// Takes note of all that have ended, daemons too, and tells `listener` when the command was
    /// stopped or continued. Returns whether none is left: what the kernel says, not what `/proc`
    /// shows.
    pub(crate) fn reap(&mut self, listener: &mut Listener) -> bool {
        let options = WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED;
        loop {
            match wait(options) {
                Ok(Some((pid, status))) if pid == self.tree.command => {
                    self.ended = self.how(status);
                    if status.continued() {
                        listener.stops.continued();
                    } else if status.stopped() {
                        #[cfg(not(linux))]
                        if self.terminal.lend(status.stopping_signal()) {
                            continue;
                        }
                        listener.stopped();
                    }
                }
                Ok(Some(_)) => {}
                Ok(None) => return false,
                Err(_) => return !self.tree.has_orphans(),
            }
        }
    }

    /// How the command has ended, if it has.
    fn how(&self, status: WaitStatus) -> Option<Ended> {
        if let Some(signal) = status.terminating_signal() {
            return Some(Ended::Killed(signal));
        }
        let code = status.exit_status()?.try_into().unwrap_or(u8::MAX);
        // A command has closed the socket. Its own code may be that of one that was not found.
        let never_ran = matches!((&self.socket).read(&mut [0]), Ok(1));
        Some(if never_ran { Ended::NeverRan(code) } else { Ended::Exited(code) })
    }
}

/// Waits until the lock is held, and becomes the command. Returns only if there is no lock, or if
/// that fails.
pub(crate) fn become_command(mut args: impl Iterator<Item = OsString>) -> Code {
    let keeper = args.next().and_then(|id| id.to_str()?.parse().ok());
    // Outlives exec, but not that of a setuid program.
    #[cfg(linux)]
    let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    if getppid().map(|parent| parent.as_raw_pid()) != keeper {
        // The keeper has died before that line.
        return Code::Misuse;
    }
    // The keeper has said why there is no lock.
    let Ok(((mut variables, front, log_format), mut keeper)) = take_over() else {
        return Code::Misuse;
    };
    set_format(log_format);
    signals::unblock();
    let names = NAMES_OF_PROCESS.into_iter();
    for name in names.filter(|name| env::var(name) == Ok(front.to_string())) {
        variables.insert(name.to_owned(), Some(std::process::id().to_string()));
        variables.insert(OTHER_NAME_OF_PROCESS.to_owned(), None);
    }
    let program = args.next().unwrap_or_default();
    let args: Vec<_> = args.collect();
    let execute = |command: &mut Command| {
        set_variables(command, &variables);
        command.args(&args).exec()
    };
    let error = execute(&mut Command::new(&program));
    if error.raw_os_error() == Some(Errno::NOEXEC.raw_os_error()) {
        // A script without `#!`. Not every C library leaves it to the shell.
        let _ = execute(Command::new("/bin/sh").arg(path_of(&program)));
    }
    let _ = keeper.write(&[0]);
    say(format_args!("{}: {error}", program.display()));
    match error.kind() {
        io::ErrorKind::NotFound => Code::NotFound,
        _ => Code::NotExecutable,
    }
}

/// Where a program is found that was started by its name.
fn path_of(program: &OsStr) -> PathBuf {
    let paths = env::var_os("PATH").unwrap_or_default();
    let is_name = !program.as_encoded_bytes().contains(&b'/');
    let mut files = env::split_paths(&paths).map(|folder| folder.join(program));
    let file =
        files.find(|file| is_name && file.is_file() && access(file, Access::EXEC_OK).is_ok());
    file.unwrap_or_else(|| program.into())
}

/// Takes the standard input of the command. The socket is closed when the command begins.
fn take_over() -> io::Result<(Told, UnixStream)> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let [stdin] = receive(&socket)?;
    let mut line = String::new();
    BufReader::new(&socket).read_line(&mut line)?;
    dup2_stdin(stdin)?;
    Ok((serde_json::from_str(&line)?, socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shell_gets_a_script_by_its_path_also_if_the_caller_has_named_it_only() {
        let shell = path_of(OsStr::new("sh"));
        assert!(shell.is_absolute() && shell.is_file(), "{}", shell.display());
        for name in ["./sh", "/bin/sh", "no-such-program"] {
            assert_eq!(path_of(OsStr::new(name)), PathBuf::from(name));
        }
    }
}
