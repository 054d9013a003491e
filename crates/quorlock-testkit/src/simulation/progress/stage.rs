//! Runs the tasks and faults of a progress episode, and logs the calls.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use futures::future::join_all;
use quorlock::seam::guard_of;
use quorlock::{Error, Guard, Redlock};
use tokio::time::{Instant, sleep, timeout};

use super::call::{Call, NAMES, Request};
use super::free_lock::{Key, Snapshot};
use super::scenario::{Fault, LEFTOVER_TTL, Scenario, TTL, Trouble};
use super::workload::{Style, Task};
use crate::embedded::{EmbeddedNode, Reply};
use crate::proxy::wire::lock;
use crate::simulation::episode::{
    Client, Settings, direct_handovers, sleep_unless_zero, start_nodes,
};
use crate::simulation::jitter::Jitter;
use crate::simulation::plan::Dice;
use crate::simulation::world::READ_LOCK_PREFIX;

/// The wait timeout that stands for none.
const UNLIMITED: Duration = Duration::from_hours(1);
/// The shortest time for one iteration of a task, so that time advances even without latency.
const SHORTEST_ITERATION: Duration = Duration::from_millis(1);

type Log = Arc<Mutex<Vec<Call>>>;

/// The nodes, clients and tasks of an episode.
pub(super) struct Stage<'a> {
    scenario: &'a Scenario,
    nodes: Vec<EmbeddedNode>,
    clients: Vec<Client>,
    /// The current round-trip times, by client and node. A link that has ever been cut has none.
    round_trips: Vec<Vec<Option<Duration>>>,
    /// Whether each task has been abandoned.
    abandoned: Vec<Arc<AtomicBool>>,
    /// How many of the [`NAMES`] the tasks use.
    names: usize,
    /// The number of faults that have been injected.
    injected: usize,
    begun: Instant,
    log: Log,
}

impl<'a> Stage<'a> {
    /// Connects the clients and spawns the tasks.
    pub(super) async fn start(scenario: &'a Scenario, jitter: Jitter, dice: &mut Dice) -> Self {
        let nodes = start_nodes(scenario.nodes(), TTL);
        if let Trouble::MissingPermission(command) = scenario.trouble {
            nodes.iter().for_each(|node| forbid(node, command));
        }
        let settings = Settings::new(TTL, jitter);
        let create =
            |round_trips: &Vec<Duration>| Client::new(&nodes, round_trips, settings, dice.number());
        let mut clients: Vec<Client> = scenario.round_trips.iter().map(create).collect();
        if !scenario.has_new_handles {
            clients = join_all(clients.into_iter().map(Client::connected)).await;
        }
        let links = |round_trips: &Vec<Duration>| round_trips.iter().copied().map(Some).collect();
        let last_name = scenario.tasks.iter().flat_map(|task| task.request.names()).max();
        let mut stage = Self {
            scenario,
            nodes,
            clients,
            round_trips: scenario.round_trips.iter().map(links).collect(),
            abandoned: Vec::new(),
            names: last_name.map_or(0, |last| last + 1),
            injected: 0,
            begun: Instant::now(),
            log: Log::default(),
        };
        scenario.tasks.iter().for_each(|task| stage.spawn(*task));
        stage
    }

    pub(super) fn now(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Returns all calls so far, in the order in which they began.
    pub(super) fn calls(&self) -> MutexGuard<'_, Vec<Call>> {
        lock(&self.log)
    }

    /// Reads the state of the lock keys on every node.
    pub(super) fn snapshot(&self) -> Snapshot<'_> {
        let names = &NAMES[..self.names];
        let state = |start: Option<&[u8]>| match start {
            None => Key::Free,
            Some(value) if value.starts_with(READ_LOCK_PREFIX.as_bytes()) => Key::Readers,
            Some(_) => Key::Writer,
        };
        let keys = self.nodes.iter().map(|node| node.inspect(names, state)).collect();
        Snapshot { now: self.now(), keys, round_trips: &self.round_trips }
    }

    pub(super) fn inject_due_faults(&mut self) {
        while let Some(&(at, fault)) = self.scenario.faults.get(self.injected)
            && at <= self.now()
        {
            self.injected += 1;
            self.inject(fault);
        }
    }

    fn inject(&mut self, fault: Fault) {
        let relay =
            |client: usize, node: usize| self.clients[client].net.relay(&self.nodes[node].name());
        match fault {
            Fault::Slow { client, node, round_trip } => {
                relay(client, node).slow(round_trip / 2);
                self.round_trips[client][node] = Some(round_trip);
            }
            Fault::Cut { client, node, is_silent } => {
                let relay = relay(client, node);
                if is_silent {
                    relay.partition();
                } else {
                    relay.refuse();
                    relay.reset();
                }
                self.round_trips[client][node] = None;
            }
            Fault::Repair { client, node } => {
                let relay = relay(client, node);
                relay.repair();
                relay.slow(self.scenario.round_trips[client][node] / 2);
            }
            Fault::PauseServers => self.nodes.iter().for_each(EmbeddedNode::pause),
            Fault::ResumeServers => self.nodes.iter().for_each(EmbeddedNode::resume),
            Fault::Leftover { node } => {
                let ttl = LEFTOVER_TTL.as_millis().to_string();
                self.nodes[node].run(&["SET", NAMES[0], "leftover", "PX", &ttl]);
            }
            Fault::Stop { client, is_frozen } => {
                self.clients[client].stop(&self.nodes, is_frozen);
                self.end_calls(|call| call.client == client);
            }
            Fault::Abandon { task } => {
                self.abandoned[task].store(true, Ordering::Relaxed);
                self.end_calls(|call| call.task == task);
            }
        }
    }

    fn end_calls(&self, is_affected: impl Fn(&Call) -> bool) {
        for call in self.calls().iter_mut().filter(|call| is_affected(call)) {
            if call.ended.is_none() {
                call.ended = Some(self.now());
                call.is_dead = true;
            }
        }
    }

    fn spawn(&mut self, task: Task) {
        let Client { redlock, process, .. } = &self.clients[task.client];
        let runner = Runner {
            redlock: redlock.clone(),
            task,
            number: self.abandoned.len(),
            begun: self.begun,
            log: Arc::clone(&self.log),
        };
        let is_abandoned = Arc::<AtomicBool>::default();
        self.abandoned.push(Arc::clone(&is_abandoned));
        drop(tokio::spawn(process.gated(async move {
            let mut running = pin!(runner.run());
            poll_fn(|cx| {
                if is_abandoned.load(Ordering::Relaxed) {
                    return Poll::Pending;
                }
                running.as_mut().poll(cx)
            })
            .await;
        })));
    }

    pub(super) fn direct_handovers(&self) -> u64 {
        direct_handovers(&self.clients)
    }

    pub(super) fn panics(&self) -> impl Iterator<Item = String> {
        self.clients.iter().flat_map(|client| client.process.panics())
    }
}

