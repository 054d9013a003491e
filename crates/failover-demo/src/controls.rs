//! What the person at the keyboard does to nodes and workers while the script runs.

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

/// For how long a node freezes that nobody can thaw.
const FREEZE_FOR: Duration = Duration::from_secs(5);

/// Whom it is done to: the node or the worker with that number.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    Node(usize),
    Worker(usize),
}

/// What is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Control {
    Freeze,
    Kill,
    CutOff,
    Heal,
}

/// The way to nodes and workers, shared with the live picture.
#[derive(Clone, Debug)]
pub(crate) struct Controls {
    nodes: Arc<Nodes>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The workers, as long as their processes are there: later another one may have the number.
    workers: Vec<(String, u32)>,
    paused: BTreeSet<String>,
    /// All that were ever paused.
    were_paused: BTreeSet<String>,
    uses: usize,
}

impl Controls {
    pub(crate) fn new(nodes: Arc<Nodes>, workers: Vec<(String, u32)>) -> Self {
        Self { nodes, state: Arc::new(Mutex::new(State { workers, ..State::default() })) }
    }

    /// Does it, and says what came of it.
    pub(crate) async fn use_on(&self, target: Target, control: Control) -> String {
        self.state().uses += 1;
        match target {
            Target::Worker(worker) => self.use_on_worker(worker, control),
            Target::Node(node) => match self.use_on_node(node, control).await {
                Ok(()) => format!("node-{node} is {}", self.nodes.conditions().get()[node]),
                Err(error) => format!("node-{node}: {error}"),
            },
        }
    }

    async fn use_on_node(&self, node: usize, control: Control) -> Result<()> {
        let condition = self.nodes.conditions().get()[node];
        match control {
            Control::Heal => self.nodes.heal_one(node).await,
            // A node that does not work is healed first: it can fail in one way at a time.
            _ if condition != Condition::Up => Err("heal it first".into()),
            Control::Freeze => self.nodes.freeze(node, FREEZE_FOR).await,
            Control::Kill => self.nodes.kill(node).await,
            Control::CutOff => self.nodes.cut_off(node),
        }
    }

    fn use_on_worker(&self, worker: usize, control: Control) -> String {
        let mut state = self.state();
        let Some((name, pid)) = state.workers.get(worker).cloned() else {
            return "the workers have ended".to_owned();
        };
        let pauses = match control {
            Control::Freeze => !state.paused.contains(&name),
            Control::Heal => false,
            Control::Kill | Control::CutOff => {
                return "a worker can be paused: f, and h to go on".to_owned();
            }
        };
        if let Err(error) = if pauses { freeze(pid) } else { thaw(pid) } {
            return format!("{name}: {error}");
        }
        if pauses {
            state.were_paused.insert(name.clone());
            state.paused.insert(name.clone());
            format!("{name} is paused: what it holds ends within a TTL, and another worker gets it")
        } else {
            state.paused.remove(&name);
            format!("{name} goes on")
        }
    }

    /// Lets all paused workers go on. From now on none can be paused.
    pub(crate) fn resume_workers(&self) {
        let mut state = self.state();
        for (name, pid) in std::mem::take(&mut state.workers) {
            if state.paused.remove(&name) {
                // It may have been killed by somebody else.
                thaw(pid).ok();
            }
        }
    }

    /// Who is paused.
    pub(crate) fn paused(&self) -> BTreeSet<String> {
        self.state().paused.clone()
    }

    /// Who has ever been paused.
    pub(crate) fn were_paused(&self) -> BTreeSet<String> {
        self.state().were_paused.clone()
    }

    /// How often something was done.
    pub(crate) fn uses(&self) -> usize {
        self.state().uses
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
