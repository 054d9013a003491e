//! Stores a node's keys and their expiry times, along with the recent changes that a crash can
//! lose.

use std::collections::{BTreeMap, VecDeque};

use super::sorted_set::SortedSet;

/// The default number of databases on a real server.
pub(crate) const DATABASES: usize = 16;

/// The maximum number of recent changes that a crash can lose.
const MAX_CHANGES: usize = 8;

/// An effect of a command that other connections may be notified of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KeyEvent {
    /// A key was set, deleted or expired, or its expiry time changed. Tracking does not distinguish
    /// between databases.
    Changed(Vec<u8>),
    /// All keys of a database were deleted.
    Flushed,
    /// The command read its keys. A script counts as reading all of its keys as soon as it reads
    /// one.
    Read,
    /// A message was published on a channel.
    Published { channel: Vec<u8>, message: Vec<u8> },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Text(Vec<u8>),
    List(VecDeque<Vec<u8>>),
    Hash(Hash),
    SortedSet(SortedSet),
}

pub(crate) type Hash = BTreeMap<Vec<u8>, Vec<u8>>;

impl Value {
    /// Returns the name that `TYPE` reports.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Text(_) => "string",
            Self::List(_) => "list",
            Self::Hash(_) => "hash",
            Self::SortedSet(_) => "zset",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) value: Value,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub(crate) expires_at: Option<i64>,
}

impl Entry {
    fn is_live(&self, now_ms: i64) -> bool {
        // As on a real server, a key still exists at the exact millisecond of its expiry time.
        self.expires_at.is_none_or(|at| now_ms <= at)
    }

    pub(crate) fn text(&self) -> Option<String> {
        match &self.value {
            Value::Text(text) => Some(String::from_utf8_lossy(text).into_owned()),
            Value::List(_) | Value::Hash(_) | Value::SortedSet(_) => None,
        }
    }
}

/// The keys in all databases. The maps are ordered so that replies are deterministic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Keyspace(pub(crate) [BTreeMap<Vec<u8>, Entry>; DATABASES]);

impl Keyspace {
    /// Removes `key` if it has expired, and returns whether it was removed.
    pub(crate) fn expire(&mut self, db: usize, key: &[u8], now_ms: i64) -> bool {
        let has_expired = self.0[db].get(key).is_some_and(|entry| !entry.is_live(now_ms));
        has_expired && self.0[db].remove(key).is_some()
    }

    /// Removes and returns all expired keys, like a real server's background expiry.
    pub(crate) fn purge(&mut self, now_ms: i64) -> Vec<Vec<u8>> {
        let mut expired = Vec::new();
        for keys in &mut self.0 {
            keys.retain(|key, entry| {
                let is_live = entry.is_live(now_ms);
                expired.extend((!is_live).then(|| key.clone()));
                is_live
            });
        }
        expired
    }

    /// Returns the value of `key` if it is an unexpired string.
    pub(crate) fn text(&self, db: usize, key: &[u8], now_ms: i64) -> Option<&[u8]> {
        match &self.0[db].get(key).filter(|entry| entry.is_live(now_ms))?.value {
            Value::Text(text) => Some(text),
            Value::List(_) | Value::Hash(_) | Value::SortedSet(_) => None,
        }
    }

    /// Returns the unexpired keys and entries in one database.
    pub(crate) fn entries(
        &self,
        db: usize,
        now_ms: i64,
    ) -> impl Iterator<Item = (&Vec<u8>, &Entry)> {
        self.0[db].iter().filter(move |(_, entry)| entry.is_live(now_ms))
    }

    /// Returns the unexpired keys in all databases.
    pub(crate) fn all_keys(&self, now_ms: i64) -> impl Iterator<Item = &Vec<u8>> {
        (0..DATABASES).flat_map(move |db| self.entries(db, now_ms)).map(|(key, _)| key)
    }
}

/// Snapshots of the keyspace from before each recent change, oldest first. A server that syncs to
/// disk once per second can lose such changes in a crash.
#[derive(Debug, Default)]
pub(crate) struct Changes(pub(crate) VecDeque<Keyspace>);

impl Changes {
    /// Saves the snapshot `before` if the command changed the keyspace.
    pub(crate) fn record(&mut self, before: Keyspace, now: &Keyspace) {
        if before == *now {
            return;
        }
        if self.0.len() == MAX_CHANGES {
            self.0.pop_front();
        }
        self.0.push_back(before);
    }

    /// Returns the keyspace as it was `changes` changes ago, or the oldest snapshot if there are
    /// fewer.
    pub(crate) fn roll_back(&mut self, changes: usize) -> Option<Keyspace> {
        (0..changes).map_while(|_| self.0.pop_back()).last()
    }
}
