//! Overloads the clients of some simulations, so that their workers poll while faults strike.
//!
//! A handle polls only if many of its locks are contended, and its round trip has risen sharply. The
//! regular workload has too few locks for that, so these clients also wait for locks that they hold.

use std::time::Duration;

use futures::future::join_all;
use quorlock::seam::overload_polls;
use tokio::time::sleep;

use super::fault::Kind;
use super::plan::Plan;
use super::route::{Disturbance, later};
use super::worker::{Worker, request_timeout};

/// The fraction of the suitable seeds that have an overload.
const SHARE: f64 = 0.3;
/// With a shorter TTL, attempts time out before their delay can count as an overload.
const MIN_TTL: Duration = Duration::from_secs(2);
/// The number of extra calls. Their first attempts bring the average close to the new round trip.
const CALLS: usize = 16;

impl Plan {
    pub(super) fn has_overload(&self) -> bool {
        self.has(Kind::Delay) && self.max_ttl() >= MIN_TTL && self.dice("overload").chance(SHARE)
    }
}

impl Worker {
    /// Slows down the client's connections for some seconds, while many of its locks are contended.
    pub(super) async fn cause_an_overload(self) {
        let mut dice = self.plan.dice(&self.name);
        let length = dice.millis(1_000, 8_000);
        let names: Vec<String> = (0..CALLS).map(|it| format!("{}{it}", self.name)).collect();
        sleep(dice.millis(0, 500)).await;
        let Ok(guard) = self.redlock.lock(names.clone()).wait_for(length).await else { return };

        let round_trip = request_timeout(self.plan.max_ttl()).mul_f64(dice.within(0.5, 0.95));
        self.record.note(format!("c{} has round trips of {round_trip:?}", self.client));
        for route in &self.routes {
            later(length, route.begin(Disturbance::Delay(round_trip / 2)));
        }
        let wait = |name: &String| self.redlock.lock(name).wait_for(length).into_future();
        drop(join_all(names.iter().map(wait)).await);
        drop(guard);
        if overload_polls(&self.redlock) > 0 {
            self.counters.count_outcome("overloaded client");
        }
    }
}
