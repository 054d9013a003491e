//! The locks of one `InMemory` as its only node has them, and the faults that a test brings about.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use futures::StreamExt;
use futures::future::{BoxFuture, ready};
use futures::stream::FuturesUnordered;
use tokio::sync::Notify;
use uuid::Uuid;
use uuid::fmt::Hyphenated;

use crate::error::{Failure, NodeError, NodeErrorKind};
use crate::holders::Holder;
use crate::node_status::NodeStatus;
use crate::quorum::fencing::retention;
use crate::quorum::message::{Access, Fence, NodeRequest, Reply, Verb, bar_of};
use crate::quorum::node::{Found, HolderId, Listening, Node, OnDataLoss, ReplyTo};
use crate::resources::Name;
use crate::runtime::clock::{Clock, SystemClock};
use crate::runtime::lock;

/// From this many requests on, expired keys are removed that no request names.
const SWEEP_AFTER: usize = 64;

/// For how many milliseconds a handle leaves a lock that it has released to others that wait for
/// it. It would win every race: it gets the reply before their tasks run.
const OTHERS_FIRST: i64 = 5;

/// For how many of its spans a bar stands. In the last one readers are let in.
const SPANS_OF_A_BAR: i64 = 11;

/// A handle, by the order in which they were made.
pub(crate) type HandleId = usize;

/// What the handles of one [`InMemory`](super::InMemory) share.
pub(crate) struct Store {
    /// When it was made, and the same in milliseconds since 1970.
    begun: (Instant, i64),
    state: Mutex<Keyspace>,
}

/// All moments are in milliseconds since 1970.
#[derive(Default)]
struct Keyspace {
    locks: BTreeMap<Name, Held>,
    /// By the name of a bar, as on a server.
    bars: BTreeMap<Name, StoredIntent>,
    /// The records of successes, each with its expiry.
    records: BTreeMap<Name, (Arc<String>, i64)>,
    /// How many requests have come since expired keys were removed.
    requests: usize,
    is_down: bool,
    /// Notified when a lock may be free, by its key and by the handle that waits.
    waiting: BTreeMap<Name, BTreeMap<HandleId, Arc<Notify>>>,
    /// By key, the handle that has released the lock while others waited, and until when they go
    /// first.
    others_first: BTreeMap<Name, (HandleId, i64)>,
    /// Each has a handle extend its locks at once.
    handles: Vec<Weak<dyn Fn() + Send + Sync>>,
    last_handle: HandleId,
}

/// One lock key.
#[derive(Default)]
struct Held {
    /// One writer, or all readers, by token.
    by: BTreeMap<Arc<str>, Grant>,
    access: Access,
    /// The fencing counter, and until when it is kept.
    counter: (u64, i64),
}

struct Grant {
    until: i64,
    /// Taken from its holder, who still has to release it.
    is_lost: bool,
}

/// Keeps new readers out while writers wait.
struct StoredIntent {
    writers: BTreeSet<Arc<str>>,
    let_in_at: i64,
    until: i64,
}

impl Held {
    /// The id of the client that has the key. Readers have the nil UUID in common, as on a server.
    fn client(&self) -> String {
        match self.by.keys().next() {
            Some(lock_value) if self.access == Access::Exclusive => {
                lock_value.chars().take(Hyphenated::LENGTH).collect()
            }
            _ => Uuid::nil().to_string(),
        }
    }

    fn until(&self) -> i64 {
        self.by.values().map(|lease| lease.until).max().unwrap_or_default()
    }

    /// Ends the leases whose time is over. `false` if nothing is left that has to be kept.
    fn expire(&mut self, now: i64) -> bool {
        self.by.retain(|_, lease| now <= lease.until);
        !self.by.is_empty() || now <= self.counter.1
    }
}

impl Store {
    pub(crate) fn new() -> Self {
        let since_1970 = SystemClock.wall().duration_since(SystemTime::UNIX_EPOCH);
        let begun = (SystemClock.now(), millis(since_1970.unwrap_or_default()));
        Self { begun, state: Mutex::default() }
    }

    pub(crate) fn new_handle(&self) -> HandleId {
        let mut state = lock(&self.state);
        state.last_handle += 1;
        state.last_handle
    }

