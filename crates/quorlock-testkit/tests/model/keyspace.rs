//! The lock keys and fencing counters of a node: the rules of the library's scripts, written again
//! in Rust.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quorlock::seam::{Access, Fence, Name, Reply, Verb};

/// Stands where a writer has the id of its client.
const NOBODY: &str = "00000000-0000-0000-0000-000000000000";
const MINUTE_US: u64 = 60_000_000;
const DAY_MS: i64 = 24 * 60 * 60 * 1000;

/// The keys of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Keyspace {
    keys: BTreeMap<Name, Entry>,
    /// The fencing counters, by lock key.
    counters: BTreeMap<Name, Counter>,
}

/// One lock key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// The value: the token of the client that holds the lock, the [`Readers`] as text, or until
    /// when no new reader is let in.
    pub(super) token: Arc<str>,
    /// The expiry, in milliseconds on the clock of the node. As on a server, the key still exists
    /// at that very moment.
    pub(super) expires_at: i64,
}

impl Entry {
    /// Whether readers share the key.
    pub(super) fn is_read(&self) -> bool {
        self.token.starts_with(NOBODY)
    }
}

/// One fencing counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Counter {
    /// The value.
    pub(super) number: u64,
    /// The expiry, as that of a lock key.
    pub(super) expires_at: i64,
}

/// One request to a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ask<'a> {
    /// The operation.
    pub(super) verb: Verb,
    /// The lock keys.
    pub(super) keys: &'a [Name],
    /// The token of the client.
    pub(super) token: &'a str,
    /// The TTL in milliseconds.
    pub(super) ttl: i64,
    /// Whether the lock is shared with others.
    pub(super) access: Access,
    /// What to do with the fencing counters.
    pub(super) fence: Option<Fence>,
}

impl Keyspace {
    /// Runs a request and replies as the scripts do. `now` is in milliseconds since 1970.
    pub(super) fn ask(&mut self, ask: &Ask<'_>, now: i64) -> Reply {
        for key in ask.keys {
            if self.keys.get(key).is_some_and(|entry| now > entry.expires_at) {
                self.keys.remove(key);
            }
            if self.counters.get(key).is_some_and(|counter| now > counter.expires_at) {
                self.counters.remove(key);
            }
        }
        self.execute(ask, now)
    }

    /// A lock key, if it has not expired at `now`.
    pub(super) fn get(&self, key: &Name, now: i64) -> Option<&Entry> {
        self.keys.get(key).filter(|entry| now <= entry.expires_at)
    }

    /// The lock keys that have not expired at `now`.
    pub(super) fn live(&self, now: i64) -> impl Iterator<Item = (&Name, &Entry)> {
        self.keys.iter().filter(move |(_, entry)| now <= entry.expires_at)
    }

    /// The fencing counters that have not expired at `now`, by lock key.
    pub(super) fn counters(&self, now: i64) -> impl Iterator<Item = (&Name, &Counter)> {
        self.counters.iter().filter(move |(_, counter)| now <= counter.expires_at)
    }

    /// Deletes a lock key, whoever holds it.
    pub(super) fn remove(&mut self, key: &Name) {
        self.keys.remove(key);
    }

    /// Sets a lock key, or deletes it.
    pub(super) fn put(&mut self, key: &Name, entry: Option<Entry>) {
        match entry {
            Some(entry) => _ = self.keys.insert(key.clone(), entry),
            None => self.remove(key),
        }
    }

    /// Frees the memory of all keys and counters that have expired at `now`. Requests do this only
    /// for their own keys.
    pub(super) fn sweep(&mut self, now: i64) {
        self.keys.retain(|_, entry| now <= entry.expires_at);
        self.counters.retain(|_, counter| now <= counter.expires_at);
    }