/// Makes `node` reject `command`, as if the user lacked the ACL permission.
fn forbid(node: &EmbeddedNode, command: &'static str) {
    if command == "tracking" {
        node.refuse_tracking();
    } else {
        let denial =
            format!("NOPERM User limited has no permissions to run the '{command}' command");
        node.override_reply(command, Reply::Error(denial));
    }
}

/// Makes the calls of one task.
struct Runner {
    redlock: Redlock,
    task: Task,
    number: usize,
    begun: Instant,
    log: Log,
}

impl Runner {
    async fn run(&self) {
        let task = &self.task;
        sleep(task.start).await;
        for round in 0..task.calls {
            let began = Instant::now();
            let is_read = task.style == Style::Alternating && round % 2 == 1;
            self.call(if is_read { Request::Read(0) } else { task.request }).await;
            sleep_unless_zero(task.pause).await;
            sleep_unless_zero(SHORTEST_ITERATION.saturating_sub(began.elapsed())).await;
        }
    }

    async fn call(&self, request: Request) {
        let index = self.log_call(request);
        let result = match self.task.wait_for {
            Some(limit) if self.task.cancels => {
                timeout(limit, self.acquire(request, UNLIMITED)).await.ok()
            }
            limit => Some(self.acquire(request, limit.unwrap_or(UNLIMITED)).await),
        };
        lock(&self.log)[index].reported_held = matches!(result, Some(Err(Error::Held { .. })));
        let mut guard = result.and_then(Result::ok);
        if let Some(guard) = &guard {
            let index_of = |name| NAMES.iter().position(|it| *it == name);
            let call = &mut lock(&self.log)[index];
            call.acquired = Some(self.begun.elapsed());
            call.names = guard.resources().names().filter_map(index_of).collect();
        }
        if self.task.style == Style::Downgrading
            && let Some(writing) = guard.take()
        {
            guard = writing.downgrade().await.ok().map(guard_of);
        }
        if guard.is_some() {
            sleep_unless_zero(self.task.hold).await;
        }
        lock(&self.log)[index].ended = Some(self.begun.elapsed());
        if let Some(guard) = guard.filter(|_| self.task.awaits_release) {
            drop(guard.release().await);
        }
    }

    /// Adds a call that begins now to the log, and returns its index.
    fn log_call(&self, request: Request) -> usize {
        let began = self.begun.elapsed();
        let mut log = lock(&self.log);
        log.push(Call {
            client: self.task.client,
            task: self.number,
            request,
            began,
            deadline: self.task.wait_for.map(|limit| began + limit),
            acquired: None,
            names: Vec::new(),
            ended: None,
            is_dead: false,
            reported_held: false,
        });
        log.len() - 1
    }

    async fn acquire(&self, request: Request, wait_for: Duration) -> Result<Guard, Error> {
        let names: Vec<&str> = request.names().into_iter().map(|name| NAMES[name]).collect();
        let exclusive = match request {
            Request::Read(_) | Request::ReadPair(..) => {
                return self.redlock.read(names).wait_for(wait_for).await.map(guard_of);
            }
            Request::Write(_) | Request::AllOf(_) | Request::Pair(..) => self.redlock.lock(names),
            Request::AnyOf(_) => self.redlock.any_of(names),
        };
        let exclusive = exclusive.wait_for(wait_for);
        if self.task.style == Style::Fenced {
            exclusive.fenced().await.map(Guard::from)
        } else {
            exclusive.await
        }
    }
}