    /// Calls `extend_all` when a lock was taken from its holder, as long as the caller keeps it.
    pub(crate) fn subscribe(&self, extend_all: &OnDataLoss) {
        let mut state = lock(&self.state);
        state.handles.retain(|handle| handle.strong_count() > 0);
        state.handles.push(Arc::downgrade(extend_all));
    }

    /// Never goes backwards.
    fn now(&self) -> i64 {
        let (begun, since_1970) = self.begun;
        since_1970.saturating_add(millis(SystemClock.now().saturating_duration_since(begun)))
    }

    pub(crate) fn reply(&self, request: &NodeRequest, to: HandleId) -> Reply {
        let now = self.now();
        let mut state = lock(&self.state);
        // A release or record is applied all the same, as if it were sent later. Nobody can see the
        // difference before the end of the fault.
        if request.is_revoked() || state.is_down && !request.verb.needs_confirmation() {
            return down();
        }
        let (reply, notified) = state.ask(request, to, now);
        let is_down = state.is_down;
        drop(state);
        // Without the mutex, since a task that wakes may use the store at once.
        notified.iter().for_each(|waiting| waiting.notify_waiters());
        if is_down { down() } else { reply }
    }

    pub(crate) fn listen(&self, keys: &[Name], by: HandleId) -> Option<Listening> {
        let now = self.now();
        let mut state = lock(&self.state);
        if state.is_down {
            return None;
        }
        state.expire(keys, now);
        let found = |key| {
            let held = state.locks.get(key).filter(|held| !held.by.is_empty());
            let held = held.map(|held| (held.client(), held.until()));
            let bar = || state.bars.get(key).map(|bar| (String::new(), bar.until));
            let Some((client, until)) = held.or_else(bar) else { return Found::Free };
            // The key still exists in the millisecond in which it expires.
            let left = Some(left(until, now) + Duration::from_millis(1));
            Found::Held { by: HolderId::of_value(client.as_bytes()), left }
        };
        let found = keys.iter().map(found).collect();
        let listen = |key: &Name| {
            let waiting = state.waiting.entry(key.clone()).or_default();
            Arc::clone(waiting.entry(by).or_default()).notified_owned()
        };
        let mut changes: FuturesUnordered<_> = keys.iter().map(listen).collect();
        let changed = async move { changes.next().await.unwrap_or_default() };
        Some(Listening { found, changed: Box::pin(changed) })
    }

    pub(crate) fn holders(&self, keys: &[Name]) -> Result<Vec<Holder>, Failure> {
        let now = self.now();
        let mut state = lock(&self.state);
        if state.is_down {
            return Err(NodeErrorKind::Down.into());
        }
        state.expire(keys, now);
        let held = keys.iter().filter_map(|key| Some((key, state.locks.get(key)?)));
        Ok(held.flat_map(|(key, held)| holders(key, held, now)).collect())
    }

    /// Takes a lock from its holder. Returns whether there was one.
    ///
    /// The key stays until the holder releases it or its time is over, so that no other client gets
    /// the lock before that.
    pub(crate) fn lose(&self, key: &[u8]) -> bool {
        let now = self.now();
        let mut state = lock(&self.state);
        let Some(held) = state.locks.get_mut(key) else { return false };
        held.expire(now);
        let leases = held.by.values_mut().map(|lease| std::mem::replace(&mut lease.is_lost, true));
        if leases.filter(|was_lost| !was_lost).count() == 0 {
            return false;
        }
        let handles: Vec<_> = state.handles.iter().filter_map(Weak::upgrade).collect();
        drop(state);
        handles.iter().for_each(|extend_all| extend_all());
        true
    }

    pub(crate) fn go_down(&self) {
        let mut state = lock(&self.state);
        state.is_down = true;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.values().flat_map(BTreeMap::values).for_each(|waiting| waiting.notify_waiters());
    }

    pub(crate) fn come_back(&self) {
        lock(&self.state).is_down = false;
    }

    pub(crate) fn is_down(&self) -> bool {
        lock(&self.state).is_down
    }

    /// How many names take up memory.
    #[cfg(test)]
    pub(crate) fn size(&self) -> usize {
        let state = lock(&self.state);
        state.size() + state.waiting.len() + state.others_first.len()
    }
}

