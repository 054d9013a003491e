//! Models a node's lock keys and fencing counters by reimplementing the library's scripts in Rust.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quorlock::seam::{Access, Fence, Name, Reply, Verb};

/// The nil UUID that starts the value of a read lock, in place of a writer's client ID.
const READERS_PREFIX: &str = "00000000-0000-0000-0000-000000000000";
const MINUTE_US: u64 = 60_000_000;
const DAY_MS: i64 = 24 * 60 * 60 * 1000;

/// The keys of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Keyspace {
    keys: BTreeMap<Name, Entry>,
    /// The fencing counters, by lock key.
    counters: BTreeMap<Name, Counter>,
}

/// A lock key or a writer-intent key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// The holder's lock value, the serialized [`Readers`], or, in a writer-intent key, the time
    /// until which new readers are blocked and the waiting writers.
    pub(super) value: Arc<str>,
    /// The expiry time, in milliseconds on the node's clock. As on a real server, the key still
    /// exists during that millisecond.
    pub(super) expires_at: i64,
}

/// A fencing counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Counter {
    pub(super) number: u64,
    /// The expiry time, with the same meaning as in [`Entry`].
    pub(super) expires_at: i64,
}

/// A request to a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a> {
    pub(super) verb: Verb,
    /// The lock keys.
    pub(super) keys: &'a [Name],
    pub(super) lock_value: &'a str,
    /// The TTL in milliseconds.
    pub(super) ttl: i64,
    /// Whether this is a read lock or an exclusive lock.
    pub(super) access: Access,
    /// The operation to apply to the fencing counters.
    pub(super) fence: Option<Fence>,
}

impl Keyspace {
    /// Executes a request and returns the reply that the scripts should give. `now` is in
    /// milliseconds since the Unix epoch.
    pub(super) fn handle(&mut self, request: &Request<'_>, now: i64) -> Reply {
        for key in request.keys {
            if self.keys.get(key).is_some_and(|entry| now > entry.expires_at) {
                self.keys.remove(key);
            }
            if self.counters.get(key).is_some_and(|counter| now > counter.expires_at) {
                self.counters.remove(key);
            }
        }
        self.execute(request, now)
    }

    /// Returns a key unless it is missing or has expired at `now`.
    pub(super) fn get(&self, key: &Name, now: i64) -> Option<&Entry> {
        self.keys.get(key).filter(|entry| now <= entry.expires_at)
    }

    /// Returns the keys that have not expired at `now`, excluding fencing counters.
    pub(super) fn live(&self, now: i64) -> impl Iterator<Item = (&Name, &Entry)> {
        self.keys.iter().filter(move |(_, entry)| now <= entry.expires_at)
    }

    /// Returns the fencing counters that have not expired at `now`, with their lock keys.
    pub(super) fn counters(&self, now: i64) -> impl Iterator<Item = (&Name, &Counter)> {
        self.counters.iter().filter(move |(_, counter)| now <= counter.expires_at)
    }

    /// Deletes a key regardless of who holds it.
    pub(super) fn remove(&mut self, key: &Name) {
        self.keys.remove(key);
    }

    /// Sets a key, or deletes it if `entry` is `None`.
    pub(super) fn put(&mut self, key: &Name, entry: Option<Entry>) {
        match entry {
            Some(entry) => _ = self.keys.insert(key.clone(), entry),
            None => self.remove(key),
        }
    }

    /// Removes all keys and counters that have expired at `now`. A request does this only for its
    /// own keys.
    pub(super) fn sweep(&mut self, now: i64) {
        self.keys.retain(|_, entry| now <= entry.expires_at);
        self.counters.retain(|_, counter| now <= counter.expires_at);
    }

