//! Records the attempts of jobs on the nodes, and merges the nodes' records when they are read.
//!
//! The history is best effort. Nothing in it decides whether a job runs, and no job waits for a
//! write: the command is queued on the connections that the lock uses, ahead of the lock's release.
//! `lua/write.lua` describes the layout, and `entry.rs` the format of an entry.

pub(crate) mod entry;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures::future::{BoxFuture, ready};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use self::entry::{Attempt, Ending, Plan};
use crate::client::Client;
use crate::error::invalid_input::InvalidInput;
use crate::error::{Failure, NodeError, NodeErrorKind};
use crate::node_status::NodeStatus;
use crate::quorum::completion::RECORD_TTL;
use crate::resources::{HISTORY_PREFIX, JOB_INDEX_PREFIX, Keys};
use crate::runtime::clock::saturating_add;

/// The number of attempts that a node keeps for each job.
pub const MAX_ATTEMPTS: usize = 100;
/// The number of a job's latest scheduled attempts that attempts without a schedule cannot displace.
pub const RESERVED_ATTEMPTS: usize = 20;
/// The number of jobs at which a node stops adding jobs that have no schedule.
pub const MAX_UNSCHEDULED_JOBS: usize = 2_000;
/// The most jobs that a node keeps for each prefix. Generated lock names cannot use up the places
/// beyond [`MAX_UNSCHEDULED_JOBS`].
const MAX_JOBS: usize = 2_500;
/// How long to wait for a quorum of replies, unless the request timeout is longer.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// Precedes the copy of a job's latest success.
const SUCCESS_MARK: char = '=';

/// Reads and writes the history of the jobs under a handle's prefix.
#[derive(Clone, Debug)]
pub struct History {
    client: Arc<Client>,
}

/// What the nodes replied. The value is incomplete unless a quorum replied.
#[derive(Debug)]
pub struct Replies<T> {
    /// The merged replies.
    pub value: T,
    /// Whether a majority of the nodes replied.
    pub has_quorum: bool,
    /// An error for each node that did not reply.
    pub failures: Vec<NodeError>,
}

impl<T> Replies<T> {
    fn map<U>(self, f: impl FnOnce(T) -> U) -> Replies<U> {
        Replies { value: f(self.value), has_quorum: self.has_quorum, failures: self.failures }
    }
}

/// The history of one job.
#[derive(Clone, Debug, Default)]
pub struct Attempts {
    /// The most recent attempts, oldest first.
    pub recent: Vec<Attempt>,
    /// Whether there may have been attempts before those in `recent`.
    pub is_truncated: bool,
    /// The latest attempt that succeeded, even if it is older than those in `recent`. A scheduled
    /// attempt takes precedence over later ones without a schedule.
    pub last_success: Option<Attempt>,
    /// The nodes that have an entry that cannot be parsed, or a key of another type.
    pub malformed_on: BTreeSet<String>,
}

/// The replies of the nodes, each with the node's name.
type NodeReplies = Vec<(Arc<str>, Vec<String>)>;

impl History {
    pub(crate) fn new(client: &Arc<Client>) -> Self {
        Self { client: Arc::clone(client) }
    }

    /// Checks that `name` can have a history.
    ///
    /// # Errors
    ///
    /// Fails if `name` is not a valid lock name, is not UTF-8, or contains a control character.
    pub fn check_name(&self, name: &[u8]) -> Result<(), InvalidInput> {
        let Some(name) = str::from_utf8(name).ok().filter(|it| !it.contains(char::is_control))
        else {
            return Err(InvalidInput::HistoryName { resource: name.escape_ascii().to_string() });
        };
        Keys::parse(name.into(), &self.client.settings.prefix).map(drop)
    }