impl Keyspace {
    /// The reply, and whom to notify.
    fn ask(&mut self, request: &NodeRequest, by: HandleId, now: i64) -> (Reply, Vec<Arc<Notify>>) {
        self.requests += 1;
        if self.requests > SWEEP_AFTER.max(self.size()) {
            self.sweep(now);
        }
        let keys = request.keys();
        self.expire(keys, now);
        let mut changed = Vec::new();
        let reply = match request.verb {
            Verb::Acquire if self.has_to_wait(keys, by, now) => Reply::Denied,
            Verb::Acquire => self.acquire(request, now),
            Verb::Extend => {
                let access = |key| self.locks.get(key).map(|held| held.access);
                let is_written = |key| access(key) == Some(Access::Exclusive);
                if request.access == Access::Shared && keys.iter().any(is_written) {
                    // Readers that wait are let in: the holder reads from now on.
                    changed = keys.to_vec();
                }
                self.extend(request, now)
            }
            Verb::Release | Verb::Undo | Verb::Expire { .. } => {
                return self.release(request, by, now);
            }
            verb @ (Verb::HoldBack | Verb::LetIn) => {
                keys.iter().for_each(|key| self.hold_back(key, request, now));
                if verb == Verb::HoldBack {
                    Reply::Granted
                } else {
                    changed = keys.iter().map(bar_of).collect();
                    Reply::Released { deleted: 0, others: 0 }
                }
            }
            Verb::Dequeue { .. } => Reply::Released { deleted: 0, others: 0 },
            Verb::Look => {
                let record = keys.first().and_then(|key| self.records.get(key));
                Reply::Found(record.map(|(record, _)| Arc::clone(record)))
            }
            Verb::Record => {
                let record = (Arc::new(request.lock_value()), now + millis(request.ttl));
                keys.iter().for_each(|key| _ = self.records.insert(key.clone(), record.clone()));
                Reply::Granted
            }
            // One node keeps no queue, and is the only one that could lack a key or count lower.
            Verb::Enqueue { .. } | Verb::Certify | Verb::Repair => {
                Reply::Failed(NodeErrorKind::Unclear.into())
            }
        };
        (reply, self.waiting(changed))
    }

    /// Sets all keys, or none.
    fn acquire(&mut self, request: &NodeRequest, now: i64) -> Reply {
        let (keys, access) = (request.keys(), request.access);
        let held = |key| self.locks.get(key).filter(|held| !held.by.is_empty());
        let is_shared = |held: &Held| [access, held.access] == [Access::Shared; 2];
        if !keys.iter().filter_map(held).all(is_shared) {
            return Reply::Denied;
        }
        let bars = keys.iter().filter_map(|key| self.bars.get(&bar_of(key)));
        match bars.map(|bar| bar.let_in_at - now).max() {
            Some(barred @ 1..) if access == Access::Shared => {
                return Reply::HeldBack { left: left(barred, 0) };
            }
            _ => {}
        }
        let counters = keys.iter().filter_map(|key| self.locks.get(key)).map(|held| held.counter.0);
        let highest = counters.max().unwrap_or_default();
        let number = match request.fence {
            Some(Fence::Count(least)) => Some(least.max(highest + 1)),
            _ => None,
        };
        for key in keys {
            let held = self.locks.entry(key.clone()).or_default();
            let lease = Grant { until: now + millis(request.ttl), is_lost: false };
            held.by.insert(request.lock_value().into(), lease);
            held.access = access;
            if let Some(number) = number {
                held.counter = (number, now + millis(retention(request.ttl)));
            }
        }
        number.map_or(Reply::Granted, Reply::Counted)
    }

    /// Moves the expiry of all keys, or of none. A writer that asks as a reader is one from then
    /// on.
    fn extend(&mut self, request: &NodeRequest, now: i64) -> Reply {
        let (keys, lock_value) = (request.keys(), &*request.lock_value());
        let mut found = i64::MAX;
        for key in keys {
            let held = self.locks.get(key).filter(|held| !held.by.is_empty());
            match held.map(|held| held.by.get(lock_value).filter(|lease| !lease.is_lost)) {
                Some(Some(lease)) => found = found.min(lease.until - now),
                Some(None) => return Reply::HeldByAnother,
                None => return Reply::Missing,
            }
        }
        for key in keys {
            let Some(held) = self.locks.get_mut(key) else { continue };
            held.access = request.access;
            if let Some(lease) = held.by.get_mut(lock_value) {
                lease.until = lease.until.max(now + millis(request.ttl));
            }
            if request.fence.is_some() {
                held.counter.1 = held.counter.1.max(now + millis(retention(request.ttl)));
            }
        }
        Reply::Kept { found: left(found, 0) }
    }

