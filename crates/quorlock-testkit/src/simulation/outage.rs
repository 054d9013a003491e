//! Checks that a held lock survives an outage of the length that the reference guarantees.
//!
//! A majority of the nodes is unavailable for up to 60% of the TTL, starting at any point in the
//! lease. Each node gets its own kind of fault, and a minority may also lose the lock.

use std::time::Duration;

use quorlock::seam::guard_of;
use quorlock::{Error, Guard};
use tokio::time::{sleep, timeout};

use super::fault::Kind;
use super::operation_plan::validity;
use super::plan::{Dice, MIN_MAX_TTL};
use super::process::PausedClock;
use super::route::{Disturbance, Flow, later};
use super::worker::Worker;
use super::world::RetainedData;

/// The TTL for which the reference states the guarantee.
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// The time allowed for reconnecting and renewing. With a TTL below the default, this time is
/// significant, so the outage is shortened by this much.
const RECONNECT_TIME: Duration = Duration::from_millis(80);
/// The time that a new lock needs to reach all nodes.
pub(super) const PROPAGATION_TIME: Duration = Duration::from_millis(30);
const NAME: &str = "outage";

/// The faults that leave the lock on the node.
const TEMPORARY: [Kind; 12] = [
    Kind::Delay,
    Kind::LostRequest,
    Kind::LostReply,
    Kind::Disconnect,
    Kind::LateArrival,
    Kind::Partition,
    Kind::OneWayPartition,
    Kind::Hold,
    Kind::Freeze,
    Kind::CrashIntact,
    Kind::ErrorReply,
    Kind::ScriptFlush,
];
/// The faults that can destroy the lock, and so may only affect a minority of the nodes.
const DESTRUCTIVE: [Kind; 3] = [Kind::CrashEmpty, Kind::CrashRolledBack, Kind::Flush];

impl Worker {
    /// Runs the outage check in half of all simulations. All nodes must be healthy and out of
    /// quarantine.
    pub(super) async fn hold_through_an_outage(&self) {
        let mut dice = self.plan.dice("outage");
        if dice.chance(0.5) {
            return;
        }
        let max_ttl = self.plan.max_ttl();
        let ttl = self.draw_ttl(&mut dice);
        let guard = match self.lock_of_any_kind(ttl, &mut dice).await {
            Ok(guard) => guard,
            Err(error) => return self.report("lock not available", &error.to_string()),
        };
        let longest =
            ttl * 6 / 10 - if ttl < DEFAULT_TTL { RECONNECT_TIME } else { Duration::ZERO };
        let length = longest.mul_f64(dice.within(0.2, 1.8).min(1.0));
        sleep(PROPAGATION_TIME + ttl.mul_f64(dice.within(0.0, 0.7))).await;
        self.record.note(format!("an outage of {length:?} starts (TTL {ttl:?})"));
        self.begin_outage(length, &mut dice);
        match timeout(length + ttl, guard.lost()).await {
            Ok(reason) => {
                let what = format!("lost its lock after an outage of {length:?}: {reason}");
                self.report("outage not survived", &what);
            }
            Err(_) => self.counters.count_outcome("outage survived"),
        }
        drop(guard);
        // A lock with `hold_at_least` stays on the nodes until it expires.
        sleep(max_ttl).await;
    }

    /// Returns the default TTL if the plan allows it, and otherwise a random shorter one.
    pub(super) fn draw_ttl(&self, dice: &mut Dice) -> Duration {
        let max_ttl = self.plan.max_ttl();
        let ttl = (max_ttl / (1 + dice.below(3) as u32)).max(MIN_MAX_TTL);
        if max_ttl >= DEFAULT_TTL { DEFAULT_TTL } else { ttl }
    }

    /// Acquires a lock of a random kind. Some locks are then downgraded, or resumed late in their
    /// lease.
    pub(super) async fn lock_of_any_kind(
        &self,
        ttl: Duration,
        dice: &mut Dice,
    ) -> Result<Guard, Error> {
        let at_least =
            if dice.chance(0.4) { validity(self.plan.max_ttl()) } else { Duration::ZERO };
        let request = self.redlock.lock(NAME).ttl(ttl).hold_at_least(at_least);
        match dice.below(6) {
            0 => self.redlock.read(NAME).ttl(ttl).await.map(guard_of),
            1 => request.fenced().await.map(Guard::from),
            2 => request.await?.downgrade().await.map(guard_of),
            3 => {
                let lease = request.await?.into_lease()?;
                sleep(ttl.mul_f64(dice.within(0.0, 0.9))).await;
                self.redlock.resume_lease(&lease).await
            }
            _ => request.await,
        }
    }

    fn begin_outage(&self, length: Duration, dice: &mut Dice) {
        if self.plan.has(Kind::ClientPause) && dice.chance(0.1) {
            self.process.pause(PausedClock::Running);
            let process = self.process.clone();
            return later(length, move || _ = process.resume());
        }
        let enabled = |kinds: &[Kind]| -> Vec<Kind> {
            kinds.iter().copied().filter(|kind| self.plan.has(*kind)).collect()
        };
        let (temporary, destructive) = (enabled(&TEMPORARY), enabled(&DESTRUCTIVE));
        let nodes = self.plan.nodes;
        let minority = (nodes - 1) / 2;
        let (first, spared) = (dice.below(nodes), dice.below(minority + 1));
        for offset in 0..nodes - spared {
            let may_lose_the_lock = offset < minority && dice.chance(0.4);
            let Some(kind) = dice.pick(if may_lose_the_lock { &destructive } else { &temporary })
            else {
                continue;
            };
            let node = (first + offset) % nodes;
            self.record.note(format!("{kind} of n{node} for {} ms", length.as_millis()));
            self.fail_node(kind, node, length);
        }
    }

    /// Injects a fault on one node. The fault and all of its effects on the network end within
    /// `length`.
    fn fail_node(&self, kind: Kind, index: usize, length: Duration) {
        let world = &self.world;
        let (node, route) = (world.nodes[index].clone(), world.routes[self.client][index].clone());
        let crash = |retained| _ = world.crash(index, retained);
        match kind {
            Kind::Delay => later(length / 2, route.begin(Disturbance::Delay(length / 4))),
            Kind::LostRequest | Kind::OneWayPartition => route.cut(Flow::Drop, Flow::Pass),
            Kind::LostReply => route.cut(Flow::Pass, Flow::Drop),
            Kind::Partition => route.cut(Flow::Drop, Flow::Drop),
            Kind::Hold => route.cut(Flow::Buffer, Flow::Buffer),
            Kind::LateArrival => _ = route.relay().delay_open_links(),
            Kind::Disconnect => _ = world.disconnect(self.client, index),
            Kind::Freeze => node.pause(),
            Kind::ErrorReply => world.fail(index),
            Kind::ScriptFlush => node.flush_scripts(),
            Kind::CrashIntact => crash(RetainedData::Intact),
            Kind::CrashRolledBack => crash(RetainedData::RolledBack(1)),
            Kind::CrashEmpty => crash(RetainedData::Empty),
            _ => world.wipe(index),
        }
        later(length, move || {
            route.heal();
            node.resume();
            node.fail_with(None);
            node.restart().expect("an in-memory node can always restart");
        });
    }
}
