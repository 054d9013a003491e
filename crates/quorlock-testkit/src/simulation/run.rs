//! One simulation, from its plan to its findings:
//!
//! 1. Clients take locks, while faults happen.
//! 2. All faults end. After a while, no key of a living client may be left on any node.
//! 3. Every living client has to get every lock.
//! 4. In some simulations, one client takes a burst of locks, or holds a lock through an outage.
//! 5. Every living client has to close in order.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{join_all, select};
use quorlock::Redlock;
use tokio::runtime;
use tokio::time::{sleep, timeout};

use super::fault::{Assumptions, Kind};
use super::ground_truth::{Backing, Jobs};
use super::nemesis::Nemesis;
use super::once::Job;
use super::outcome::{Counting, Finding, Outcome};
use super::plan::Plan;
use super::process::{Phase, Process, WallClock};
use super::record::{ClientEvents, Record};
use super::worker::Worker;
use super::world::{World, leak_tracking_entries};
use crate::checker::{Checker, Limit, Residue, Violation};

/// In virtual time. A simulation that takes longer does not end at all.
const HUNG_AFTER: Duration = Duration::from_secs(24 * 3600);
/// How long after the end of all faults a release may still take. The longest case: a release is
/// sent again after the TTL, because a node refused to close an old connection.
const SETTLED_WITHIN: Duration = Duration::from_secs(20);
/// How long it may take to get a free lock from nodes without faults.
const AT_ONCE: Duration = Duration::from_secs(3);
/// How long after its quarantine a node may take to grant locks again: clocks differ, and messages
/// take time.
const JOINED_WITHIN: Duration = Duration::from_millis(100);

/// Runs a simulation.
#[must_use]
pub fn run(plan: &Plan) -> Outcome {
    let runtime = runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime without I/O needs nothing that could be missing");
    let plan = Arc::new(plan.clone());
    runtime.block_on(async {
        let simulation = Simulation::start(&plan);
        let hung = timeout(HUNG_AFTER, simulation.run()).await.is_err();
        simulation.outcome(hung)
    })
}

struct Simulation {
    plan: Arc<Plan>,
    counting: Counting,
    record: Record,
    world: Arc<World>,
    processes: Vec<Process>,
    nemesis: Nemesis,
}

impl Simulation {
    fn start(plan: &Arc<Plan>) -> Self {
        let (counting, record) = (Counting::default(), Record::begin());
        let world = Arc::new(World::start(plan));
        leak_tracking_entries(&world.nodes, plan);
        if plan.assumptions == Assumptions::Kept {
            record.watch(Backing::new(&world, plan.nodes));
        }
        if plan.has_jobs() {
            record.follow(Jobs::new(&world, plan.nodes));
        }
        let processes: Vec<Process> = WallClock::draw(plan).into_iter().map(Process::new).collect();
        let nemesis = Nemesis {
            plan: Arc::clone(plan),
            world: Arc::clone(&world),
            processes: processes.clone(),
            record: record.clone(),
            counting: counting.clone(),
            marks: Arc::default(),
            strangers: Arc::default(),
        };
        Self { plan: Arc::clone(plan), counting, record, world, processes, nemesis }
    }

    async fn run(&self) {
        let handles: Vec<Redlock> = (0..self.plan.clients).map(|c| self.handle(c)).collect();
        let nemesis = tokio::spawn(self.nemesis.clone().run());
        let clients = handles.iter().enumerate().map(|(client, handle)| self.work(client, handle));
        join_all(clients).await;
        nemesis.abort();
        if let Err(error) = nemesis.await
            && error.is_panic()
        {
            self.record.found(Finding::panic("the nemesis"));
        }
        self.nemesis.heal();
        sleep(SETTLED_WITHIN).await;
        self.report_residue(&handles);
        self.report_touched();
        self.nemesis.run_clocks();
        self.lock_everything(&handles).await;
        self.finish_jobs(&handles).await;
        if let Some(client) = self.living().next() {
            let worker =
                self.worker(client, format!("c{client}"), &handles[client], &Arc::default());
            worker.take_a_burst_of_locks(&self.world).await;
            worker.hold_through_an_outage(&self.world).await;
        }
        self.close(handles).await;
    }

