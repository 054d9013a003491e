//! The messages between a client and a node: a [`NodeRequest`], and the [`Reply`] to it.
//!
//! Three verbs remove lock keys. A *release* ends a lease that was held, an *undo* cleans up after
//! an attempt that failed, and an *expire* is a release that takes effect later.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::lock_value::LockValue;
use crate::resources::{BARS, Keys, Name};
use crate::runtime::opaque_debug;

/// How long a record without a quorum is waited for, and sent again to a node that refuses it.
pub(crate) const TRIED_FOR: Duration = Duration::from_secs(10 * 60);

/// What a node is to do with the keys of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Set every key, or none: `SET key lock_value NX PX ttl`; for several keys, a script.
    Acquire,
    /// Raise the fence counters of a granted attempt, unless a later holder has raised them.
    Certify,
    /// Extend every key that holds the token, or none. No expiry gets shorter.
    Extend,
    /// Set the keys again on a node that has lost them, while a quorum is proven to hold the lease.
    Repair,
    /// Delete every key of a lease that holds the token.
    Release,
    /// Delete the keys of a failed attempt, some of which may never have been set. The reply says
    /// what else is there.
    Undo,
    /// Release a lease that other clients may not get yet: every key that holds the token expires
    /// by itself.
    Expire {
        /// How many milliseconds the keys may still last. No expiry gets later. A number, since a
        /// `Duration` in here makes each comparison of a verb slower.
        within_ms: u64,
    },
    /// Take a place at the end of the queue of those that wait for a lock, or keep it. The key is
    /// that of the queue.
    Enqueue {
        /// The number of the place, or 0 for a new one.
        place: u64,
    },
    /// Give up that place.
    Dequeue {
        /// Its number as the node last reported it, or 0. The token decides where they differ.
        place: u64,
        /// Whether those ahead lose their places: the client has had the lock although they did
        /// not leave, so they are gone, or will ask by themselves.
        evicts_ahead: bool,
    },
    /// Let no new reader in for the TTL, since a writer waits. The reply does not matter.
    HoldBack,
    /// Take that back: this writer does not wait any more.
    LetIn,
    /// Read the record of a success: `GET key`.
    Look,
    /// Write the record of a success: `SET key record PX ttl`.
    Record,
}

impl Verb {
    /// Whether it gives up keys: deletes them, or lets them expire. It is sent until the node has
    /// confirmed it.
    pub fn is_release(self) -> bool {
        matches!(
            self,
            Self::Release | Self::Undo | Self::Expire { .. } | Self::Dequeue { .. } | Self::LetIn
        )
    }

    /// Whether it is sent until the node has confirmed it.
    pub fn needs_confirmation(self) -> bool {
        self.is_release() || self == Self::Record
    }
}

/// Whether other clients may hold the lock at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Access {
    /// No other client.
    #[default]
    Exclusive,
    /// Other clients that share it as well: readers.
    Shared,
}

/// The key that keeps new readers from a lock key; see `hold_back.lua`.
pub(crate) fn bar_of(key: &Name) -> Name {
    key.behind(BARS)
}

/// What a node is to do with the fence counters, which it keeps beside the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fence {
    /// With an acquire: set every counter to a number above all of them, and to at least this one.
    Count(u64),
    /// With a certify: raise the counters to `to`, if they are still at `granted`.
    Raise {
        /// The counter that the node replied to the acquire.
        granted: u64,
        /// The fencing token.
        to: u64,
    },
    /// With an extend or a repair of a fenced lease: raise the counters to at least its fencing
    /// token.
    Lift(u64),
}

/// The content of a request, the same for all nodes.
#[derive(Clone, Debug)]
pub(crate) struct NodeRequest {
    pub(crate) verb: Verb,
    pub(crate) access: Access,
    pub(crate) keys: Keys,
    pub(crate) lock_value: Arc<LockValue>,
    pub(crate) ttl: Duration,
    pub(crate) fence: Option<Fence>,
    /// The record of a success that is to be written.
    pub(crate) record: Option<Arc<String>>,
    pub(crate) time_limit: Duration,
    /// When the request was made. The `ttl` of a release counts from then.
    pub(crate) asked: Instant,
    /// The command as most nodes receive it. The first of them packs it, the others copy the bytes.
    pub(crate) packed: Packed,
}

/// An encoded command, and a number that identifies its variant. `Debug` shows neither, since the
/// lock value is secret.
#[derive(Clone, Default)]
pub(crate) struct Packed(OnceLock<(u8, Box<[u8]>)>);