    /// Deletes the keys that the client holds, or shortens their time.
    fn release(
        &mut self,
        request: &NodeRequest,
        by: HandleId,
        now: i64,
    ) -> (Reply, Vec<Arc<Notify>>) {
        let (keys, lock_value) = (request.keys(), &*request.lock_value());
        let (mut deleted, mut others) = (0, Vec::new());
        for key in keys {
            let Some(held) = self.locks.get_mut(key).filter(|held| !held.by.is_empty()) else {
                continue;
            };
            match (held.by.get_mut(lock_value), request.verb) {
                (Some(lease), Verb::Expire { within_ms }) => {
                    let within = i64::try_from(within_ms).unwrap_or(i64::MAX);
                    lease.until = lease.until.min(now.saturating_add(within));
                    deleted += 1;
                }
                (Some(_), _) => {
                    held.by.remove(lock_value);
                    deleted += 1;
                }
                // The others that read are in nobody's way.
                (None, _) if [request.access, held.access] == [Access::Shared; 2] => {}
                (None, _) => others.push(held.client()),
            }
        }
        self.expire(keys, now);
        let mut notified = Vec::new();
        for key in keys.iter().filter(|_| deleted > 0) {
            let Some(waiting) = self.waiting.remove(key) else { continue };
            if waiting.iter().any(|(handle, waiting)| *handle != by && is_awaited(waiting)) {
                self.others_first.insert(key.clone(), (by, now + OTHERS_FIRST));
            }
            notified.extend(waiting.into_values());
        }
        let reply = match others.first() {
            Some(client) if request.verb == Verb::Undo && deleted == 0 => {
                Reply::Occupied { by: client.clone().into_bytes(), is_foreign: false }
            }
            _ => Reply::Released { deleted, others: others.len() },
        };
        (reply, notified)
    }

    /// Sets the bar of a writer that waits for those who read, or lifts it.
    fn hold_back(&mut self, key: &Name, request: &NodeRequest, now: i64) {
        let (name, lock_value, ttl) = (bar_of(key), request.lock_value(), millis(request.ttl));
        if request.verb == Verb::LetIn {
            if let Some(bar) = self.bars.get_mut(&name) {
                bar.writers.remove(&*lock_value);
                if bar.writers.is_empty() {
                    self.bars.remove(&name);
                }
            }
        } else if self.locks.get(key).is_some_and(|held| held.access == Access::Shared) {
            let until = now + SPANS_OF_A_BAR * ttl;
            let new = || StoredIntent { writers: BTreeSet::new(), let_in_at: now, until };
            let bar = self.bars.entry(name).or_insert_with(new);
            bar.let_in_at = bar.let_in_at.max((now + ttl).min(bar.until - ttl));
            bar.writers.insert(lock_value.into());
        }
    }

    /// Whether others that wait for one of these locks go first.
    fn has_to_wait(&mut self, keys: &[Name], by: HandleId, now: i64) -> bool {
        let first = |key: &Name| self.others_first.get(key);
        let has_to_wait =
            keys.iter().filter_map(first).any(|(who, until)| *who == by && now <= *until);
        if !has_to_wait && !self.others_first.is_empty() {
            keys.iter().for_each(|key| _ = self.others_first.remove(key));
        }
        has_to_wait
    }

    /// Whom to notify of a change of these keys.
    fn waiting(&mut self, keys: Vec<Name>) -> Vec<Arc<Notify>> {
        let waiting = keys.iter().filter_map(|key| self.waiting.remove(key));
        waiting.flat_map(BTreeMap::into_values).collect()
    }

    /// Removes what has expired under these keys.
    fn expire(&mut self, keys: &[Name], now: i64) {
        for key in keys {
            if self.locks.get_mut(key).is_some_and(|held| !held.expire(now)) {
                self.locks.remove(key);
            }
            for bar in [key, &bar_of(key)] {
                if self.bars.get(bar).is_some_and(|bar| now > bar.until) {
                    self.bars.remove(bar);
                }
            }
        }
    }

