//! Checks that a free lock is taken while a healthy client is waiting for it (guarantee G10).
//!
//! Every client waits for one lock whenever it does not hold it, and `sampler.rs` reads that lock's
//! key directly from the nodes, several times per turn. A holder has the key on a quorum, and any
//! two quorums share a node. So if the key remains absent from a quorum, nobody took the lock.

use std::fmt;
use std::time::Duration;

use crate::{MAX_TTL, TURN_LENGTH};

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The time after a fault in which a client reconnects, and a quarantine that it then starts ends.
const RECOVERY_TIME: Duration = MAX_TTL.saturating_add(Duration::from_secs(1));
/// The longest round trip that a busy host causes without any fault.
const BUSY_ROUND_TRIP: Duration = Duration::from_millis(100);

/// Returns how long G10 allows a lock to stay free after any kind of fault.
fn bound(round_trip: Duration) -> Duration {
    Duration::from_secs(4) + 8 * round_trip
}

/// What is known about the faults and the key. All times are readings of the run's clock.
#[derive(Debug)]
pub(crate) struct ProgressCheck {
    /// For each client and node, the time from which the client can use the node.
    usable_from: Vec<Vec<Duration>>,
    /// For each node, the time since which every sample has found the key absent.
    absent_since: Vec<Duration>,
    /// The round trip that each delay fault adds, and the time at which that fault ends.
    delays: Vec<(Duration, Duration)>,
    sampled_at: Duration,
    summary: ProgressSummary,
}

/// How much the check has seen.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProgressSummary {
    samples: u64,
    /// The samples at which some client had been able to use one quorum for the whole bound.
    conclusive: u64,
    longest_free: Duration,
}

impl ProgressCheck {
    pub(crate) fn new(clients: usize, nodes: usize, now: Duration) -> Self {
        Self {
            usable_from: vec![vec![now + RECOVERY_TIME; nodes]; clients],
            absent_since: vec![now; nodes],
            delays: Vec::new(),
            sampled_at: now,
            summary: ProgressSummary::default(),
        }
    }

    /// Records a fault between `client` and `node` that ends at `until`. `None` means all of them.
    pub(crate) fn note_fault(
        &mut self,
        client: Option<usize>,
        node: Option<usize>,
        until: Duration,
    ) {
        for (each_client, links) in self.usable_from.iter_mut().enumerate() {
            for (each_node, usable_from) in links.iter_mut().enumerate() {
                let is_client = client.is_none_or(|client| client == each_client);
                let is_node = node.is_none_or(|node| node == each_node);
                if is_client && is_node {
                    *usable_from = (until + RECOVERY_TIME).max(*usable_from);
                }
            }
        }
    }

    /// Records a fault that adds `round_trip` to some client's requests until `until`.
    pub(crate) fn note_delay(&mut self, round_trip: Duration, until: Duration) {
        self.delays.push((round_trip, until));
    }

    pub(crate) fn summary(&self) -> ProgressSummary {
        self.summary
    }

    /// Records on which nodes the key is absent. Returns for how long the lock has been free for a
    /// healthy client, if that exceeds the bound.
    pub(crate) fn sample(&mut self, is_absent: &[bool], now: Duration) -> Option<Duration> {
        // A whole turn may have passed unnoticed if this sample is late.
        let is_late = now.saturating_sub(self.sampled_at) >= TURN_LENGTH - SAMPLE_INTERVAL;
        self.sampled_at = now;
        for (since, is_absent) in self.absent_since.iter_mut().zip(is_absent) {
            if is_late || !is_absent {
                *since = now;
            }
        }
        let free_since = self.earliest_quorum(|node| self.absent_since[node]);
        let free_for = now.saturating_sub(free_since);
        let delays = self.delays.iter().filter(|(_, until)| *until > free_since);
        let delay = delays.map(|(round_trip, _)| *round_trip).max().unwrap_or_default();
        let bound = bound(BUSY_ROUND_TRIP + delay);

        let healthy_for = now.saturating_sub(self.earliest_quorum(|_| Duration::ZERO));
        self.summary.samples += 1;
        self.summary.conclusive += u64::from(!is_late && healthy_for > bound);
        self.summary.longest_free = self.summary.longest_free.max(free_for);
        if free_for <= bound {
            return None;
        }
        // Report a long stall once per bound, and not at every sample.
        self.absent_since.fill(now);
        Some(free_for)
    }

    /// Returns the earliest time since which some client could use a quorum of nodes, if no node
    /// counts before `not_before(node)`.
    fn earliest_quorum(&self, not_before: impl Fn(usize) -> Duration) -> Duration {
        let of_client = |links: &Vec<Duration>| {
            let times = links.iter().enumerate().map(|(node, from)| not_before(node).max(*from));
            let mut times: Vec<Duration> = times.collect();
            times.sort_unstable();
            times[times.len() / 2]
        };
        self.usable_from.iter().map(of_client).min().unwrap_or(Duration::MAX)
    }
}

impl fmt::Display for ProgressSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { samples, conclusive, longest_free } = self;
        let millis = longest_free.as_millis();
        write!(f, "longest time for which a healthy client waited for a free lock: {millis} ms")?;
        write!(f, " ({conclusive} of {samples} samples could have shown a violation)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = RECOVERY_TIME;
    const SECOND: Duration = Duration::from_secs(1);

    /// Samples for a minute, and returns the time of the first violation since `START`.
    fn first_violation(
        mut check: ProgressCheck,
        interval: Duration,
        is_absent: impl Fn(u32) -> [bool; 3],
    ) -> Option<Duration> {
        let samples = (1..).map(|index| (index, index * interval));
        let mut samples = samples.take_while(|(_, now)| *now < 60 * SECOND);
        let found = samples.find(|(index, now)| check.sample(&is_absent(*index), *now).is_some());
        found.map(|(_, now)| now - START)
    }

    fn check() -> ProgressCheck {
        ProgressCheck::new(2, 3, Duration::ZERO)
    }

    #[test]
    fn a_lock_may_stay_free_on_a_quorum_only_until_the_bound() {
        let found = first_violation(check(), SAMPLE_INTERVAL, |_| [true, false, true]);
        assert_eq!(found, Some(Duration::from_millis(4_900)));
        assert_eq!(first_violation(check(), SAMPLE_INTERVAL, |_| [true, false, false]), None);
    }

    #[test]
    fn a_turn_or_a_late_sample_restarts_the_time() {
        let turns = |index: u32| [!index.is_multiple_of(40); 3];
        assert_eq!(first_violation(check(), SAMPLE_INTERVAL, turns), None);
        assert_eq!(first_violation(check(), TURN_LENGTH, |_| [true; 3]), None);
    }

    #[test]
    fn one_client_with_a_free_quorum_is_enough() {
        let mut one_cut_off = check();
        one_cut_off.note_fault(Some(0), None, 60 * SECOND);
        one_cut_off.note_fault(Some(1), Some(0), 10 * SECOND);
        let found = first_violation(one_cut_off, SAMPLE_INTERVAL, |_| [true, false, true]);
        assert_eq!(found, Some(Duration::from_millis(14_900)));
    }

    #[test]
    fn delayed_traffic_extends_the_bound() {
        let mut delayed = check();
        delayed.note_delay(SECOND / 2, START + SECOND);
        let found = first_violation(delayed, SAMPLE_INTERVAL, |_| [true; 3]);
        assert_eq!(found, Some(Duration::from_millis(8_900)));
    }
}
