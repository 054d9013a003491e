//! Schedules the lulls, during which no client begins an operation and no fault starts.
//!
//! An eviction can start a quarantine that is longer than the whole workload. Lulls let that time
//! pass, so that the workload also meets the nodes near the end of such a quarantine, and after it.

use std::time::Duration;

use tokio::time::sleep;

use super::copies::eviction_quarantine;
use super::plan::Plan;

const LULLS: usize = 2;

impl Plan {
    /// Returns how much longer a lull lasts at the time `now`, or zero if there is none.
    pub(super) fn lull_left(&self, now: Duration) -> Duration {
        if !self.has_memory_limit() {
            return Duration::ZERO;
        }
        let mut dice = self.dice("lulls");
        let mut end = Duration::ZERO;
        for _ in 0..LULLS {
            let start = end + dice.millis(1_500, 6_000);
            let quarantine = eviction_quarantine(self.max_ttl());
            // A fault can last for four seconds, and delay the start of the quarantine.
            let margin = dice.millis(1, 8_000);
            end = start + if dice.chance(0.7) { quarantine + margin } else { quarantine / 2 };
            if (start..end).contains(&now) {
                return end - now;
            }
        }
        Duration::ZERO
    }

    /// Waits until the end of the lull at the time `now`, if there is one.
    pub(super) async fn wait_for_end_of_lull(&self, now: Duration) {
        let left = self.lull_left(now);
        if !left.is_zero() {
            sleep(left).await;
        }
    }
}
