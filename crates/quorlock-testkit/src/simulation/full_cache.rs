//! Checks that locks and jobs work on caches that evict keys all the time.
//!
//! One lock is held from before the first eviction. Clients then take random steps, one at a time. Locks
//! must always be exclusive, and no job may repeat. Outside of a quarantine, every free lock must also
//! be granted, no lock may be lost, and no copy may outlive its release.
//!
//! In half of the episodes, a client that keeps no copies visits the caches. Like a client of version
//! 0.2.0, it removes the mark from the count of evictions in each of its node checks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorlock::seam::guard_of;
use quorlock::{Error, Guard, JobOutcome, Redlock};
use tokio::time::{Instant, sleep};

use super::episode::start_nodes;
use super::jitter::Jitter;
use super::outcome::{Finding, Outcome};
use super::plan::{Dice, Plan};
use super::world::{EVICTIONS, copies, eviction_quarantine};
use crate::embedded::{EmbeddedNode, PipeNet};

/// The fraction of all seeds that have an episode.
const SHARE: f64 = 0.1;
const TTL: Duration = Duration::from_secs(3);
/// The longest time between two node checks of a client.
const RECHECK: Duration = Duration::from_secs(30);
/// More than the time that a step takes to reach every node.
const SETTLE: Duration = Duration::from_millis(50);
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// The lock that is held without a copy. Its key is spared for a while, so that it is still held when
/// a quarantine that is too short ends.
const UNCOPIED: &str = "uncopied";

/// Runs the episode if this seed has one or `is_forced`, and adds its results to `outcome`.
pub(super) async fn run(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("full cache");
    if !dice.chance(SHARE) && !is_forced {
        return;
    }
    let has_visitor = dice.chance(0.5);
    let name =
        if has_visitor { "full cache with a client that keeps no copies" } else { "full cache" };
    *outcome.census.outcomes.entry(name).or_default() += 1;
    if let Err(problem) = Stage::new(Jitter::of(plan), dice).play(has_visitor).await {
        outcome.findings.push(Finding::new(name, format!("{name}: {problem}")));
    }
}

/// A lock that may still have keys.
struct Hold {
    /// This is `None` once the holder has died, or has released a lock whose keys remain.
    guard: Option<Guard>,
    names: Vec<&'static str>,
    is_shared: bool,
    /// Until when a lock without a guard excludes others.
    until: Instant,
    /// Whether the lock has had its copies all along.
    is_protected: bool,
}

impl Hold {
    fn conflicts_with(&self, names: &[&str], is_shared: bool) -> bool {
        !(self.is_shared && is_shared) && self.names.iter().any(|name| names.contains(name))
    }

    fn is_valid(&self) -> bool {
        self.guard.as_ref().map_or_else(|| Instant::now() < self.until, Guard::is_valid)
    }
}

struct Stage {
    nodes: Vec<EmbeddedNode>,
    net: PipeNet,
    dice: Dice,
    clients: Vec<Redlock>,
    holds: Vec<Hold>,
    /// The run IDs of the jobs that have succeeded.
    succeeded: BTreeSet<String>,
    /// Until when the key of [`UNCOPIED`] is not evicted.
    spared_until: Instant,
    /// Whether the quarantine has ended, and every client keeps copies.
    is_settled: bool,
}

impl Stage {
    fn new(jitter: Jitter, mut dice: Dice) -> Self {
        let nodes = start_nodes(if dice.chance(0.6) { 1 } else { 3 }, TTL);
        let net = PipeNet::new(nodes.iter().cloned());
        for node in &nodes {
            node.set_max_memory(1 << 30);
            node.set_eviction_policy("volatile-lru");
            let relay = net.relay(&node.name());
            relay.slow(dice.millis(0, 5));
            jitter.apply(&relay, &node.name());
        }
        let (clients, holds, succeeded) = Default::default();
        let spared_until = Instant::now();
        Self { nodes, net, dice, clients, holds, succeeded, spared_until, is_settled: false }
    }

