//! How a command ends early: its exit code, and what the user is told.

use std::process::ExitCode;
use std::{fmt, io};

use quorlock::{Error, NodeError, NodeStatus};

use crate::print::say;

/// An exit code of `quorlock` itself. A command that ran ends `quorlock run` with its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Code {
    Success = 0,
    /// The run of a job that was asked for has not succeeded.
    NotSucceeded = 1,
    /// Too few nodes can be reached, or they are in quarantine: `EX_UNAVAILABLE`.
    NoQuorum = 69,
    /// Another client holds the lock: `EX_TEMPFAIL`.
    Held = 75,
    /// The caller runs under the lock that it asks for.
    Nested = 123,
    /// The lock was lost, and the command was ended.
    Lost = 124,
    /// Wrong arguments or settings, or `quorlock` itself failed.
    Misuse = 125,
    /// The command exists, and cannot be executed.
    NotExecutable = 126,
    /// There is no such command.
    NotFound = 127,
}

impl Code {
    pub(crate) fn of(error: &Error) -> Self {
        match error {
            Error::Held { .. } => Self::Held,
            Error::NoQuorum { .. } | Error::Quarantined { .. } | Error::TooLate { .. } => {
                Self::NoQuorum
            }
            Error::Lost { .. } => Self::Lost,
            _ => Self::Misuse,
        }
    }
}

impl From<Code> for ExitCode {
    fn from(code: Code) -> Self {
        Self::from(code as u8)
    }
}

/// Prints what `clap` has to say: the help that was asked for, or what is wrong with the arguments.
pub(crate) fn end_of_usage(error: &clap::Error) -> ExitCode {
    // A closed standard output or a full disk must not turn into a panic.
    let _ = error.print();
    if error.use_stderr() { Code::Misuse } else { Code::Success }.into()
}

/// A signal that ends a command, by the number that every Unix gives it.
#[derive(Clone, Copy)]
pub(crate) enum Signal {
    Interrupt = 2,
    Pipe = 13,
    Terminate = 15,
}

/// Why a command ends early.
#[derive(Debug)]
pub(crate) struct Failure {
    code: u8,
    /// Empty where the exit code says it all.
    message: String,
}

impl Failure {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code: code as u8, message: message.into() }
    }

    pub(crate) fn is(&self, code: Code) -> bool {
        self.code == code as u8
    }

    /// Tells the user, and returns the exit code.
    pub(crate) fn report(self) -> u8 {
        if !self.message.is_empty() {
            say(self.message);
        }
        self.code
    }

    /// The end by a signal: the exit code is the one that a shell reports for it.
    pub(crate) fn signal(signal: Signal) -> Self {
        Self { code: 128 + signal as u8, message: String::new() }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::new(Code::of(&error), in_own_words(&error.to_string()))
    }
}

/// What is missing or wrong in the settings.
impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self::new(Code::Misuse, message)
    }
}

/// The result cannot be written.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // The reader has read enough.
            io::ErrorKind::BrokenPipe => Self::signal(Signal::Pipe),
            _ => Self::new(Code::Misuse, format!("cannot write: {error}")),
        }
    }
}

/// What has gone wrong on a node, without the name of the node.
pub(crate) fn without_node(error: &NodeError) -> String {
    NodeStatus::Refused(error.clone()).to_string()
}

/// The text of an error, with the options of this program in the place of the library's calls.
pub(crate) fn in_own_words(error: &str) -> String {
    let words = [
        ("`wait_for`", "`--wait`"),
        ("`credentials`", "`password_file`"),
        ("A held lock is extended automatically", "`quorlock run` extends a lock by itself"),
    ];
    words.iter().fold(error.to_owned(), |text, (theirs, own)| text.replace(theirs, own))
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Reports a failure, if there is one, and returns the exit code of the command.
pub(crate) fn end(outcome: Result<(), Failure>) -> ExitCode {
    outcome.map_or_else(Failure::report, |()| Code::Success as u8).into()
}
