//! The record of one simulation: its history for the checker, and what is wrong at the moment at
//! which a lock is acquired or extended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use quorlock::seam::token_of;
use quorlock::{Event, Guard, Observer, Resources};
use tokio::time::Instant;

use super::ground_truth::{Backing, Jobs};
use super::outcome::{Counting, Finding};
use super::process::Process;
use super::world::Key;
use crate::history::{History, Recorder, Verdict};
use crate::picture::Note;
use crate::proxy::wire::lock;

/// The record of one simulation. Clones are handles to the same record.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    begun: Instant,
    inner: Arc<Mutex<Inner>>,
    /// The nodes, for checks; not set if the plan breaks the assumptions.
    backing: Arc<OnceLock<Backing>>,
    /// The jobs that succeed once; not set if clients run none.
    jobs: Arc<OnceLock<Jobs>>,
    /// Set when all faults have ended.
    healed: Arc<OnceLock<()>>,
}

#[derive(Debug, Default)]
struct Inner {
    history: History,
    findings: Vec<Finding>,
    notes: Vec<Note>,
    /// The guards that workers hold, by worker.
    held: BTreeMap<String, Held>,
    store: FencedStore,
    /// The values of keys that stay after the release of their lock, until they expire.
    kept: BTreeSet<Arc<str>>,
}

#[derive(Clone, Debug)]
struct Held {
    client: usize,
    process: Process,
    resources: Vec<String>,
    /// The value of its keys.
    token: Arc<str>,
    /// The acquires in the history, one for each resource.
    attempts: Vec<u64>,
    recorder: Recorder,
    guard: Arc<Guard>,
    /// Whether it is held for reading.
    is_shared: bool,
    /// The last known deadline, on the clock of the process.
    deadline: Option<std::time::Instant>,
}