    /// Records that this client has started an attempt, without waiting for the nodes. `name` must
    /// have passed [`check_name`](Self::check_name).
    pub fn begin(
        &self,
        name: &str,
        pid: u32,
        run: Option<&str>,
        slot: u8,
        plan: Option<Plan>,
    ) -> Recording {
        let (client, clock) = (&self.client, &self.client.nodes.clock);
        let attempt = Attempt {
            started: clock.wall().duration_since(UNIX_EPOCH).unwrap_or_default(),
            client: client.id.to_string(),
            label: client.label.as_ref().map(|label| label.as_str().to_owned()),
            pid,
            run: run.map(str::to_owned),
            slot,
            plan,
            end: None,
        };
        drop(self.write(name, &attempt, ""));
        Recording { history: self.clone(), name: name.to_owned(), attempt, started: clock.now() }
    }

    /// Returns the names of the jobs. The handle must be connected.
    pub async fn names(&self) -> Replies<BTreeSet<String>> {
        let limit = MAX_JOBS.to_string();
        let replies = self.eval(include_str!("lua/names.lua"), &[&self.index_key()], &[&limit]);
        replies.await.map(|all| all.into_iter().flat_map(|(_, names)| names).collect())
    }

    /// Returns up to `limit` of the latest attempts of a job, together with as many of its
    /// [reserved](RESERVED_ATTEMPTS) scheduled attempts. The handle must be connected.
    pub async fn attempts(&self, name: &str, limit: usize) -> Replies<Attempts> {
        let [count, reserved] = [limit, limit.min(RESERVED_ATTEMPTS)].map(|it| it.to_string());
        let replies =
            self.eval(include_str!("lua/read.lua"), &[&self.key(name)], &[&count, &reserved]);
        let mut replies = replies.await.map(|all| merge(&all, limit));
        // Unlike `Display`, `Debug` includes the server's reply.
        let wrong_type =
            replies.failures.iter().filter(|it| format!("{it:?}").contains("WRONGTYPE"));
        replies.value.malformed_on.extend(wrong_type.map(|it| it.node().to_owned()));
        replies
    }

    /// Deletes the history of a job, and returns whether any node had one. The handle must be
    /// connected.
    pub async fn forget(&self, name: &str) -> Replies<bool> {
        let keys = [&*self.key(name), &*self.index_key()];
        let replies = self.eval(include_str!("lua/forget.lua"), &keys, &[name]);
        replies.await.map(|all| all.iter().any(|(_, count)| count != &["0"]))
    }

    fn write(&self, name: &str, attempt: &Attempt, replaced: &str) -> Pending {
        let now = self.client.nodes.clock.wall().duration_since(UNIX_EPOCH).unwrap_or_default();
        let next = attempt.plan.as_ref().and_then(|plan| u64::try_from(plan.next).ok());
        let until_next = Duration::from_secs(next.unwrap_or_default()).saturating_sub(now);
        let [took, ttl] =
            [attempt.end.map_or(Duration::ZERO, |end| end.1), until_next + RECORD_TTL]
                .map(|span| span.as_millis().to_string());
        let max_jobs = if attempt.plan.is_some() { MAX_JOBS } else { MAX_UNSCHEDULED_JOBS };
        let [max_attempts, max_jobs, reserved] =
            [MAX_ATTEMPTS, max_jobs, RESERVED_ATTEMPTS].map(|count| count.to_string());
        let success = if attempt.has_succeeded() { "success" } else { "" };
        self.eval(
            include_str!("lua/write.lua"),
            &[&self.key(name), &self.index_key()],
            &[
                name,
                &attempt.to_entry(),
                replaced,
                &took,
                success,
                &ttl,
                &max_attempts,
                &max_jobs,
                &reserved,
            ],
        )
    }

