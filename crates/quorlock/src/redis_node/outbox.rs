//! Releases that a node has not confirmed yet, and when each is sent again: `exchange.rs` does that
//! on the connection that is up, and a new connection begins with all of them.
//!
//! A release stays here until the node has confirmed it, not only until its keys must have expired:
//! a command that waits in the buffers of a frozen node sets its key when the node runs again, for
//! a full TTL from then.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::quorum::node::Inbox;
use crate::runtime::clock::saturating_add;

/// The most commands other than releases that wait for the answer of one node.
pub(crate) const MAX_UNANSWERED: u64 = 8192;
/// The most pending releases of one node; beyond it the oldest is dropped. Twice what may wait for
/// an answer when a node freezes, since all of that has to be released.
const MAX_PENDING: usize = 2 * MAX_UNANSWERED as usize;
/// A full outbox is searched for expired releases at most once per this many new ones. The search
/// visits every release, so this limits its cost to about eight steps per release.
const SEARCH_INTERVAL: u64 = MAX_UNANSWERED / 4;
/// The room for pending releases that is kept after a burst.
const KEPT: usize = 256;
/// Redis keeps a key for up to a millisecond longer than its TTL (H36, rounded expiry), and clocks
/// run at slightly different speeds.
pub(crate) const SLACK: Duration = Duration::from_millis(100);

/// The pending releases of one node.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// In the order of their numbers, in which nearly all are confirmed. A map costs a lock 2% more
    /// instructions, and 4% at eight locks at once.
    pending: VecDeque<PendingRelease>,
    next_number: u64,
    /// The value of `next_number` from which `trim` may search for expired releases again.
    next_search: u64,
    /// Releases that are sent again on the connection that is up, by time. One table with one
    /// timer: a task for each would be woken by every confirmation.
    resends: BinaryHeap<Reverse<(Instant, u64)>>,
}

#[derive(Debug)]
struct PendingRelease {
    number: u64,
    release: Arc<Inbox>,
    /// The keys may exist for one TTL from then.
    since: Instant,
    /// Whether the node has refused it before.
    is_refused: bool,
}

impl PendingRelease {
    /// When its keys must have expired on a node that runs.
    fn expiry(&self) -> Instant {
        #[cfg(test)]
        tests::VISITS.set(tests::VISITS.get() + 1);
        saturating_add(saturating_add(self.since, self.release.request().pending_for()), SLACK)
    }
}

/// What becomes of a release when the node has answered it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseState {
    /// Its keys may still exist: it has to be sent again.
    Pending,
    /// The node has confirmed it, or its keys must have expired.
    Confirmed,
    /// Its keys may still exist, but there are too many pending releases.
    Dropped,
}