    fn execute(&mut self, ask: &Ask<'_>, now: i64) -> Reply {
        let Ask { verb, keys, token, ttl, access, fence } = *ask;
        if access == Access::Shared {
            return self.ask_to_read(ask, now);
        }
        let counters_until = now + DAY_MS.max(2 * ttl);
        let reply = match (verb, fence) {
            (Verb::Acquire, Some(Fence::Count(least))) => {
                // The proposed time counts if it is at most a day ahead of the clock of the node,
                // or a minute ahead of the last token. The clock is read in whole seconds, as in
                // the script.
                let counters = keys.iter().filter_map(|key| self.counters.get(key));
                let before = counters.map(|counter| counter.number).max().unwrap_or_default();
                let most = (now.div_euclid(1000) + DAY_MS / 1000) * 1_000_000;
                let is_sane = i64::try_from(least).is_ok_and(|least| least <= most)
                    || least <= before.saturating_add(MINUTE_US);
                let least = if is_sane { least } else { 0 };
                self.acquire_fenced(keys, token, now + ttl, least, counters_until)
            }
            (Verb::Acquire, _) => self.acquire(keys, token, now + ttl),
            (Verb::Certify, Some(Fence::Raise { granted, to })) => {
                self.certify(keys, token, granted, to, counters_until)
            }
            (Verb::Certify, _) => Reply::Denied,
            (Verb::HoldBack | Verb::LetIn, _) => self.hold_back(ask, now),
            // The handles are in one process, and few.
            (Verb::Extend, _) => self.extend(keys, token, now, now + ttl),
            (Verb::Repair, _) => self.repair(keys, token, now + ttl),
            (Verb::Release | Verb::Undo, _) => self.release(verb, keys, token),
            (Verb::Expire { within_ms }, _) => {
                let within = i64::try_from(within_ms).unwrap_or(i64::MAX);
                self.expire(keys, token, now.saturating_add(within))
            }
            _ => panic!("{verb:?} is not compared"),
        };
        if let Some(Fence::Lift(to)) = fence
            && matches!(reply, Reply::Kept { .. } | Reply::Granted)
        {
            for key in keys {
                let number = self.counters.get(key).map_or(to, |counter| counter.number.max(to));
                self.count(key, number, counters_until);
            }
        }
        reply
    }

    /// Sets a counter. Its expiry never becomes earlier.
    fn count(&mut self, key: &Name, number: u64, expires_at: i64) {
        let before = self.counters.get(key).map_or(expires_at, |counter| counter.expires_at);
        let expires_at = expires_at.max(before);
        self.counters.insert(key.clone(), Counter { number, expires_at });
    }

    fn acquire(&mut self, keys: &[Name], token: &str, expires_at: i64) -> Reply {
        if keys.iter().any(|key| self.keys.contains_key(key)) {
            return Reply::Denied;
        }
        self.set(keys, token, expires_at);
        Reply::Granted
    }

    fn acquire_fenced(
        &mut self,
        keys: &[Name],
        token: &str,
        expires_at: i64,
        least: u64,
        counters_until: i64,
    ) -> Reply {
        if matches!(self.acquire(keys, token, expires_at), Reply::Denied) {
            return Reply::Denied;
        }
        let counters = keys.iter().filter_map(|key| self.counters.get(key));
        let highest = counters.map(|counter| counter.number).max().unwrap_or_default();
        let number = least.max(highest + 1);
        keys.iter().for_each(|key| self.count(key, number, counters_until));
        Reply::Counted(number)
    }

    fn certify(
        &mut self,
        keys: &[Name],
        token: &str,
        granted: u64,
        to: u64,
        counters_until: i64,
    ) -> Reply {
        let is_own = |key: &Name| self.keys.get(key).is_some_and(|entry| *entry.token == *token);
        let stands =
            |key: &Name| self.counters.get(key).is_some_and(|counter| counter.number == granted);
        if !keys.iter().all(|key| is_own(key) && stands(key)) {
            return Reply::Denied;
        }
        keys.iter().for_each(|key| self.count(key, to, counters_until));
        Reply::Granted
    }

    fn extend(&mut self, keys: &[Name], token: &str, now: i64, expires_at: i64) -> Reply {
        if self.is_anothers(keys, token) {
            return Reply::HeldByAnother;
        }
        if keys.iter().any(|key| !self.keys.contains_key(key)) {
            return Reply::Missing;
        }
        let ends = keys.iter().filter_map(|key| self.keys.get(key)).map(|entry| entry.expires_at);
        let left = ends.min().map_or(0, |end| end - now);
        self.set(keys, token, expires_at);
        Reply::Kept { found: Duration::from_millis(u64::try_from(left).unwrap_or_default()) }
    }

    fn repair(&mut self, keys: &[Name], token: &str, expires_at: i64) -> Reply {
        if self.is_anothers(keys, token) {
            return Reply::Denied;
        }
        self.set(keys, token, expires_at);
        Reply::Granted
    }

