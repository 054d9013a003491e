//! Checks whether a node may grant new locks, and quarantines it if it may have lost data.
//!
//! A server that restarts or is flushed forgets locks that clients still hold, and could grant them
//! a second time. Such a node is put in *quarantine*: it grants no new locks for `max_ttl`, the
//! longest TTL that any client may use. By then, every forgotten lock has expired. This automates
//! the "delayed restart" in the Redis documentation. Renewals and releases continue.
//!
//! # The membership record
//!
//! Clients detect data loss through the *membership record*, a key on each node with the value
//! `1 RUN_ID:REPLICATION_ID SINCE MAX_TTL NODES`. The leading `1` is the format version. `MAX_TTL`
//! and `NODES` (the names of all nodes) are settings that all clients must share. The two IDs
//! identify the server process and its data set. `SINCE` is the time since which the data has been
//! *intact*, meaning that no lock has been forgotten.
//!
//! If the record is missing or its IDs are not the server's, it is rewritten with the current time
//! as `SINCE`. (With `durable_nodes()`, a plain restart keeps the old time.) The node is in
//! quarantine until its data has been intact for `max_ttl`.
//!
//! A group's record has version `2` and ends with the primary's epoch, which must match as well.
//! Its quarantine is longer by the pause (`group/mod.rs`).
//!
//! # The node check
//!
//! [`Checker::check`] runs on every new connection, and again whenever its result may have changed:
//!
//! 1. It runs `join.lua`, which compares the record with the server and rewrites it if necessary.
//!    The script is atomic, so two clients cannot start two different quarantines.
//! 2. It *tracks* the record (`CLIENT TRACKING`), so that the server reports the next change, such
//!    as a flush. From then on, a grant counts only if it arrives before any such report. Without
//!    support for tracking, every acquire compares the record instead (`same_process.lua`).
//! 3. It turns the script's [`JoinReply`] into an [`Eligibility`]. The node is eligible to grant
//!    locks, in quarantine, or refused (for example, because it is a replica or the settings in its
//!    record differ from the client's).
//!
//! # Claims
//!
//! Some changes to the record depend on facts that only the client knows. The client passes such a
//! fact to the script as a [`Claim`], running the script a second time if necessary.
//!
//! - `Own` says that this client wrote the record, and asks to shorten the quarantine. The client
//!   makes this claim when so many nodes are in quarantine that nobody can get a lock. If the
//!   server's statistics show no data loss since it started, `SINCE` moves back to its start time.
//! - `Unused` says that the record's `max_ttl` differs from this client's, and that no connected
//!   client uses the recorded value. The record is replaced once the old `max_ttl` has elapsed,
//!   when all old locks have expired (`takeover.rs`).
//! - `Outdated` says that a different server has acted as this node, and restarts the quarantine. A
//!   node's address can lead to server A, then to B, and then back to A, which never stopped. A's
//!   record still looks valid, but A has none of the locks that B granted. Only a client that used
//!   B can notice this ([`LastServer::came_after`]).
//! - `NewTracker` says that a new connection is about to track the record. The server stores a
//!   *tracking entry* for each connection that tracks a key, and keeps it until the key is written,
//!   even if the connection has closed. This claim lets the script *sweep* (free) stale entries by
//!   rewriting the record unchanged. To avoid leaking entries, a client tracks only a record that
//!   will be rewritten or will expire.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redis::{RedisResult, Value};

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::membership::{Durability, Eviction, ExpectedMembership};
use crate::redis_node::NodeCore;
use crate::redis_node::eligibility::{CheckReason, Eligibility};
use crate::redis_node::group::cluster::Redirection;
use crate::redis_node::group::term::{PAUSE, Pause};
use crate::redis_node::inquiry::OtherClients;
use crate::redis_node::join_reply::{JoinReply, Start, text};
use crate::redis_node::login::{Connection, read, words};
use crate::redis_node::peers::Takeover;
use crate::redis_node::pipeline::{NodePipeline, RecordView};
use crate::redis_node::protocol::command;
use crate::redis_node::protocol::command::{Claim, ExpectedRecord, Form};
use crate::redis_node::protocol::reply::{check_failure, is_forbidden_in_scripts, matches_process};
use crate::redis_node::takeover::{note_takeover, users_of_record};
use crate::redis_node::tracking::{enable_tracking, track_next};
use crate::redis_node::wrong_url::cluster_member;
use crate::runtime::clock::{millis, saturating_add};
use crate::runtime::lock;