impl Outbox {
    /// Adds a release before it is sent. Returns its number.
    pub(crate) fn add(&mut self, release: Arc<Inbox>) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        let since = release.request().asked;
        self.pending.push_back(PendingRelease { number, release, since, is_refused: false });
        number
    }

    fn position(&self, number: u64) -> Option<usize> {
        self.pending.binary_search_by_key(&number, |pending| pending.number).ok()
    }

    fn get_mut(&mut self, number: u64) -> Option<&mut PendingRelease> {
        self.position(number).and_then(|position| self.pending.get_mut(position))
    }

    /// The node has confirmed it.
    pub(crate) fn confirm(&mut self, number: u64) -> ReleaseState {
        self.remove(number);
        ReleaseState::Confirmed
    }

    fn remove(&mut self, number: u64) {
        if self.pending.front().is_some_and(|first| first.number == number) {
            self.pending.pop_front();
        } else if let Some(position) = self.position(number) {
            self.pending.remove(position);
        }
    }

    /// The node has confirmed it, but an older connection may set its keys again, for a TTL from
    /// `now`.
    pub(crate) fn renew(&mut self, number: u64, now: Instant) -> ReleaseState {
        let is_full = self.pending.len() > MAX_PENDING;
        let Some(pending) = self.get_mut(number) else { return ReleaseState::Confirmed };
        if is_full {
            self.remove(number);
            return ReleaseState::Dropped;
        }
        pending.since = saturating_add(now, pending.release.request().ttl);
        ReleaseState::Pending
    }

    /// The node has refused it. Commands that were sent earlier may set its keys until `last`,
    /// which is not before `now`.
    pub(crate) fn refuse(&mut self, number: u64, last: Instant, now: Instant) -> ReleaseState {
        let is_full = self.pending.len() > MAX_PENDING;
        let Some(pending) = self.get_mut(number) else { return ReleaseState::Confirmed };
        // Only the first time: a node that was frozen may have set the keys just before it refused.
        if !std::mem::replace(&mut pending.is_refused, true) {
            pending.since = pending.since.max(last);
        }
        let has_expired = pending.expiry() <= now;
        if !has_expired && !is_full {
            return ReleaseState::Pending;
        }
        // A full outbox drops this one and not the oldest, whose answer may be on its way.
        self.remove(number);
        if has_expired { ReleaseState::Confirmed } else { ReleaseState::Dropped }
    }

    /// Has `number` sent again at `at`. Returns whether that is earlier than all other resends.
    pub(crate) fn resend_at(&mut self, at: Instant, number: u64) -> bool {
        let is_next = self.next_resend().is_none_or(|next| at < next);
        self.resends.push(Reverse((at, number)));
        is_next
    }

    pub(crate) fn next_resend(&self) -> Option<Instant> {
        self.resends.peek().map(|Reverse((at, _))| *at)
    }

    /// Takes the releases that have to be sent again by now and are still pending, in the order of
    /// their times.
    pub(crate) fn take_resends(&mut self, now: Instant) -> Vec<(u64, Arc<Inbox>)> {
        let mut due = Vec::new();
        while self.next_resend().is_some_and(|next| next <= now) {
            let number = self.resends.pop().map(|Reverse((_, number))| number);
            let pending = number.and_then(|number| self.get_mut(number));
            due.extend(pending.map(|pending| (pending.number, Arc::clone(&pending.release))));
        }
        if self.resends.is_empty() {
            // Gives back the memory of a burst.
            self.resends = BinaryHeap::new();
        }
        due
    }

    /// All pending releases in order, for a new connection to begin with. That replaces what the
    /// last one had to send again.
    pub(crate) fn restart(&mut self) -> Vec<(u64, Arc<Inbox>)> {
        self.resends = BinaryHeap::new();
        let all = self.pending.iter();
        all.map(|pending| (pending.number, Arc::clone(&pending.release))).collect()
    }

    /// Drops releases beyond the bound, in amortized constant time. Returns how many of them may
    /// still have keys.
    ///
    /// Expired releases are dropped first, unless they were searched for recently. The oldest are
    /// dropped next.
    ///
    /// Only for a node that cannot be reached: on a live connection, the answers are on their way.
    pub(crate) fn trim(&mut self, now: Instant) -> usize {
        if self.pending.len() <= MAX_PENDING {
            return 0;
        }
        if self.next_number >= self.next_search {
            self.next_search = self.next_number + SEARCH_INTERVAL;
            self.pending.retain(|pending| pending.expiry() > now);
        }
        let excess = self.pending.len().saturating_sub(MAX_PENDING);
        self.pending.drain(..excess).filter(|dropped| dropped.expiry() > now).count()
    }

    /// Gives back the memory of a burst.
    pub(crate) fn shrink(&mut self) {
        self.pending.shrink_to(KEPT);
    }

    /// How many releases may still have a key on a node that runs.
    pub(crate) fn count(&self, now: Instant) -> usize {
        self.expiries(now).count()
    }

    /// When the keys of the newest of those releases must have expired. This usually visits one
    /// release, which matters because a closing handle calls it after every confirmation.
    pub(crate) fn newest_expiry(&self, now: Instant) -> Option<Instant> {
        self.expiries(now).next_back()
    }

    fn expiries(&self, now: Instant) -> impl DoubleEndedIterator<Item = Instant> {
        self.pending.iter().map(PendingRelease::expiry).filter(move |expiry| *expiry > now)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::quorum::message::{NodeRequest, Verb};
    use crate::quorum::node::WakePolicy;
    use crate::runtime::clock::{Clock, SystemClock};
    use crate::scripted::request;

    thread_local! {
        /// How many times this thread has computed the expiry of a pending release.
        pub(super) static VISITS: Cell<u64> = const { Cell::new(0) };
    }

    fn release(ttl_millis: u64, asked: Instant) -> Arc<Inbox> {
        let ttl = Duration::from_millis(ttl_millis);
        let release = NodeRequest { ttl, asked, ..request(Verb::Release) };
        Arc::new(Inbox::new(release, 1, WakePolicy::Each))
    }

    fn numbers(outbox: &Outbox) -> Vec<u64> {
        outbox.pending.iter().map(|pending| pending.number).collect()
    }

    #[test]
    fn a_release_is_pending_until_it_is_confirmed_however_long_that_takes() {
        let (mut outbox, now) = (Outbox::default(), SystemClock.now());
        let short = outbox.add(release(10, now));
        let long = outbox.add(release(60_000, now));
        let expiry = now + Duration::from_millis(10) + SLACK;
        let newest = now + Duration::from_secs(60) + SLACK;
        assert_eq!((outbox.count(now), outbox.newest_expiry(now)), (2, Some(newest)));
        assert_eq!(outbox.count(expiry), 1);
        assert_eq!(numbers(&outbox), [short, long]);
        outbox.confirm(long);
        assert_eq!(numbers(&outbox), [short]);
        assert_eq!(outbox.newest_expiry(now), Some(expiry));
        assert_eq!(outbox.newest_expiry(expiry), None);
    }

    #[test]
    fn the_cost_of_a_release_does_not_grow_when_the_outbox_of_a_dead_node_is_full() {
        // With one release per millisecond: none expires, one expires at each step, or every other
        // one expires early.
        for ttls in [[600_000; 2], [MAX_PENDING as u64 - 100; 2], [600_000, 10]] {
            let (mut outbox, start) = (Outbox::default(), SystemClock.now());
            VISITS.set(0);
            for (step, ttl) in (0..3 * MAX_PENDING as u64).zip(ttls.into_iter().cycle()) {
                let now = start + Duration::from_millis(step);
                outbox.add(release(ttl, now));
                outbox.trim(now);
                assert!(outbox.newest_expiry(now).is_some());
                assert!(outbox.pending.len() <= MAX_PENDING);
                assert!(VISITS.get() <= 12 * (step + 1), "{} visits by {step}", VISITS.get());
            }
        }
    }

    #[test]
    fn beyond_the_bound_expired_releases_are_dropped_first_and_then_the_oldest() {
        let (mut outbox, now) = (Outbox::default(), SystemClock.now());
        let first = outbox.add(release(60_000, now));
        let expired = outbox.add(release(10, now));
        let rest: Vec<_> = (2..=MAX_PENDING).map(|_| outbox.add(release(60_000, now))).collect();
        assert_eq!(outbox.trim(now + Duration::from_secs(1)), 0);
        assert!(!numbers(&outbox).contains(&expired));
        let newest = outbox.add(release(60_000, now));
        assert_eq!(outbox.trim(now), 1);
        assert!(!numbers(&outbox).contains(&first));
        assert_eq!(numbers(&outbox).first(), rest.first());
        assert_eq!(numbers(&outbox).last(), Some(&newest));
    }

    #[test]
    fn a_confirmed_release_whose_keys_may_be_set_again_is_pending_for_another_ttl() {
        let (mut outbox, now) = (Outbox::default(), SystemClock.now());
        let number = outbox.add(release(10, now));
        let soon = now + Duration::from_millis(9);
        assert_eq!(outbox.renew(number, soon), ReleaseState::Pending);
        assert_eq!(outbox.count(soon + Duration::from_millis(11) + SLACK), 1);
    }

    #[test]
    fn beyond_the_bound_a_confirmed_release_is_not_sent_again() {
        let (mut outbox, now) = (Outbox::default(), SystemClock.now());
        let all: Vec<_> = (0..=MAX_PENDING).map(|_| outbox.add(release(60_000, now))).collect();
        assert_eq!(outbox.renew(all[7], now), ReleaseState::Dropped);
        assert_eq!(outbox.renew(all[7], now), ReleaseState::Confirmed, "it is not there");
        assert_eq!(outbox.renew(all[8], now), ReleaseState::Pending);
        assert_eq!(outbox.pending.len(), MAX_PENDING);
    }

    #[test]
    fn a_refused_release_is_pending_until_its_keys_must_have_expired_after_the_first_refusal() {
        let (mut outbox, now) = (Outbox::default(), SystemClock.now());
        let number = outbox.add(release(10, now));
        // The node was frozen, and has run all earlier commands just now.
        let thawed = now + Duration::from_secs(60);
        assert_eq!(outbox.refuse(number, thawed, thawed), ReleaseState::Pending);
        let soon = thawed + Duration::from_millis(9) + SLACK;
        let again = outbox.refuse(number, soon, soon);
        assert_eq!(again, ReleaseState::Pending, "counted from the first refusal");
        assert_eq!(numbers(&outbox), [number]);
        let over = thawed + Duration::from_millis(10) + SLACK;
        assert_eq!(outbox.refuse(number, over, over), ReleaseState::Confirmed);
        assert_eq!(outbox.refuse(number, over, over), ReleaseState::Confirmed, "it is not there");
        assert_eq!(outbox.pending.len(), 0);
    }

    #[test]
    fn beyond_the_bound_a_refused_release_is_dropped_and_not_one_whose_answer_is_on_its_way() {
        let (mut outbox, now) = (Outbox::default(), SystemClock.now());
        let oldest = outbox.add(release(60_000, now));
        let rest: Vec<_> = (0..MAX_PENDING).map(|_| outbox.add(release(60_000, now))).collect();
        assert_eq!(outbox.refuse(rest[7], now, now), ReleaseState::Dropped);
        assert!(numbers(&outbox).contains(&oldest) && !numbers(&outbox).contains(&rest[7]));
        assert_eq!(outbox.refuse(rest[8], now, now), ReleaseState::Pending);
        assert_eq!(outbox.pending.len(), MAX_PENDING);
    }

    #[test]
    fn releases_are_sent_again_once_each_at_their_times() {
        let (mut outbox, now) = (Outbox::default(), SystemClock.now());
        let at = |millis| now + Duration::from_millis(millis);
        let resends = |outbox: &mut Outbox, now| -> Vec<u64> {
            outbox.take_resends(now).into_iter().map(|(number, _)| number).collect()
        };
        for number in 0..5 {
            assert_eq!(outbox.add(release(10, now)), number);
        }
        assert_eq!((outbox.next_resend(), resends(&mut outbox, now)), (None, vec![]));
        assert!(outbox.resend_at(at(20), 1), "there is no other");
        assert!(!outbox.resend_at(at(20), 0) && !outbox.resend_at(at(30), 2));
        assert!(outbox.resend_at(at(10), 3));
        assert_eq!(outbox.next_resend(), Some(at(10)));
        assert!(resends(&mut outbox, at(9)).is_empty());
        assert_eq!(resends(&mut outbox, at(20)), [3, 0, 1]);
        assert!(resends(&mut outbox, at(20)).is_empty());
        outbox.resend_at(at(30), 4);
        outbox.confirm(4);
        assert_eq!((resends(&mut outbox, at(60)), outbox.next_resend()), (vec![2], None));
        outbox.resend_at(at(70), 0);
        assert_eq!(outbox.restart().len(), 4, "a new connection sends all of them");
        assert_eq!(outbox.next_resend(), None);
    }
}
