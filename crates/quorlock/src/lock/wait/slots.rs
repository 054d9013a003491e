//! Picks the lock that an `any_of` call requests when it has not seen which locks are free.
//!
//! A handle prefers a lock that it has released itself, and avoids those that its other calls are
//! using. Under a steady load, each handle therefore settles on its own locks, and a call takes one
//! round trip.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use crate::lock::hold::HeldLock;
use crate::resources::{Keys, Name};
use crate::runtime::{lock, opaque_debug};

/// The minimum number of sets of locks at which those that are not in use are pruned.
const PRUNE_THRESHOLD: usize = 64;

/// What a handle last did with one lock.
#[derive(Clone, Debug)]
enum Slot {
    Untried,
    Requested,
    Acquired(Weak<HeldLock>),
    /// The attempt with this sequence number did not acquire the lock.
    Missed(u64),
}

impl Slot {
    /// Returns a key that is lowest for the most promising lock, or `None` if the lock is in use.
    fn preference(&self) -> Option<(u8, u64)> {
        match self {
            Self::Requested => None,
            Self::Acquired(held) if held.upgrade().is_some_and(|it| !it.has_ended()) => None,
            Self::Acquired(_) => Some((0, 0)),
            Self::Untried => Some((1, 0)),
            Self::Missed(attempt) => Some((2, *attempt)),
        }
    }
}

/// The state of every set of locks that a handle's `any_of` calls have chosen from.
#[derive(Default)]
pub(crate) struct Slots(Mutex<State>);

opaque_debug!(Slots);

#[derive(Default)]
struct State {
    sets: BTreeMap<Arc<[Name]>, Vec<Slot>>,
    attempts: u64,
    /// The number of sets that remained after the last pruning.
    len_after_pruning: usize,
}

impl Slots {
    /// Picks one of `count` locks, whose keys are `all`. This is `preferred` if it is given. Among
    /// equally promising locks, the search starts at `default`.
    pub(crate) fn choose(
        &self,
        all: &Keys,
        count: usize,
        default: usize,
        preferred: Option<usize>,
    ) -> SlotAttempt<'_> {
        let mut state = lock(&self.0);
        if state.sets.len() >= PRUNE_THRESHOLD.max(2 * state.len_after_pruning) {
            state.sets.retain(|_, slots| slots.iter().any(|slot| slot.preference().is_none()));
            state.len_after_pruning = state.sets.len();
        }
        let slots = state.sets.entry(all.shared()).or_default();
        slots.resize(count, Slot::Untried);
        let index = preferred.or_else(|| most_promising(slots, default)).unwrap_or(default);
        if let Some(slot) = slots.get_mut(index).filter(|slot| slot.preference().is_some()) {
            *slot = Slot::Requested;
        }
        SlotAttempt { slots: self, all: all.shared(), index, held: None }
    }
}

fn most_promising(slots: &[Slot], first: usize) -> Option<usize> {
    let in_order = slots.iter().enumerate().cycle().skip(first).take(slots.len());
    let unused = in_order.filter_map(|(index, slot)| Some((slot.preference()?, index)));
    unused.min_by_key(|(preference, _)| *preference).map(|(_, index)| index)
}

/// An attempt at one lock. Dropping it records the outcome.
pub(crate) struct SlotAttempt<'a> {
    slots: &'a Slots,
    all: Arc<[Name]>,
    pub(crate) index: usize,
    held: Option<Weak<HeldLock>>,
}

impl SlotAttempt<'_> {
    /// Ends the attempt, which has acquired the lock if there is a `held`.
    pub(crate) fn finish(mut self, held: Option<Weak<HeldLock>>) {
        self.held = held;
    }
}

impl Drop for SlotAttempt<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.slots.0);
        state.attempts += 1;
        let attempt = state.attempts;
        let slots = state.sets.get_mut(&self.all);
        let Some(slot) = slots.and_then(|slots| slots.get_mut(self.index)) else { return };
        match self.held.take() {
            Some(held) => *slot = Slot::Acquired(held),
            None if matches!(slot, Slot::Requested) => *slot = Slot::Missed(attempt),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(name: &str) -> Keys {
        Keys::parse(name.into(), "").unwrap()
    }

    #[test]
    fn concurrent_calls_request_different_locks_and_missed_locks_come_last() {
        let slots = Slots::default();
        let choose = || slots.choose(&keys("a"), 3, 2, None);
        let [first, second] = [choose(), choose()];
        assert_eq!([first.index, second.index], [2, 0]);
        drop((second, first));
        assert_eq!([(); 4].map(|()| choose().index), [1, 0, 2, 1]);
    }

    #[test]
    fn a_lock_that_the_handle_has_released_comes_first() {
        let slots = [Slot::Untried, Slot::Requested, Slot::Acquired(Weak::new())];
        assert_eq!(most_promising(&slots, 0), Some(2));
    }

    #[test]
    fn only_the_sets_that_are_in_use_are_kept() {
        let slots = Slots::default();
        let in_use = slots.choose(&keys("kept"), 2, 0, None);
        for number in 0..10 * PRUNE_THRESHOLD {
            drop(slots.choose(&keys(&number.to_string()), 2, 0, None));
        }
        assert!(lock(&slots.0).sets.len() <= PRUNE_THRESHOLD);
        assert_ne!(slots.choose(&keys("kept"), 2, 0, None).index, in_use.index);
    }

    #[test]
    fn a_miss_is_remembered_while_many_other_sets_are_in_use() {
        let slots = Slots::default();
        let choose = |name: &str| slots.choose(&keys(name), 2, 0, None);
        let _in_use: Vec<_> = (0..PRUNE_THRESHOLD).map(|it| choose(&it.to_string())).collect();
        assert_eq!([(); 2].map(|()| choose("a").index), [0, 1]);
    }
}
