//! The violations that the checker reports, and the types that describe them.

use std::fmt;
use std::time::Duration;

use crate::history::Event;

/// A violated guarantee, with the events that prove it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Violation {
    /// Two conflicting leases on the same resource were held at the same time (G1).
    Overlap {
        /// The lease that started first.
        first: Hold,
        /// The lease that started while the first one was still held.
        second: Hold,
    },
    /// Two leases on the same resource have the same fencing token (G2).
    TokenTwice {
        /// One of the two leases.
        first: Hold,
        /// The other lease.
        second: Hold,
    },
    /// A lease has a smaller fencing token than an earlier lease (G2).
    TokenOrder {
        /// The earlier lease, which has the larger token.
        earlier: Hold,
        /// The later lease.
        later: Hold,
    },
    /// The store accepted a write with an older fencing token after a write with a newer one.
    WriteOrder {
        /// The write with the newer token.
        earlier: Event,
        /// The later write, with the older token.
        later: Event,
    },
    /// A lease expired before its guard reported the loss (G5).
    LostLate {
        /// The lease.
        hold: Hold,
        /// The lease's last deadline.
        deadline: Duration,
        /// When the guard reported the loss, minus the host's scheduling delay. This is `None` if
        /// the loss was never reported.
        told: Option<Duration>,
    },
    /// A resource went without a holder for longer than a [`Window`] allows.
    Unavailable {
        /// The window that was violated.
        window: Window,
        /// The length of the longest period without a holder.
        gap: Duration,
        /// The last lease before the gap.
        before: Option<Hold>,
        /// The first lease after the gap.
        after: Option<Hold>,
    },
    /// More clients held resources from a set at the same time than a [`Limit`] allows.
    TooMany {
        /// The limit that was exceeded.
        limit: Limit,
        /// The leases that were held at that time.
        holds: Vec<Hold>,
    },
    /// A leader acted after a different leader had taken over.
    TwoLeaders {
        /// The action of the other leader.
        first: Event,
        /// The later action of the old leader.
        second: Event,
    },
    /// A key was left on a node (G4).
    Residue(Residue),
    /// An event is malformed, which means that the history was recorded incorrectly.
    Malformed {
        /// The event.
        event: Event,
        /// The problem with the event.
        flaw: Flaw,
    },
}

/// A period in which a resource had to be available, such as the time after a fault has ended.
///
/// The checker cannot tell whether any client wanted the lock, so choose a period in which at least
/// one always did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    /// The name that identifies the window in a violation.
    pub name: String,
    /// The resource that had to be available.
    pub resource: String,
    /// The start of the window.
    pub from: Duration,
    /// The end of the window.
    pub until: Duration,
    /// The longest time for which the resource may have no holder.
    pub within: Duration,
}

/// A limit on how many resources from a set may be locked at the same time. Read locks do not
/// count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The set of resources.
    pub resources: Vec<String>,
    /// The maximum number of concurrent holders.
    pub most: usize,
}

/// A key that was found on a node when none should have remained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Residue {
    /// The name of the node.
    pub node: String,
    /// The name of the key.
    pub key: String,
}

/// The reason why an event is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Flaw {
    /// The event ends before it starts.
    EndsBeforeItBegins,
    /// The event has an outcome but no return time.
    OutcomeWithoutEnd,
    /// Another acquisition by the same client has the same number.
    NumberUsedTwice,
    /// The event refers to an acquisition that was not granted.
    NothingHeld,
}

impl Violation {
    /// Returns whether this is a [`TokenOrder`](Self::TokenOrder) violation between two concurrent
    /// acquisitions.
    ///
    /// The tokens of concurrent acquisitions are only ordered if mutual exclusion holds and the
    /// nodes keep their fencing counters (see G2).
    #[must_use]
    pub fn is_order_of_one_time(&self) -> bool {
        matches!(self, Self::TokenOrder { earlier, later } if later.asked <= earlier.from)
    }