impl Packed {
    /// Returns the command, which the first caller encodes with `pack`. Returns `None` if the first
    /// caller asked for a different variant.
    #[inline]
    pub(crate) fn get_or_pack(&self, variant: u8, pack: impl FnOnce() -> Vec<u8>) -> Option<&[u8]> {
        let (cached, bytes) = self.0.get_or_init(|| (variant, pack().into()));
        (*cached == variant).then_some(bytes)
    }
}

opaque_debug!(Packed);

impl NodeRequest {
    /// The lock keys.
    pub(crate) fn keys(&self) -> &[Name] {
        self.keys.as_slice()
    }

    /// The value that the keys get or have to have. That of a lock key is secret: only the node may
    /// see it.
    pub(crate) fn lock_value(&self) -> String {
        self.record.as_ref().map_or_else(|| self.lock_value.text(), |record| record.to_string())
    }

    pub(crate) fn is_release(&self) -> bool {
        self.verb.is_release()
    }

    /// For how long it matters that the node has not confirmed it: until the keys of a release have
    /// expired.
    pub(crate) fn pending_for(&self) -> Duration {
        if self.verb == Verb::Record { TRIED_FOR } else { self.ttl }
    }

    /// Whether the request must not be sent any more: it sets keys, and their release is already
    /// queued.
    pub(crate) fn is_revoked(&self) -> bool {
        !self.is_release() && self.lock_value.is_retired()
    }
}

/// What a node replied.
#[derive(Clone, Debug)]
pub enum Reply {
    /// To an acquire or a repair: every key holds the token. To a certify: every counter is at the
    /// fencing token, too. To a record: it is written.
    Granted,
    /// To an acquire with fencing: every key holds the token, and every counter is at this number.
    Counted(u64),
    /// To an acquire of readers: no new one is let in, since a writer waits.
    HeldBack {
        /// For how long.
        left: Duration,
    },
    /// To an acquire or a repair: another client holds a key. To a certify: another client holds
    /// the lock, or has held it since.
    Denied,
    /// To an extend: every key holds the token and lasts for at least the TTL from now on.
    Kept {
        /// The shortest time that a key had left before.
        found: Duration,
    },
    /// To an extend: a key is gone, and no other client holds one.
    Missing,
    /// To an extend: a key has another value.
    HeldByAnother,
    /// To an enqueue.
    Queued {
        /// The number of the place.
        place: u64,
        /// How many are ahead of it; at most so many, if they are more than two.
        ahead: u64,
        /// The numbers of the nearest and the second nearest ahead; 0 where there is none.
        nearest: [u64; 2],
    },
    /// To a release, an undo, an expire or a dequeue.
    Released {
        /// How many keys were deleted, or are left to expire.
        deleted: usize,
        /// How many keys have another value.
        others: usize,
    },
    /// To an undo that found none of its keys: another client has one.
    Occupied {
        /// Who has the first of them: the part of its value before the secret.
        by: Vec<u8>,
        /// Whether one has no expiry, so that it is no lock.
        is_foreign: bool,
    },
    /// To a look: the record, if there is one.
    Found(Option<Arc<String>>),
    /// No reply, or an error.
    Failed(Failure),
}

impl Reply {
    /// Whether the node did what was requested.
    pub(crate) fn is_success(&self) -> bool {
        matches!(
            self,
            Self::Granted
                | Self::Counted(_)
                | Self::Kept { .. }
                | Self::Released { .. }
                | Self::Occupied { .. }
                | Self::Found(_)
        )
    }

    /// Whether the node has the key of another client, or lets one in first.
    pub(crate) fn is_denial(&self) -> bool {
        matches!(self, Self::Denied | Self::HeldBack { .. })
    }

    /// The failure that this reply means for a request that it does not satisfy.
    pub(crate) fn into_failure(self) -> Failure {
        match self {
            Self::Failed(failure) => failure,
            Self::Denied | Self::HeldBack { .. } | Self::HeldByAnother => {
                NodeErrorKind::HeldByAnother.into()
            }
            Self::Missing => NodeErrorKind::KeyGone.into(),
            Self::Granted
            | Self::Counted(_)
            | Self::Kept { .. }
            | Self::Queued { .. }
            | Self::Released { .. }
            | Self::Occupied { .. }
            | Self::Found(_) => NodeErrorKind::Unclear.into(),
        }
    }
}
