//! The check of a server: may this node grant new locks? It is made on each connect, and again
//! whenever the answer may have changed.
//!
//! # The membership record
//!
//! A node that has restarted or lost its data may have forgotten locks that are still held. The
//! membership record, a key on the node, shows it: the record names the server process and its
//! data, and since when the node has known every lock. If it names another process, the node is in
//! quarantine for `max_ttl`, after which no forgotten lock can still be valid.
//!
//! # The check
//!
//! [`Checker::check`] runs the script, [`Joined`] is its answer, and [`Checker::judge`] decides.
//!
//! A script makes the check and writes the record (`join.lua`), so that two clients cannot record
//! two different starts. After the check the record is tracked: the server reports its next change,
//! and a grant counts only if none was reported before it. Where the server cannot report changes,
//! each acquire has the node compare the record (`same_process.lua`), or the client does.
//!
//! The server keeps a tracking entry until its key is written, even after the connection has
//! closed. New connections therefore rewrite the record unchanged when stale entries have
//! accumulated, and a client tracks only a record that will be rewritten or will expire.
//!
//! Some changes of the record need what only the client knows. It passes that as a [`Claim`]:
//!
//! | the record | claim | effect |
//! |---|---|---|
//! | this client has just written it | `Own` | the quarantine counts from the start of the server |
//! | has another `max_ttl`, and no user | `Unused` | it expires, and is then replaced |
//! | is older than another server of this name | `Outdated` | the quarantine begins anew |
//!
//! # A name that changes its server
//!
//! The name of a node can lead from server A to B and back to A, which never stopped. The
//! membership record of A is still its own, so A seems to know every lock, but it knows none that B
//! has granted. Only clients that knew B can notice this. Servers' clocks may differ, so a client
//! compares spans: for how long A has had its record, and for how long B has not been heard of
//! ([`LastServer::came_after`]).

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use redis::{RedisResult, Value};

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::membership::{Assertion, Durability, Eviction};
use crate::redis_node::NodeCore;
use crate::redis_node::eligibility::{Eligibility, Occasion};
use crate::redis_node::inquiry::Others;
use crate::redis_node::login::{Connection, read, words};
use crate::redis_node::peers::Takeover;
use crate::redis_node::pipeline::{NodePipeline, RecordView};
use crate::redis_node::protocol::command;
use crate::redis_node::protocol::command::{Claim, ExpectedRecord, Form};
use crate::redis_node::protocol::reply::{check_failure, is_forbidden_in_scripts, names_process};
use crate::redis_node::takeover::{note_takeover, users_of_record};
use crate::redis_node::tracking::{enable_tracking, track_next};
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// How often the record is read before its changes are left to the node: if it changes all the
/// time, each acquire compares it.
const MAX_TRIES: usize = 3;

/// How the last part of the answer begins if the node may have forgotten locks.
const FORGOT: &str = "forgot ";

/// Checks one node against the settings of this client.
#[derive(Debug)]
pub(crate) struct Checker {
    pub(crate) assertion: Assertion,
    pub(crate) servers: Arc<Servers>,
    /// The position of the node in the list.
    pub(crate) index: usize,
    /// The number of the database on the server.
    pub(crate) db: i64,
}

/// The result of a check. The default is that of a node that needs none.
#[derive(Debug, Default)]
pub(crate) struct NodeCheck {
    pub(crate) eligibility: Eligibility,
    pub(crate) view: RecordView,
    /// The server's eviction policy, if it can delete locks to make room.
    pub(crate) eviction_policy: Option<String>,
    /// Whether this check wrote the membership record, and in it from when the quarantine is
    /// counted.
    pub(crate) wrote_record: bool,
    /// Whether the node may have forgotten locks before this check: it found the record of another
    /// process, or of other data.
    pub(crate) has_forgotten: bool,
    /// The server, if it has a membership record for this client.
    pub(crate) server: Option<Box<LastServer>>,
}

