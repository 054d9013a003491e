//! Models the network path between one client and one node, with its base delay and its faults.
//!
//! When several faults overlap, the most severe one applies.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::sleep;

use crate::proxy::wire::lock;
use crate::proxy::{Direction, Fate, Relay};

/// What happens to messages in one direction between a client and a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flow {
    #[default]
    Pass,
    /// Messages are buffered until the fault ends.
    Buffer,
    Drop,
}

/// A temporary fault on a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disturbance {
    /// Delays messages in both directions.
    Delay(Duration),
    Loss(Direction),
}

/// Controls the faults on one route. Clones refer to the same route.
#[derive(Clone)]
pub(super) struct Route {
    relay: Relay,
    base_delay: Duration,
    conditions: Arc<Mutex<Conditions>>,
}

#[derive(Debug, Default)]
struct Conditions {
    requests: Flow,
    replies: Flow,
    disturbances: BTreeMap<u64, Disturbance>,
    next: u64,
}

impl Route {
    pub(super) fn new(relay: Relay, base_delay: Duration) -> Self {
        let route = Self { relay, base_delay, conditions: Arc::default() };
        route.change(|_| ());
        route
    }

    pub(super) fn relay(&self) -> &Relay {
        &self.relay
    }

    pub(super) fn cut(&self, requests: Flow, replies: Flow) {
        self.change(|conditions| (conditions.requests, conditions.replies) = (requests, replies));
    }

    /// Starts a disturbance, and returns a function that ends it.
    pub(super) fn begin(&self, disturbance: Disturbance) -> impl FnOnce() + Send + 'static {
        let number = self.change(|conditions| {
            conditions.next += 1;
            conditions.disturbances.insert(conditions.next, disturbance);
            conditions.next
        });
        let route = self.clone();
        move || {
            route.change(|conditions| conditions.disturbances.remove(&number));
        }
    }

    /// Ends all faults and delivers any buffered messages.
    pub(super) fn heal(&self) {
        self.change(|conditions| {
            *conditions = Conditions { next: conditions.next, ..Conditions::default() }
        });
        self.relay.deliver();
    }

    fn change<T>(&self, change: impl FnOnce(&mut Conditions) -> T) -> T {
        let conditions = &mut *lock(&self.conditions);
        let result = change(conditions);
        let requests = conditions.fate(Direction::Requests, conditions.requests);
        let replies = conditions.fate(Direction::Replies, conditions.replies);
        self.relay.set(requests, replies, conditions.delay().max(self.base_delay));
        result
    }
}

impl Conditions {
    fn fate(&self, direction: Direction, cut: Flow) -> Fate {
        let is_lossy = self
            .disturbances
            .values()
            .any(|disturbance| *disturbance == Disturbance::Loss(direction));
        match cut {
            Flow::Drop => Fate::Lose,
            _ if is_lossy => Fate::Lose,
            Flow::Buffer => Fate::Hold,
            Flow::Pass => Fate::Pass,
        }
    }

    fn delay(&self) -> Duration {
        let delays = self.disturbances.values().map(|disturbance| match disturbance {
            Disturbance::Delay(delay) => *delay,
            Disturbance::Loss(_) => Duration::ZERO,
        });
        delays.max().unwrap_or_default()
    }
}

/// Spawns a task that calls `end` after a delay.
pub(super) fn later(after: Duration, end: impl FnOnce() + Send + 'static) {
    drop(tokio::spawn(async move {
        sleep(after).await;
        end();
    }));
}

impl fmt::Debug for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Route").field(&self.conditions).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn seen(route: &Route) -> [Fate; 2] {
        let conditions = route.relay.conditions();
        [conditions.requests, conditions.replies]
    }

    #[test]
    fn the_most_severe_active_fault_applies() {
        let route = Route::new(Relay::new(), MS);
        let [first, second] = [0, 1].map(|_| route.begin(Disturbance::Loss(Direction::Replies)));
        route.cut(Flow::Buffer, Flow::Buffer);
        assert_eq!(seen(&route), [Fate::Hold, Fate::Lose]);
        first();
        assert_eq!(seen(&route), [Fate::Hold, Fate::Lose]);
        second();
        assert_eq!(seen(&route), [Fate::Hold, Fate::Hold]);
        route.heal();
        assert_eq!(seen(&route), [Fate::Pass, Fate::Pass]);
    }

    #[test]
    fn the_delay_never_drops_below_the_base_delay() {
        let route = Route::new(Relay::new(), 3 * MS);
        let end = route.begin(Disturbance::Delay(2 * MS));
        assert_eq!(route.relay.conditions().delay, 3 * MS);
        drop(route.begin(Disturbance::Delay(5 * MS)));
        end();
        assert_eq!(route.relay.conditions().delay, 5 * MS);
        route.heal();
        assert_eq!(route.relay.conditions().delay, 3 * MS);
    }
}
