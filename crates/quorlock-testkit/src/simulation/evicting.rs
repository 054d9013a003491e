//! Checks caches that keep evicting after all other faults have ended: every job can run, none repeats, and
//! the copies stay within their limit and drain.

use std::sync::Arc;
use std::time::Duration;

use quorlock::{Guard, JobOutcome};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::copies::{self, COPIES, EVICTION_RECHECK, Member, PERMANENT_KEYS};
use super::exemption::Exemption;
use super::fault::Kind;
use super::node_checks::UNBOUNDED_MEMORY;
use super::outage::PROPAGATION_TIME;
use super::plan::{MIN_MAX_TTL, Plan};
use super::servers::evict_with_a_page;
use super::worker::Worker;
use super::world::World;
use crate::embedded::EmbeddedNode;

/// The documented number of completion records that have copies on a small server.
const MAX_RECORDS: usize = 10_000;
/// The fraction of the suitable seeds in which the records reach that limit.
const SHARE_AT_LIMIT: f64 = 0.05;
/// More than the time that a node check takes on a healthy node.
const CHECK_TIME: Duration = Duration::from_secs(1);
const JOB: &str = "nightly";

/// Makes every node evict all keys except the permanent ones, which connected clients keep in use.
pub(super) fn evict_everything(world: &World) {
    for node in &world.nodes {
        evict_with_a_page(node, |key| !PERMANENT_KEYS.contains(&key));
    }
}

/// Starts a task that evicts everything at random times, until it is aborted.
pub(super) fn keep_evicting(world: &Arc<World>, plan: &Plan) -> JoinHandle<()> {
    let (world, mut dice) = (Arc::clone(world), plan.dice("final evictions"));
    let longest = plan.max_ttl().as_millis() as u64;
    tokio::spawn(async move {
        loop {
            evict_everything(&world);
            sleep(dice.millis(1, longest)).await;
        }
    })
}

impl Worker {
    /// Checks that new runs of a job succeed, and that `other` then skips them although their records have
    /// been evicted. All nodes must be healthy and out of quarantine.
    pub(super) async fn run_jobs_while_evicting(&self, other: &Self) {
        let world = &self.world;
        // A node that supports rollback copies all of its keys on every command.
        let is_at_limit = self.plan.dice("limit on records").chance(SHARE_AT_LIMIT)
            && !self.plan.has(Kind::CrashRolledBack)
            && world.nodes[0].may_evict();
        if is_at_limit {
            fill_with_records(&world.nodes[0]);
        }
        for run_id in ["first", "second"] {
            self.expect_job(run_id, JobOutcome::Succeeded(())).await;
            evict_everything(world);
            other.expect_job(run_id, JobOutcome::AlreadyDone).await;
        }
        self.counters.count_outcome("jobs on an evicting cache");
        if is_at_limit {
            self.check_limit_on_records(&world.nodes[0]);
        }
    }

    async fn expect_job(&self, run_id: &str, expected: JobOutcome<(), ()>) {
        let request = self.redlock.lock(JOB).wait_for(self.plan.max_ttl());
        match request.run_job(run_id, async { Ok(()) }).await {
            Ok(outcome) if outcome == expected => {}
            Ok(outcome) => {
                let what = format!("expected {expected:?} for run {run_id}, but got {outcome:?}");
                self.report("run_once violated", &what);
            }
            Err(error) => self.report("job refused", &format!("run {run_id} failed: {error}")),
        }
        sleep(PROPAGATION_TIME).await;
    }

    /// Checks the number of records with copies on a node that was filled, and removes the filling.
    fn check_limit_on_records(&self, node: &EmbeddedNode) {
        let records = copies::members(node).iter().filter(|it| is_record(it)).count() / 2;
        if records > MAX_RECORDS {
            self.report(UNBOUNDED_MEMORY, &format!("{records} records have copies"));
        }
        self.counters.count_outcome("limit on records reached");
        let filling: Vec<String> = (0..MAX_RECORDS).flat_map(filler).collect();
        let mut command = vec!["ZREM", COPIES];
        command.extend(filling.iter().map(String::as_str));
        node.run(&command);
    }

    /// Checks that requests remove the copies that dead holders have left, and that an idle client does so
    /// too. All nodes must be healthy and out of quarantine.
    pub(super) async fn check_that_copies_drain(&self) {
        let world = &self.world;
        self.abandon_a_lock().await;
        let expired_at: Vec<i64> = world.nodes.iter().map(EmbeddedNode::now_ms).collect();
        let counts = world.nodes.iter().map(|node| expired_copies(node, node.now_ms()).len());
        for _ in 0..counts.max().unwrap_or_default() {
            drop(self.redlock.try_lock("busy").await);
            sleep(PROPAGATION_TIME).await;
        }
        for (node, expired_at) in world.nodes.iter().zip(expired_at) {
            if node.may_evict() {
                self.expect_no_copies(node, expired_at, "one request per copy");
            }
        }

        self.abandon_a_lock().await;
        let expired_at: Vec<i64> = world.nodes.iter().map(EmbeddedNode::now_ms).collect();
        sleep(EVICTION_RECHECK + CHECK_TIME).await;
        for (node, expired_at) in world.nodes.iter().zip(expired_at) {
            if node.may_evict() {
                self.expect_no_copies(node, expired_at, "a node check");
            } else if !expired_copies(node, expired_at).is_empty() {
                self.counters.count_exemption(Exemption::IdleWithoutEviction);
            }
        }
        self.counters.count_outcome("copies drained");
    }

    /// Acquires a lock, and lets it expire as if its holder had died.
    async fn abandon_a_lock(&self) {
        let guard = self.redlock.lock("abandoned").ttl(MIN_MAX_TTL).await;
        if let Err(error) = guard.and_then(Guard::into_lease) {
            self.report("lock not available", &error.to_string());
        }
        sleep(MIN_MAX_TTL + PROPAGATION_TIME).await;
    }

    fn expect_no_copies(&self, node: &EmbeddedNode, expired_at: i64, after: &str) {
        if let Some(key) = expired_copies(node, expired_at).first() {
            let what = format!("{} has an expired copy of {key} after {after}", node.name());
            self.report(UNBOUNDED_MEMORY, &what);
        }
    }
}

/// Returns the keys whose copies had expired before the time `at` on the node's clock.
fn expired_copies(node: &EmbeddedNode, at: i64) -> Vec<String> {
    let members = copies::members(node).into_iter();
    members.filter(|it| it.value.is_some() && it.expires_at < at).map(|it| it.key).collect()
}

fn is_record(member: &Member) -> bool {
    member.key.starts_with("quorlock:done:")
}

/// Adds the copies of old records until `node` has as many as are allowed.
fn fill_with_records(node: &EmbeddedNode) {
    let records = copies::members(node).iter().filter(|it| is_record(it)).count() / 2;
    let members: Vec<String> = (records..MAX_RECORDS).flat_map(filler).collect();
    let expiry = (node.now_ms() + 3_600_000).to_string();
    let mut command = vec!["ZADD", COPIES];
    command.extend(members.iter().flat_map(|member| [expiry.as_str(), member]));
    node.run(&command);
}

/// Returns the two members of the copy of another job's record.
fn filler(number: usize) -> [String; 2] {
    let key = format!("quorlock:done:other {number:05}");
    let name = format!("{}:{key}", key.len());
    [format!("{name} 1"), name]
}
