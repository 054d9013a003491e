//! Describes what a call requests, and what became of it.

use std::fmt;
use std::time::Duration;

/// The names that an episode can lock.
pub(super) const NAMES: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

/// What a call requests. The numbers are indices into [`NAMES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Write(usize),
    Read(usize),
    /// One exclusive lock on this many names, starting with the first.
    AllOf(usize),
    /// Any one of this many names, starting with the first.
    AnyOf(usize),
    /// One exclusive lock on these two names, in ascending order.
    Pair(usize, usize),
    /// One read lock on these two names, in ascending order.
    ReadPair(usize, usize),
}

impl Request {
    /// Returns the names that the request mentions.
    pub(super) fn names(self) -> Vec<usize> {
        match self {
            Self::Write(name) | Self::Read(name) => vec![name],
            Self::AllOf(count) | Self::AnyOf(count) => (0..count).collect(),
            Self::Pair(first, second) | Self::ReadPair(first, second) => vec![first, second],
        }
    }

    /// Returns the locks that would each satisfy the request.
    pub(super) fn locks(self) -> Vec<Vec<usize>> {
        match self {
            Self::AnyOf(count) => (0..count).map(|name| vec![name]).collect(),
            _ => vec![self.names()],
        }
    }

    pub(super) fn is_reader(self) -> bool {
        matches!(self, Self::Read(_) | Self::ReadPair(..))
    }
}

/// One call that requested a lock. Times count from the start of the episode.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) client: usize,
    pub(super) task: usize,
    pub(super) request: Request,
    pub(super) began: Duration,
    /// When the wait timeout expires or the caller cancels the call, if either applies.
    pub(super) deadline: Option<Duration>,
    pub(super) acquired: Option<Duration>,
    /// The names that the call acquired.
    pub(super) names: Vec<usize>,
    /// When the call failed, began to release the lock, or was no longer polled.
    pub(super) ended: Option<Duration>,
    /// Whether the call ended because it was no longer polled.
    pub(super) is_dead: bool,
    /// Whether the call failed with `Error::Held`.
    pub(super) reported_held: bool,
}

impl Call {
    /// Returns when the call stopped waiting.
    pub(super) fn waited_until(&self) -> Option<Duration> {
        self.acquired.or(self.ended)
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, task, request, began, .. } = self;
        write!(f, "{request:?} of c{client}.t{task}, which began at {began:?}")
    }
}