/// The maximum number of tries in one check. If the record is still changing after that, the last
/// result is used, and each acquire compares the record until the next check.
const MAX_TRIES: usize = 3;

/// Checks one node against this client's settings.
#[derive(Debug)]
pub(crate) struct Checker {
    /// The settings that the node must match, including the node list and `max_ttl`.
    pub(crate) assertion: ExpectedMembership,
    pub(crate) servers: Arc<Servers>,
    /// The node's position in the node list.
    pub(crate) index: usize,
    /// The database number on the server.
    pub(crate) db: i64,
}

/// The result of a node check. The default value describes an eligible node, and is used by handles
/// that have the quarantine disabled.
#[derive(Debug, Default)]
pub(crate) struct NodeCheck {
    pub(crate) eligibility: Eligibility,
    /// The record that later grants are validated against, and whether it is tracked.
    pub(crate) view: RecordView,
    /// The server's eviction policy, if the server may evict locks to free memory.
    pub(crate) eviction_policy: Option<String>,
    /// Whether this check wrote the record's `SINCE` time, from which the quarantine is measured.
    pub(crate) wrote_record: bool,
    /// Whether this check found evidence of data loss: a record that is outdated, or whose IDs are
    /// not the server's.
    pub(crate) has_forgotten: bool,
    /// The server that was checked, if its record matches this client's settings.
    pub(crate) server: Option<Box<LastServer>>,
    pub(crate) pause: Pause,
}

impl NodeCheck {
    fn failed(failure: Failure, changes: u64) -> Self {
        let view = RecordView { changes, ..RecordView::default() };
        Self { eligibility: Eligibility::Refused(failure.not_sent()), view, ..Self::default() }
    }
}

/// How this client will notice a change to the membership record after the check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tracking {
    /// The server reports the next change.
    Active,
    /// The record is not tracked, so each acquire compares it.
    Unsupported,
    /// Like `Unsupported`, but scripts may not call `INFO`, so the client sends its own `INFO`
    /// after each acquire.
    UnsupportedWithoutInfo,
    /// The record changed after the script ran but before tracking began, so the result is stale.
    Late,
}

/// The state that one check carries from one run of the script to the next.
#[derive(Default)]
struct Findings {
    /// The claim to pass to the next run.
    claim: Option<Claim>,
    /// Whether other clients still use the record's `max_ttl`, if it differs from this client's.
    /// This is `None` until the other clients have been looked up.
    users: Option<OtherClients>,
    /// The record, if an earlier run set its `SINCE` time. It is saved here because later runs only
    /// report that the record is unchanged.
    written: Option<String>,
    /// See [`NodeCheck::has_forgotten`].
    has_forgotten: bool,
    /// Whether a group's term has just been confirmed, so that the next run needs no round.
    is_confirmed: bool,
}

impl Findings {
    /// Remembers the parts of a run's result that later runs will need.
    fn note(&mut self, joined: &JoinReply) {
        if joined.replaced_in.is_some() {
            self.claim = Some(Claim::Unused(joined.record.clone()));
        }
        if joined.start != Start::Unchanged {
            self.written = Some(joined.record.clone());
        }
        self.has_forgotten |= joined.has_forgotten;
    }
}

impl Checker {
    /// Checks the node on `connection` and starts tracking its membership record. Tries again if
    /// the record changed during the check, up to [`MAX_TRIES`] times in total.
    pub(crate) async fn check(
        &self,
        connection: &Connection,
        node: &NodeCore,
        reason: CheckReason<'_>,
    ) -> NodeCheck {
        let claim = match reason {
            CheckReason::Connected => connection.can_track().then_some(Claim::NewTracker),
            CheckReason::Recheck => None,
            CheckReason::CountFromStart(record) => Some(Claim::Own(record.to_owned())),
        };
        let is_confirmed = matches!(reason, CheckReason::Connected);
        let mut findings = Findings { claim, is_confirmed, ..Findings::default() };
        for _ in 1..MAX_TRIES {
            let (check, is_late) = self.check_once(connection, node, &mut findings).await;
            if !is_late && connection.invalidations.changes() == check.view.changes {
                return check;
            }
        }
        self.check_once(connection, node, &mut findings).await.0
    }

