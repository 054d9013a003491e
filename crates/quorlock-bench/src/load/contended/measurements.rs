//! Records the waits, handovers and overlaps of a contended load, and turns them into figures.
//!
//! Rates and turns count the acquisitions within the window. Waits count every request that began
//! within it, including those that are served later or never.

use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::time::Instant;

use super::competition::{Competition, LockKind};
use crate::Outcome;
use crate::stats::{Figures, histogram, micros, note, record};

/// One client's hold of one lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    pub(super) client: usize,
    pub(super) lock: usize,
    /// Whether the client is a reader.
    pub(super) is_shared: bool,
    pub(super) since: Instant,
}

impl Hold {
    /// Returns whether two holds of the same lock must not overlap.
    fn excludes(&self, other: &Self) -> bool {
        !(self.is_shared && other.is_shared)
    }
}

#[derive(Clone, Default)]
struct LockState {
    holds: Vec<Hold>,
    /// The last hold and the start of its release, while nobody holds the lock.
    released: Option<(Hold, Instant)>,
}

pub(super) struct Measurements {
    kind: LockKind,
    locks: Vec<LockState>,
    waits: Histogram<u64>,
    /// The times from the start of a release that frees a lock until another client acquires that
    /// lock. One reader that follows another does not count, because it did not have to wait.
    hand_overs: Histogram<u64>,
    /// The number of acquisitions by each client within the window.
    turns: Vec<u64>,
    /// The number of exclusive acquisitions within the window.
    writes: u64,
    /// The number of acquisitions, including those after the window.
    cycles: u64,
    /// The total length of all holds.
    held: Duration,
    /// The number of clients that were still waiting at the end of the grace period.
    gave_up: u64,
    failures: u64,
    last_failure: Option<String>,
    overlaps: u64,
}

impl Measurements {
    pub(super) fn new(competition: &Competition) -> Self {
        Self {
            kind: competition.kind,
            locks: vec![LockState::default(); competition.locks()],
            waits: histogram(),
            hand_overs: histogram(),
            turns: vec![0; competition.clients],
            writes: 0,
            cycles: 0,
            held: Duration::ZERO,
            gave_up: 0,
            failures: 0,
            last_failure: None,
            overlaps: 0,
        }
    }

    /// Records an acquisition that was requested at `begin`. The window ends at `until`.
    pub(super) fn enter(&mut self, hold: Hold, begin: Instant, until: Instant) {
        let lock = &mut self.locks[hold.lock];
        let overlaps = lock.holds.iter().any(|other| other.excludes(&hold));
        self.overlaps += u64::from(overlaps);
        lock.holds.push(hold);
        if let Some((previous, released)) = lock.released.take()
            && previous.client != hold.client
            && previous.excludes(&hold)
        {
            record(&mut self.hand_overs, hold.since - released);
        }
        record(&mut self.waits, hold.since - begin);
        self.cycles += 1;
        if hold.since < until {
            self.turns[hold.client] += 1;
            self.writes += u64::from(!hold.is_shared);
        }
    }

    /// Records the start of a release.
    pub(super) fn leave(&mut self, hold: Hold, now: Instant) {
        self.held += now - hold.since;
        let lock = &mut self.locks[hold.lock];
        lock.holds.retain(|other| other.client != hold.client);
        if lock.holds.is_empty() {
            lock.released = Some((hold, now));
        }
    }

    /// Records an unfinished wait, whose real length is at least `waited`.
    pub(super) fn give_up(&mut self, waited: Duration) {
        record(&mut self.waits, waited);
        self.gave_up += 1;
    }

    pub(super) fn failed(&mut self, why: String) {
        self.failures += 1;
        self.last_failure = Some(why);
    }

    /// Adds the figures, and returns the most recent failure.
    pub(super) fn add_figures(
        &self,
        figures: &mut Figures,
        window: Duration,
    ) -> Outcome<Option<String>> {
        let holds: u64 = self.turns.iter().sum();
        if holds == 0 {
            let why = self.last_failure.clone();
            return Err(why.unwrap_or_else(|| "no client acquired the lock".to_owned()).into());
        }
        let holds_per_s = holds as f64 / window.as_secs_f64();
        let mean_hold_s = self.held.as_secs_f64() / self.cycles as f64;
        note(figures, "cycles", self.cycles as f64);
        note(figures, "holds_per_s", holds_per_s);
        if matches!(self.kind, LockKind::ReadWrite { .. }) {
            note(figures, "writes_per_s", self.writes as f64 / window.as_secs_f64());
        }
        note(figures, "hold_mean_us", mean_hold_s * 1e6);
        note(figures, "mean_holders", holds_per_s * mean_hold_s);
        note(figures, "fifo_wait_us", self.turns.len() as f64 / holds_per_s * 1e6);
        note(figures, "wait_p50_us", micros(self.waits.value_at_quantile(0.5)));
        note(figures, "wait_p99_us", micros(self.waits.value_at_quantile(0.99)));
        note(figures, "wait_max_us", micros(self.waits.max()));
        if !self.hand_overs.is_empty() {
            note(figures, "hand_over_p50_us", micros(self.hand_overs.value_at_quantile(0.5)));
            note(figures, "hand_over_p99_us", micros(self.hand_overs.value_at_quantile(0.99)));
        }
        let (luckiest, unluckiest) = (self.turns.iter().max(), self.turns.iter().min());
        note(figures, "luckiest", luckiest.map_or(0.0, |turns| *turns as f64));
        note(figures, "unluckiest", unluckiest.map_or(0.0, |turns| *turns as f64));
        note(figures, "gave_up", self.gave_up as f64);
        note(figures, "failures", self.failures as f64);
        note(figures, "overlaps", self.overlaps as f64);
        Ok(self.last_failure.clone())
    }
}
