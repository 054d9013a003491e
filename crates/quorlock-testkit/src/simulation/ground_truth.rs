//! Checks leases and job completions against the data that the nodes actually store.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorlock::Event;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::outcome::Finding;
use super::plan::Plan;
use super::world::{Key, MAX_CLOCK_RATE, World};
use crate::embedded::EmbeddedNode;
use crate::proxy::wire::lock;

/// Checks that leases are backed by the nodes.
///
/// For as long as a lease is valid, a quorum of nodes must either store its keys or refuse to grant
/// the lock to any other client.
pub(crate) struct Backing {
    world: Arc<World>,
    nodes: usize,
    /// The keys that each node stored when it crashed or was flushed, with the time of that fault.
    forgotten: Mutex<BTreeMap<usize, Vec<(Instant, Key)>>>,
    /// The keys that were repaired on each node. A repair counts once the client has received the
    /// reply.
    repaired: Mutex<BTreeSet<(usize, String, Arc<str>)>>,
}

impl Backing {
    pub(crate) fn new(world: &Arc<World>, nodes: usize) -> Self {
        let (forgotten, repaired) = Default::default();
        Self { world: Arc::clone(world), nodes, forgotten, repaired }
    }

    pub(crate) fn record_data_loss(&self, node: usize, keys: Vec<Key>) {
        let forgotten = &mut *lock(&self.forgotten);
        let known = forgotten.entry(node).or_default();
        known.retain(|(at, key)| at.elapsed() < key.left);
        known.extend(keys.into_iter().map(|key| (Instant::now(), key)));
    }

    /// Records that a client has received the reply to its repair of `resources` on `node`.
    pub(crate) fn repaired<'a>(&self, node: usize, resources: impl Iterator<Item = &'a str>) {
        let keys = self.world.keys(node);
        let repaired = &mut *lock(&self.repaired);
        for resource in resources {
            let held = keys.iter().filter(|key| key.key == resource);
            repaired.extend(held.map(|key| (node, key.key.clone(), Arc::clone(&key.lock_value))));
        }
    }

    /// Returns whether a crash has ever restored an older state of any of these keys on `node`.
    pub(crate) fn is_rolled_back<'a>(
        &self,
        node: usize,
        mut resources: impl Iterator<Item = &'a str>,
    ) -> bool {
        resources.any(|resource| self.world.is_rolled_back(node, resource))
    }

    /// Checks that a quorum will keep `resource` locked with `lock_value` for at least `needed`,
    /// even if the nodes' clocks run as fast as allowed.
    ///
    /// Returns `None` on success, and otherwise the number of nodes that will. A node that has lost
    /// the key still counts for as long as it refuses new locks.
    pub(crate) fn missing_quorum(
        &self,
        resource: &str,
        lock_value: &str,
        needed: Duration,
    ) -> Option<usize> {
        let forgotten = lock(&self.forgotten);
        let nodes = self.count(resource, lock_value, |node| {
            let lasts = |left: Duration| left.div_f64(MAX_CLOCK_RATE) >= needed;
            let live = self.world.keys(node).into_iter().filter(|key| lasts(key.left));
            let refuses_others =
                !self.world.nodes[node].is_up() || lasts(self.world.quarantined_for(node));
            let known = forgotten.get(&node).filter(|_| refuses_others).into_iter().flatten();
            let known = known.filter(|(at, key)| {
                key.left.div_f64(MAX_CLOCK_RATE).saturating_sub(at.elapsed()) >= needed
            });
            live.chain(known.map(|(_, key)| key.clone())).collect()
        });
        (!self.is_quorum(nodes)).then_some(nodes)
    }

    /// Returns whether a quorum has stored `lock_value` under `resource` without interruption.
    ///
    /// Keys that a crash or a repair restored do not count, because the client may have received
    /// its reply while the key was missing.
    pub(crate) fn is_held(&self, resource: &str, lock_value: &str) -> bool {
        let (forgotten, repaired) = (lock(&self.forgotten), lock(&self.repaired));
        let is_repaired = |node, key: &Key| {
            repaired.contains(&(node, key.key.clone(), Arc::clone(&key.lock_value)))
        };
        let was_lost = |node, key: &Key| {
            let mut known = forgotten.get(&node).into_iter().flatten();
            known.any(|(_, known)| known.key == key.key && known.lock_value == key.lock_value)
        };
        let held = |node| {
            // A quarantined node has lost its keys, so any key on it comes from a repair.
            let grants_locks = self.world.quarantined_for(node).is_zero();
            let keys = self.world.keys(node).into_iter().filter(|_| grants_locks);
            let held = keys.filter(|key| !self.world.is_restored(node, key));
            held.filter(|key| !was_lost(node, key) && !is_repaired(node, key)).collect()
        };
        self.is_quorum(self.count(resource, lock_value, held))
    }

    fn is_quorum(&self, nodes: usize) -> bool {
        nodes > self.nodes / 2
    }

    /// Counts the nodes for which `known` returns a key with this resource and lock value.
    fn count(&self, resource: &str, lock_value: &str, known: impl Fn(usize) -> Vec<Key>) -> usize {
        let is_match = |key: &Key| key.key == resource && *key.lock_value == *lock_value;
        (0..self.nodes).filter(|node| known(*node).iter().any(is_match)).count()
    }
}

impl fmt::Debug for Backing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backing").field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

/// The resource that all jobs lock. Regular workers never use it.
pub(super) const JOB: &str = "job";

impl Plan {
    /// Returns whether clients also run `run_once` jobs. This depends only on the seed, so
    /// shrinking a plan does not change it.
    pub(super) fn has_jobs(&self) -> bool {
        self.dice("jobs").chance(0.25)
    }
}

