//! The queue of the calls on one handle that wait for the same lock. The first one sends requests
//! to the nodes; the others wait for their turn, and poll now and then in case the task of the
//! first one is not running.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::resources::{Keys, Name};
use crate::runtime::lock;
use crate::wait::node_queue::Ticket;
use crate::wait::timing::Contention;

/// From this many queues on, those that are empty and out of date are removed.
const TIDY_FROM: usize = 64;

/// All queues of a handle.
#[derive(Default)]
pub(crate) struct Queues {
    by_keys: Mutex<ByKeys>,
    /// How many there are. An uncontended handle has none, and then a lock takes no mutex.
    count: AtomicUsize,
}

#[derive(Default)]
struct ByKeys {
    queues: BTreeMap<Arc<[Name]>, Queue>,
    /// How many were left when they were tidied last.
    tidied: usize,
}

/// The calls that wait for one set of keys, in the order in which they came.
#[derive(Default)]
struct Queue {
    waiting: VecDeque<(u64, Arc<Notify>)>,
    last_number: u64,
    contention: Contention,
    /// The node that notifies of a release first.
    nearest: usize,
    /// The place of the handle among others, for the next call that becomes first.
    ticket: Option<Ticket>,
}

impl Queue {
    fn position(&self, number: u64) -> Option<usize> {
        self.waiting.binary_search_by_key(&number, |(number, _)| *number).ok()
    }

    fn is_over(&self, now: Instant) -> bool {
        self.waiting.is_empty() && self.contention.is_over(now)
    }
}

impl Queues {
    /// Whether a new call has to queue: others of this handle wait, or another handle is expected
    /// to.
    pub(crate) fn is_contended(&self, keys: &Keys, now: Instant, slot: Duration) -> bool {
        let is_contended = |queue: &mut Queue| {
            !queue.waiting.is_empty() || queue.contention.is_expected(now, slot)
        };
        self.find(keys, now, is_contended).unwrap_or(false)
    }

    /// This handle has acquired the lock. The clock is only read if there is a queue.
    pub(crate) fn acquired(&self, keys: &Keys, clock: impl FnOnce() -> Instant) {
        if self.count.load(Ordering::Relaxed) > 0 {
            let now = clock();
            self.find(keys, now, |queue| queue.contention.note_acquired(now));
        }
    }

    /// Uses the queue of these keys, unless there is none or it is out of date.
    fn find<T>(&self, keys: &Keys, now: Instant, f: impl FnOnce(&mut Queue) -> T) -> Option<T> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut all = lock(&self.by_keys);
        let queue = all.queues.get_mut(keys.as_slice())?;
        if !queue.is_over(now) {
            return Some(f(queue));
        }
        all.queues.remove(keys.as_slice());
        self.count.store(all.queues.len(), Ordering::Relaxed);
        None
    }

    /// Takes the last place in the queue.
    pub(crate) fn join(&self, keys: &Keys, now: Instant) -> Place<'_> {
        let moved = Arc::new(Notify::new());
        let mut all = lock(&self.by_keys);
        if all.queues.len() >= TIDY_FROM.max(2 * all.tidied) {
            all.queues.retain(|_, queue| !queue.is_over(now));
            all.tidied = all.queues.len();
        }
        let queue = all.queues.entry(keys.shared()).or_default();
        queue.last_number += 1;
        let number = queue.last_number;
        queue.waiting.push_back((number, Arc::clone(&moved)));
        self.count.store(all.queues.len(), Ordering::Relaxed);
        Place { queues: self, keys: keys.clone(), number, moved }
    }
}

impl fmt::Debug for Queues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queues").field("count", &self.count).finish_non_exhaustive()
    }
}

/// The position of a call in its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rank {
    First,
    /// Behind this many others.
    Behind(u32),
}

/// When a call ahead left the queue last, as one of those behind has seen it. If none leaves for
/// long, those ahead may be stuck.
#[derive(Debug, Default)]
pub(crate) struct LastDeparture(Option<(u32, Instant)>);

impl LastDeparture {
    /// `others` are ahead at `now`.
    pub(crate) fn of(&mut self, others: u32, now: Instant) -> Instant {
        match self.0 {
            Some((before, since)) if others >= before => since,
            _ => {
                self.0 = Some((others, now));
                now
            }
        }
    }
}

/// A call's place in its queue. Dropped, it notifies those that move to the front.
pub(crate) struct Place<'a> {
    queues: &'a Queues,
    keys: Keys,
    number: u64,
    moved: Arc<Notify>,
}

