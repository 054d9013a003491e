//! The notices that a node sends to a client about a lock's wait queue.
//!
//! Each handle subscribes to its own Pub/Sub channel on every node, to which `queue.lua` and
//! `watch.lua` publish. A notice is only a hint, so it does no harm if one is lost, repeated or
//! forged.

use std::fmt;
use std::sync::Arc;

use uuid::Uuid;

use crate::resources::{Keys, Name, QUEUE_PREFIX};
use crate::runtime::opaque_debug;

/// Identifies the wait queue of the calls that request the same locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueId(pub(crate) u64);

impl QueueId {
    /// Returns the queue of the calls that accept any one of `locks`. Every client computes the same
    /// ID, in whichever order it lists the locks.
    pub(crate) fn new(locks: &[Keys]) -> Self {
        let hash = |lock: &Keys| {
            let mut hasher = sha1_smol::Sha1::new();
            for key in lock.as_slice().iter().map(Name::as_bytes) {
                hasher.update(&(key.len() as u64).to_be_bytes());
                hasher.update(key);
            }
            u64::from_be_bytes(hasher.digest().bytes().first_chunk().copied().unwrap_or_default())
        };
        Self(locks.iter().map(hash).fold(0, u64::wrapping_add))
    }

    /// Returns the `KEYS` of `queue.lua` for the queue of a request for `keys`.
    pub(crate) fn keys(self, keys: &Keys) -> Keys {
        // The first lock key puts the handle's prefix into the name, where ACL patterns expect it.
        let first = keys.as_slice().first().map_or(&[][..], Name::as_bytes);
        let sets = ["waiters", "writers", "expiries"].map(|set| {
            let suffix = format!(":{self}:{set}");
            Name::from_bytes(&[QUEUE_PREFIX.as_bytes(), first, suffix.as_bytes()].concat())
        });
        keys.with_keys(sets.into())
    }
}

impl fmt::Display for QueueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// What a node tells a client about a wait queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// The client's entry may have reached or left the front of the queue.
    Moved(QueueId),
    /// Other calls are waiting for a lock that the client holds.
    Wanted(QueueId),
}

impl Notice {
    /// Parses a message that a script has published.
    pub(crate) fn parse(message: &[u8]) -> Option<Self> {
        let (kind, queue) = std::str::from_utf8(message).ok()?.split_once(' ')?;
        let queue = QueueId(u64::from_str_radix(queue, 16).ok()?);
        match kind {
            "moved" => Some(Self::Moved(queue)),
            "wanted" => Some(Self::Wanted(queue)),
            _ => None,
        }
    }
}

/// A handle's subscription to its notices.
#[derive(Clone)]
pub(crate) struct Subscription {
    pub(crate) client: Uuid,
    /// Receives each notice. It runs on the event loop, so it must not block.
    pub(crate) on_notice: Arc<dyn Fn(Notice) + Send + Sync>,
}

opaque_debug!(Subscription);

impl Subscription {
    pub(crate) fn channel(&self) -> String {
        format!("quorlock:{}", self.client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(locks: &[&[&str]]) -> QueueId {
        let locks = locks.iter().map(|names| Keys::parse((*names).into(), "").unwrap());
        QueueId::new(&locks.collect::<Vec<_>>())
    }

    #[test]
    fn calls_share_a_queue_only_if_they_accept_the_same_locks() {
        assert_eq!(id(&[&["a"], &["b"]]), id(&[&["b"], &["a"]]));
        let mut all = [id(&[&["a", "b"]]), id(&[&["a"], &["b"]]), id(&[&["ab"]]), id(&[&["a"]])];
        all.sort();
        assert!(all.windows(2).all(|pair| pair[0] != pair[1]), "{all:?}");
    }

    #[test]
    fn the_keys_of_a_queue_are_the_same_in_every_version() {
        let keys = Keys::parse("a".into(), "app:").unwrap();
        let all = QueueId::new(std::slice::from_ref(&keys)).keys(&keys);
        assert_eq!(all.as_slice()[0].as_str(), "quorlock:queue:app:a:0c2a3b16e33c1009:waiters");
    }

    #[test]
    fn only_well_formed_messages_are_notices() {
        assert_eq!(Notice::parse(b"moved 00ff"), Some(Notice::Moved(QueueId(255))));
        assert_eq!(Notice::parse(b"wanted 1"), Some(Notice::Wanted(QueueId(1))));
        for message in [&b""[..], b"moved", b"moved x", b"other 1", b"moved \xff"] {
            assert_eq!(Notice::parse(message), None);
        }
    }
}