    fn release(&mut self, verb: Verb, keys: &[Name], token: &str) -> Reply {
        let (mut deleted, mut others) = (0, Vec::new());
        for key in keys {
            match self.keys.get(key) {
                Some(entry) if *entry.token == *token => {
                    self.keys.remove(key);
                    deleted += 1;
                }
                Some(entry) => others.push(Arc::clone(&entry.token)),
                None => {}
            }
        }
        released(verb, deleted, &others)
    }

    /// Has the keys of the lock expire no later than `last`.
    pub(super) fn expire(&mut self, keys: &[Name], token: &str, last: i64) -> Reply {
        let (mut kept, mut others) = (0, 0);
        for key in keys {
            match self.keys.get_mut(key) {
                Some(entry) if *entry.token == *token => {
                    entry.expires_at = entry.expires_at.min(last);
                    kept += 1;
                }
                Some(_) => others += 1,
                None => {}
            }
        }
        Reply::Released { deleted: kept, others }
    }

    fn is_anothers(&self, keys: &[Name], token: &str) -> bool {
        keys.iter().any(|key| self.keys.get(key).is_some_and(|entry| *entry.token != *token))
    }

    /// Sets the lock keys. The expiry of an existing key never becomes earlier.
    fn set(&mut self, keys: &[Name], token: &str, expires_at: i64) {
        for key in keys {
            let entry = self.keys.entry(key.clone());
            let entry = entry.or_insert_with(|| Entry { token: token.into(), expires_at });
            entry.expires_at = entry.expires_at.max(expires_at);
        }
    }

    /// Runs a request of a reader.
    pub(super) fn ask_to_read(&mut self, ask: &Ask<'_>, now: i64) -> Reply {
        match ask.verb {
            Verb::Release | Verb::Undo | Verb::Expire { .. } => self.leave(ask, now),
            verb => self.read(verb, ask, now),
        }
    }

    /// Those that read after `from`.
    fn readers_of(&self, key: &Name, now: i64, from: i64) -> Option<Readers> {
        let entry = self.get(key, now);
        entry.map_or_else(|| Some(Readers::default()), |entry| Readers::parse(&entry.token, from))
    }

    fn read(&mut self, verb: Verb, ask: &Ask<'_>, now: i64) -> Reply {
        let token: Arc<str> = ask.token.into();
        let (mut all, mut barred, mut is_missing, mut least) = (Vec::new(), 0, false, i64::MAX);
        for key in ask.keys {
            // The lease has held the key alone until now.
            let own = self.get(key, now).filter(|entry| entry.token == token);
            let own = own.filter(|_| verb != Verb::Acquire).map(|entry| Readers {
                until: BTreeMap::from([(Arc::clone(&token), entry.expires_at.max(now))]),
            });
            let Some(mut readers) = own.or_else(|| self.readers_of(key, now, now)) else {
                return if verb == Verb::Extend { Reply::HeldByAnother } else { Reply::Denied };
            };
            let until = readers.until.get(&token).copied().filter(|until| *until > now);
            if until.is_none() {
                is_missing |= verb == Verb::Extend;
                let bar = self.get(&bar_of(key), now).filter(|_| verb == Verb::Acquire);
                let let_in =
                    bar.and_then(|bar| bar.token.split('.').next()?.parse().ok()).unwrap_or(now);
                barred = barred.max(let_in - now);
            }
            least = least.min(until.unwrap_or(now) - now);
            let until = until.unwrap_or_default().max(now + ask.ttl);
            readers.until.insert(Arc::clone(&token), until);
            all.push((key, readers));
        }
        let millis = |span: i64| Duration::from_millis(u64::try_from(span).unwrap_or_default());
        if is_missing {
            return Reply::Missing;
        } else if barred > 0 {
            return Reply::HeldBack { left: millis(barred) };
        }
        all.into_iter().for_each(|(key, readers)| self.put(key, readers.entry()));
        if verb == Verb::Extend { Reply::Kept { found: millis(least) } } else { Reply::Granted }
    }

