//! The event log and the verdict of a scenario.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

/// One entry in the event log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The name of the client, or an empty string if the event does not belong to a client.
    pub who: String,
    /// The event that occurred.
    pub what: Event,
}

/// An event in a scenario.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The client sent a command and received a reply.
    Sent {
        /// The command and its arguments.
        command: String,
        /// The reply, in the style of `redis-cli`.
        reply: String,
    },
    /// The client acquired the lock, and from now on believes that it holds it.
    Acquired,
    /// The client was denied the lock. The string gives the reason and may be empty.
    Denied(String),
    /// The client left the critical section and started to release the lock.
    Released,
    /// The client tried to write to the store that the lock protects.
    Wrote {
        /// The fencing token that was sent with the write.
        token: Option<u64>,
        /// Whether the store accepted the write.
        accepted: bool,
    },
    /// The client was paused, as it might be by garbage collection or a suspended host.
    Paused,
    /// The client resumed after a pause.
    Resumed,
    /// The client crashed without cleaning up.
    Crashed,
    /// Any other event, described in free text.
    Note(String),
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent { command, reply } => write!(f, "> {command}   {reply}"),
            Self::Acquired => f.write_str("holds the lock"),
            Self::Denied(why) if why.is_empty() => f.write_str("is denied"),
            Self::Denied(why) => write!(f, "is denied: {why}"),
            Self::Released => f.write_str("releases the lock"),
            Self::Wrote { token, accepted } => {
                let with = token.map_or_default(|token| format!(" with token {token}"));
                write!(
                    f,
                    "writes{with}: {}",
                    if *accepted { "accepted" } else { "rejected by the store" }
                )
            }
            Self::Paused => f.write_str("is paused"),
            Self::Resumed => f.write_str("resumes"),
            Self::Crashed => f.write_str("crashes"),
            Self::Note(text) => f.write_str(text),
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>6}  {}", self.who, self.what)
    }
}

/// The events of a scenario. Clones append to the same log.
#[derive(Debug, Clone, Default)]
pub struct EventLog(Arc<Mutex<LogState>>);

#[derive(Debug, Default)]
struct LogState {
    lines: Vec<Entry>,
    is_over: bool,
}

impl EventLog {
    /// Records an event for the client named `who`.
    pub fn record(&self, who: &str, what: Event) {
        let line = Entry { who: who.to_owned(), what };
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !state.is_over {
            state.lines.push(line);
        }
    }

    /// Discards all further events, so that the log does not grow without limit during a race.
    pub fn stop(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_over = true;
    }

    /// Records a note that does not belong to any client.
    pub fn note(&self, text: impl Into<String>) {
        self.record("", Event::Note(text.into()));
    }

    /// Returns all entries in order.
    pub fn lines(&self) -> Vec<Entry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).lines.clone()
    }
}

/// The outcome of a scenario. Each variant carries an explanation.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// At most one client held the lock at a time.
    Safe(String),
    /// Two clients held the lock, but the store rejected the late write because its fencing token
    /// was too low.
    Fenced(String),
    /// Two clients held the lock concurrently, or the store accepted a write that it should have
    /// rejected.
    Unsafe(String),
    /// No client can acquire the lock, even though clients keep trying.
    Blocked(String),
    /// A waiting client retries without a pause.
    BusyLoop(String),
    /// The scenario measured this number of commands. Whether that is too many depends on the
    /// application.
    Counted(u64, String),
    /// The hazard does not apply to this recipe.
    NotApplicable(String),
}

impl Verdict {
    /// Returns the short label that the matrix shows.
    pub fn word(&self) -> String {
        match self {
            Self::Safe(_) => "safe".to_owned(),
            Self::Fenced(_) => "fenced".to_owned(),
            Self::Unsafe(_) => "UNSAFE".to_owned(),
            Self::Blocked(_) => "BLOCKED".to_owned(),
            Self::BusyLoop(_) => "busy loop".to_owned(),
            Self::Counted(commands, _) => commands.to_string(),
            Self::NotApplicable(_) => "n/a".to_owned(),
        }
    }

    /// Returns the explanation.
    pub fn why(&self) -> &str {
        match self {
            Self::Safe(why)
            | Self::Fenced(why)
            | Self::Unsafe(why)
            | Self::Blocked(why)
            | Self::BusyLoop(why)
            | Self::Counted(_, why)
            | Self::NotApplicable(why) => why,
        }
    }

    /// Returns whether the hazard broke the recipe.
    pub fn is_bad(&self) -> bool {
        matches!(self, Self::Unsafe(_) | Self::Blocked(_))
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.word(), self.why())
    }
}
