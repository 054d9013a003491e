//! Injects the faults of servers that have a memory limit, alongside the nemesis's other faults.
//!
//! The faults respect the conditions under which the library detects every eviction (A1).

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::copies::{EVICTIONS, PERMANENT_KEYS};
use super::exemption::Exemption;
use super::fault::{Kind, Scope};
use super::nemesis::{Injected, LastingFault, Nemesis};
use super::outcome::Affected;
use super::plan::Dice;
use super::servers::{Fullness, Persistence, Policy, evict_with_a_page};
use crate::proxy::wire::lock;

/// The longest time between two constant evictions, outside of a lull.
const EVICTION_INTERVAL: Duration = Duration::from_millis(300);
/// The corresponding time during a lull.
const SLOW_EVICTION_INTERVAL: Duration = Duration::from_secs(5);

impl Nemesis {
    pub(super) async fn run_memory_faults(self) {
        let kinds: Vec<Kind> =
            self.plan.faults.iter().filter(|kind| kind.scope() == Scope::Memory).collect();
        let mut dice = self.plan.dice("memory nemesis");
        let pace = dice.millis(100, 2_000);
        while self.plan.has_memory_limit()
            && let Some(kind) = dice.pick(&kinds)
        {
            sleep(pace.mul_f64(dice.within(0.0, 2.0))).await;
            self.plan.wait_for_end_of_lull(self.record.now()).await;
            if dice.chance(0.6) {
                self.wait_for_an_operation(EVICTION_INTERVAL, &mut dice).await;
            }
            let injected = match kind {
                Kind::Eviction => self.evict_on_a_majority(&mut dice),
                Kind::ConstantEviction => self.start_constant_evictions(&mut dice),
                Kind::OutOfMemory => self.run_out_of_memory(&mut dice),
                Kind::PolicyChange => self.change_policy(&mut dice),
                Kind::MemoryUse => self.change_memory_use(&mut dice),
                _ => None,
            };
            if let Some(length) = injected {
                self.counters.count_fault(kind, Affected::All);
                self.note_fault(kind, "", length);
            }
        }
    }

    async fn wait_for_an_operation(&self, at_most: Duration, dice: &mut Dice) {
        let _ = timeout(at_most, self.counters.next_operation()).await;
        sleep(dice.millis(0, 6)).await;
    }

    fn evict_on_a_majority(&self, dice: &mut Dice) -> Injected {
        let affected = self.majority().filter(|node| self.evict(*node, 0.3, dice)).count();
        self.record.check_nodes();
        (affected > 0).then_some(Duration::ZERO)
    }

    /// Makes all nodes keep evicting for a while, unless they already do.
    fn start_constant_evictions(&self, dice: &mut Dice) -> Injected {
        let length = dice.millis(2_000, 200_000);
        let end = Instant::now() + length;
        if lock(&self.state).evicts_until.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        lock(&self.state).evicts_until = Some(end);
        let nemesis = self.clone();
        let mut dice = self.plan.dice(&format!("evictions {}", dice.number()));
        drop(tokio::spawn(async move {
            while Instant::now() < end && !nemesis.record.is_healed() {
                for node in 0..nemesis.plan.nodes {
                    // Clients keep the permanent keys in use, so a server rarely chooses them.
                    nemesis.evict(node, 0.003, &mut dice);
                }
                nemesis.record.check_nodes();
                let lull = nemesis.plan.lull_left(nemesis.record.now());
                let interval = lull.clamp(EVICTION_INTERVAL, SLOW_EVICTION_INTERVAL);
                nemesis.wait_for_an_operation(interval, &mut dice).await;
            }
        }));
        self.world.nodes.iter().any(|node| node.may_evict()).then_some(length)
    }

    /// Makes a node evict most of the keys that have an expiry. If its policy allows that, it also evicts
    /// each permanent key with the probability `permanent`. Returns whether it evicted any key.
    fn evict(&self, node: usize, permanent: f64, dice: &mut Dice) -> bool {
        let keys = self.world.keys(node);
        let evicted = evict_with_a_page(&self.world.nodes[node], |key| {
            dice.chance(if PERMANENT_KEYS.contains(&key) { permanent } else { 0.7 })
        });
        if evicted.is_empty() {
            return false;
        }
        if self.world.nodes[node].evicted_keys() == evicted.len() as u64 {
            // These are the server's first evictions.
            self.counters.note_setting(&Fullness::JustFull);
        }
        if evicted.len() > 1 {
            self.record.note(format!("n{node} evicted {}", evicted.join(", ")));
        }
        if evicted.iter().any(|key| key == EVICTIONS) {
            lock(&self.world.lost_marks).insert(node);
        }
        for key in keys.iter().filter(|key| evicted.contains(&key.key)) {
            if self.record.end_released_hold(&key.lock_value) {
                self.counters.count_exemption(Exemption::EvictedHold);
            }
        }
        if !self.world.has_copies(node) {
            self.record.record_data_loss(node, keys);
        }
        true
    }

    /// Makes one node, or a majority, reject the commands that need memory.
    fn run_out_of_memory(&self, dice: &mut Dice) -> Injected {
        let length = dice.millis(1, 4_000);
        let single = dice.below(self.plan.nodes);
        let nodes = if dice.chance(0.5) { vec![single] } else { self.majority().collect() };
        for node in nodes {
            self.world.nodes[node].set_out_of_memory(true);
            self.end_after((LastingFault::OutOfMemory, 0, node), length, move |world| {
                world.nodes[node].set_out_of_memory(false);
            });
        }
        Some(length)
    }

    fn change_policy(&self, dice: &mut Dice) -> Injected {
        let policy = Policy::draw(dice);
        let now = Instant::now();
        let is_over_limit = dice.chance(0.5);
        for node in self.majority() {
            let embedded = &self.world.nodes[node];
            let is_turned_on = policy.may_evict() && !embedded.may_evict();
            let is_durable = self.plan.persistence() == Persistence::Durable;
            if is_durable && !policy.may_evict() && embedded.may_evict() {
                // The manual requires eviction to be turned off on a running server, and `max_ttl`
                // before a restart that skips the quarantine.
                if !embedded.is_up() {
                    continue;
                }
                lock(&self.state).may_crash_from.insert(node, now + self.plan.max_ttl());
            }
            policy.apply(embedded);
            self.counters.note_setting(&policy);
            if is_turned_on && is_over_limit {
                self.evict(node, 0.0, dice);
            }
        }
        self.record.note(format!("a majority gets the policy {policy:?}"));
        self.record.check_nodes();
        Some(Duration::ZERO)
    }

    fn change_memory_use(&self, dice: &mut Dice) -> Injected {
        let fullness = if dice.chance(0.7) { Fullness::NearlyFull } else { Fullness::Spare };
        for node in self.majority() {
            self.world.nodes[node].set_used_memory(fullness.used_memory());
        }
        self.counters.note_setting(&fullness);
        self.record.note(format!("the memory of a majority becomes {fullness:?}"));
        if dice.chance(0.5) {
            // A new client begins the copies before the others have checked the nodes again.
            self.world.connect_briefly(dice.number());
        }
        Some(Duration::ZERO)
    }
}
