//! The place of a handle in the queue of those that wait for a lock. Only the first two handles ask
//! for the lock after a release, and all others sleep until they come up. So the cost of a
//! hand-over does not grow with those who wait.
//!
//! The queue only says who asks next. It is kept by one node, mostly the same one for all handles;
//! where several nodes keep one, or none does, a few handles more ask at the same time.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, pending};

use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{NodeRequest, Reply, Verb};
use crate::quorum::node::{Found, KeyWatch, WakePolicy};
use crate::quorum::spec::LockSpec;
use crate::quorum::verdict::NodeSet;
use crate::quorum::{Broadcast, Nodes};
use crate::runtime::clock::saturating_add;
use crate::wait::waiter_keys::{WaiterKey, WaiterKeys};

/// So many handles ask for the lock after a release: the second one in case the first does not, or
/// is far away.
const AT_THE_FRONT: u32 = 2;

/// How long a place lasts if it is not kept: a client that is killed takes one for as long.
const LASTS: Duration = Duration::from_secs(60);

/// A handle asks for its position again after one poll for each that is ahead, up to this many.
const MOST_POLLS: u32 = 8;

/// A place in the queue. Dropped, it is given up.
pub(crate) struct Ticket {
    nodes: Arc<Nodes>,
    waiter_keys: Arc<WaiterKeys>,
    /// Those of the lock, with the key of the queue.
    spec: LockSpec,
    lock_value: Arc<LockValue>,
    /// The nodes that may keep the queue. The last one does.
    candidates: Vec<usize>,
    /// The number of the place; 0 until the node has replied.
    place: u64,
    /// Whether the handle has had the lock.
    pub(crate) has_won: bool,
    /// Whether this handle asks out of turn: none of those ahead has left for long, and the lock
    /// was not seen held since then. If it wins, they lose their places.
    may_overtake: bool,
    /// The request that has no reply yet.
    asked: Option<Broadcast>,
    /// When the place is asked for.
    from: Instant,
    /// When the position was found out last; `None` while it is out of date.
    known_since: Option<Instant>,
    /// How many other handles go first, at most; 0 as long as that is not known.
    ahead: u32,
    /// The numbers of the nearest and the second nearest place ahead, and what resolves when one
    /// of them may be left.
    watched: Option<([u64; 2], BoxFuture<'static, ()>)>,
}

impl Ticket {
    /// Sends nothing before `from`.
    pub(crate) fn new(
        nodes: &Arc<Nodes>,
        waiter_keys: &Arc<WaiterKeys>,
        spec: &LockSpec,
        lock_value: LockValue,
        from: Instant,
    ) -> Self {
        let spec = LockSpec { keys: spec.keys.queue(), ..spec.clone() };
        let mut candidates: Vec<_> = (0..nodes.len()).collect();
        // The same order for all handles, and another one for other locks.
        candidates.sort_by_cached_key(|index| {
            let mut hasher = DefaultHasher::new();
            (spec.keys.as_slice(), &nodes.names[*index]).hash(&mut hasher);
            hasher.finish()
        });
        Self {
            nodes: Arc::clone(nodes),
            waiter_keys: Arc::clone(waiter_keys),
            spec,
            lock_value: Arc::new(lock_value),
            candidates,
            place: 0,
            has_won: false,
            may_overtake: false,
            asked: None,
            from,
            known_since: None,
            ahead: 0,
            watched: None,
        }
    }

    /// Whether this handle sleeps until others have had the lock.
    pub(crate) fn is_behind(&self) -> bool {
        self.ahead >= AT_THE_FRONT && !self.may_overtake
    }

    /// Another client holds the lock, so those ahead may be waiting for it.
    pub(crate) fn note_held(&mut self) {
        self.may_overtake = false;
    }

    /// Waits until the position may have changed, and finds it out. Keeps the place.
    ///
    /// Cancel safe: the next call continues.
    pub(crate) async fn moved(&mut self, poll: Duration) {
        let has_stood_still = self.sleep_until_check(poll).await;
        let (ahead_before, was_behind) = (self.ahead, self.is_behind());
        self.find_position().await;
        // Only until the next check: a handle that overtakes is not behind.
        self.may_overtake = has_stood_still && was_behind && self.ahead >= ahead_before;
    }