    fn handle(&self, client: usize) -> Redlock {
        let process = &self.processes[client];
        let builder = self.world.builder(client);
        let max_ttl = self.plan.max_ttl();
        let builder = builder
            .ttl(max_ttl)
            .max_ttl(max_ttl)
            .label(self.plan.label(client))
            .spawner(Arc::new(process.clone()))
            .clock(Arc::new(process.clone()))
            .observer(ClientEvents {
                client,
                record: self.record.clone(),
                counting: self.counting.clone(),
            })
            .seed(self.plan.dice(&format!("c{client}")).number());
        builder.build().expect("the settings are the defaults, but for the longest TTL")
    }

    /// Runs the workers of a client until all are done, or until its process ends.
    async fn work(&self, client: usize, handle: &Redlock) {
        if let Some(later) = self.plan.starts_after(client) {
            let _ = timeout(later, self.nemesis.strangers.notified()).await;
        }
        let process = &self.processes[client];
        let connects_since = Arc::new(OnceLock::new());
        let worker = |name| self.worker(client, name, handle, &connects_since);
        let workers = self.plan.workers_of(client).enumerate();
        let workers =
            workers.map(|(number, name)| tokio::spawn(process.gated(worker(name).run(number))));
        let jobs = self.record.jobs().map(|_| worker(format!("c{client}.job")).run_jobs());
        let jobs = jobs.map(|jobs| tokio::spawn(process.gated(jobs)));
        let workers = join_all(workers.chain(jobs));
        let died = Box::pin(process.died());
        drop(select(workers, died).await);
    }

    fn worker(
        &self,
        client: usize,
        name: String,
        handle: &Redlock,
        connects_since: &Arc<OnceLock<Duration>>,
    ) -> Worker {
        Worker {
            connects_since: Arc::clone(connects_since),
            plan: Arc::clone(&self.plan),
            client,
            name,
            redlock: handle.clone(),
            process: self.processes[client].clone(),
            record: self.record.clone(),
            counting: self.counting.clone(),
        }
    }

    fn living(&self) -> impl Iterator<Item = usize> {
        (0..self.plan.clients).filter(|client| self.processes[*client].phase() != Phase::Dead)
    }

    /// Keys of living clients that are left on nodes, except those that a repeated message or a
    /// crash has brought back.
    fn residue(&self, handles: &[Redlock]) -> Vec<Residue> {
        let owners: Vec<String> = self.living().map(|client| handles[client].id()).collect();
        let mut found = Vec::new();
        for node in 0..self.plan.nodes {
            for key in self.world.keys(node) {
                let lives = owners.iter().any(|owner| key.token.starts_with(owner));
                let is_excused =
                    self.world.is_excused(node, &key) || self.record.is_kept(&key.token);
                if lives && !is_excused {
                    found.push(Residue { node: format!("n{node}"), key: key.key });
                }
            }
        }
        found
    }

    fn report_residue(&self, handles: &[Redlock]) {
        for residue in self.residue(handles) {
            self.record.found(Violation::Residue(residue).into());
        }
    }

    fn report_touched(&self) {
        for node in 0..self.plan.nodes {
            for key in self.world.foreign_changes(node) {
                let text = format!("a command touched {key} on n{node}, which was another's");
                self.record.found(Finding::new("another's key touched", text));
            }
            for _ in 0..self.world.nodes[node].joint_releases() {
                self.counting.count_outcome("released together");
            }
        }
    }

