//! Everything that one seed decides: the plan of a simulation, and a random stream for each
//! purpose.

use std::fmt;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fault::{Assumptions, Faults, Kind};

/// The locks at the end of a simulation use this TTL: enough for one round over the slowest
/// connection.
pub(super) const SHORTEST_MAX_TTL: Duration = Duration::from_millis(500);

/// The largest number of readers that hold one lock at the same time.
pub(super) const MOST_READERS: usize = 40;

/// Everything that decides a simulation: the same plan always gives the same history, byte for
/// byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Everything that the fields below leave open is drawn from this.
    pub seed: u64,
    /// Whether the simulation keeps the assumptions of the promises.
    pub assumptions: Assumptions,
    /// How many nodes.
    pub nodes: usize,
    /// How many client processes, each with one `Redlock`.
    pub clients: usize,
    /// How many tasks of each client take locks.
    pub workers: usize,
    /// How many resources the workers compete for.
    pub resources: usize,
    /// How many locks each worker tries to get, one after the other.
    pub deals: usize,
    /// Which kinds of faults can happen.
    pub faults: Faults,
}

impl Plan {
    /// Draws the plan of a seed.
    #[must_use]
    pub fn draw(seed: u64, assumptions: Assumptions) -> Self {
        let mut dice = Dice::new(seed, "plan");
        let nodes = dice.pick(&[5, 5, 5, 5, 3, 3, 3, 4, 1, 2, 7]).unwrap_or(5);
        let mut clients = dice.pick(&[2, 2, 3, 3, 4]).unwrap_or(2);
        let mut workers = dice.pick(&[1, 1, 2]).unwrap_or(1);
        let mut resources = dice.pick(&[1, 1, 1, 2, 3]).unwrap_or(1);
        let mut deals = 3 + dice.below(8);
        // Not all kinds in every simulation: one fault can hide the effect of another.
        let share = dice.within(0.1, 1.0);
        let faults = Kind::all(assumptions).filter(|_| dice.chance(share)).collect();
        if gathering(seed).is_some() {
            (workers, resources) = (3, 5);
        }
        if let Some(readers_per_client) = crowd(seed) {
            (clients, workers, resources, deals) = (4, readers_per_client, 1, 2);
        }
        Self { seed, assumptions, nodes, clients, workers, resources, deals, faults }
    }

    /// A random stream for one purpose.
    pub(crate) fn dice(&self, purpose: &str) -> Dice {
        Dice::new(self.seed, purpose)
    }

    pub(crate) fn has(&self, kind: Kind) -> bool {
        self.faults.contains(kind)
    }

    /// The names of the workers of one client.
    pub(crate) fn workers_of(&self, client: usize) -> impl Iterator<Item = String> + use<> {
        (0..self.workers).map(move |number| format!("c{client}.w{number}"))
    }

    /// Whether nodes may lose their fencing counters (A5). Then the order of tokens rests on the
    /// clocks of the clients, and two acquires that overlap in time may get tokens in another order
    /// than that of their leases.
    pub(crate) fn may_lose_counters(&self) -> bool {
        let kinds = [
            Kind::CrashEmpty,
            Kind::CrashRolledBack,
            Kind::Flush,
            Kind::OtherServer,
            Kind::MajorityFlush,
            Kind::UnseenFlush,
        ];
        kinds.into_iter().any(|kind| self.has(kind))
    }

    /// The TTLs that workers use: one or two, so that locks with the same TTL meet.
    pub(crate) fn ttls(&self) -> Vec<Duration> {
        let mut dice = self.dice("ttls");
        let all = [6, 10, 20, 50, 100, 250, 500, 1_000, 2_000, 10_000, 60_000];
        // A crowd needs time to gather.
        let all = if self.is_crowded() { &all[6..] } else { &all[..] };
        let count = 1 + dice.below(2);
        (0..count).filter_map(|_| dice.pick(all)).map(Duration::from_millis).collect()
    }

    /// How many locks of ten are those of readers. In some simulations most are, so that several
    /// writers wait for them.
    pub(crate) fn readers(&self) -> usize {
        self.dice("readers").pick(&[3, 3, 3, 7]).unwrap_or(3)
    }

    /// In some simulations all workers release their locks at common moments; this is the time
    /// between two of these. Depends only on the seed, so it stays the same while a failing plan is
    /// made smaller.
    pub(crate) fn gathering(&self) -> Option<Duration> {
        gathering(self.seed)
    }

    /// Whether a crowd of readers shares one resource. Depends only on the seed.
    pub(super) fn is_crowded(&self) -> bool {
        crowd(self.seed).is_some()
    }

