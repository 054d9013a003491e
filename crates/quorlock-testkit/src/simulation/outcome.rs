//! The results of a simulation: its history, its findings, and statistics on faults and outcomes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use super::exemption::Exemption;
use super::fault::Kind;
use super::pairs::{Feature, Setting, name};
use super::servers::Server;
use crate::checker::Violation;
use crate::history::History;
use crate::picture::Note;
use crate::proxy::wire::lock;

/// The result of a simulation.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The operations that the workers performed.
    pub history: History,
    /// The problems that were found. This is empty if the simulation passed.
    pub findings: Vec<Finding>,
    /// The number of mutual exclusion violations that followed a fault beyond the assumptions.
    /// These are allowed, so they are not included in `findings`.
    pub beyond: usize,
    /// How often each fault and each outcome occurred.
    pub census: Census,
    /// The injected faults, and events that the library reported to its observers.
    pub notes: Vec<Note>,
}

/// A violated guarantee, or another reason for a simulation to fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// A short name for the category of the finding.
    pub kind: &'static str,
    /// A description of the problem.
    pub text: String,
    /// The times that are relevant to the finding. The last one is the time of detection. This is
    /// empty if the finding is not tied to a specific time.
    pub moments: Vec<Duration>,
    /// Whether this is a violation of mutual exclusion, which is allowed after a fault beyond the
    /// assumptions.
    pub is_exclusion: bool,
}

impl Finding {
    /// Creates a finding that is not tied to a specific time.
    pub fn new(kind: &'static str, text: impl Into<String>) -> Self {
        Self { kind, text: text.into(), moments: Vec::new(), is_exclusion: false }
    }

    /// Creates a finding for a panic with this message.
    #[must_use]
    pub fn panic(message: &str) -> Self {
        Self::new("panic", format!("panic: {message}"))
    }

    /// Sets the time of detection.
    pub(super) fn at(self, moment: Duration) -> Self {
        Self { moments: vec![moment], ..self }
    }

    /// Returns the time of detection, if the finding has one.
    #[must_use]
    pub fn found_at(&self) -> Option<Duration> {
        self.moments.last().copied()
    }
}

impl From<Violation> for Finding {
    fn from(violation: Violation) -> Self {
        let (kind, is_exclusion) = match violation {
            Violation::Overlap { .. } => ("two holders", true),
            Violation::TooMany { .. } => ("too many holders", true),
            Violation::TwoLeaders { .. } => ("two leaders", true),
            Violation::TokenTwice { .. } => ("duplicate fencing token", false),
            Violation::TokenOrder { .. } => {
                ("fencing tokens out of order", violation.is_order_of_one_time())
            }
            Violation::WriteOrder { .. } => ("old write accepted", false),
            Violation::LostLate { .. } => ("loss reported late", false),
            Violation::Unavailable { .. } => ("no holder for too long", false),
            Violation::Residue(_) => ("leftover key", false),
            Violation::Malformed { .. } => ("malformed history", false),
        };
        let (text, moments) = (violation.to_string(), violation.moments());
        Self { kind, text, moments, is_exclusion }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Statistics for one simulation, or the totals for many.
///
/// A fault only tests something if it happens during an operation. These counts show whether it
/// did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// How often each fault was injected.
    pub faults: BTreeMap<Kind, Struck>,
    /// How often each outcome of an operation occurred, and each [`Exemption`] was used.
    pub outcomes: BTreeMap<&'static str, u64>,
    /// The number of simulations in which one of the [`features`](super::features) was used, and one of the
    /// [`conditions`](super::conditions) occurred.
    pub pairs: BTreeMap<(String, String), u64>,
    /// The number of operations that the workers started.
    pub operations: u64,
}

/// How often one kind of fault was injected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Struck {
    /// The total count.
    pub times: u64,
    /// The number of times that the fault was injected during an operation that it could affect.
    pub in_flight: u64,
}

impl Census {
    /// Returns how often each exemption was used, including those that were not used at all.
    pub fn exemptions(&self) -> impl Iterator<Item = (Exemption, u64)> {
        let count = |exemption: &Exemption| self.outcomes.get(exemption.name()).copied();
        Exemption::ALL.iter().map(move |exemption| (*exemption, count(exemption).unwrap_or(0)))
    }

    pub(super) fn count_exemption(&mut self, exemption: Exemption) {
        *self.outcomes.entry(exemption.name()).or_default() += 1;
    }

