//! Checks that a held lock survives a long period in which every reply is late but arrives.
//!
//! Each node has its own round-trip time, between the request timeout and the longest that the manual
//! allows. A minority may also be cut off, so that the slowest node decides each renewal.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::fault::Kind;
use super::jitter::Jitter;
use super::outage::PROPAGATION_TIME;
use super::plan::Dice;
use super::route::{Disturbance, Flow};
use super::worker::{Worker, request_timeout};

/// The time that a round trip can gain because timers are rounded up to a millisecond.
pub(super) const ROUNDING: Duration = Duration::from_millis(4);
/// The longest time that a client needs to reconnect to a node that was cut off.
const RECOVERY_TIME: Duration = Duration::from_secs(4);

impl Worker {
    /// Runs the check in half of the simulations that include delays. All nodes must be healthy and
    /// out of quarantine.
    pub(super) async fn hold_through_a_slow_period(&self) {
        let mut dice = self.plan.dice("slow period");
        if !self.plan.has(Kind::Delay) || dice.chance(0.5) {
            return;
        }
        let ttl = self.draw_ttl(&mut dice);
        let guard = match self.lock_of_any_kind(ttl, &mut dice).await {
            Ok(guard) => guard,
            Err(error) => return self.report("lock not available", &error.to_string()),
        };
        sleep(PROPAGATION_TIME + ttl.mul_f64(dice.within(0.0, 0.7))).await;
        let length = ttl.mul_f64(dice.within(2.0, 5.0));
        self.record.note(format!("a slow period of {length:?} starts (TTL {ttl:?})"));
        self.slow_down(ttl, &mut dice);
        let _ = timeout(length, guard.lost()).await;
        for route in &self.routes {
            route.heal();
        }
        match timeout(ttl, guard.lost()).await {
            Ok(reason) => {
                self.report("slow period not survived", &format!("lost its lock: {reason}"));
            }
            Err(_) => self.counters.count_outcome("slow period survived"),
        }
        drop(guard);
        // A lock with `hold_at_least` stays on the nodes until it expires.
        sleep(self.plan.max_ttl() + RECOVERY_TIME).await;
    }

    fn slow_down(&self, ttl: Duration, dice: &mut Dice) {
        let shortest = request_timeout(ttl);
        // With jitter, a new connection can overtake a silent one, and delay the renewal.
        let longest = if Jitter::of(&self.plan).is_on() { ttl / 10 } else { ttl / 3 };
        let range = longest.saturating_sub(shortest + ROUNDING);
        let minority = (self.plan.nodes - 1) / 2;
        for (node, route) in self.routes.iter().enumerate() {
            if node < minority && dice.chance(0.3) {
                self.record.note(format!("n{node} is cut off"));
                route.cut(Flow::Buffer, Flow::Buffer);
                continue;
            }
            let round_trip = shortest + range.mul_f64(dice.within(0.0, 1.2).min(1.0));
            self.record.note(format!("a round trip to n{node} takes {round_trip:?}"));
            drop(route.begin(Disturbance::Delay(round_trip / 2)));
        }
    }
}
