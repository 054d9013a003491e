//! Checks that no handle keeps overtaking a call that has waited for a long time (G10).

use std::collections::BTreeMap;
use std::time::Duration;

use super::call::{Call, Request};
use super::scenario::{AFTER_A_DEATH, BLOCKING_TTLS, Scenario, TTL, Trouble};
use crate::simulation::episode::{HEAD_START, LAST_ATTEMPT, MEMORY};
use crate::simulation::exemption::Exemption;
use crate::simulation::outcome::{Census, Finding};

/// How often each handle may overtake such a call.
const MAX_OVERTAKES: usize = 2;
/// A free lock is handed over within this many round trips.
const HANDOVER: u32 = 8;

/// Checks the `calls` of an episode that has lasted until `end`.
pub(super) fn check(
    scenario: &Scenario,
    calls: &[Call],
    end: Duration,
    census: &mut Census,
) -> Option<Finding> {
    let log = Log { scenario, calls, end, round_trip: scenario.longest_round_trip() };
    calls.iter().find_map(|waiter| log.check_waiter(waiter, census))
}

struct Log<'a> {
    scenario: &'a Scenario,
    calls: &'a [Call],
    end: Duration,
    round_trip: Duration,
}

impl Log<'_> {
    fn check_waiter(&self, waiter: &Call, census: &mut Census) -> Option<Finding> {
        let until = waiter.waited_until().unwrap_or(self.end);
        let from = waiter.began + self.scenario.general_limit();
        let mut overtakes: BTreeMap<usize, usize> = BTreeMap::new();
        for call in self.calls {
            let Some(at) = call.acquired.filter(|at| (from..until).contains(at)) else { continue };
            if !self.is_later_rival(call, waiter) {
                continue;
            }
            if let Some(exemption) = self.exemption(call, at, waiter) {
                census.count_exemption(exemption);
                continue;
            }
            let count = overtakes.entry(call.client).or_default();
            *count += 1;
            if *count > MAX_OVERTAKES {
                let client = call.client;
                let text = format!("waiter starved: by {at:?}, c{client} kept overtaking {waiter}");
                return Some(Finding::new("waiter starved", text));
            }
        }
        None
    }

    /// Returns whether `call` should have been served after `waiter`.
    fn is_later_rival(&self, call: &Call, waiter: &Call) -> bool {
        let are_readers = call.request.is_reader() && waiter.request.is_reader();
        call.request.locks() == waiter.request.locks()
            && !are_readers
            && call.began >= waiter.began + HEAD_START * self.round_trip
    }

    /// Returns the exemption that allows `call` to overtake `waiter` at the time `at`, if any.
    fn exemption(&self, call: &Call, at: Duration, waiter: &Call) -> Option<Exemption> {
        let margin = LAST_ATTEMPT * self.round_trip;
        if call.deadline.is_some_and(|end| at + margin >= end || call.began + 2 * margin >= end) {
            Some(Exemption::LastAttempt)
        } else if call.request.is_reader() && self.is_admitted_by_a_writer(at) {
            Some(Exemption::ReaderAfterTenTtls)
        } else if call.request.is_reader() && self.joins_a_reader(call, at) {
            Some(Exemption::JoinedReader)
        } else if self.is_newcomer(call, at) {
            Some(Exemption::FreeOnArrival)
        } else if self.follows_a_death(waiter, at) {
            Some(Exemption::DeadWaiterAhead)
        } else if self.had_a_free_slot(call, at) {
            Some(Exemption::AnotherSlotFree)
        } else if self.is_behind_others_without_a_queue(waiter, at) {
            Some(Exemption::NoQueue)
        } else if self.is_cut_off_from_a_free_quorum(waiter, at) {
            Some(Exemption::PartialView)
        } else {
            None
        }
    }

    /// Returns whether a writer has waited for so long that it admits readers.
    fn is_admitted_by_a_writer(&self, at: Duration) -> bool {
        let is_waiting = |call: &&Call| call.waited_until().is_none_or(|until| until > at);
        let mut writers = self.calls.iter().filter(is_waiting).filter(|it| !it.request.is_reader());
        writers.any(|writer| writer.began + BLOCKING_TTLS * TTL <= at)
    }

    /// Returns whether `call` acquired the lock together with an earlier reader of its handle.
    fn joins_a_reader(&self, call: &Call, at: Duration) -> bool {
        self.calls.iter().any(|other| {
            let is_sibling = other.client == call.client && other.task != call.task;
            let is_concurrent = other.acquired.is_some_and(|it| it.abs_diff(at) <= self.round_trip);
            is_sibling && other.request.is_reader() && other.began <= call.began && is_concurrent
        })
    }

    /// Returns whether `call` succeeded immediately, and its handle had not held the lock recently.
    fn is_newcomer(&self, call: &Call, at: Duration) -> bool {
        let is_recent_hold = |other: &Call| {
            other.client == call.client
                && other.acquired.is_some_and(|acquired| acquired < call.began)
                && other.ended.is_none_or(|ended| ended + MEMORY > call.began)
        };
        // A fenced lock may need a second round trip.
        at <= call.began + 2 * self.round_trip && !self.calls.iter().any(is_recent_hold)
    }

    /// Returns whether a call that is older than `waiter` died shortly before the time `at`. Until
    /// its entry has expired, nobody tells the holder about the queue.
    fn follows_a_death(&self, waiter: &Call, at: Duration) -> bool {
        let recently = at.saturating_sub(AFTER_A_DEATH + HANDOVER * self.round_trip);
        let died_recently =
            |call: &Call| call.is_dead && (Some(recently)..=Some(at)).contains(&call.ended);
        self.calls.iter().any(|call| call.began < waiter.began && died_recently(call))
    }

    /// Returns whether another slot than that of `call` was free shortly before the time `at`. The
    /// waiters were then not waiting for this one.
    fn had_a_free_slot(&self, call: &Call, at: Duration) -> bool {
        let Request::AnyOf(slots) = call.request else { return false };
        let since = at.saturating_sub(HANDOVER * self.round_trip);
        let is_held_throughout = |slot: &usize| {
            self.calls.iter().any(|other| {
                other.names.contains(slot)
                    && other.acquired <= Some(since)
                    && other.ended.is_none_or(|ended| ended >= at)
            })
        };
        (0..slots).any(|slot| !call.names.contains(&slot) && !is_held_throughout(&slot))
    }

    /// Returns whether there is no queue, and `waiter` has only recently become the oldest call.
    fn is_behind_others_without_a_queue(&self, waiter: &Call, at: Duration) -> bool {
        let recently = at.saturating_sub(self.scenario.general_limit());
        let was_ahead = |other: &Call| {
            other.task != waiter.task
                && other.began < waiter.began + HEAD_START * self.round_trip
                && other.waited_until().is_none_or(|until| until > recently)
        };
        matches!(self.scenario.trouble, Trouble::MissingPermission(_))
            && self.calls.iter().any(was_ahead)
    }

    /// Returns whether a leftover key and the cut links of some client leave it without a quorum.
    /// That client cannot win, and the order is suspended while it is first.
    fn is_cut_off_from_a_free_quorum(&self, waiter: &Call, at: Duration) -> bool {
        let is_blocked = |call: &Call| {
            call.began <= waiter.began
                && call.waited_until().is_none_or(|until| until > at)
                && self.scenario.cannot_avoid_leftover(call.client, at)
        };
        self.calls.iter().any(is_blocked)
    }
}