    /// Queues a script for every node before returning. The future only collects the replies.
    fn eval(&self, script: &str, keys: &[&str], arguments: &[&str]) -> Pending {
        let count = keys.len().to_string();
        let command = [&["EVAL", script, &count], keys, arguments].concat();
        let nodes = &self.client.nodes;
        // After a fork, the connections belong to the parent process.
        let is_forked = nodes.coalescer.home().is_forked_child();
        let replies = nodes.list.iter().map(|node| {
            let mut reply = match (!is_forked).then(|| node.status()) {
                None => return ready(Err(NodeErrorKind::Down.into())).boxed(),
                // A refused node may belong to other clients, or be the same server as another.
                Some(NodeStatus::Refused(error)) => ready(Err(error.failure().clone())).boxed(),
                Some(_) => node.raw_command(&command),
            };
            // The first poll queues the command.
            (&mut reply).now_or_never().map_or(reply, |reply| ready(reply).boxed())
        });
        collect(Arc::clone(&self.client), replies.collect()).boxed()
    }

    /// Returns the Redis key of a job's history.
    pub fn key(&self, name: &str) -> String {
        format!("{HISTORY_PREFIX}{}{name}", self.client.settings.prefix)
    }

    fn index_key(&self) -> String {
        format!("{JOB_INDEX_PREFIX}{}", self.client.settings.prefix)
    }
}

type Pending = BoxFuture<'static, Replies<NodeReplies>>;

/// An attempt whose start has been recorded.
#[derive(Debug)]
pub struct Recording {
    history: History,
    name: String,
    attempt: Attempt,
    started: Instant,
}

impl Recording {
    /// Records how the attempt ended. Call this before releasing the lock, because an unfinished
    /// attempt without a lock counts as dead.
    ///
    /// The write is queued before this method returns. The future only reports whether it worked.
    pub fn end(mut self, ending: Ending) -> impl Future<Output = Replies<()>> + use<> {
        let start = self.attempt.to_entry();
        let took = self.history.client.nodes.clock.now().saturating_duration_since(self.started);
        self.attempt.end = Some((ending, took));
        self.history.write(&self.name, &self.attempt, &start).map(|replies| replies.map(drop))
    }
}

/// Waits for a quorum of replies, and then for up to one request timeout for the others.
async fn collect(
    client: Arc<Client>,
    replies: Vec<BoxFuture<'static, Result<Vec<String>, Failure>>>,
) -> Replies<NodeReplies> {
    let (nodes, time_limit) = (&client.nodes, client.time_limit());
    let timer = |span| nodes.clock.sleep_until(saturating_add(nodes.clock.now(), span));
    let mut results: Vec<_> = replies.iter().map(|_| Err(NodeErrorKind::NoAnswer.into())).collect();
    let replies = replies.into_iter().enumerate();
    let mut replies: FuturesUnordered<_> =
        replies.map(|(index, reply)| reply.map(move |reply| (index, reply))).collect();
    let (mut end, mut count) = (timer(QUORUM_TIMEOUT.max(time_limit)), 0);
    loop {
        let reply = tokio::select! {
            biased;
            reply = replies.next() => reply,
            () = &mut end => None,
        };
        let Some((index, reply)) = reply else { break };
        count += usize::from(reply.is_ok());
        if reply.is_ok() && count == nodes.quorum() {
            end = timer(time_limit);
        }
        results[index] = reply;
    }
    let (mut value, mut failures) = (Vec::new(), Vec::new());
    for (name, result) in nodes.names.iter().zip(results) {
        match result {
            Ok(reply) => value.push((Arc::clone(name), reply)),
            Err(failure) => failures.push(NodeError::new(name, failure)),
        }
    }
    Replies { value, has_quorum: count >= nodes.quorum(), failures }
}

