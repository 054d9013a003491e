//! Takes enough locks at once to cross the size thresholds of the library.
//!
//! The library batches releases, limits how many leases it renews at once, trims its tables and
//! buffers, and bounds its queues. The workers of a simulation hold too few locks to reach any of
//! these, so some simulations end with a burst.

use std::time::Duration;

use futures::future::join_all;
use quorlock::seam::guard_of;
use quorlock::{Error, Guard, NodeErrorKind};
use tokio::time::sleep;

use super::fault::Kind;
use super::names::{LONGEST_NAME, padded};
use super::plan::Dice;
use super::worker::Worker;
use super::world::World;

/// More than the library renews at once (256), releases with one command (64), or keeps in its
/// tables before it trims them (64).
const MANY: usize = 300;
/// The most resources that one lock can have.
const WIDEST: usize = 64;
/// Four of these are more than the pending releases that the library keeps for a node (16,384).
const WAVE: usize = 4_200;
/// More than the requests that may wait for the reply of one node (8,192).
const OVERLOAD: usize = 8_300;

impl Worker {
    /// Must be called when all nodes are healthy and grant locks.
    pub(super) async fn take_a_burst_of_locks(&self, world: &World) {
        let mut dice = self.plan.dice("burst");
        // A node that can be rolled back copies all its keys for each command, which is too slow.
        if self.plan.has(Kind::CrashRolledBack) {
            return;
        }
        if dice.chance(0.02) {
            self.hold_many(&mut dice).await;
            self.counting.count_outcome("burst of locks");
        } else if dice.chance(0.003) && self.plan.nodes == 3 {
            self.overload().await;
            self.overflow_pending_releases(world).await;
        } else {
            return;
        }
        // Keys whose release was dropped expire, and the frozen node is connected again.
        sleep(self.plan.max_ttl() + Duration::from_secs(5)).await;
    }

    /// Holds locks of every kind through a renewal, while a second call waits for each of them.
    async fn hold_many(&self, dice: &mut Dice) {
        let length = dice.pick(&[0, LONGEST_NAME]).unwrap_or_default();
        let name = |number: usize| padded(&format!("burst{number}"), length);
        let (redlock, ttl) = (&self.redlock, self.plan.max_ttl());
        let acquire = async |number: usize| match number % 4 {
            _ if number == 0 => redlock.lock(Vec::from_iter((MANY..MANY + WIDEST).map(name))).await,
            0 => redlock.read(name(number)).await.map(guard_of),
            1 => redlock.lock(name(number)).fenced().await.map(Guard::from),
            _ => redlock.lock(name(number)).await,
        };
        let guards = self.all_acquired(join_all((0..MANY).map(acquire)).await);
        let hold = async {
            sleep(ttl / 2).await;
            if !guards.iter().all(|guard| guard.valid_for() > ttl / 2) {
                self.report("burst failed", "a lock was not renewed");
            }
            drop(guards);
        };
        let wait = async |number: usize| {
            let asked = self.record.now();
            let guard = redlock.lock(name(number)).wait_for(2 * ttl).await?;
            if self.record.now() - asked < ttl / 2 {
                self.report("burst failed", "a call got a lock that was still held");
            }
            Ok(guard)
        };
        let (waited, ()) = tokio::join!(join_all((1..MANY / 3).map(wait)), hold);
        drop(self.all_acquired(waited));
    }

    /// Sends more requests at once than a node accepts. The excess must be refused as overload.
    async fn overload(&self) {
        let requests = (0..OVERLOAD).map(|it| self.redlock.try_lock(format!("load{it}")));
        let results = join_all(requests.map(IntoFuture::into_future)).await;
        for error in results.iter().filter_map(|result| result.as_ref().err()) {
            match error {
                Error::NoQuorum { failures, .. }
                    if failures.iter().all(|it| it.kind() == NodeErrorKind::Overloaded) =>
                {
                    self.counting.count_outcome("node overloaded");
                }
                other => self.report("burst failed", &format!("not an overload: {other}")),
            }
        }
        drop(results);
        sleep(self.plan.max_ttl()).await;
    }

    /// Releases more locks than can stay pending for a frozen node. The others must confirm all.
    async fn overflow_pending_releases(&self, world: &World) {
        let mut guards = Vec::new();
        for wave in 0..4 {
            let requests = (0..WAVE).map(|it| self.redlock.lock(format!("wave{wave}.{it}")));
            let requests = requests.map(|request| request.without_auto_renew().into_future());
            guards.extend(self.all_acquired(join_all(requests).await));
            sleep(Duration::from_millis(10)).await;
        }
        world.nodes[0].pause();
        for report in join_all(guards.into_iter().map(Guard::release)).await {
            if !report.is_ok_and(|report| report.is_confirmed()) {
                self.report("burst failed", "a quorum did not confirm a release");
            }
        }
        sleep(Duration::from_secs(2)).await;
        world.nodes[0].resume();
    }

    fn all_acquired(&self, results: Vec<Result<Guard, Error>>) -> Vec<Guard> {
        let report = |error: &Error| self.report("burst failed", &error.to_string());
        results.into_iter().filter_map(|result| result.inspect_err(report).ok()).collect()
    }
}
