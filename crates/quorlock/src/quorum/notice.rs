//! The notices that a node sends to a client about a lock's wait queue.
//!
//! Each handle subscribes to its own Pub/Sub channel on every node, to which the scripts for
//! waiting publish. A notice is only a hint, so it does no harm if one is lost, repeated or forged.

use std::fmt;
use std::sync::Arc;

use uuid::Uuid;

use crate::quorum::message::Access;
use crate::resources::{Keys, Name, QUEUE_PREFIX, WRITER_INTENT_PREFIX};
use crate::runtime::opaque_debug;

/// Identifies the wait queue of the calls that request the same locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueId(pub(crate) u64);

impl QueueId {
    /// Returns the queue of the calls that accept any one of `locks`. Every client computes the same
    /// ID, in whichever order it lists the locks.
    pub(crate) fn new(locks: &[Keys]) -> Self {
        let hashes = locks.iter().map(|lock| hash(lock.as_slice().iter().map(Name::as_bytes)));
        Self(hashes.fold(0, u64::wrapping_add))
    }

    /// Returns the local queue of the calls that need several keys, and are waiting for `key`. They
    /// must agree on when it is free, which depends on `access` and on how many nodes are `needed`.
    pub(crate) fn for_name(key: &Name, access: Access, needed: usize) -> Self {
        // No lock has an empty key, so this differs from the ID of every lock's queue.
        Self(hash([&[][..], &[access as u8], &needed.to_be_bytes(), key.as_bytes()]))
    }

    /// Returns the `KEYS` of `queue.lua` for the queue of a request for `keys`.
    pub(crate) fn keys(self, keys: &Keys) -> Keys {
        let own = ["waiters", "writers", "expiries", "order"];
        let own = own.into_iter().map(|suffix| self.key(QUEUE_PREFIX, keys, suffix));
        keys.with_keys(own.chain([self.spread_key(keys)]).collect())
    }

    /// Returns the `KEYS` of `priority.lua`. They have the prefix of writer-intent keys, because
    /// they are meant for users who may lack the key pattern for queues.
    pub(crate) fn priority_keys(self, keys: &Keys) -> Keys {
        let claim = self.key(WRITER_INTENT_PREFIX, keys, "priority");
        keys.with_keys([claim, self.spread_key(keys)].into())
    }

    fn spread_key(self, keys: &Keys) -> Name {
        self.key(WRITER_INTENT_PREFIX, keys, "spread")
    }

    fn key(self, prefix: &str, keys: &Keys, suffix: &str) -> Name {
        // The first lock key puts the handle's prefix into the name, where ACL patterns expect it.
        let first = keys.as_slice().first().map_or(&[][..], Name::as_bytes);
        let suffix = format!(":{self}:{suffix}");
        Name::from_bytes(&[prefix.as_bytes(), first, suffix.as_bytes()].concat())
    }
}

/// Returns the keys of the entries and of their expiries, in the queue of the calls that want only `name`.
pub fn queue_keys(prefix: &str, name: &str) -> Option<[String; 2]> {
    let keys = [Keys::parse(name.into(), prefix).ok()?];
    let queue = QueueId::new(&keys);
    let key = |suffix| queue.key(QUEUE_PREFIX, &keys[0], suffix).as_str().to_owned();
    Some(["waiters", "expiries"].map(key))
}

fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let mut hasher = sha1_smol::Sha1::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    u64::from_be_bytes(hasher.digest().bytes().first_chunk().copied().unwrap_or_default())
}

impl fmt::Display for QueueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// What a node tells a client about a wait queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notice {
    /// The position of the client's entries may have changed, so it should ask for them.
    Moved(QueueId),
    /// The entry of the call with the number `call` has reached the front.
    Turn { queue: QueueId, call: u64 },
    /// The `any_of` call with the number `call` may request the free lock with the index `slot`.
    /// `is_spare` means that there were enough free locks for all calls in the queue.
    Slot { queue: QueueId, call: u64, slot: usize, is_spare: bool },
    /// Other calls are waiting for a lock that the client holds.
    Wanted(QueueId),
    /// The connection has closed, so notices about any queue may be lost.
    Disconnected,
}

impl Notice {
    /// Parses a message that a script has published.
    pub(crate) fn parse(message: &[u8]) -> Option<Self> {
        let words: Vec<&str> = std::str::from_utf8(message).ok()?.splitn(6, ' ').collect();
        let queue = QueueId(u64::from_str_radix(words.get(1)?, 16).ok()?);
        match words[..] {
            ["moved", _] => Some(Self::Moved(queue)),
            ["wanted", _] => Some(Self::Wanted(queue)),
            ["turn", _, call] => Some(Self::Turn { queue, call: call.parse().ok()? }),
            ["slot", _, call, slot, spare] => Some(Self::Slot {
                queue,
                call: call.parse().ok()?,
                slot: slot.parse().ok()?,
                is_spare: spare == "1",
            }),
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
        let queue = QueueId(1);
        assert_eq!(Notice::parse(b"turn 1 7"), Some(Notice::Turn { queue, call: 7 }));
        let slot = Notice::Slot { queue, call: 7, slot: 3, is_spare: true };
        assert_eq!(Notice::parse(b"slot 1 7 3 1"), Some(slot));
        for message in
            [&b""[..], b"turn 1", b"slot 1 7 -3 1", b"moved", b"moved x", b"other 1", b"moved \xff"]
        {
            assert_eq!(Notice::parse(message), None);
        }
    }
}