    /// Checks that every living client gets every lock, when the locks of ended clients have
    /// expired and all nodes grant locks.
    async fn lock_everything(&self, handles: &[Redlock]) {
        // Some nodes cannot notify clients that their keys were lost. Clients notice it with their
        // next request.
        for client in self.living() {
            drop(handles[client].try_lock("noticed").await);
        }
        let left = (0..self.plan.nodes).flat_map(|node| self.world.keys(node));
        let longest = left.map(|key| key.left).max().unwrap_or_default();
        // A client may notice it only at the end of a quarantine, and then another one begins: so
        // this takes up to twice as long.
        sleep(longest.max(self.plan.max_ttl() * 2) + JOINED_WITHIN).await;
        for client in self.living() {
            for resource in 0..self.plan.resources {
                let request = handles[client].lock(self.plan.resource(resource));
                if let Err(error) = request.wait_for(AT_ONCE).await {
                    self.report_unavailable(client, &error.to_string());
                }
            }
        }
    }

    fn report_unavailable(&self, client: usize, error: &str) {
        let text = format!("c{client} cannot lock although everything is healed: {error}");
        self.record.found(Finding::new("lock not available", text));
    }

    /// Checks that each job succeeds, now or before, and that every node knows it then.
    async fn finish_jobs(&self, handles: &[Redlock]) {
        let Some(jobs) = self.record.jobs() else { return };
        let living: Vec<usize> = self.living().collect();
        for (label, &client) in jobs.labels().into_iter().zip(living.iter().cycle()) {
            let worker =
                self.worker(client, format!("c{client}"), &handles[client], &Arc::default());
            if !worker.run_job(&Job::new(label.clone(), self.plan.max_ttl(), AT_ONCE)).await {
                self.report_unavailable(client, &format!("no success for {label}"));
            }
        }
        sleep(AT_ONCE).await;
        for label in jobs.labels() {
            if let Some(finding) = jobs.check(&label, self.plan.nodes, self.record.now()) {
                self.record.found(finding);
            }
        }
    }

    async fn close(&self, handles: Vec<Redlock>) {
        for client in self.living() {
            if let Err(error) = handles[client].close(SETTLED_WITHIN).await {
                let text = format!("c{client} cannot close although everything is healed: {error}");
                self.record.found(Finding::new("close not confirmed", text));
            }
        }
        self.report_residue(&handles);
        drop(handles);
        sleep(Duration::from_secs(3)).await;
        for client in self.living() {
            let tasks = self.processes[client].live();
            if tasks > 0 {
                let text =
                    format!("c{client} has {tasks} tasks left after its last handle was dropped");
                self.record.found(Finding::new("tasks left", text));
            }
        }
    }

    fn outcome(&self, hung: bool) -> Outcome {
        let (history, mut findings, notes) = self.record.take();
        let panics = self.processes.iter().flat_map(Process::panics);
        findings.extend(panics.map(|message| Finding::panic(&message)));
        if hung {
            findings.push(Finding::new("hung", "it did not come to an end"));
        }
        let mut census = self.counting.census();
        let resources: Vec<_> =
            (0..self.plan.resources).map(|number| self.plan.resource(number)).collect();
        let limit = Limit { most: resources.len(), resources };
        let mut violations = Checker::new().limit(limit).check(&history);
        if self.plan.may_lose_counters() {
            violations.retain(|violation| !violation.is_order_of_one_time());
        }
        findings.extend(violations.into_iter().map(Finding::from));
        let mut beyond = 0;
        if self.plan.assumptions == Assumptions::Broken {
            let all = findings.len();
            let broken_at = self.nemesis.broken_at();
            let before = |finding: &Finding| match (broken_at, finding.found_at()) {
                (Some(broken), Some(at)) => at < broken,
                (broken, _) => broken.is_none(),
            };
            findings.retain(|finding| !finding.is_exclusion || before(finding));
            beyond = all - findings.len();
        }
        census.faults.retain(|kind: &Kind, _| self.plan.faults.contains(*kind));
        Outcome { history, findings, beyond, census, notes }
    }
}