    fn new_handle(&mut self, query: &str) -> Redlock {
        let urls = self.nodes.iter().map(|node| node.url() + query);
        let builder = Redlock::builder(urls).connector(Arc::new(self.net.clone()));
        let builder = builder.ttl(TTL).max_ttl(TTL).seed(self.dice.number());
        builder.build().expect("the episode's client settings are valid")
    }

    async fn play(mut self, has_visitor: bool) -> Result<(), String> {
        // Servers notify only the clients that use RESP3.
        self.clients = ["", "", "?protocol=resp2"].map(|query| self.new_handle(query)).into();
        let holder = self.new_handle("?protocol=resp2");
        self.hold_uncopied(&holder).await;
        self.settle().await?;
        self.steps_for(5 * TTL).await?;
        if has_visitor {
            self.visit().await?;
            self.settle().await?;
            self.steps_for(TTL).await?;
        }
        self.drain().await
    }

    async fn hold_uncopied(&mut self, holder: &Redlock) {
        self.spared_until = Instant::now() + self.dice.duration_below(RECHECK + TTL);
        if let Ok(guard) = holder.try_lock(UNCOPIED).await {
            self.add_hold(guard, vec![UNCOPIED], false, Instant::now());
        }
    }

    /// Takes steps until a quarantine that starts now has ended.
    async fn settle(&mut self) -> Result<(), String> {
        self.steps_for(eviction_quarantine(TTL) + 2 * TTL).await?;
        self.is_settled = true;
        Ok(())
    }

    /// Lets a client that keeps no copies hold a lock until its next node check is due.
    async fn visit(&mut self) -> Result<(), String> {
        self.is_settled = false;
        self.holds.clear();
        sleep(4 * TTL).await;
        for node in &self.nodes {
            node.run(&["SET", EVICTIONS, &format!("{} {}", node.evicted_keys(), node.now_ms())]);
        }
        // This is the visitor's own quarantine, during which no key is evicted.
        sleep(TTL).await;
        let visitor = self.new_handle("?eviction=ignore");
        self.hold_uncopied(&visitor).await;
        self.spared_until = self.spared_until.min(Instant::now() + TTL);
        if self.dice.chance(0.5) {
            // A new client restores the mark before the others have missed it.
            self.evict();
            drop(self.new_handle("").connect().await);
        }
        self.steps_for(2 * TTL).await?;
        self.holds.clear();
        Ok(())
    }

