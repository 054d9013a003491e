//! Schedules the lulls, during which no client begins an operation and no fault starts.
//!
//! An eviction can start a quarantine that is longer than the whole workload. Lulls let that time
//! pass, so that the workload also meets the nodes near the end of such a quarantine, and after it.

use std::ops::Range;
use std::time::Duration;

use tokio::time::sleep;

use super::copies::eviction_quarantine;
use super::episode::sleep_unless_zero;
use super::plan::{Dice, Plan};
use super::worker::Worker;

const LULLS: usize = 2;

impl Plan {
    /// Returns how much longer a lull lasts at the time `now`, or zero if there is none.
    pub(super) fn lull_left(&self, now: Duration) -> Duration {
        let lull = self.next_lull(now).filter(|lull| lull.contains(&now));
        lull.map_or(Duration::ZERO, |lull| lull.end - now)
    }

    /// Waits until the end of the lull at the time `now`, if there is one.
    pub(super) async fn wait_for_end_of_lull(&self, now: Duration) {
        sleep_unless_zero(self.lull_left(now)).await;
    }

    /// Returns the first lull that has not ended at the time `now`.
    fn next_lull(&self, now: Duration) -> Option<Range<Duration>> {
        if !self.has_memory_limit() {
            return None;
        }
        let quarantine = eviction_quarantine(self.max_ttl());
        let mut dice = self.dice("lulls");
        let mut end = Duration::ZERO;
        for _ in 0..LULLS {
            let start = end + dice.millis(1_500, 6_000);
            // A fault can last for four seconds, and delay the start of the quarantine.
            let margin = dice.millis(1_000, 10_000);
            end = start + if dice.chance(0.8) { quarantine + margin } else { quarantine / 2 };
            if now < end {
                return Some(start..end);
            }
        }
        None
    }
}

impl Worker {
    /// Waits until the end of the current lull. If long quarantines leave no quorum, this often waits for
    /// the next lull too, so that the worker does not spend all of its operations on refusals.
    pub(super) async fn wait_for_a_useful_time(&self, dice: &mut Dice) {
        let now = self.record.now();
        let Some(lull) = self.plan.next_lull(now) else { return };
        let is_usable = |node: &usize| self.world.quarantined_for(*node) <= self.world.max_ttl;
        let has_quorum = (0..self.plan.nodes).filter(is_usable).count() > self.plan.nodes / 2;
        if lull.contains(&now) || !has_quorum && dice.chance(0.5) {
            sleep(lull.end - now).await;
        }
    }
}