impl Place<'_> {
    pub(crate) fn rank(&self) -> Rank {
        self.with(|queue| match queue.position(self.number) {
            Some(0) => Rank::First,
            others => Rank::Behind(others.and_then(|all| u32::try_from(all).ok()).unwrap_or(1)),
        })
    }

    /// Resolves when this call has become the first or the second since this resolved last.
    pub(crate) async fn moved(&self) {
        self.moved.notified().await;
    }

    /// Uses what this handle knows of others that want the same lock.
    pub(crate) fn contention<T>(&self, f: impl FnOnce(&mut Contention) -> T) -> T {
        self.with(|queue| f(&mut queue.contention))
    }

    /// The node that notifies of a release first, as far as any call in this queue knows.
    pub(crate) fn nearest(&self) -> usize {
        self.with(|queue| queue.nearest)
    }

    pub(crate) fn set_nearest(&self, node: usize) {
        self.with(|queue| queue.nearest = node);
    }

    /// The place of the handle among others, if an earlier call has left it.
    pub(crate) fn take_ticket(&self) -> Option<Ticket> {
        self.with(|queue| queue.ticket.take())
    }

    /// Leaves that place to the next call, unless this handle has had its turn.
    pub(crate) fn pass_ticket(&self, mut ticket: Ticket) {
        self.with(|queue| {
            ticket.has_won = queue.contention.has_held();
            let is_used = queue.waiting.len() > 1 && !ticket.has_won;
            if is_used { queue.ticket.replace(ticket) } else { Some(ticket) }
        });
    }

    fn with<T>(&self, f: impl FnOnce(&mut Queue) -> T) -> T {
        // The queue exists as long as this place does.
        f(lock(&self.queues.by_keys).queues.entry(self.keys.shared()).or_default())
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut all = lock(&self.queues.by_keys);
        let Some(queue) = all.queues.get_mut(self.keys.as_slice()) else { return };
        let mut notified = Vec::new();
        if let Some(position) = queue.position(self.number) {
            queue.waiting.remove(position);
            // The first call sends requests, and the second one takes over if that one is stuck.
            notified
                .extend(queue.waiting.iter().take(2).skip(position).map(|(_, it)| Arc::clone(it)));
        }
        let ticket = if queue.waiting.is_empty() { queue.ticket.take() } else { None };
        if queue.waiting.is_empty() && queue.contention.is_unknown() {
            all.queues.remove(self.keys.as_slice());
            self.queues.count.store(all.queues.len(), Ordering::Relaxed);
        }
        drop(all);
        // Without the mutex, since a task that wakes may use the queue at once.
        drop(ticket);
        notified.iter().for_each(|moved| moved.notify_one());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::quorum::node::HolderId;
    use crate::runtime::clock::{Clock, SystemClock};
    use crate::wait::timing::Notified;

    const MS: Duration = Duration::from_millis(1);

    fn keys(name: &str) -> Keys {
        Keys::parse(name.into(), "").unwrap()
    }

    #[test]
    fn calls_are_first_in_the_order_in_which_they_came() {
        use Rank::{Behind, First};
        let (queues, now) = (Queues::default(), SystemClock.now());
        let [one, two, three, four] = std::array::from_fn(|_| queues.join(&keys("a"), now));
        let other = queues.join(&keys("b"), now);
        let seen = |place: &Place<'_>| (place.rank(), place.moved().now_or_never().is_some());
        assert_eq!([&one, &two].map(seen), [(First, false), (Behind(1), false)]);
        assert_eq!([&three, &four].map(seen), [(Behind(2), false), (Behind(3), false)]);
        drop(two);
        assert_eq!(seen(&one), (First, false), "its position is the same");
        assert_eq!([&three, &four].map(seen), [(Behind(1), true), (Behind(2), false)]);
        drop(one);
        assert_eq!([&three, &four].map(seen), [(First, true), (Behind(1), true)]);
        drop(three);
        assert_eq!([&four, &other].map(seen), [(First, true), (First, false)]);
    }

    #[test]
    fn a_departure_is_seen_when_fewer_calls_are_ahead() {
        let (mut departure, start) = (LastDeparture::default(), SystemClock.now());
        let at = |millis: u32| crate::runtime::clock::saturating_add(start, millis * MS);
        let seen = [(9, 0), (9, 5), (8, 10), (8, 15), (3, 20), (3, 30)];
        let since = seen.map(|(others, now)| departure.of(others, at(now)));
        assert_eq!(since, [0, 0, 10, 10, 20, 20].map(at));
    }

    #[test]
    fn an_empty_queue_is_removed() {
        let (queues, now) = (Queues::default(), SystemClock.now());
        for name in ["a", "b"] {
            let place = queues.join(&keys(name), now);
            assert!(queues.is_contended(&keys(name), now, MS));
            drop(place);
            assert!(!queues.is_contended(&keys(name), now, MS));
        }
        assert_eq!(queues.count.load(Ordering::Relaxed), 0);
        assert!(lock(&queues.by_keys).queues.is_empty());
    }

    #[test]
    fn what_is_known_of_competitors_is_kept_for_a_while() {
        let (queues, now) = (Queues::default(), SystemClock.now());
        let later = |span| crate::runtime::clock::saturating_add(now, span);
        for index in 0..2 * TIDY_FROM {
            let place = queues.join(&keys(&index.to_string()), now);
            place.contention(|contention| {
                contention.note_held(Some(HolderId::from_value(b"another")), Notified::NotYet);
                contention.note_acquired(now);
            });
        }
        assert!(queues.is_contended(&keys("7"), later(5 * MS), MS));
        queues.acquired(&keys("7"), || later(5 * MS));
        assert!(!queues.is_contended(&keys("7"), later(5 * MS), MS), "this handle holds it");
        assert_eq!(lock(&queues.by_keys).queues.len(), 2 * TIDY_FROM);
        drop(queues.join(&keys("new"), later(Duration::from_secs(120))));
        assert!(lock(&queues.by_keys).queues.is_empty());
    }
}