    fn leave(&mut self, ask: &Ask<'_>, now: i64) -> Reply {
        let (mut deleted, mut others) = (0, Vec::new());
        // Since the lock was requested with `hold_at_least`.
        let within = match ask.verb {
            Verb::Expire { within_ms } => Some(i64::try_from(within_ms).unwrap_or(i64::MAX)),
            _ => None,
        };
        for key in ask.keys {
            // The lease has held the key alone until now.
            let own = self.get(key, now).filter(|entry| *entry.token == *ask.token);
            let own = own.map(|entry| Readers {
                until: BTreeMap::from([(Arc::clone(&entry.token), entry.expires_at)]),
            });
            // Also those that are over just now.
            match own.or_else(|| self.readers_of(key, now, i64::MIN)) {
                None => others.extend(self.get(key, now).map(|entry| Arc::clone(&entry.token))),
                Some(mut readers) => {
                    if let Some(until) = readers.until.remove(ask.token) {
                        if let Some(within) = within {
                            readers.until.insert(ask.token.into(), until.min(now + within));
                        }
                        readers.until.retain(|_, until| *until > now);
                        self.put(key, readers.entry());
                        deleted += 1;
                    }
                }
            }
        }
        released(ask.verb, deleted, &others)
    }

    /// Lets no new reader in for a while, if somebody reads; or takes that back.
    pub(super) fn hold_back(&mut self, ask: &Ask<'_>, now: i64) -> Reply {
        let own: Vec<u8> = ask.token.bytes().rev().take(16).map(|byte| b'0' + byte % 10).collect();
        let own: String = own.into_iter().rev().map(char::from).collect();
        let is_lifted = ask.verb == Verb::LetIn;
        for key in ask.keys {
            let bar = bar_of(key);
            let found =
                self.get(&bar, now).map(|entry| (Arc::clone(&entry.token), entry.expires_at));
            let (until, mut writers, expires_at) = match &found {
                Some((value, expires_at)) => {
                    let (until, writers) = value.split_once('.').unwrap_or((value, "0"));
                    (until.parse().unwrap_or(now), writers.to_owned(), (*expires_at).max(now + 1))
                }
                None => (0, String::new(), now + 11 * ask.ttl),
            };
            let until: i64 = match (is_lifted, writers.contains(&own)) {
                (true, false) => continue,
                (true, true) => {
                    writers = writers.replacen(&own, "", 1);
                    until
                }
                (false, _) if !self.get(key, now).is_some_and(Entry::is_read) => continue,
                (false, is_there) => {
                    writers += if is_there { "" } else { &own };
                    until.max((now + ask.ttl).min(expires_at - ask.ttl))
                }
            };
            let token = format!("{until}.{writers}").into();
            self.put(&bar, (!writers.is_empty()).then_some(Entry { token, expires_at }));
        }
        if is_lifted { Reply::Released { deleted: 0, others: 0 } } else { Reply::Granted }
    }
}

/// The reply to a request that has given up `deleted` keys; `others`: the values of those that
/// other clients have.
pub(super) fn released(verb: Verb, deleted: usize, others: &[Arc<str>]) -> Reply {
    match others {
        [first, ..] if verb == Verb::Undo && deleted == 0 => {
            Reply::Occupied { by: first.bytes().take(NOBODY.len()).collect(), is_foreign: false }
        }
        _ => Reply::Released { deleted, others: others.len() },
    }
}

/// The readers of a lock key. All times are in milliseconds on the clock of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Readers {
    /// Until when each token reads.
    until: BTreeMap<Arc<str>, i64>,
}

impl Readers {
    /// Reads the value of a key; `None` if one client holds it alone. Also the table of many
    /// readers, in which lines are empty.
    pub(super) fn parse(value: &str, now: i64) -> Option<Self> {
        let lines = value.strip_prefix(NOBODY)?.split('\n');
        let reader = |line: &str| {
            let (until, token) = line.split_once(' ')?;
            Some((Arc::from(token), until.parse().ok().filter(|until| *until > now)?))
        };
        Some(Self { until: lines.filter_map(reader).collect() })
    }

    /// The key, which lasts as long as the last reader; `None` without a reader.
    fn entry(&self) -> Option<Entry> {
        let expires_at = self.until.values().copied().max()?;
        Some(Entry { token: self.to_string().into(), expires_at })
    }
}

/// The value of the key.
impl fmt::Display for Readers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", NOBODY)?;
        self.until.iter().try_for_each(|(token, until)| write!(f, "\n{until} {token}"))
    }
}

fn bar_of(key: &Name) -> Name {
    format!("quorlock:bar:{}", key.as_str()).into()
}
