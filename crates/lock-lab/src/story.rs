//! The log of a hazard that was played on a recipe: each line of what happened, and the verdict.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

/// One line of a story.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// Who does it: a client's name, or nothing for what happens to the stage.
    pub who: String,
    /// What it is.
    pub what: What,
}

/// What a line says.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum What {
    /// A command that a client sent, and what the server said.
    Sent {
        /// The words of the command.
        command: String,
        /// The answer, as `redis-cli` would show it.
        reply: String,
    },
    /// It believes that it holds the lock from here on.
    Holds,
    /// It was told that somebody else holds it, and why where there is a reason.
    Denied(String),
    /// It is done with what the lock protects.
    Leaves,
    /// It writes to what the lock protects, and whether the store took it.
    Wrote {
        /// The fencing token that came with it.
        token: Option<u64>,
        /// Whether the store took it.
        accepted: bool,
    },
    /// It stands still at this point: a garbage collector, a suspended machine.
    Stalls,
    /// It goes on where it stood still.
    GoesOn,
    /// It is gone without another word.
    Dies,
    /// Something else, in words.
    Note(String),
}

impl fmt::Display for What {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent { command, reply } => write!(f, "> {command}   {reply}"),
            Self::Holds => f.write_str("holds the lock"),
            Self::Denied(why) if why.is_empty() => f.write_str("is denied"),
            Self::Denied(why) => write!(f, "is denied: {why}"),
            Self::Leaves => f.write_str("releases the lock"),
            Self::Wrote { token, accepted } => {
                let with = token.map(|token| format!(" with token {token}")).unwrap_or_default();
                write!(
                    f,
                    "writes{with}: {}",
                    if *accepted { "accepted" } else { "refused by the store" }
                )
            }
            Self::Stalls => f.write_str("is paused"),
            Self::GoesOn => f.write_str("resumes"),
            Self::Dies => f.write_str("dies"),
            Self::Note(text) => f.write_str(text),
        }
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>6}  {}", self.who, self.what)
    }
}

/// The lines so far. Clones write the same story.
#[derive(Debug, Clone, Default)]
pub struct Story(Arc<Mutex<Told>>);

#[derive(Debug, Default)]
struct Told {
    lines: Vec<Line>,
    is_over: bool,
}

impl Story {
    /// Adds a line.
    pub fn tell(&self, who: &str, what: What) {
        let line = Line { who: who.to_owned(), what };
        let mut told = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !told.is_over {
            told.lines.push(line);
        }
    }

    /// Nothing more is logged: for what would log forever.
    pub fn stop(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).is_over = true;
    }

    /// Adds a line about the stage.
    pub fn note(&self, text: impl Into<String>) {
        self.tell("", What::Note(text.into()));
    }

    /// All lines, in order.
    pub fn lines(&self) -> Vec<Line> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).lines.clone()
    }
}

/// How a recipe fared.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// At most one holder.
    Safe(String),
    /// Two clients held the lock, but the store refused the late write: its fencing token was too
    /// small.
    Fenced(String),
    /// Two hold it at once, or a write came through that should not have.
    Unsafe(String),
    /// No client gets the lock while clients keep trying.
    Blocked(String),
    /// A waiting client retries without a pause.
    BusyLoop(String),
    /// So many commands; what is too many depends on who pays.
    Counted(u64, String),
    /// The hazard cannot happen to this recipe.
    NotApplicable(String),
}

impl Verdict {
    /// One word, as it stands in the matrix.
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

    /// The reason, in a sentence.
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

    /// Whether the recipe broke.
    pub fn is_bad(&self) -> bool {
        matches!(self, Self::Unsafe(_) | Self::Blocked(_))
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.word(), self.why())
    }
}