/// Merges the replies of `read.lua`.
///
/// Attempts are ordered by their age on the nodes, which no difference between clocks affects. The
/// greatest age counts, because a slow node receives an entry late.
fn merge(replies: &NodeReplies, limit: usize) -> Attempts {
    let mut merged = Attempts::default();
    let mut members: BTreeMap<&str, (Option<Attempt>, f64)> = BTreeMap::new();
    for (node, reply) in replies {
        let Some((now, pairs)) = reply.split_first() else { continue };
        for pair in pairs.chunks_exact(2) {
            let number = |text: &str| text.parse::<f64>().unwrap_or_default();
            let (member, age) = (&*pair[0], number(now) - number(&pair[1]).abs());
            let parse = || Attempt::parse(member.strip_prefix(SUCCESS_MARK).unwrap_or(member));
            let (attempt, oldest) = members.entry(member).or_insert_with(|| (parse(), age));
            *oldest = oldest.max(age);
            if attempt.is_none() {
                merged.malformed_on.insert(node.to_string());
            }
        }
    }
    let (mut successes, mut attempts) = (Vec::new(), Vec::new());
    for (member, (attempt, age)) in members {
        let list = if member.starts_with(SUCCESS_MARK) { &mut successes } else { &mut attempts };
        list.extend(attempt.map(|attempt| (attempt, age)));
    }
    let latest = successes.into_iter().min_by(|(a, a_age), (b, b_age)| {
        a.plan.is_none().cmp(&b.plan.is_none()).then(a_age.total_cmp(b_age))
    });
    merged.last_success = latest.map(|it| it.0);
    // A node that missed the end of an attempt still has the entry for its start.
    attempts.sort_by(|(a, _), (b, _)| (a.id(), a.end.is_none()).cmp(&(b.id(), b.end.is_none())));
    attempts.dedup_by(|(start, start_age), (end, age)| {
        let is_same = start.id() == end.id();
        if is_same {
            *age = age.max(*start_age);
        }
        is_same
    });
    attempts.sort_by(|a, b| b.1.total_cmp(&a.1));
    merged.is_truncated = attempts.len() >= limit;
    let mut scheduled = 0;
    for (place, (attempt, _)) in attempts.into_iter().rev().enumerate() {
        scheduled += usize::from(attempt.plan.is_some());
        if place < limit || (attempt.plan.is_some() && scheduled <= limit.min(RESERVED_ATTEMPTS)) {
            merged.recent.push(attempt);
        }
    }
    merged.recent.reverse();
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reply of a node whose clock shows `now`. Each entry is given as its process ID,
    /// its further fields and its score.
    fn reply(now: i64, entries: &[(u32, &str, i64)]) -> (Arc<str>, Vec<String>) {
        let pairs = entries.iter().flat_map(|(pid, rest, score)| {
            let mark = if *score < 0 { "=" } else { "" };
            // The hosts' clocks disagree with the order of the attempts.
            [format!("{mark}1\tat={}\tclient=c\tpid={pid}{rest}", 100 - pid), score.to_string()]
        });
        (format!("node-{now}").into(), [now.to_string()].into_iter().chain(pairs).collect())
    }

    const OK: &str = "\tend=ok\tms=1";

    #[test]
    fn attempts_are_merged_in_order_whatever_the_clocks_show() {
        let replies = vec![
            reply(1_000, &[(1, OK, -100), (1, OK, 100), (2, "", 200)]),
            reply(9_000, &[(2, OK, -8_200), (2, OK, 8_200), (4, "", 8_400)]),
            reply(500, &[(3, "", 1)]),
            reply(1_000, &[]),
        ];
        let found = |limit| {
            let merged = merge(&replies, limit);
            assert_eq!(merged.last_success.map(|it| it.pid), Some(2));
            let recent = merged.recent.iter().map(|it| (it.pid, it.has_succeeded()));
            (recent.collect::<Vec<_>>(), merged.is_truncated)
        };
        assert_eq!(found(5), (vec![(1, true), (2, true), (4, false), (3, false)], false));
        assert_eq!(found(1), (vec![(3, false)], true));
    }

    #[test]
    fn every_node_with_a_malformed_entry_is_named() {
        let bad = [(1, "\tend=ok", 1), (2, "", 2)];
        let merged = merge(&vec![reply(10, &bad), reply(11, &bad), reply(12, &bad[1..])], 5);
        assert!(merged.malformed_on.iter().eq(["node-10", "node-11"]));
        assert_eq!(merged.recent.len(), 1);
    }
}
