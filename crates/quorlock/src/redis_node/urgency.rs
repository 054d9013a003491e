//! Reconnects without the usual backoff while a held lock cannot be renewed.
//!
//! After an outage, the backoff and a hanging connection attempt can together take three seconds,
//! which may be longer than a lease has left. While renewals are failing, connection attempts
//! therefore start at short intervals and run concurrently.

use std::time::{Duration, Instant};

use futures::future::{BoxFuture, select_all};

use crate::error::Failure;
use crate::quorum::node::Urgency;
use crate::redis_node::transport::Abort;
use crate::redis_node::{NodeCore, NodeState};
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// The maximum number of concurrent connection attempts to one node. At a hundred attempts per TTL,
/// each attempt has 7% of the TTL to finish, which is more than a lease has to spare.
const MAX_ATTEMPTS: usize = 8;

impl NodeState {
    /// Returns the interval between connection attempts, if reconnecting is urgent at `now`.
    pub(crate) fn urgent_interval(&self, now: Instant) -> Option<Duration> {
        self.urgency.filter(|urgency| now < urgency.until).map(|urgency| urgency.interval)
    }
}

impl NodeCore {
    /// Merges `new` into the current urgency, keeping the shorter interval and the later end.
    pub(crate) fn urge(&self, new: Urgency) {
        let mut state = lock(&self.state);
        let old = state.urgent_interval(self.clock.now());
        let interval = new.interval.min(old.unwrap_or(Duration::MAX));
        let until = state.urgency.map_or(new.until, |old| old.until.max(new.until));
        state.urgency = Some(Urgency { interval, until });
        drop(state);
        if old != Some(interval) {
            self.urged.notify_waiters();
        }
    }

    /// Resolves when reconnecting is urgent and one interval has passed since `last_attempt`.
    pub(crate) async fn urgent_attempt_due(&self, last_attempt: Instant) {
        loop {
            let urged = self.urged.notified();
            let interval = lock(&self.state).urgent_interval(self.clock.now());
            let due = interval.map(|interval| saturating_add(last_attempt, interval));
            tokio::select! {
                biased;
                () = self.sleep_until(due) => return,
                () = urged => {}
            }
        }
    }

    /// Runs `attempt`, and starts further attempts concurrently while reconnecting is urgent.
    /// Returns the result of the first attempt to finish, with the handle that aborts its
    /// connection.
    pub(crate) async fn first_of_attempts<'a, T>(
        &self,
        attempt: impl Fn(Abort) -> BoxFuture<'a, Result<T, Failure>>,
    ) -> Result<(T, Abort), Failure> {
        let mut attempts: Vec<(Abort, BoxFuture<'a, _>)> = Vec::new();
        loop {
            if attempts.len() == MAX_ATTEMPTS {
                // Keep the oldest attempt, because on a slow network no other has time to finish.
                attempts.remove(1).0.set();
            }
            let (abort, started) = (Abort::default(), self.clock.now());
            attempts.push((abort.clone(), attempt(abort)));
            let (result, index) = tokio::select! {
                biased;
                (result, index, _) = select_all(attempts.iter_mut().map(|it| &mut it.1)) => {
                    (result, index)
                }
                () = self.urgent_attempt_due(started) => continue,
            };
            let (abort, _) = attempts.swap_remove(index);
            attempts.iter().for_each(|(other, _)| other.set());
            return result.map(|opened| (opened, abort));
        }
    }
}
