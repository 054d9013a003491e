//! What a waiting call and a node tell each other about a wait queue.
//!
//! `queue.lua` and `priority.lua` give these values their meaning, and `wait/` acts on them.

/// The description of a waiting call, with which it adds or refreshes its entry in a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// Whether the call is waiting for a read lock.
    pub is_reader: bool,
    /// For how many milliseconds all waiters should store their entries on every node.
    pub spread_ms: u16,
    /// What the call knows about the lock. The node ignores this unless the entry is first.
    pub report: Report,
    /// By how many milliseconds the entry may trail the one ahead and still be [`Rank::Close`].
    pub tolerance_ms: u16,
}

/// What the first waiter reports about the lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Report {
    /// The call has not watched the lock for long enough to tell.
    #[default]
    Nothing,
    /// So many nodes have the lock's keys that no client could acquire it.
    Held,
    /// The call cannot acquire the lock, but a client that reaches other nodes might.
    Inconclusive,
    /// The call is a writer that has lifted its block on readers.
    AdmitsReaders,
}

/// The position of an entry in the queue on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rank {
    /// Another call goes first.
    Behind,
    /// Another call goes first on this node, but it began at about the same time.
    Close,
    /// The entry is first, or is a reader with no writer ahead of it.
    Front,
}

/// Whether a queue's order applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Only the calls at the front may make attempts.
    Binding,
    /// The order will soon be suspended, unless the first waiter reports that the lock is held.
    InDoubt,
    /// The first waiters have died or cannot win, so every waiter may make attempts.
    Suspended,
    /// Readers may make attempts out of turn.
    OpenToReaders,
}

/// A node's view of a queue, for one of its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueState {
    /// The entry's position.
    pub rank: Rank,
    /// Whether the position matters.
    pub order: Order,
    /// Whether the queue has other entries that cannot share the lock with this one.
    pub has_rivals: bool,
    /// Whether only a few entries are ahead of this one.
    pub is_near_front: bool,
    /// The milliseconds until this view changes without a notice, unless an entry is refreshed.
    pub valid_ms: u32,
    /// For how many more milliseconds the queue is spread over all nodes.
    pub spread_ms: u32,
}

impl QueueState {
    /// The view of a node that stores no other entries.
    pub(crate) const ALONE: Self = Self {
        rank: Rank::Front,
        order: Order::Binding,
        has_rivals: false,
        is_near_front: true,
        valid_ms: u32::MAX,
        spread_ms: 0,
    };
}

/// Which call has claimed priority for a lock, compared with the call that asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claimant {
    /// No call has claimed priority.
    Nobody,
    /// The call itself, or one that began later.
    NotOlder,
    /// A call that began at most half a second earlier. Other nodes may see the opposite order.
    Older,
    /// A call that began more than half a second earlier.
    MuchOlder,
}

impl Claimant {
    pub(crate) fn is_older(self) -> bool {
        matches!(self, Self::Older | Self::MuchOlder)
    }
}