    /// Runs the script, and runs it again if the reply gives this client a [`Claim`] to make.
    /// Returns the result of the check and whether it is already stale ([`Tracking::Late`]).
    ///
    /// The loop terminates because other clients are looked up only once, and because the
    /// `Outdated` claim replaces the outdated record.
    async fn check_once(
        &self,
        connection: &Connection,
        node: &NodeCore,
        findings: &mut Findings,
    ) -> (NodeCheck, bool) {
        loop {
            let (active_at, changes) = (node.clock.now(), connection.invalidations.changes());
            let reply = self.run_script_in_term(connection, node, findings).await;
            // Only the first run may sweep, because a sweep makes every other client check again.
            findings.claim.take_if(|claim| matches!(claim, Claim::NewTracker));
            let (joined, tracking) = match reply {
                Ok(reply) => reply,
                Err(failure) => return (NodeCheck::failed(failure, changes), false),
            };
            if findings.users.is_none() && self.assertion.other_max_ttl(&joined.record).is_some() {
                // The record has a different `max_ttl`. It can be replaced if no client uses it.
                let users = users_of_record(connection, node, &self.assertion, &joined.record);
                findings.users = Some(users.await);
                if findings.users == Some(OtherClients::None) {
                    findings.claim = Some(Claim::Unused(joined.record));
                }
                continue;
            }
            if self.is_outdated(&joined, node) {
                // Another server acted as this node in the meantime, so restart the quarantine.
                findings.claim = Some(Claim::Outdated(joined.record));
                continue;
            }
            findings.note(&joined);
            // Update the connection's name, which shows other clients whether this client is
            // waiting to replace the record's `max_ttl` (`takeover.rs`).
            if joined.is_accepted() {
                note_takeover(connection, node, |_| Takeover::NotNeeded);
            } else if joined.replaced_in.is_some() {
                note_takeover(connection, node, |_| Takeover::Started);
            }
            let is_late = tracking == Tracking::Late && joined.is_accepted();
            let server = || Box::new(LastServer { record: joined.record.clone(), active_at });
            let check = NodeCheck {
                eligibility: self.decide(&joined, findings.users, node.clock.now()),
                eviction_policy: joined.may_evict().then(|| joined.policy.clone()),
                wrote_record: findings.written.as_ref() == Some(&joined.record),
                has_forgotten: findings.has_forgotten,
                server: joined.is_accepted().then(server),
                pause: joined.pause(node.clock.now()),
                view: self.view(joined, tracking, changes),
            };
            return (check, is_late);
        }
    }

    /// Returns whether this client has used another server as this node since the record's `SINCE`.
    fn is_outdated(&self, joined: &JoinReply, node: &NodeCore) -> bool {
        let (now, durability) = (node.clock.now(), self.assertion.durability);
        // A group's old primary may act as the node during the pause.
        let intact_for = joined.intact_for.saturating_sub(self.pause());
        joined.is_accepted()
            && lock(&node.state)
                .last_server
                .as_ref()
                .is_some_and(|last| last.came_after(&joined.record, intact_for, now, durability))
    }

    /// Returns the time that precedes each quarantine of this node.
    fn pause(&self) -> Duration {
        if self.assertion.is_group { PAUSE } else { Duration::ZERO }
    }

    /// Runs the script. For a group, this closes the connection instead if its term has ended.
    ///
    /// The term is confirmed first. Otherwise, if the same server got a new epoch, a client of the
    /// old term would keep writing the old epoch back, and restart the quarantine each time.
    async fn run_script_in_term(
        &self,
        connection: &Connection,
        node: &NodeCore,
        findings: &mut Findings,
    ) -> Result<(JoinReply, Tracking), Failure> {
        let claim = findings.claim.as_ref();
        let Some(gate) = &connection.gate else {
            return match self.run_script(connection, claim).await {
                Ok((joined, _)) if joined.state == "cluster" => Err(cluster_member(&node.address)),
                Err(why) if Redirection::of(&why).is_some() => Err(cluster_member(&node.address)),
                result => result,
            };
        };
        if !std::mem::take(&mut findings.is_confirmed) {
            gate.confirm().await?;
        }
        match self.run_script(connection, claim).await {
            Ok((joined, _)) if joined.state == "replica" => Err(gate.step_down()),
            Err(failure) if failure.kind() == NodeErrorKind::Replica => Err(gate.step_down()),
            result => result.map_err(|failure| gate.reinterpret(failure)),
        }
    }

