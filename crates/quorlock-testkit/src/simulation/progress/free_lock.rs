//! Checks that a free lock is taken in time, even if a minority of the nodes is slow (G10).
//!
//! A call is *grantable* while the keys on a quorum of the nodes that it reaches would admit it. The
//! check adds up the time for which each waiting call has been grantable since a conflicting call
//! last acquired the lock. Failed attempts therefore excuse only the time for which their keys
//! exist. Each lock of an `any_of` call is counted separately.

use std::collections::BTreeMap;
use std::time::Duration;

use super::call::Call;
use super::scenario::{BLOCKING_TTLS, Bound, Scenario, TTL};
use crate::simulation::exemption::Exemption;
use crate::simulation::outcome::{Census, Finding};

/// How long a writer may take to notice that another writer has taken one of its names.
const WRITER_NOTICES_WITHIN: Duration = Duration::from_secs(1);

/// The state of a lock key on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Free,
    Readers,
    Writer,
}

/// The state of the nodes and the network at one moment.
pub(super) struct Snapshot<'a> {
    pub(super) now: Duration,
    /// The keys, by node and name.
    pub(super) keys: Vec<Vec<Key>>,
    /// The round-trip times, by client and node. A link that is cut has none.
    pub(super) round_trips: &'a [Vec<Option<Duration>>],
}

impl Snapshot<'_> {
    /// Counts the nodes `within` a round trip of `client` on which all of `names` satisfy `admits`.
    fn count(
        &self,
        client: usize,
        within: Duration,
        names: &[usize],
        admits: impl Fn(Key) -> bool,
    ) -> usize {
        let nodes = self.keys.iter().zip(&self.round_trips[client]);
        let near = nodes.filter(|(_, round_trip)| round_trip.is_some_and(|it| it <= within));
        near.filter(|(keys, _)| names.iter().all(|name| admits(keys[*name]))).count()
    }
}

/// How long a call has been grantable since the last conflicting acquisition.
#[derive(Clone, Copy, Default)]
struct Delay {
    unexplained: Duration,
    /// The time for which a reader has waited behind a writer.
    behind_writer: Duration,
}

/// The state of the check.
pub(super) struct FreeLockCheck<'a> {
    scenario: &'a Scenario,
    bounds: Vec<Bound>,
    /// The delays, by the index of the call, of its lock and of the bound.
    delays: BTreeMap<[usize; 3], Delay>,
    /// When a writer that only readers obstruct was last waiting for each name.
    blocked_at: BTreeMap<usize, Duration>,
    observed_at: Duration,
}

impl<'a> FreeLockCheck<'a> {
    pub(super) fn new(scenario: &'a Scenario) -> Self {
        Self {
            scenario,
            bounds: scenario.bounds(),
            delays: BTreeMap::new(),
            blocked_at: BTreeMap::new(),
            observed_at: Duration::ZERO,
        }
    }

    /// Accounts for the time since the previous snapshot, and reports a call that exceeds a bound.
    pub(super) fn observe(
        &mut self,
        snapshot: &Snapshot<'_>,
        calls: &[Call],
        census: &mut Census,
    ) -> Option<Finding> {
        let previous = std::mem::replace(&mut self.observed_at, snapshot.now);
        let is_waiting = |call: &Call| call.waited_until().is_none();
        let acquired: Vec<&Call> =
            calls.iter().filter(|call| call.acquired >= Some(previous)).collect();
        self.delays.retain(|[call, ..], _| is_waiting(&calls[*call]));
        let waiting = || calls.iter().enumerate().filter(|(_, call)| is_waiting(call));
        waiting().for_each(|(_, call)| self.note_blocking_writer(snapshot, call));
        for (index, call) in waiting() {
            let elapsed = snapshot.now - previous.max(call.began);
            for (lock, names) in call.request.locks().iter().enumerate() {
                let is_taken = acquired.iter().any(|other| conflicts(other, call, names));
                for (number, bound) in self.bounds.iter().enumerate() {
                    let key = [index, lock, number];
                    if is_taken || snapshot.now < bound.from {
                        self.delays.remove(&key);
                    } else if self.is_grantable(snapshot, call, names, bound.within) {
                        let is_blocked = self.is_blocked(call, snapshot.now);
                        let delay = self.delays.entry(key).or_default();
                        delay.add(elapsed, is_blocked, census);
                        if let Some(text) = delay.excess(bound, self.scenario) {
                            let now = snapshot.now;
                            let text = format!("free lock not taken: at {now:?}, {call}, {text}");
                            return Some(Finding::new("free lock not taken", text));
                        }
                    }
                }
            }
        }
        None
    }

    fn is_grantable(
        &self,
        snapshot: &Snapshot<'_>,
        call: &Call,
        names: &[usize],
        within: Duration,
    ) -> bool {
        let admits = |key| key == Key::Free || key == Key::Readers && call.request.is_reader();
        snapshot.count(call.client, within, names, admits) >= self.scenario.quorum()
    }

    /// Records that `call` may block readers, if it is a writer that only readers obstruct.
    fn note_blocking_writer(&mut self, snapshot: &Snapshot<'_>, call: &Call) {
        let names = call.request.names();
        let nodes = snapshot.count(call.client, Duration::MAX, &names, |key| key != Key::Writer);
        if call.request.is_reader() || names.len() > 1 && nodes < self.scenario.quorum() {
            return;
        }
        // A writer is not notified when one of its names that was free is taken.
        let unaware = if names.len() > 1 { WRITER_NOTICES_WITHIN } else { Duration::ZERO };
        for name in names {
            let at = self.blocked_at.entry(name).or_default();
            *at = (*at).max(snapshot.now + unaware);
        }
    }

    fn is_blocked(&self, call: &Call, now: Duration) -> bool {
        let is_blocked = |name| self.blocked_at.get(&name).is_some_and(|at| *at >= now);
        call.request.is_reader() && call.request.names().into_iter().any(is_blocked)
    }
}

impl Delay {
    fn add(&mut self, elapsed: Duration, is_blocked: bool, census: &mut Census) {
        if !is_blocked {
            self.unexplained += elapsed;
            return;
        }
        if self.behind_writer.is_zero() {
            census.count_exemption(Exemption::ReaderBehindWriter);
        }
        self.behind_writer += elapsed;
        // The reader's turn begins again when the writer has left.
        self.unexplained = Duration::ZERO;
    }

    /// Describes how the delay exceeds `bound`, if it does.
    fn excess(&self, bound: &Bound, scenario: &Scenario) -> Option<String> {
        let Self { unexplained, behind_writer } = *self;
        let limit = bound.limit;
        // Each snapshot stands for a whole tick, although the state may have lasted only a moment.
        if unexplained > limit + scenario.tick() {
            return Some(format!("was grantable for {unexplained:?}, more than {limit:?}"));
        }
        let limit = BLOCKING_TTLS * TTL + scenario.general_limit();
        (behind_writer > limit).then(|| format!("was blocked by writers for more than {limit:?}"))
    }
}

/// Returns whether `holder` has acquired a lock that keeps `waiter` from `names`.
fn conflicts(holder: &Call, waiter: &Call, names: &[usize]) -> bool {
    let are_readers = holder.request.is_reader() && waiter.request.is_reader();
    !are_readers && holder.names.iter().any(|name| names.contains(name))
}
