//! Applies the faults that the user triggers from the keyboard while the script runs.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quorlock_testkit::platform::{freeze, thaw};

use crate::{
    Result,
    nodes::{Condition, Nodes},
};

/// How long an attached node stays frozen. The demo cannot resume such a node early.
const FREEZE_FOR: Duration = Duration::from_secs(5);

/// The node or worker that an action applies to, by index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    Node(usize),
    Worker(usize),
}

/// An action that the user can trigger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    Freeze,
    Kill,
    CutOff,
    Heal,
}

/// A handle for controlling the nodes and workers, shared with the live dashboard.
#[derive(Clone, Debug)]
pub(crate) struct Controls {
    nodes: Arc<Nodes>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The names and PIDs of the workers. This is cleared before they exit, since PIDs can be
    /// reused.
    workers: Vec<(String, u32)>,
    paused: BTreeSet<String>,
    /// Every worker that has been paused at some point.
    ever_paused: BTreeSet<String>,
    uses: usize,
}

impl Controls {
    pub(crate) fn new(nodes: Arc<Nodes>, workers: Vec<(String, u32)>) -> Self {
        Self { nodes, state: Arc::new(Mutex::new(State { workers, ..State::default() })) }
    }

    /// Applies an action, and returns a message that describes the result.
    pub(crate) async fn apply(&self, target: Target, control: Control) -> String {
        self.state().uses += 1;
        match target {
            Target::Worker(worker) => self.apply_to_worker(worker, control),
            Target::Node(node) => match self.apply_to_node(node, control).await {
                Ok(()) => format!("node-{node} is {}", self.nodes.conditions().get()[node]),
                Err(error) => format!("node-{node}: {error}"),
            },
        }
    }

    async fn apply_to_node(&self, node: usize, control: Control) -> Result<()> {
        let condition = self.nodes.conditions().get()[node];
        match control {
            Control::Heal => self.nodes.heal_one(node).await,
            // A node can have only one fault at a time.
            _ if condition != Condition::Up => {
                Err("already down; press h to restore it first".into())
            }
            Control::Freeze => self.nodes.freeze(node, FREEZE_FOR).await,
            Control::Kill => self.nodes.kill(node).await,
            Control::CutOff => self.nodes.cut_off(node),
        }
    }

    fn apply_to_worker(&self, worker: usize, control: Control) -> String {
        let mut state = self.state();
        let Some((name, pid)) = state.workers.get(worker).cloned() else {
            return "the workers have stopped".to_owned();
        };
        let pauses = match control {
            Control::Freeze => !state.paused.contains(&name),
            Control::Heal => false,
            Control::Kill | Control::CutOff => {
                return "workers can only be paused (f) and resumed (h)".to_owned();
            }
        };
        if let Err(error) = if pauses { freeze(pid) } else { thaw(pid) } {
            return format!("{name}: {error}");
        }
        if pauses {
            state.ever_paused.insert(name.clone());
            state.paused.insert(name.clone());
            format!("{name} is paused; any lock that it holds expires within one TTL")
        } else {
            state.paused.remove(&name);
            format!("{name} has resumed")
        }
    }

    /// Resumes all paused workers. After this call, workers cannot be paused.
    pub(crate) fn resume_workers(&self) {
        let mut state = self.state();
        for (name, pid) in std::mem::take(&mut state.workers) {
            if state.paused.remove(&name) {
                // Another process may have killed the worker.
                thaw(pid).ok();
            }
        }
    }

    /// Returns the names of the workers that are currently paused.
    pub(crate) fn paused(&self) -> BTreeSet<String> {
        self.state().paused.clone()
    }

    /// Returns the names of the workers that have been paused at some point.
    pub(crate) fn ever_paused(&self) -> BTreeSet<String> {
        self.state().ever_paused.clone()
    }

    /// Returns the number of actions that the user has triggered.
    pub(crate) fn uses(&self) -> usize {
        self.state().uses
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