    /// The setting `max_ttl` of all clients. It often equals the longest TTL, so that a quarantine
    /// is as short as allowed, and is never much longer, so that quarantines end.
    pub(crate) fn max_ttl(&self) -> Duration {
        let longest = self.ttls().into_iter().max().unwrap_or_default().max(SHORTEST_MAX_TTL);
        let mut dice = self.dice("max ttl");
        let more = if dice.chance(0.5) { 0.0 } else { dice.within(0.0, 0.5) };
        longest + Duration::from_millis(longest.mul_f64(more).as_millis() as u64)
    }

    /// In half of all simulations no node was bootstrapped. In most of those, every server has run
    /// for longer than any lock lasts.
    pub(super) fn node_starts(&self) -> Vec<NodeStart> {
        let mut dice = self.dice("beginning");
        let (is_unused, is_mixed) = (dice.chance(0.5), dice.chance(0.25));
        // After a quarantine, a crowd would arrive all together instead of growing.
        let is_unused = is_unused && !self.is_crowded();
        let mut age = || {
            let ages = self.max_ttl() + Duration::from_secs(3);
            ages.mul_f64(if is_mixed { dice.within(0.0, 2.0) } else { dice.within(1.0, 9.0) })
        };
        let node = |_| if is_unused { NodeStart::Unused(age()) } else { NodeStart::Bootstrapped };
        (0..self.nodes).map(node).collect()
    }

    /// When a client starts, if not at the beginning. The first client always starts then.
    pub(super) fn starts_after(&self, client: usize) -> Option<Duration> {
        let mut dice = self.dice(&format!("c{client} comes"));
        (client > 0 && !self.is_crowded() && dice.chance(0.25)).then(|| dice.millis(1, 20_000))
    }
}

/// In some simulations four clients mostly read one resource. Returns how many tasks each has.
fn crowd(seed: u64) -> Option<usize> {
    let mut dice = Dice::new(seed, "crowd");
    dice.chance(0.025).then(|| (3 + dice.below(16)).min(MOST_READERS / 4))
}

/// The library sends releases of the same moment together.
fn gathering(seed: u64) -> Option<Duration> {
    let mut dice = Dice::new(seed, "gathering");
    dice.chance(0.12).then(|| dice.millis(20, 500))
}

/// The state of a node when the first client connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeStart {
    /// It grants locks at once.
    Bootstrapped,
    /// It was never used for locks, and its server has run for this long.
    Unused(Duration),
}

/// The arguments of `simulate` that run this plan again.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, nodes, clients, workers, resources, deals, faults, .. } = self;
        write!(f, "--seed {seed} --nodes {nodes} --clients {clients}")?;
        write!(
            f,
            " --workers {workers} --resources {resources} --deals {deals} --faults {faults}"
        )?;
        match self.assumptions {
            Assumptions::Kept => Ok(()),
            Assumptions::Broken => f.write_str(" --beyond-assumptions"),
        }
    }
}

/// A random stream that depends only on a seed and a purpose. So a plan with one client less leaves
/// the others unchanged, and a failing plan can be made smaller.
#[derive(Debug)]
pub struct Dice(StdRng);

impl Dice {
    /// The stream of this seed and purpose.
    #[must_use]
    pub fn new(seed: u64, purpose: &str) -> Self {
        let digest = sha1_smol::Sha1::from(format!("{seed} {purpose}")).digest().bytes();
        let mut start = [0; 32];
        start[..digest.len()].copy_from_slice(&digest);
        Self(StdRng::from_seed(start))
    }

    /// A number of at least 0 and below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        self.0.random_range(0..end.max(1))
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.0.random()
    }

    /// Returns `true` with this probability.
    pub fn chance(&mut self, probability: f64) -> bool {
        self.0.random::<f64>() < probability
    }

    pub(crate) fn within(&mut self, low: f64, high: f64) -> f64 {
        low + (high - low) * self.0.random::<f64>()
    }

    /// One of these, each equally likely. `None` if there are none.
    pub fn pick<T: Copy>(&mut self, of: &[T]) -> Option<T> {
        (!of.is_empty()).then(|| of[self.below(of.len())])
    }

    /// Whole milliseconds from `low` to `high`. Each order of magnitude is equally likely.
    pub fn millis(&mut self, low: u64, high: u64) -> Duration {
        let (low, high) = ((low + 1) as f64, (high + 2) as f64);
        let drawn = low * (high / low).powf(self.0.random());
        Duration::from_millis(drawn as u64 - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_repeats_itself_and_is_no_other() {
        let draw = |seed, purpose| Dice::new(seed, purpose).number();
        assert_eq!(draw(1, "a"), draw(1, "a"));
        assert_ne!(draw(1, "a"), draw(1, "b"));
        assert_ne!(draw(1, "a"), draw(2, "a"));
    }

    #[test]
    fn delays_reach_both_ends_and_go_beyond_none() {
        let mut dice = Dice::new(1, "delays");
        let drawn: Vec<_> = (0..10_000).map(|_| dice.millis(0, 5).as_millis()).collect();
        assert_eq!((drawn.iter().min(), drawn.iter().max()), (Some(&0), Some(&5)));
    }
}