    fn size(&self) -> usize {
        self.locks.len() + self.bars.len() + self.records.len()
    }

    fn sweep(&mut self, now: i64) {
        self.requests = 0;
        self.locks.retain(|_, held| held.expire(now));
        self.bars.retain(|_, bar| now <= bar.until);
        self.records.retain(|_, (_, until)| now <= *until);
        self.others_first.retain(|_, (_, until)| now <= *until);
        self.waiting.retain(|_, waiting| {
            waiting.retain(|_, waiting| is_awaited(waiting));
            !waiting.is_empty()
        });
    }
}

fn is_awaited(waiting: &Arc<Notify>) -> bool {
    Arc::strong_count(waiting) > 1
}

fn down() -> Reply {
    Reply::Failed(NodeErrorKind::Down.into())
}

fn millis(span: Duration) -> i64 {
    i64::try_from(span.as_millis()).unwrap_or(i64::MAX)
}

fn left(until: i64, now: i64) -> Duration {
    Duration::from_millis(u64::try_from(until - now).unwrap_or_default())
}

/// Who holds the lock, by the parts of its tokens that are not secret. A client that reads several
/// times is one holder.
fn holders(key: &Name, held: &Held, now: i64) -> Vec<Holder> {
    let holder = |(lock_value, lease): (&Arc<str>, &Grant)| {
        let mut parts = lock_value.splitn(3, ':');
        Holder {
            resource: key.as_str().to_owned(),
            client: parts.next().map(str::to_owned),
            label: parts.nth(1).map(str::to_owned),
            is_this_handle: false,
            is_reader: held.access == Access::Shared,
            left: Some(left(lease.until, now)),
            nodes: 1,
        }
    };
    let mut all: Vec<_> = held.by.iter().map(holder).collect();
    // Tokens of one client stand together.
    all.dedup_by(|one, other| {
        let is_same = one.client == other.client;
        if is_same {
            other.left = other.left.max(one.left);
        }
        is_same
    });
    all
}

impl fmt::Debug for Store {
    /// Without the keys, whose tokens are secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("is_down", &self.is_down()).finish_non_exhaustive()
    }
}

/// The store as one handle sees it.
pub(crate) struct MemoryNode {
    name: Arc<str>,
    store: Arc<Store>,
    handle: HandleId,
    /// Kept here, so that the store keeps nothing of a handle that was dropped.
    extend_all: OnceLock<OnDataLoss>,
}

impl MemoryNode {
    pub(crate) fn new(store: &Arc<Store>) -> Self {
        let (store, handle) = (Arc::clone(store), store.new_handle());
        Self { name: "memory".into(), store, handle, extend_all: OnceLock::new() }
    }
}

impl Node for MemoryNode {
    fn name(&self) -> &Arc<str> {
        &self.name
    }

    fn ask(&self, to: ReplyTo) {
        let reply = self.store.reply(to.request(), self.handle);
        to.send(reply);
    }

    fn is_settled(&self) -> bool {
        true
    }

    fn connected(&self) -> BoxFuture<'static, bool> {
        Box::pin(ready(!self.store.is_down()))
    }

    fn status(&self) -> NodeStatus {
        if self.store.is_down() {
            NodeStatus::Down(NodeError::new(&self.name, NodeErrorKind::Down.into()))
        } else {
            NodeStatus::Voting
        }
    }

    fn listen(&self, keys: &[Name]) -> BoxFuture<'static, Option<Listening>> {
        Box::pin(ready(self.store.listen(keys, self.handle)))
    }

    fn holders(&self, keys: &[Name]) -> BoxFuture<'static, Result<Vec<Holder>, Failure>> {
        Box::pin(ready(self.store.holders(keys)))
    }

    fn on_data_loss(&self, callback: OnDataLoss) {
        self.store.subscribe(&callback);
        // Called once, when the handle is made.
        let _ = self.extend_all.set(callback);
    }

    /// None: a release is done before the request returns.
    fn pending_releases(&self) -> usize {
        0
    }

    fn drained(&self) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }
}

impl fmt::Debug for MemoryNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}