    /// Sleeps until a watched place changes, or the next poll is due. Returns whether that pause
    /// has passed without a change.
    async fn sleep_until_check(&mut self, poll: Duration) -> bool {
        let Some(known_since) = self.known_since else {
            self.nodes.clock.sleep_until(self.from).await;
            return false;
        };
        let polls = if self.is_behind() { self.ahead.min(MOST_POLLS) } else { MOST_POLLS };
        let due = saturating_add(known_since, poll.saturating_mul(polls));
        let changed = async {
            match &mut self.watched {
                Some((_, changed)) => changed.await,
                None => pending().await,
            }
        };
        let is_due = tokio::select! {
            biased;
            () = changed => false,
            () = self.nodes.clock.sleep_until(due) => true,
        };
        if !is_due {
            (self.watched, self.known_since) = (None, None);
        }
        is_due
    }

    /// Asks the node that keeps the queue. If that fails, the next candidate keeps it from now on.
    async fn find_position(&mut self) {
        while let Some(node) = self.candidates.last().copied() {
            let limit = saturating_add(self.nodes.clock.now(), self.spec.time_limit);
            let limit = self.nodes.clock.sleep_until(limit);
            let is_found = tokio::select! {
                biased;
                is_found = self.stand_at(node) => is_found,
                () = limit => false,
            };
            if is_found {
                break;
            }
            self.leave();
            self.candidates.pop();
            // Without a queue all ask, as if each were the first.
            self.ahead = 0;
        }
        self.known_since = Some(self.nodes.clock.now());
    }

    /// Takes or keeps the place on `node`, and watches those ahead if this handle has to sleep.
    /// Returns whether the node keeps the queue, and notifies of changes there.
    async fn stand_at(&mut self, node: usize) -> bool {
        let host = &self.nodes.list[node];
        if !host.connected().await || host.listen(&[]).await.is_none() {
            return false;
        }
        loop {
            if self.asked.is_none() {
                self.asked = Some(self.enqueue(NodeSet::EMPTY.with(node)));
            }
            let reply = match &mut self.asked {
                Some(asked) => asked.next().await,
                None => None,
            };
            self.asked = None;
            let (ahead, nearest) = match reply {
                Some((_, Reply::Queued { place, ahead, nearest })) => {
                    self.place = place;
                    (u32::try_from(ahead).unwrap_or(u32::MAX), nearest)
                }
                Some((_, Reply::Failed(why))) if why.is_server_reply() && self.place == 0 => {
                    // The script reads before it writes, so there is nothing to release.
                    self.waiter_keys.take(&self.lock_value);
                    return false;
                }
                _ => return false,
            };
            self.ahead = ahead;
            let is_known = self.watched.as_ref().is_some_and(|(known, _)| *known == nearest);
            if !self.is_behind() || is_known {
                return true;
            }
            // It comes to the front when the second nearest leaves, or either if only two are left.
            let watched = if ahead == AT_THE_FRONT { &nearest } else { &nearest[1..] };
            let watched: Vec<_> =
                watched.iter().map(|place| self.spec.keys.place(*place)).collect();
            let Some(KeyWatch { found, changed }) = host.listen(&watched).await else {
                return false;
            };
            if !found.contains(&Found::Free) {
                self.watched = Some((nearest, changed));
                return true;
            }
            // One of them has left since the reply, so the position is asked for again.
        }
    }

    /// Asks for the place, or to keep it.
    fn enqueue(&self, on: NodeSet) -> Broadcast {
        let request = |verb| self.spec.request(verb, &self.lock_value, self.nodes.clock.now());
        // With the TTL of the lock, so that `close` waits no longer for a node that is gone.
        let release = request(Verb::Dequeue { place: self.place, evicts_ahead: false });
        self.waiter_keys.add(WaiterKey { on, release });
        let enqueue = NodeRequest { ttl: LASTS, ..request(Verb::Enqueue { place: self.place }) };
        self.nodes.ask(on, enqueue, WakePolicy::Each)
    }

    /// Gives the place up in the background.
    fn leave(&mut self) {
        let Some(mut mark) = self.waiter_keys.take(&self.lock_value) else { return };
        let evicts_ahead = self.has_won && self.may_overtake;
        mark.release.verb = Verb::Dequeue { place: self.place, evicts_ahead };
        mark.release(&self.nodes);
        (self.lock_value, self.place) = (Arc::new(self.lock_value.reissue()), 0);
        (self.asked, self.watched) = (None, None);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.leave();
    }
}