    /// Adds `count` occurrences of `outcome`, which stays unlisted if it has never occurred.
    pub(super) fn count_many(&mut self, outcome: &'static str, count: u64) {
        if count > 0 {
            *self.outcomes.entry(outcome).or_default() += count;
        }
    }

    /// Adds the counts of another census.
    pub fn add(&mut self, other: &Self) {
        for (kind, struck) in &other.faults {
            let sum = self.faults.entry(*kind).or_default();
            sum.times += struck.times;
            sum.in_flight += struck.in_flight;
        }
        for (outcome, count) in &other.outcomes {
            *self.outcomes.entry(outcome).or_default() += count;
        }
        for (pair, count) in &other.pairs {
            *self.pairs.entry(pair.clone()).or_default() += count;
        }
        self.operations += other.operations;
    }
}

/// The clients whose operations a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Affected {
    Client(usize),
    All,
}

/// A shared handle to the statistics of a running simulation.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    counts: Mutex<Counts>,
    /// Notified when an operation starts.
    begins: Notify,
    /// Notified when a worker acquires a long hold.
    long_holds: Notify,
}

#[derive(Debug, Default)]
struct Counts {
    census: Census,
    features: BTreeSet<Feature>,
    /// The settings that faults have given to servers.
    settings: BTreeSet<String>,
    /// The number of operations in flight for each client.
    in_flight: BTreeMap<usize, u64>,
    /// The client that started the latest operation.
    latest: usize,
}

impl Counters {
    /// Counts a fault, and whether it hit an operation in flight.
    pub(crate) fn count_fault(&self, kind: Kind, affected: Affected) {
        let Counts { census, in_flight, .. } = &mut *lock(&self.0.counts);
        let struck = census.faults.entry(kind).or_default();
        struck.times += 1;
        struck.in_flight += u64::from(match affected {
            Affected::Client(client) => in_flight.contains_key(&client),
            Affected::All => !in_flight.is_empty(),
        });
    }

    /// Discards the in-flight operations of a client that was killed.
    pub(crate) fn died(&self, client: usize) {
        lock(&self.0.counts).in_flight.remove(&client);
    }

    pub(crate) fn count_outcome(&self, outcome: &'static str) {
        *lock(&self.0.counts).census.outcomes.entry(outcome).or_default() += 1;
    }

    pub(crate) fn count_exemption(&self, exemption: Exemption) {
        lock(&self.0.counts).census.count_exemption(exemption);
    }

    /// Counts an operation, which is in flight until the returned value is dropped.
    pub(crate) fn operation(&self, client: usize) -> InFlight {
        let mut counts = lock(&self.0.counts);
        counts.census.operations += 1;
        *counts.in_flight.entry(client).or_default() += 1;
        counts.latest = client;
        drop(counts);
        self.0.begins.notify_waiters();
        InFlight { counters: self.clone(), client }
    }

    /// Waits until an operation starts, and returns its client.
    pub(crate) async fn next_operation(&self) -> usize {
        self.0.begins.notified().await;
        lock(&self.0.counts).latest
    }

    /// Records that the workload has used these features.
    pub(super) fn note_features(&self, features: &[Feature]) {
        if features.contains(&Feature::LongHold) {
            self.0.long_holds.notify_waiters();
        }
        lock(&self.0.counts).features.extend(features);
    }

    /// Records that a fault has given a server this setting.
    pub(super) fn note_setting(&self, setting: &impl Setting) {
        lock(&self.0.counts).settings.insert(setting.condition());
    }

    /// Waits until a worker acquires a long hold.
    pub(super) async fn next_long_hold(&self) {
        self.0.long_holds.notified().await;
    }

    /// Returns the statistics of a simulation that has run on `servers`.
    pub(super) fn census(&self, servers: &[Server]) -> Census {
        let counts = lock(&self.0.counts);
        let mut census = counts.census.clone();
        let faults = census.faults.keys().map(ToString::to_string);
        let settings = servers
            .iter()
            .flat_map(|server| server.conditions())
            .chain(counts.settings.iter().cloned());
        for condition in faults.chain(settings).collect::<BTreeSet<_>>() {
            for feature in &counts.features {
                census.pairs.insert((name(feature), condition.clone()), 1);
            }
        }
        census
    }
}

#[derive(Debug)]
pub(crate) struct InFlight {
    counters: Counters,
    client: usize,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut counts = lock(&self.counters.0.counts);
        if let Some(operations) = counts.in_flight.get_mut(&self.client) {
            *operations -= 1;
            if *operations == 0 {
                counts.in_flight.remove(&self.client);
            }
        }
    }
}