    /// Runs `join.lua`, and then tracks the record if it is accepted or about to be replaced.
    ///
    /// Tracking starts only after the script's reply shows that the node is not refused. On a
    /// refused node, such as a replica, nothing would ever rewrite the record and free the tracking
    /// entry. Refused nodes are checked periodically instead.
    async fn run_script(
        &self,
        connection: &Connection,
        claim: Option<&Claim>,
    ) -> Result<(JoinReply, Tracking), Failure> {
        let pipeline = &connection.pipeline;
        let term = connection.gate.as_ref().map(|gate| [gate.primary.term.epoch, millis(PAUSE)]);
        let join = |form| pipeline.ask(command::join(form, &self.assertion, claim, None, term));
        let mut reply = join(Form::SetOrEvalsha).await;
        if reply.as_ref().is_err_and(|error| error.code() == Some("NOSCRIPT")) {
            reply = join(Form::Eval).await;
        }
        if reply.as_ref().is_err_and(is_forbidden_in_scripts) {
            let claim = claim.filter(|claim| !matches!(claim, Claim::NewTracker));
            let reply = self.run_script_without_info(pipeline, claim, term).await;
            let joined = JoinReply::read(&reply.map_err(check_failure)?)?;
            return Ok((joined, Tracking::UnsupportedWithoutInfo));
        }
        let joined = JoinReply::read(&reply.map_err(check_failure)?)?;
        if !connection.can_track() || !(joined.is_accepted() || joined.replaced_in.is_some()) {
            return Ok((joined, Tracking::Unsupported));
        }
        let tracking = match read_tracked(pipeline, &self.assertion.marker).await {
            Err(_) => Tracking::Unsupported,
            Ok(record) if record.as_ref() == Some(&joined.record) => Tracking::Active,
            Ok(_) => Tracking::Late,
        };
        Ok((joined, tracking))
    }

    /// Runs `join.lua` on a server that forbids `INFO` in scripts. The client passes in the output
    /// of `INFO`, and reads it again afterward to verify that the same process ran the script.
    async fn run_script_without_info(
        &self,
        pipeline: &NodePipeline,
        claim: Option<&Claim>,
        term: Option<[u64; 2]>,
    ) -> RedisResult<Value> {
        let info: String = read(&pipeline.ask(words(&["INFO"])).await).unwrap_or_default();
        let join = command::join(Form::Eval, &self.assertion, claim, Some(&info), term);
        let info_after = [words(&["INFO", "server"]), words(&["INFO", "replication"])];
        let mut replies = pipeline.ask_all(&[&[join], &info_after[..]].concat()).await.into_iter();
        let reply = replies.next().transpose()?.unwrap_or(Value::Nil);
        let infos: Vec<_> = replies.map(Result::unwrap_or_default).collect();
        match JoinReply::read(&reply) {
            Ok(joined) if joined.is_accepted() && !matches_process(&joined.record, &infos) => {
                Err(std::io::Error::other("the server restarted during the node check").into())
            }
            _ => Ok(reply),
        }
    }

    /// Decides whether the node is refused, in quarantine or eligible. `users` tells whether other
    /// clients still use a record with a different `max_ttl`, and only affects the error message.
    fn decide(&self, joined: &JoinReply, users: Option<OtherClients>, now: Instant) -> Eligibility {
        let refused = |kind: NodeErrorKind| Eligibility::Refused(kind.into());
        let because = |kind, why| Eligibility::Refused(Failure::with_source(kind, why));
        // Look for a duplicate server first, because it is the only refusal that also blocks
        // renewals.
        if !joined.run_id.is_empty() && !self.servers.register(self.index, &joined.run_id) {
            return refused(NodeErrorKind::SameServer);
        }
        if let Some(replaced_in) = joined.replaced_in {
            let other = self.assertion.other_max_ttl(&joined.record).unwrap_or_default();
            let reason = format!("its previous clients used a `max_ttl` of {other} ms").into();
            return Eligibility::Quarantined { until: saturating_add(now, replaced_in), reason };
        }
        match joined.state.as_str() {
            "joined" => {}
            "replica" => return refused(NodeErrorKind::Replica),
            _ => {
                let why =
                    self.assertion.mismatch(&joined.record, users.and_then(OtherClients::remedy));
                return because(NodeErrorKind::ConfigMismatch, why);
            }
        }
        if joined.may_evict() && self.assertion.eviction == Eviction::Refuse {
            return because(NodeErrorKind::MayEvict, joined.policy.clone());
        }
        let left = (self.assertion.max_ttl + self.pause()).saturating_sub(joined.intact_for);
        if left.is_zero() {
            return Eligibility::Eligible;
        }
        let until = saturating_add(now, left);
        let reason = match self.assertion.is_group {
            true => "counted from when the first client connected to its current primary".into(),
            false => joined.quarantine_reason(self.assertion.max_ttl).into(),
        };
        Eligibility::Quarantined { until, reason }
    }