    fn execute(&mut self, request: &Request<'_>, now: i64) -> Reply {
        let Request { verb, keys, lock_value, ttl, access, fence } = *request;
        if access == Access::Shared {
            return self.execute_shared(request, now);
        }
        let counters_until = now + DAY_MS.max(2 * ttl);
        let reply = match (verb, fence) {
            (Verb::Acquire, Some(Fence::Count(least))) => {
                // The proposed token is accepted if it is at most a day ahead of the node's clock,
                // or at most a minute ahead of the highest counter. Like the script, this reads the
                // clock in whole seconds.
                let counters = keys.iter().filter_map(|key| self.counters.get(key));
                let before = counters.map(|counter| counter.number).max().unwrap_or_default();
                let most = (now.div_euclid(1000) + DAY_MS / 1000) * 1_000_000;
                let is_plausible = i64::try_from(least).is_ok_and(|least| least <= most)
                    || least <= before.saturating_add(MINUTE_US);
                let least = if is_plausible { least } else { 0 };
                self.acquire_fenced(keys, lock_value, now + ttl, least, counters_until)
            }
            (Verb::Acquire, _) => self.acquire(keys, lock_value, now + ttl),
            (Verb::Certify, Some(Fence::Raise { granted, to })) => {
                self.certify(keys, lock_value, granted, to, counters_until)
            }
            (Verb::Certify, _) => Reply::Denied,
            (Verb::HoldBack { .. } | Verb::AdmitReaders, _) => self.hold_back(request, now),
            (Verb::Extend, _) => self.extend(keys, lock_value, now, now + ttl),
            (Verb::Repair, _) => self.repair(keys, lock_value, now + ttl),
            (Verb::Release | Verb::Undo, _) => self.release(verb, keys, lock_value),
            (Verb::Expire { within_ms }, _) => {
                let within = i64::try_from(within_ms).unwrap_or(i64::MAX);
                self.expire(keys, lock_value, now.saturating_add(within))
            }
            _ => panic!("{verb:?} is not modeled"),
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

    /// Sets a counter without ever shortening its TTL.
    fn count(&mut self, key: &Name, number: u64, expires_at: i64) {
        let before = self.counters.get(key).map_or(expires_at, |counter| counter.expires_at);
        let expires_at = expires_at.max(before);
        self.counters.insert(key.clone(), Counter { number, expires_at });
    }

    fn acquire(&mut self, keys: &[Name], lock_value: &str, expires_at: i64) -> Reply {
        if keys.iter().any(|key| self.keys.contains_key(key)) {
            return Reply::Denied;
        }
        self.set(keys, lock_value, expires_at);
        Reply::Granted
    }

    fn acquire_fenced(
        &mut self,
        keys: &[Name],
        lock_value: &str,
        expires_at: i64,
        least: u64,
        counters_until: i64,
    ) -> Reply {
        if matches!(self.acquire(keys, lock_value, expires_at), Reply::Denied) {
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
        lock_value: &str,
        granted: u64,
        to: u64,
        counters_until: i64,
    ) -> Reply {
        let is_own =
            |key: &Name| self.keys.get(key).is_some_and(|entry| *entry.value == *lock_value);
        let is_unchanged =
            |key: &Name| self.counters.get(key).is_some_and(|counter| counter.number == granted);
        if !keys.iter().all(|key| is_own(key) && is_unchanged(key)) {
            return Reply::Denied;
        }
        keys.iter().for_each(|key| self.count(key, to, counters_until));
        Reply::Granted
    }

    fn extend(&mut self, keys: &[Name], lock_value: &str, now: i64, expires_at: i64) -> Reply {
        if self.is_held_by_another(keys, lock_value) {
            return Reply::HeldByAnother;
        }
        if keys.iter().any(|key| !self.keys.contains_key(key)) {
            return Reply::Missing;
        }
        let ends = keys.iter().filter_map(|key| self.keys.get(key)).map(|entry| entry.expires_at);
        let left = ends.min().map_or(0, |end| end - now);
        self.set(keys, lock_value, expires_at);
        Reply::Kept { found: Duration::from_millis(u64::try_from(left).unwrap_or_default()) }
    }

    fn repair(&mut self, keys: &[Name], lock_value: &str, expires_at: i64) -> Reply {
        if self.is_held_by_another(keys, lock_value) {
            return Reply::Denied;
        }
        self.set(keys, lock_value, expires_at);
        Reply::Granted
    }

    fn release(&mut self, verb: Verb, keys: &[Name], lock_value: &str) -> Reply {
        let (mut deleted, mut others) = (0, Vec::new());
        for key in keys {
            match self.keys.get(key) {
                Some(entry) if *entry.value == *lock_value => {
                    self.keys.remove(key);
                    deleted += 1;
                }
                Some(entry) => others.push(Arc::clone(&entry.value)),
                None => {}
            }
        }
        released(verb, deleted, &others)
    }

    /// Makes the lock's keys expire no later than `last`.
    pub(super) fn expire(&mut self, keys: &[Name], lock_value: &str, last: i64) -> Reply {
        let (mut kept, mut others) = (0, 0);
        for key in keys {
            match self.keys.get_mut(key) {
                Some(entry) if *entry.value == *lock_value => {
                    entry.expires_at = entry.expires_at.min(last);
                    kept += 1;
                }
                Some(_) => others += 1,
                None => {}
            }
        }
        Reply::Released { deleted: kept, others }
    }

    fn is_held_by_another(&self, keys: &[Name], lock_value: &str) -> bool {
        keys.iter().any(|key| self.keys.get(key).is_some_and(|entry| *entry.value != *lock_value))
    }

    /// Sets the lock keys without ever shortening the TTL of an existing key.
    fn set(&mut self, keys: &[Name], lock_value: &str, expires_at: i64) {
        for key in keys {
            let entry = self.keys.entry(key.clone());
            let entry = entry.or_insert_with(|| Entry { value: lock_value.into(), expires_at });
            entry.expires_at = entry.expires_at.max(expires_at);
        }
    }

    /// Executes a request for a read lock.
    pub(super) fn execute_shared(&mut self, request: &Request<'_>, now: i64) -> Reply {
        match request.verb {
            Verb::Release | Verb::Undo | Verb::Expire { .. } => self.leave(request, now),
            verb => self.read(verb, request, now),
        }
    }

    /// Returns the readers whose leases extend beyond `from`, or `None` if the key is held
    /// exclusively.
    fn readers_of(&self, key: &Name, now: i64, from: i64) -> Option<Readers> {
        let entry = self.get(key, now);
        entry.map_or_else(|| Some(Readers::default()), |entry| Readers::parse(&entry.value, from))
    }

    fn read(&mut self, verb: Verb, request: &Request<'_>, now: i64) -> Reply {
        let lock_value: Arc<str> = request.lock_value.into();
        let (mut all, mut blocked_for, mut is_missing, mut least) =
            (Vec::new(), 0, false, i64::MAX);
        for key in request.keys {
            // This is a downgrade: the lease has held the key exclusively until now.
            let own = self.get(key, now).filter(|entry| entry.value == lock_value);
            let own = own.filter(|_| verb != Verb::Acquire).map(|entry| Readers {
                until: BTreeMap::from([(Arc::clone(&lock_value), entry.expires_at.max(now))]),
            });
            let Some(mut readers) = own.or_else(|| self.readers_of(key, now, now)) else {
                return if verb == Verb::Extend { Reply::HeldByAnother } else { Reply::Denied };
            };
            let until = readers.until.get(&lock_value).copied().filter(|until| *until > now);
            if until.is_none() {
                is_missing |= verb == Verb::Extend;
                let intent =
                    self.get(&writer_intent_key(key), now).filter(|_| verb == Verb::Acquire);
                let blocked_until = intent
                    .and_then(|intent| intent.value.split('.').next()?.parse().ok())
                    .unwrap_or(now);
                blocked_for = blocked_for.max(blocked_until - now);
            }
            least = least.min(until.unwrap_or(now) - now);
            let until = until.unwrap_or_default().max(now + request.ttl);
            readers.until.insert(Arc::clone(&lock_value), until);
            all.push((key, readers));
        }
        let millis = |span: i64| Duration::from_millis(u64::try_from(span).unwrap_or_default());
        if is_missing {
            return Reply::Missing;
        } else if blocked_for > 0 {
            return Reply::HeldBack { left: millis(blocked_for) };
        }
        all.into_iter().for_each(|(key, readers)| self.put(key, readers.entry()));
        if verb == Verb::Extend { Reply::Kept { found: millis(least) } } else { Reply::Granted }
    }

    fn leave(&mut self, request: &Request<'_>, now: i64) -> Reply {
        let (mut deleted, mut others) = (0, Vec::new());
        // `Expire` is the release of a lock that was acquired with `hold_at_least`.
        let within = match request.verb {
            Verb::Expire { within_ms } => Some(i64::try_from(within_ms).unwrap_or(i64::MAX)),
            _ => None,
        };
        for key in request.keys {
            // The key may still hold the lease's exclusive value from before a downgrade.
            let own = self.get(key, now).filter(|entry| *entry.value == *request.lock_value);
            let own = own.map(|entry| Readers {
                until: BTreeMap::from([(Arc::clone(&entry.value), entry.expires_at)]),
            });
            // Include the readers whose leases have already expired.
            match own.or_else(|| self.readers_of(key, now, i64::MIN)) {
                None => others.extend(self.get(key, now).map(|entry| Arc::clone(&entry.value))),
                Some(mut readers) => {
                    if let Some(until) = readers.until.remove(request.lock_value) {
                        if let Some(within) = within {
                            readers
                                .until
                                .insert(request.lock_value.into(), until.min(now + within));
                        }
                        readers.until.retain(|_, until| *until > now);
                        self.put(key, readers.entry());
                        deleted += 1;
                    }
                }
            }
        }
        released(request.verb, deleted, &others)
    }

    /// Blocks new readers (`HoldBack`), or lifts this writer's block (`AdmitReaders`).
    pub(super) fn hold_back(&mut self, request: &Request<'_>, now: i64) -> Reply {
        let own: Vec<u8> =
            request.lock_value.bytes().rev().take(16).map(|byte| b'0' + byte % 10).collect();
        let own: String = own.into_iter().rev().map(char::from).collect();
        let has_writer = request
            .keys
            .iter()
            .any(|key| self.get(key, now).is_some_and(|it| !it.value.starts_with(READERS_PREFIX)));
        let is_let_in = request.verb == Verb::AdmitReaders;
        let is_lifted =
            is_let_in || has_writer && request.verb == Verb::HoldBack { needs_all: true };
        let is_free = request.keys.iter().all(|key| self.get(key, now).is_none());
        for key in request.keys {
            let intent = writer_intent_key(key);
            let value = self.get(&intent, now).map(|entry| Arc::clone(&entry.value));
            let (until, owner) =
                value.as_ref().and_then(|it| it.split_once('.')).unwrap_or(("0", ""));
            let expires_at = now + request.ttl;
            if is_lifted && owner == own {
                self.put(&intent, None);
            } else if !is_lifted
                && until.parse().is_ok_and(|until: i64| expires_at >= until)
                && (is_free
                    || self.get(key, now).is_some_and(|it| it.value.starts_with(READERS_PREFIX)))
            {
                let value = format!("{expires_at}.{own}").into();
                self.put(&intent, Some(Entry { value, expires_at }));
            }
        }
        if is_let_in { Reply::Released { deleted: 0, others: 0 } } else { Reply::Granted }
    }
}

/// Builds the reply to a release or rollback that removed `deleted` keys. `others` contains the
/// values of the keys that other clients hold.
pub(super) fn released(verb: Verb, deleted: usize, others: &[Arc<str>]) -> Reply {
    match others {
        [first, ..] if verb == Verb::Undo && deleted == 0 => Reply::Occupied {
            by: first.bytes().take(READERS_PREFIX.len()).collect(),
            is_foreign: false,
        },
        _ => Reply::Released { deleted, others: others.len() },
    }
}

/// The readers of a lock key. All times are in milliseconds on the node's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Readers {
    /// The expiry time of each reader, by lock value.
    until: BTreeMap<Arc<str>, i64>,
}

impl Readers {
    /// Parses a key's value and keeps the readers whose leases extend beyond `now`. Returns `None`
    /// if the key is held exclusively.
    ///
    /// This also accepts the table format used for many readers, which contains blank lines.
    pub(super) fn parse(value: &str, now: i64) -> Option<Self> {
        let lines = value.strip_prefix(READERS_PREFIX)?.split('\n');
        let reader = |line: &str| {
            let (until, lock_value) = line.split_once(' ')?;
            Some((Arc::from(lock_value), until.parse().ok().filter(|until| *until > now)?))
        };
        Some(Self { until: lines.filter_map(reader).collect() })
    }

    /// Returns the key's entry, which expires with the last reader, or `None` if there are no
    /// readers.
    fn entry(&self) -> Option<Entry> {
        let expires_at = self.until.values().copied().max()?;
        Some(Entry { value: self.to_string().into(), expires_at })
    }
}

/// Formats the readers as the key's value.
impl fmt::Display for Readers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", READERS_PREFIX)?;
        self.until.iter().try_for_each(|(lock_value, until)| write!(f, "\n{until} {lock_value}"))
    }
}

fn writer_intent_key(key: &Name) -> Name {
    format!("quorlock:bar:{}", key.as_str()).into()
}