    async fn steps_for(&mut self, time: Duration) -> Result<(), String> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.evict();
            self.step().await?;
            sleep(SETTLE).await;
            self.check_holds()?;
            sleep(self.dice.millis(0, if self.is_settled { 100 } else { 500 })).await;
        }
        Ok(())
    }

    fn evict(&mut self) {
        let is_spared = Instant::now() < self.spared_until;
        for node in &self.nodes {
            node.run(&["SET", "page", "", "EX", "100"]);
            node.evict(|key| match key {
                "page" => true,
                UNCOPIED => !is_spared,
                _ => self.dice.chance(0.7),
            });
        }
    }

    async fn step(&mut self) -> Result<(), String> {
        let redlock = self.clients[self.dice.below(self.clients.len())].clone();
        let mut names = Vec::from_iter(NAMES.into_iter().filter(|_| self.dice.chance(0.3)));
        if names.is_empty() || !self.is_settled {
            names = vec![UNCOPIED];
        }
        match self.dice.below(if self.is_settled { 8 } else { 4 }) {
            0..3 => self.acquire(&redlock, names).await,
            3 => self.run_job(&redlock).await,
            _ => self.end_hold().await,
        }
    }

    async fn acquire(&mut self, redlock: &Redlock, names: Vec<&'static str>) -> Result<(), String> {
        let is_shared = self.dice.chance(0.3);
        let is_long = !is_shared && self.dice.chance(0.05);
        let hold_at_least = if is_long { 2 * TTL } else { Duration::ZERO };
        let until = Instant::now() + hold_at_least;
        let result = if is_shared {
            redlock.try_read(names.clone()).await.map(guard_of)
        } else {
            redlock.try_lock(names.clone()).hold_at_least(hold_at_least).await
        };
        let mut conflicts = self.holds.iter().filter(|it| it.conflicts_with(&names, is_shared));
        match result {
            Ok(_) if conflicts.any(Hold::is_valid) => Err(format!("{names:?} has two holders")),
            Ok(guard) => {
                self.add_hold(guard, names, is_shared, until);
                Ok(())
            }
            Err(Error::Held { .. }) if conflicts.next().is_some() => Ok(()),
            Err(error) if self.is_settled => Err(format!("{names:?} is free, but: {error}")),
            Err(_) => Ok(()),
        }
    }

    fn add_hold(
        &mut self,
        guard: Guard,
        names: Vec<&'static str>,
        is_shared: bool,
        until: Instant,
    ) {
        let is_protected = self.is_settled;
        self.holds.push(Hold { guard: Some(guard), names, is_shared, until, is_protected });
    }

    async fn run_job(&mut self, redlock: &Redlock) -> Result<(), String> {
        let run_id = self.dice.below(10).to_string();
        match redlock.try_lock("job").run_job(&*run_id, async { Ok::<_, ()>(()) }).await {
            Ok(JobOutcome::Succeeded(())) if !self.succeeded.insert(run_id.clone()) => {
                Err(format!("run {run_id} of the job was repeated"))
            }
            Err(error) if self.is_settled => Err(format!("the job was refused: {error}")),
            _ => Ok(()),
        }
    }

    /// Releases a random lock, or lets its holder die.
    async fn end_hold(&mut self) -> Result<(), String> {
        let index = self.dice.below(self.holds.len().max(1));
        let Some(hold) = self.holds.get_mut(index).filter(|it| it.is_protected) else {
            return Ok(());
        };
        let Some(guard) = hold.guard.take() else { return Ok(()) };
        if !hold.is_shared && self.dice.chance(0.2) {
            hold.until = hold.until.max(Instant::now() + guard.valid_for());
            drop(guard.into_lease());
            return Ok(());
        }
        guard.release().await.map_err(|error| format!("a release failed: {error}"))?;
        if hold.until + SETTLE < Instant::now() {
            self.holds.remove(index);
        }
        Ok(())
    }

    /// Checks that no lock was lost, and that each copy of a lock belongs to one that may have keys.
    fn check_holds(&mut self) -> Result<(), String> {
        let is_lost = |hold: &&Hold| hold.is_protected && hold.guard.is_some() && !hold.is_valid();
        if let Some(hold) = self.holds.iter().find(is_lost) {
            return Err(format!("{:?} was lost", hold.names));
        }
        // A renewal may have been in flight when a holder died.
        self.holds.retain(|hold| match &hold.guard {
            Some(guard) => guard.is_valid(),
            None => Instant::now() < hold.until + TTL / 2,
        });
        let is_held = |key: &str| self.holds.iter().any(|hold| hold.names.contains(&key));
        match self.copies_of_locks().find(|(key, left)| !left.is_zero() && !is_held(key)) {
            Some((key, _)) if self.is_settled => {
                Err(format!("the copy of {key} outlived its release"))
            }
            _ => Ok(()),
        }
    }

    fn copies_of_locks(&self) -> impl Iterator<Item = (String, Duration)> {
        let all = self.nodes.iter().flat_map(copies);
        all.filter(|(key, ..)| !key.starts_with("quorlock:")).map(|(key, _, left)| (key, left))
    }

    /// Checks that other requests remove the copies that dead holders have left.
    async fn drain(mut self) -> Result<(), String> {
        self.holds.clear();
        sleep(3 * TTL).await;
        for _ in 0..=NAMES.len() {
            drop(self.clients[0].try_lock("last").await);
            sleep(SETTLE).await;
        }
        let left = self.copies_of_locks().next();
        left.map_or(Ok(()), |(key, _)| Err(format!("the expired copy of {key} was never removed")))
    }
}