    /// Returns the view of the record that later grants on this connection are validated against.
    fn view(&self, joined: JoinReply, tracking: Tracking, changes: u64) -> RecordView {
        let record = joined.is_accepted().then(|| {
            Arc::new(ExpectedRecord {
                key: self.assertion.marker.clone(),
                value: joined.record,
                info_follows: tracking == Tracking::UnsupportedWithoutInfo,
            })
        });
        RecordView { changes, is_tracked: tracking == Tracking::Active, record }
    }
}

/// Reads the membership record at the key `record` and tracks it. `CLIENT CACHING` applies only to
/// the next command on the connection, so the commands are queued together.
async fn read_tracked(pipeline: &NodePipeline, record: &str) -> RedisResult<Option<String>> {
    let commands = [enable_tracking(), track_next(), words(&["GET", record])];
    let replies: RedisResult<Vec<_>> = pipeline.ask_all(&commands).await.into_iter().collect();
    Ok(replies?.last().and_then(text))
}

/// The server `run_id` of each node of a handle, by node index. Equal IDs reveal that two addresses
/// lead to the same server, which would otherwise vote twice (hazard H11 in
/// `docs/how-it-works.md`).
#[derive(Debug, Default)]
pub(crate) struct Servers(Mutex<Vec<(usize, String)>>);

impl Servers {
    /// Assigns `run_id` to node `index`. Returns `false` if another node already has that `run_id`.
    fn register(&self, index: usize, run_id: &str) -> bool {
        let mut all = lock(&self.0);
        all.retain(|(known, _)| *known != index);
        let is_free = all.iter().all(|(_, known)| known != run_id);
        if is_free {
            all.push((index, run_id.to_owned()));
        }
        is_free
    }

    /// Removes the entry of node `index`, which has lost its connection.
    pub(crate) fn forget(&self, index: usize) {
        lock(&self.0).retain(|(known, _)| *known != index);
    }
}

/// The server that this client most recently found at a node's address.
#[derive(Clone, Debug)]
pub(crate) struct LastServer {
    /// The server's membership record.
    pub(crate) record: String,
    /// The latest time at which this server is known to have acted as the node. This is when the
    /// client last started a node check on it, or requested a lock that it granted.
    pub(crate) active_at: Instant,
}

impl LastServer {
    /// Returns whether server A, which is now at the node's address, may be missing locks that were
    /// granted by server B, which `self` describes. That is the case if B acted as the node during
    /// the period in which A considers its data intact.
    ///
    /// `record` and `intact_for` are from A's reply, which arrived before `now`. The servers'
    /// clocks may differ, so this compares durations: `intact_for` and the time since B was last
    /// active.
    pub(crate) fn came_after(
        &self,
        record: &str,
        intact_for: Duration,
        now: Instant,
        durability: Durability,
    ) -> bool {
        let (Some((b, b_since)), Some((a, a_since))) =
            (parse_record(&self.record), parse_record(record))
        else {
            return false;
        };
        // A durable server that restarts with all its data gets a new `run_id` but keeps `SINCE`.
        let has_restarted = durability == Durability::AllOrNothing && b_since == a_since;
        run_id(b) != run_id(a)
            && !has_restarted
            && intact_for > now.saturating_duration_since(self.active_at)
    }
}

/// Returns whether a node may have forgotten locks, given that its membership record has changed
/// from `before` to `record`. That is the case if the IDs differ or `SINCE` has moved forward.
pub(crate) fn names_other_data(before: &str, record: &str) -> bool {
    match (parse_record(before), parse_record(record)) {
        // An earlier `SINCE` only means that the quarantine was shortened.
        (Some((old, old_since)), Some((new, new_since))) => old != new || new_since > old_since,
        _ => true,
    }
}

/// Returns a record's `RUN_ID:REPLICATION_ID`, and its `SINCE` in milliseconds of server time.
fn parse_record(record: &str) -> Option<(&str, u64)> {
    let mut words = record.split(' ').skip(1);
    Some((words.next()?, words.next()?.parse().ok()?))
}

/// Returns the `RUN_ID` of a `RUN_ID:REPLICATION_ID` pair. The replication ID does not identify a
/// server, because it can change without a restart when the server gets its first replica.
fn run_id(process: &str) -> Option<&str> {
    process.split(':').next()
}

#[cfg(test)]
mod tests;