impl NodeCheck {
    fn failed(failure: Failure, changes: u64) -> Self {
        let view = RecordView { changes, ..RecordView::default() };
        Self { eligibility: Eligibility::Refused(failure.not_sent()), view, ..Self::default() }
    }
}

/// How this client will notice that the membership record changes after it was read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tracking {
    /// The server reports the next change.
    Active,
    /// The server reports none, so each acquire compares the record.
    Unsupported,
    /// The same, and scripts may not read `INFO`: it is read behind each acquire.
    UnsupportedWithoutInfo,
    /// A change may have been missed: it happened after the script, and before the server began to
    /// track the record.
    Late,
}

/// What the earlier runs of the script in one check have found.
#[derive(Default)]
struct Findings {
    /// What this client asks the script to do with the record.
    claim: Option<Claim>,
    /// The clients that may use a record with another `max_ttl`; `None` until that matters.
    users: Option<Others>,
    /// The record in which a run has written the start of the quarantine. Later runs only find it.
    written: Option<String>,
    /// See [`NodeCheck::has_forgotten`].
    has_forgotten: bool,
}

impl Findings {
    fn note(&mut self, joined: &Joined) {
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
    /// Checks the node on `connection`, and has the server report the next change of its membership
    /// record. The check is repeated if the record may have changed meanwhile.
    pub(crate) async fn check(
        &self,
        connection: &Connection,
        node: &NodeCore,
        occasion: Occasion<'_>,
    ) -> NodeCheck {
        let claim = match occasion {
            Occasion::Connected => connection.can_track().then_some(Claim::NewTracker),
            Occasion::Recheck => None,
            Occasion::CountFromStart(record) => Some(Claim::Own(record.to_owned())),
        };
        let mut findings = Findings { claim, ..Findings::default() };
        for _ in 1..MAX_TRIES {
            let (check, is_late) = self.check_once(connection, node, &mut findings).await;
            if !is_late && connection.invalidations.changes() == check.view.changes {
                return check;
            }
        }
        self.check_once(connection, node, &mut findings).await.0
    }

    /// Runs the script, and again with a [`Claim`] if this client has one on the record that it
    /// found. Also returns whether tracking began too late for that record ([`Tracking::Late`]).
    ///
    /// The loop ends: other clients are counted only once, and an outdated record is written anew.
    async fn check_once(
        &self,
        connection: &Connection,
        node: &NodeCore,
        findings: &mut Findings,
    ) -> (NodeCheck, bool) {
        loop {
            let (asked, changes) = (node.clock.now(), connection.invalidations.changes());
            let answer = self.run_script(connection, findings.claim.as_ref()).await;
            // Only the first run may sweep, because a sweep makes other clients check again.
            findings.claim.take_if(|claim| matches!(claim, Claim::NewTracker));
            let (joined, tracking) = match answer {
                Ok(answer) => answer,
                Err(failure) => return (NodeCheck::failed(failure, changes), false),
            };
            if findings.users.is_none() && self.assertion.other_max_ttl(&joined.record).is_some() {
                // Such a record may be replaced if none of its clients is left.
                let users = users_of_record(connection, node, &self.assertion, &joined.record);
                findings.users = Some(users.await);
                if findings.users == Some(Others::None) {
                    findings.claim = Some(Claim::Unused(joined.record));
                }
                continue;
            }
            if self.is_outdated(&joined, node) {
                // Another server has been this node in between: the quarantine begins anew.
                findings.claim = Some(Claim::Outdated(joined.record));
                continue;
            }
            findings.note(&joined);
            if joined.is_accepted() {
                note_takeover(connection, node, |_| Takeover::NotNeeded);
            } else if joined.replaced_in.is_some() {
                note_takeover(connection, node, |_| Takeover::Started);
            }
            let is_late = tracking == Tracking::Late && joined.is_accepted();
            let server = || Box::new(LastServer { record: joined.record.clone(), asked });
            let check = NodeCheck {
                eligibility: self.judge(&joined, findings.users, node.clock.now()),
                eviction_policy: joined.may_evict().then(|| joined.policy.clone()),
                wrote_record: findings.written.as_ref() == Some(&joined.record),
                has_forgotten: findings.has_forgotten,
                server: joined.is_accepted().then(server),
                view: self.view(joined, tracking, changes),
            };
            return (check, is_late);
        }
    }

    /// Whether this client has found another server here since the record was written.
    fn is_outdated(&self, joined: &Joined, node: &NodeCore) -> bool {
        let (now, durability) = (node.clock.now(), self.assertion.durability);
        joined.is_accepted()
            && lock(&node.state).last_server.as_ref().is_some_and(|last| {
                last.came_after(&joined.record, joined.known_for, now, durability)
            })
    }

    /// Runs the script, and then tracks the record if this client can use it.
    ///
    /// Tracking waits for the script's answer. On a node that is refused, such as a replica, nothing
    /// would ever remove the tracking entry. Such a node is checked periodically instead.
    async fn run_script(
        &self,
        connection: &Connection,
        claim: Option<&Claim>,
    ) -> Result<(Joined, Tracking), Failure> {
        let pipeline = &connection.pipeline;
        let join = |form| pipeline.ask(command::join(form, &self.assertion, claim, None));
        let mut answer = join(Form::SetOrEvalsha).await;
        if answer.as_ref().is_err_and(|error| error.code() == Some("NOSCRIPT")) {
            answer = join(Form::Eval).await;
        }
        if answer.as_ref().is_err_and(is_forbidden_in_scripts) {
            let claim = claim.filter(|claim| !matches!(claim, Claim::NewTracker));
            let answer = self.run_script_without_info(pipeline, claim).await;
            let joined = Joined::read(&answer.map_err(check_failure)?)?;
            return Ok((joined, Tracking::UnsupportedWithoutInfo));
        }
        let joined = Joined::read(&answer.map_err(check_failure)?)?;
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

    /// The check where no script may read `INFO`: the script gets what the client has read. Then
    /// the client reads it again, to be sure that the same process has run the script.
    async fn run_script_without_info(
        &self,
        pipeline: &NodePipeline,
        claim: Option<&Claim>,
    ) -> RedisResult<Value> {
        let info: String = read(&pipeline.ask(words(&["INFO"])).await).unwrap_or_default();
        let join = command::join(Form::Eval, &self.assertion, claim, Some(&info));
        let behind = [words(&["INFO", "server"]), words(&["INFO", "replication"])];
        let mut answers = pipeline.ask_all(&[&[join], &behind[..]].concat()).await.into_iter();
        let answer = answers.next().transpose()?.unwrap_or(Value::Nil);
        let infos: Vec<_> = answers.map(Result::unwrap_or_default).collect();
        match Joined::read(&answer) {
            Ok(joined) if joined.is_accepted() && !names_process(&joined.record, &infos) => {
                Err(std::io::Error::other("it has restarted while it was checked").into())
            }
            _ => Ok(answer),
        }
    }

    /// Whether the node is refused, in quarantine, or may grant locks. `users`: the clients that
    /// may still use a record with another `max_ttl`.
    fn judge(&self, joined: &Joined, users: Option<Others>, now: Instant) -> Eligibility {
        let refused = |kind: NodeErrorKind| Eligibility::Refused(kind.into());
        let because = |kind, why| Eligibility::Refused(Failure::with_source(kind, why));
        // First, because this reason also excludes requests for held locks.
        if !joined.run_id.is_empty() && !self.servers.claim(self.index, &joined.run_id) {
            return refused(NodeErrorKind::SameServer);
        }
        if let Some(replaced_in) = joined.replaced_in {
            let other = self.assertion.other_max_ttl(&joined.record).unwrap_or_default();
            let reason = format!("its last clients had a `max_ttl` of {other} ms").into();
            return Eligibility::Quarantined { until: saturating_add(now, replaced_in), reason };
        }
        match joined.state.as_str() {
            "joined" => {}
            "replica" => return refused(NodeErrorKind::Replica),
            "cluster" => return refused(NodeErrorKind::Cluster),
            _ => {
                let why = self.assertion.mismatch(&joined.record, users.and_then(Others::remedy));
                return because(NodeErrorKind::ConfigMismatch, why);
            }
        }
        if joined.may_evict() && self.assertion.eviction == Eviction::Refuse {
            return because(NodeErrorKind::MayEvict, joined.policy.clone());
        }
        let left = self.assertion.max_ttl.saturating_sub(joined.known_for);
        if left.is_zero() {
            return Eligibility::Eligible;
        }
        let until = saturating_add(now, left);
        let reason = joined.quarantine_reason(self.assertion.max_ttl).into();
        Eligibility::Quarantined { until, reason }
    }

    /// What later grants on this connection are checked against.
    fn view(&self, joined: Joined, tracking: Tracking, changes: u64) -> RecordView {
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

/// Reads the membership record, and has the server report its next change. `CLIENT CACHING` is for
/// the very next command on the connection, so the commands are queued together.
async fn read_tracked(pipeline: &NodePipeline, record: &str) -> RedisResult<Option<String>> {
    let commands = [enable_tracking(), track_next(), words(&["GET", record])];
    let answers: RedisResult<Vec<_>> = pipeline.ask_all(&commands).await.into_iter().collect();
    Ok(answers?.last().and_then(text))
}

/// The answer of `join.lua`.
struct Joined {
    /// `joined`, or why the node was left as it was.
    state: String,
    run_id: String,
    /// The eviction policy.
    policy: String,
    /// Whether the server's memory is limited.
    has_maxmemory: bool,
    record: String,
    /// For how long the node has known every lock; zero unless the record is accepted.
    known_for: Duration,
    /// For a record with another `max_ttl` that is about to be replaced: how long that takes.
    replaced_in: Option<Duration>,
    /// How long the server process has run.
    uptime: Duration,
    start: Start,
    /// See [`NodeCheck::has_forgotten`].
    has_forgotten: bool,
}

/// From when a run of the script has the quarantine counted.
#[derive(PartialEq, Eq)]
enum Start {
    /// From the moment in the record that it found.
    Unchanged,
    /// From the start of the server process.
    OfProcess,
    /// From the first client, for this reason.
    FirstClient(String),
}

impl Joined {
    fn read(answer: &Value) -> Result<Self, Failure> {
        let unclear = || Failure::from(NodeErrorKind::Unclear);
        let Value::Array(parts) = answer else { return Err(unclear()) };
        let [state, run_id, policy, memory, record, Value::Int(span), Value::Int(uptime), from] =
            parts.as_slice()
        else {
            return Err(unclear());
        };
        let text = |value| text(value).ok_or_else(unclear);
        let from = text(from)?;
        let start = match from.strip_prefix(FORGOT).unwrap_or(&from) {
            "known" | "" => Start::Unchanged,
            "start" => Start::OfProcess,
            why => Start::FirstClient(why.to_owned()),
        };
        let state = text(state)?;
        let span = Duration::from_millis(u64::try_from(*span).map_err(|_| unclear())?);
        Ok(Self {
            known_for: if state == "joined" { span } else { Duration::ZERO },
            replaced_in: (state == "expiring").then_some(span),
            state,
            run_id: text(run_id)?,
            policy: Some(text(policy)?)
                .filter(|policy| !policy.is_empty())
                .unwrap_or_else(|| "which `INFO` does not tell".to_owned()),
            has_maxmemory: text(memory)? != "0",
            record: text(record)?,
            uptime: Duration::from_secs(u64::try_from(*uptime).map_err(|_| unclear())?),
            start,
            has_forgotten: from.starts_with(FORGOT),
        })
    }

    /// Whether the membership record agrees with this client.
    fn is_accepted(&self) -> bool {
        self.state == "joined"
    }

    /// Why the node is in quarantine, for errors. They repeat it until the next check.
    fn quarantine_reason(&self, max_ttl: Duration) -> String {
        match &self.start {
            // The uptime is in whole seconds, and a quarantine from the start has two of them as a
            // margin.
            _ if self.uptime < max_ttl && self.uptime < self.known_for + Duration::from_secs(5) => {
                format!("its server started {} s before it was checked", self.uptime.as_secs())
            }
            _ if self.uptime < max_ttl => {
                let unused = self.uptime.saturating_sub(self.known_for).as_secs();
                format!("its server started {unused} s before its first client came")
            }
            Start::FirstClient(why) => format!("counted from its first client, since {why}"),
            _ => "counted from its first client".to_owned(),
        }
    }

    /// Whether the server can delete locks to make room.
    fn may_evict(&self) -> bool {
        self.has_maxmemory && self.policy != "noeviction"
    }
}

pub(crate) fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => String::from_utf8(bytes.clone()).ok(),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    }
}

/// The server process that serves each node of a handle. One process must not serve two nodes (H12,
/// one server twice).
#[derive(Debug, Default)]
pub(crate) struct Servers(Mutex<Vec<(usize, String)>>);

impl Servers {
    /// Notes the process of node `index`. Returns false if it serves another node already.
    fn claim(&self, index: usize, run_id: &str) -> bool {
        let mut all = lock(&self.0);
        all.retain(|(known, _)| *known != index);
        let is_free = all.iter().all(|(_, known)| known != run_id);
        if is_free {
            all.push((index, run_id.to_owned()));
        }
        is_free
    }

    /// Node `index` is served by no process any more.
    pub(crate) fn forget(&self, index: usize) {
        lock(&self.0).retain(|(known, _)| *known != index);
    }
}

/// The server that this client last found under the name of a node.
#[derive(Clone, Debug)]
pub(crate) struct LastServer {
    /// Its membership record.
    pub(crate) record: String,
    /// When this client last asked it for something that it has done: for its record, or for a
    /// lock.
    pub(crate) asked: Instant,
}

impl LastServer {
    /// Whether this server (B) was the node after the one that answers now (A) had written its
    /// `record`. Then A may not know every lock.
    ///
    /// `known_for`: for how long A has known every lock by that record, as A said before `now`.
    pub(crate) fn came_after(
        &self,
        record: &str,
        known_for: Duration,
        now: Instant,
        durability: Durability,
    ) -> bool {
        let (Some((b, b_since)), Some((a, a_since))) = (parts(&self.record), parts(record)) else {
            return false;
        };
        // A restart with all data changes the process in the record, but not the moment.
        let has_restarted = durability == Durability::AllOrNothing && b_since == a_since;
        run_id(b) != run_id(a)
            && !has_restarted
            && known_for > now.saturating_duration_since(self.asked)
    }
}

/// Whether a node whose membership record was `before` may have forgotten locks since: the record
/// names another process, or other data.
pub(crate) fn names_other_data(before: &str, record: &str) -> bool {
    match (parts(before), parts(record)) {
        // An earlier moment only means that the quarantine was shortened.
        (Some((old, old_since)), Some((new, new_since))) => old != new || new_since > old_since,
        _ => true,
    }
}

/// The server process and its data in a membership record, and since when it has known every lock,
/// in milliseconds by its clock.
fn parts(record: &str) -> Option<(&str, u64)> {
    let mut words = record.split(' ').skip(1);
    Some((words.next()?, words.next()?.parse().ok()?))
}

/// Without the id of its data, which changes when it gets its first replica.
fn run_id(process: &str) -> Option<&str> {
    process.split(':').next()
}

#[cfg(test)]
mod tests;