    /// Returns the times that are relevant to the violation. The last one is the time of detection.
    #[must_use]
    pub fn moments(&self) -> Vec<Duration> {
        match self {
            Self::Overlap { first, second }
            | Self::TokenTwice { first, second }
            | Self::TokenOrder { earlier: first, later: second } => {
                vec![first.asked, first.from, second.asked, second.from]
            }
            Self::TooMany { holds, .. } => holds.iter().map(|hold| hold.from).collect(),
            Self::TwoLeaders { first, second } => vec![first.inv, second.inv],
            Self::WriteOrder { earlier, later } => vec![earlier.inv, later.inv],
            Self::LostLate { hold, deadline, .. } => vec![hold.asked, *deadline],
            Self::Malformed { event, .. } => vec![event.inv],
            Self::Unavailable { .. } | Self::Residue(_) => Vec::new(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = |event: &Event| event.to_line().map_err(|_| fmt::Error);
        match self {
            Self::Overlap { first, second } => {
                write!(f, "two holders of {}: {first} and {second}", first.resource)
            }
            Self::TokenTwice { first, second } => {
                let token = first.token.unwrap_or_default();
                write!(f, "fencing token {token} of {}", first.resource)?;
                write!(f, " was issued twice: to {first} and to {second}")
            }
            Self::TokenOrder { earlier, later } => {
                let old = earlier.token.unwrap_or_default();
                let new = later.token.unwrap_or_default();
                write!(f, "fencing tokens of {} out of order: ", earlier.resource)?;
                write!(f, "{old} for {earlier}, then {new} for {later}")
            }
            Self::WriteOrder { earlier, later } => {
                write!(f, "an old write was accepted: {} after {}", line(later)?, line(earlier)?)
            }
            Self::LostLate { hold, deadline, told: Some(told) } => {
                let late = told.saturating_sub(*deadline);
                write!(
                    f,
                    "loss of {} reported {late:?} too late, at {told:?}: {hold}",
                    hold.resource
                )
            }
            Self::LostLate { hold, told: None, .. } => {
                write!(f, "loss of {} never reported: {hold}", hold.resource)
            }
            Self::Unavailable { window, gap, before, after } => {
                let Window { name, resource, within, .. } = window;
                write!(
                    f,
                    "{resource} had no holder for {gap:?} in \"{name}\" (limit {within:?}): "
                )?;
                let before = before
                    .as_ref()
                    .map_or_else(|| "the start of the window".to_owned(), ToString::to_string);
                let after = after
                    .as_ref()
                    .map_or_else(|| "the end of the window".to_owned(), ToString::to_string);
                write!(f, "between {before} and {after}")
            }
            Self::TooMany { limit, holds } => {
                write!(f, "{} holders exceed the limit of {}:", holds.len(), limit.most)?;
                holds.iter().try_for_each(|hold| write!(f, " {} by {hold};", hold.resource))
            }
            Self::TwoLeaders { first, second } => {
                write!(f, "two concurrent leaders: {} after {}", line(second)?, line(first)?)
            }
            Self::Residue(Residue { node, key }) => write!(f, "key {key:?} was left on {node}"),
            Self::Malformed { event, flaw } => {
                write!(f, "malformed event {}: {flaw}", line(event)?)
            }
        }
    }
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::EndsBeforeItBegins => "it ends before it starts",
            Self::OutcomeWithoutEnd => "it has an outcome but no return time",
            Self::NumberUsedTwice => "another acquisition by this client has the same number",
            Self::NothingHeld => "it refers to an acquisition that was not granted",
        })
    }
}

/// A lease and the interval `from..until` in which it was held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The client that held the lock.
    pub client: String,
    /// The number of the acquisition, counted per client.
    pub attempt: u64,
    /// The resource that was locked.
    pub resource: String,
    /// When the acquisition was requested.
    pub asked: Duration,
    /// When the acquisition returned.
    pub from: Duration,
    /// When the lease ended. If this is not after `from`, the lease was never held.
    pub until: Duration,
    /// Why the lease ended.
    pub ended: Ended,
    /// The fencing token, if the lock has one.
    pub token: Option<u64>,
}

/// Why a lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The client started to release the lock.
    Released,
    /// The deadline passed.
    Expired,
    /// The guard reported that the lock was lost.
    Lost,
    /// The client's process exited.
    Died,
}

impl Hold {
    /// Returns whether the lease was held for a nonzero time.
    #[must_use]
    pub fn counted(&self) -> bool {
        self.from < self.until
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, attempt, from, until, ended, .. } = self;
        write!(f, "{client}#{attempt} from {from:?} until {until:?} ({ended})")
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Released => "released",
            Self::Expired => "expired",
            Self::Lost => "lost",
            Self::Died => "died",
        })
    }
}