/// Tracks the progress of `run_once` jobs, and checks which nodes store their completion records.
pub(crate) struct Jobs {
    world: Arc<World>,
    nodes: usize,
    state: Mutex<State>,
    /// Notified whenever a run reaches a new step.
    steps: Notify,
}

#[derive(Default)]
struct State {
    /// Whether the job has succeeded for each run ID.
    run_ids: BTreeMap<String, bool>,
    /// The latest run of each client.
    runs: BTreeMap<usize, Run>,
    /// The client whose run most recently reached a new step.
    latest: usize,
    /// The last time at which a node may have lost completion records.
    data_lost_at: Option<Duration>,
}

struct Run {
    run_id: String,
    step: JobStep,
    /// Notified when the run acquires the lock.
    granted: Arc<Notify>,
}

/// The last step that a run has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobStep {
    Started,
    Granted,
    /// The library found no completion record and started the work.
    Working,
    /// The work succeeded at this time.
    Succeeded(Duration),
    Released,
}

impl Jobs {
    pub(super) fn new(world: &Arc<World>, nodes: usize) -> Self {
        Self { world: Arc::clone(world), nodes, state: Mutex::default(), steps: Notify::new() }
    }

    pub(super) fn run_ids(&self) -> Vec<String> {
        lock(&self.state).run_ids.keys().cloned().collect()
    }

    pub(super) fn begin(&self, client: usize, run_id: &str) -> Arc<Notify> {
        let granted = Arc::new(Notify::new());
        let state = &mut *lock(&self.state);
        state.run_ids.entry(run_id.to_owned()).or_default();
        let run = Run {
            run_id: run_id.to_owned(),
            step: JobStep::Started,
            granted: Arc::clone(&granted),
        };
        state.runs.insert(client, run);
        granted
    }

    pub(super) fn step(&self, client: usize, step: JobStep) {
        let State { run_ids, runs, latest, .. } = &mut *lock(&self.state);
        let Some(run) = runs.get_mut(&client) else { return };
        *latest = client;
        self.steps.notify_waiters();
        run.step = step;
        match step {
            JobStep::Granted => run.granted.notify_one(),
            JobStep::Succeeded(_) => _ = run_ids.insert(run.run_id.clone(), true),
            _ => {}
        }
    }

    /// Waits until any run reaches a new step, and returns that run's client. If `success_only` is
    /// set, only successful work counts.
    pub(super) async fn next_step(&self, success_only: bool) -> usize {
        loop {
            self.steps.notified().await;
            let client = lock(&self.state).latest;
            let has_succeeded = matches!(self.run(client), Some((_, JobStep::Succeeded(_))));
            if has_succeeded || !success_only {
                return client;
            }
        }
    }

    /// Returns the run ID and current step of a client's latest run.
    fn run(&self, client: usize) -> Option<(String, JobStep)> {
        lock(&self.state).runs.get(&client).map(|run| (run.run_id.clone(), run.step))
    }

    pub(super) fn has_succeeded(&self, run_id: &str) -> bool {
        lock(&self.state).run_ids.get(run_id) == Some(&true)
    }

    /// Records that a node may have lost completion records.
    pub(super) fn record_data_loss(&self, now: Duration) {
        lock(&self.state).data_lost_at = Some(now);
    }

    /// Returns a finding if fewer than `needed` nodes store the completion record for `run_id`.
    pub(super) fn check(&self, run_id: &str, needed: usize, at: Duration) -> Option<Finding> {
        let nodes = self.records(run_id);
        (nodes < needed).then(|| {
            let text = format!(
                "only {nodes} of {needed} required nodes have the record for run {run_id} at {at:?}"
            );
            Finding::new("run_once violated", text).at(at)
        })
    }

    fn records(&self, run_id: &str) -> usize {
        let is_match =
            |node: &&EmbeddedNode| node.run(&["GET", &completion_key(run_id)]).text().is_some();
        self.world.nodes.iter().filter(is_match).count()
    }

    /// Tracks a run's lock through the library's events, and checks that a quorum stores the
    /// completion record by the time a successful run releases its lock.
    pub(super) fn observe(&self, client: usize, event: &Event, at: Duration) -> Option<Finding> {
        match event {
            Event::Acquired { resources, .. } if resources.names().eq([JOB]) => {
                self.step(client, JobStep::Granted);
                None
            }
            Event::Released { resources, valid_for, .. } if resources.names().eq([JOB]) => {
                let run = self.run(client);
                self.step(client, JobStep::Released);
                let Some((run_id, JobStep::Succeeded(since))) = run else { return None };
                let may_have_lost_records =
                    lock(&self.state).data_lost_at.is_some_and(|at| at >= since);
                let is_exempt = valid_for.is_zero() || may_have_lost_records;
                self.check(&run_id, self.nodes / 2 + 1, at).filter(|_| !is_exempt)
            }
            _ => None,
        }
    }

    /// Returns the outcome to count for a client that was killed, based on the step that its run
    /// had reached.
    pub(super) fn died_after(&self, client: usize) -> Option<&'static str> {
        let (run_id, step) = self.run(client)?;
        Some(match step {
            JobStep::Started => return None,
            JobStep::Granted => "job killed: lock held",
            JobStep::Working => "job killed: working",
            JobStep::Succeeded(_) => match self.records(&run_id) {
                0 => "job killed: work done",
                few if few <= self.nodes / 2 => "job killed: recording",
                _ => "job killed: recorded",
            },
            JobStep::Released => "job killed: released",
        })
    }
}

impl fmt::Debug for Jobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Jobs").field("run_ids", &self.run_ids()).finish_non_exhaustive()
    }
}

pub(super) fn completion_key(run_id: &str) -> String {
    format!("quorlock:done:{JOB} {run_id}")
}