impl Record {
    pub(crate) fn begin() -> Self {
        Self {
            begun: Instant::now(),
            inner: Arc::default(),
            backing: Arc::default(),
            jobs: Arc::default(),
            healed: Arc::default(),
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(crate) fn offset(&self, instant: Instant) -> Duration {
        instant.saturating_duration_since(self.begun)
    }

    /// Converts an instant of the clock of a client to the time of the history.
    pub(crate) fn time(&self, instant: std::time::Instant, process: &Process) -> Duration {
        Instant::from_std(instant).saturating_duration_since(self.begun) + process.suspended_for()
    }

    /// From now on leases are also compared with the nodes.
    pub(crate) fn watch(&self, backing: Backing) {
        drop(self.backing.set(backing));
    }

    /// From now on clients may run jobs.
    pub(crate) fn follow(&self, jobs: Jobs) {
        drop(self.jobs.set(jobs));
    }

    pub(crate) fn jobs(&self) -> Option<&Jobs> {
        self.jobs.get()
    }

    /// Checks that a quorum of nodes backs the lease of this worker until its deadline.
    fn check_backing(&self, worker: &str) {
        let held = lock(&self.inner).held.get(worker).cloned();
        let Some(held) = held.filter(|held| held.guard.is_valid()) else { return };
        let needed = held.guard.valid_for();
        for resource in &held.resources {
            if let Some(nodes) = self.is_short(resource, &held.token, needed) {
                let at = self.now();
                let text = format!(
                    "the lease of {worker} on {resource} at {at:?} is valid for {needed:?}, and only \
                     {nodes} nodes hold it for as long"
                );
                self.found(Finding::new("lease not backed", text).at(at));
            }
        }
    }

    /// Notes that a node may have lost these keys.
    pub(crate) fn forgot(&self, node: usize, kept: Vec<Key>) {
        if let Some(jobs) = self.jobs() {
            jobs.forgot(self.now());
        }
        if let Some(backing) = self.backing.get() {
            backing.forgot(node, kept);
        }
    }

    /// See [`Backing::is_short`].
    pub(crate) fn is_short(&self, resource: &str, token: &str, needed: Duration) -> Option<usize> {
        self.backing.get().and_then(|backing| backing.is_short(resource, token, needed))
    }

    /// Whether a quorum is known to hold the lock of this worker.
    pub(crate) fn is_held(&self, worker: &str) -> bool {
        let held = lock(&self.inner).held.get(worker).cloned();
        self.backing.get().zip(held).is_some_and(|(backing, held)| {
            held.resources.iter().all(|resource| backing.is_held(resource, &held.token))
        })
    }

    /// Notes the end of all faults. The clocks of nodes jump after it, when no lock is held any
    /// more.
    pub(crate) fn healed(&self) {
        let _ = self.healed.set(());
        self.note("everything is healed");
    }

    pub(crate) fn is_healed(&self) -> bool {
        self.healed.get().is_some()
    }

    /// A client has reported a clock that runs too fast. Within the assumptions that is a false
    /// alarm, unless a crash has restored older keys, which also expire early. Returns whether the
    /// plan breaks the assumptions.
    fn clock_accused(
        &self,
        client: usize,
        node: &str,
        resources: &Resources,
        missing: Duration,
    ) -> bool {
        let Some(backing) = self.backing.get() else { return true };
        let node = number_of(node).unwrap_or(usize::MAX);
        if !self.is_healed() && !backing.is_rolled_back(node, resources.names()) {
            let at = self.now();
            let text =
                format!("c{client} misses {missing:?} on n{node} at {at:?}, whose clock is right");
            self.found(Finding::new("clock accused", text).at(at));
        }
        false
    }

    /// Notes that a node has these locks again, and that their client knows it.
    fn repaired(&self, node: &str, resources: &Resources) {
        // This only matters for the locks of workers, and is slow on a node with many keys.
        let backing = self.backing.get().filter(|_| !self.is_healed());
        if let (Some(backing), Some(node)) = (backing, number_of(node)) {
            backing.repaired(node, resources.names());
        }
    }

    /// Writes to the store of this resource.
    pub(crate) fn write(&self, resource: &str, token: u64) -> Verdict {
        lock(&self.inner).store.write(resource, token)
    }

    pub(crate) fn push(&self, event: crate::history::Event) {
        lock(&self.inner).history.push(event);
    }

    pub(crate) fn found(&self, finding: Finding) {
        lock(&self.inner).findings.push(finding);
    }

    pub(crate) fn note(&self, text: impl Into<String>) {
        let note = Note { at: self.now(), text: text.into() };
        lock(&self.inner).notes.push(note);
    }

    /// Notes that a worker holds `guard` from now on.
    pub(crate) fn hold(
        &self,
        (client, process): (usize, &Process),
        worker: &str,
        recorder: &Recorder,
        attempts: &[u64],
        (guard, is_shared): (&Arc<Guard>, bool),
    ) {
        let resources: Vec<String> = guard.resources().names().map(str::to_owned).collect();
        let held = Held {
            client,
            process: process.clone(),
            token: token_of(guard).into(),
            resources,
            attempts: attempts.to_vec(),
            recorder: recorder.clone(),
            is_shared,
            deadline: guard.valid_until(),
            guard: Arc::clone(guard),
        };
        lock(&self.inner).held.insert(worker.to_owned(), held);
        self.check_exclusion(worker);
        self.check_backing(worker);
    }

    /// How many different leases of readers are valid now.
    pub(crate) fn readers(&self) -> usize {
        let inner = lock(&self.inner);
        let readers = inner.held.values().filter(|held| held.is_shared && held.guard.is_valid());
        readers.map(|held| &held.token).collect::<BTreeSet<_>>().len()
    }

    /// The last known deadline of the guard of this worker, also if the lock is lost.
    pub(crate) fn deadline(&self, worker: &str) -> Option<std::time::Instant> {
        lock(&self.inner).held.get(worker).and_then(|held| held.deadline)
    }

    /// Notes that the keys of this worker's lock stay after its release.
    pub(crate) fn keeps(&self, worker: &str) {
        let inner = &mut *lock(&self.inner);
        inner.kept.extend(inner.held.get(worker).map(|held| Arc::clone(&held.token)));
    }

    /// Whether a key with this value may be there although its lock was released.
    pub(crate) fn is_kept(&self, token: &str) -> bool {
        lock(&self.inner).kept.contains(token)
    }

    /// Notes that a worker holds its guard no longer.
    pub(crate) fn drop_guard(&self, worker: &str) {
        // Dropped while the record is unlocked: the drop may send releases and call observers.
        let held = lock(&self.inner).held.remove(worker);
        drop(held);
    }

    /// Checks that no other guard of the same resource is valid while that of this worker is. The
    /// history alone does not show that: a lease ends there when its loss is reported, which hides
    /// a missing clock drift.
    fn check_exclusion(&self, worker: &str) {
        let at = self.now();
        let inner = &mut *lock(&self.inner);
        let Some(own) = inner.held.get(worker).filter(|held| held.guard.is_valid()) else { return };
        for (other, held) in inner.held.iter().filter(|(other, _)| *other != worker) {
            let both = own.resources.iter().find(|resource| held.resources.contains(resource));
            if let Some(resource) = both
                && !(own.is_shared && held.is_shared)
                && held.guard.is_valid()
            {
                let text =
                    format!("two valid guards of {resource} at {at:?}: {other}'s and {worker}'s");
                let found = Finding::new("two valid guards", text).at(at);
                inner.findings.push(Finding { is_exclusion: true, ..found });
            }
        }
    }

    /// Records an extend that a client has reported. It belongs to the guard that has the new
    /// deadline.
    fn extended(&self, client: usize, resources: Vec<String>, valid_for: Duration) {
        let now = self.now();
        let deadline = now + valid_for;
        let mut extended = Vec::new();
        {
            let inner = &mut *lock(&self.inner);
            for (worker, held) in &mut inner.held {
                let own = held.guard.valid_until();
                let until = own.map(|until| self.time(until, &held.process));
                if held.client != client || held.resources != resources || until != Some(deadline) {
                    continue;
                }
                held.deadline = own;
                extended.push(worker.clone());
                for attempt in &held.attempts {
                    let extend = held.recorder.extend(*attempt, now);
                    inner.history.push(extend.granted(now, deadline, None));
                }
            }
        }
        for worker in &extended {
            self.check_exclusion(worker);
            self.check_backing(worker);
        }
    }

    /// The clock of a client stood still from `since` until now, which has moved the deadlines of
    /// its guards. Records that as extends.
    pub(crate) fn stood_still(&self, client: usize, since: Instant) {
        let since = self.offset(since);
        let inner = &mut *lock(&self.inner);
        for held in inner.held.values().filter(|held| held.client == client) {
            let Some(until) = held.guard.valid_until() else { continue };
            let deadline = self.time(until, &held.process);
            for attempt in &held.attempts {
                let extend = held.recorder.extend(*attempt, since);
                inner.history.push(extend.granted(since, deadline, None));
            }
        }
    }

    /// Records the end of the process of a client, now or at the begin of its last pause: its
    /// guards count no longer.
    pub(crate) fn died(
        &self,
        client: usize,
        workers: impl IntoIterator<Item = String>,
        since: Option<Duration>,
    ) {
        let now = since.unwrap_or_else(|| self.now());
        for worker in workers {
            self.push(Recorder::new(worker.as_str()).died(now));
            self.drop_guard(&worker);
        }
        self.note(format!("c{client} is dead"));
    }

    pub(crate) fn take(&self) -> (History, Vec<Finding>, Vec<Note>) {
        let inner = &mut *lock(&self.inner);
        let Inner { history, findings, notes, .. } = inner;
        (std::mem::take(history), std::mem::take(findings), std::mem::take(notes))
    }
}

/// The observer of one client.
pub(crate) struct ClientEvents {
    pub(crate) client: usize,
    pub(crate) record: Record,
    pub(crate) counting: Counting,
}

impl Observer for ClientEvents {
    fn observe(&self, event: &Event) {
        let client = self.client;
        if let Some(jobs) = self.record.jobs()
            && let Some(finding) = jobs.observe(client, event, self.record.now())
        {
            self.record.found(finding);
        }
        match event {
            Event::Acquired { rounds: 2, .. } => self.counting.count_outcome("certified"),
            Event::Extended { resources, valid_for, .. } => {
                let resources = resources.names().map(str::to_owned).collect();
                self.record.extended(client, resources, *valid_for);
            }
            Event::ClockAnomaly { node, resources, missing, .. } => {
                self.record.note(format!("c{client} misses {missing:?} on {node}"));
                if self.record.clock_accused(client, node, resources, *missing) {
                    self.counting.count_outcome("clock anomaly");
                }
            }
            Event::Repaired { resources, node, .. } => {
                self.record.note(format!("c{client} repaired {node}"));
                self.record.repaired(node, resources);
            }
            Event::NodeQuarantined { node, ends_in, .. } => {
                self.record.note(format!("c{client} joins {node}: no vote for {ends_in:.1?}"));
            }
            Event::NodeRefused { error, .. } => {
                self.record.note(format!("c{client} refuses: {error}"));
            }
            Event::OwedReleaseDropped { .. } => self.counting.count_outcome("release dropped"),
            Event::NodeDown { error, .. } => self.record.note(format!("c{client} hears: {error}")),
            _ => {}
        }
    }
}

/// The number of a node, from its name.
fn number_of(node: &str) -> Option<usize> {
    node.trim_start_matches('n').split(':').next()?.parse().ok()
}

/// A store that a lock protects with fencing tokens: it refuses a write with a smaller token than
/// one before it.
#[derive(Debug, Default)]
pub struct FencedStore(BTreeMap<String, u64>);

impl FencedStore {
    /// Writes under the lock on this resource.
    pub fn write(&mut self, resource: &str, token: u64) -> Verdict {
        let highest = self.0.entry(resource.to_owned()).or_default();
        if token < *highest {
            return Verdict::Refused;
        }
        *highest = token;
        Verdict::Accepted
    }
}
