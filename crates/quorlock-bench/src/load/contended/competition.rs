//! Describes who competes for which locks in a contended load.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The clients of a contended load, and the locks that they request.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Competition {
    pub(crate) kind: LockKind,
    pub(crate) clients: usize,
    /// The number of sets of connections, over which the clients are spread evenly.
    pub(crate) handles: usize,
    /// How long a client holds a lock before it releases it.
    pub(crate) hold: Duration,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum LockKind {
    /// All clients request the same exclusive lock.
    Mutex,
    /// Each group of `clients_per_lock` consecutive clients requests its own exclusive lock.
    Mutexes { clients_per_lock: usize },
    /// `readers` clients request one lock for reading, and the others request it for writing.
    ReadWrite { readers: usize },
    /// All clients request any one of `slots` exclusive locks.
    Slots { slots: usize },
    /// Each client has its own exclusive lock, so it never waits for another client.
    Separate,
}

/// What one client requests on each of its turns. Locks are numbered from zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Write { lock: usize },
    Read { lock: usize },
    AnySlot,
}

impl Competition {
    /// Returns a competition in which every client has its own connections.
    pub(crate) fn new(kind: LockKind, clients: usize, hold: Duration) -> Self {
        Self { kind, clients, handles: clients, hold }
    }

    /// Returns whether several clients share one handle, and all request the same exclusive lock.
    pub(crate) fn is_one_lock_in_one_handle(&self) -> bool {
        matches!(self.kind, LockKind::Mutex) && self.handles == 1 && self.clients > 1
    }

    /// Returns the number of different locks.
    pub(super) fn locks(&self) -> usize {
        match self.kind {
            LockKind::Mutex | LockKind::ReadWrite { .. } => 1,
            LockKind::Mutexes { clients_per_lock } => self.clients.div_ceil(clients_per_lock),
            LockKind::Slots { slots } => slots,
            LockKind::Separate => self.clients,
        }
    }

    pub(super) fn request_of(&self, client: usize) -> Request {
        match self.kind {
            LockKind::ReadWrite { readers } if client < readers => Request::Read { lock: 0 },
            LockKind::Mutex | LockKind::ReadWrite { .. } => Request::Write { lock: 0 },
            LockKind::Mutexes { clients_per_lock } => {
                Request::Write { lock: client / clients_per_lock }
            }
            LockKind::Slots { .. } => Request::AnySlot,
            LockKind::Separate => Request::Write { lock: client },
        }
    }
}
