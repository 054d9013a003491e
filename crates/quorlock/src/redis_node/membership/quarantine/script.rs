//! Runs `join.lua` on each kind of server, and starts tracking the membership record.

use redis::{RedisResult, Value};

use super::Checker;
use super::claims::Findings;
use crate::error::{Failure, NodeErrorKind};
use crate::redis_node::core::connection::Connection;
use crate::redis_node::group::cluster::hash_tag;
use crate::redis_node::group::tenure::PAUSE;
use crate::redis_node::group::wrong_url::{cluster_member, missing_hash_tag};
use crate::redis_node::membership::cluster_layout::ClusterLayout;
use crate::redis_node::membership::join_reply::{JoinReply, RecordState};
use crate::redis_node::protocol::command::{self, Claim, Form, Permits};
use crate::redis_node::protocol::copies::LOCK_SCRIPTS;
use crate::redis_node::protocol::reply::{
    check_failure, is_forbidden_in_scripts, is_temporary, matches_process,
};
use crate::redis_node::protocol::values::{has_code, read, text, words};
use crate::redis_node::wire::in_flight::NodePipeline;
use crate::redis_node::wire::tracking::{enable_tracking, track_next};
use crate::runtime::clock::millis;

/// How this client will notice a change to the membership record after the check.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Tracking {
    /// The server reports the next change.
    Active,
    /// The record is not tracked, so each acquire compares it.
    Unsupported,
    /// Like `Unsupported`, but scripts may not call `INFO`.
    UnsupportedWithoutInfo,
    /// The record changed after the script ran but before tracking began, so the result is stale.
    Late,
}

impl Checker {
    /// Runs the script. For a group, this closes the connection instead if its tenure has ended.
    ///
    /// The tenure is confirmed first. Otherwise, if the same server got a new epoch, a client of
    /// the old tenure would keep writing the old epoch back, and restart the quarantine each time.
    pub(super) async fn run_script_in_tenure(
        &self,
        connection: &Connection,
        findings: &mut Findings,
    ) -> Result<(JoinReply, Tracking), Failure> {
        let claim = findings.claim.as_ref();
        let Some(gate) = &connection.gate else {
            return self.run_script_on_server(connection, claim, findings.permits).await;
        };
        if !std::mem::take(&mut findings.is_confirmed) {
            gate.confirm().await?;
        }
        match self.run_script(connection, claim, findings.permits).await {
            Ok((joined, _)) if joined.state == RecordState::Replica => Err(gate.step_down()),
            Err(failure) if failure.kind() == NodeErrorKind::Replica => Err(gate.step_down()),
            result => result.map_err(|failure| gate.reinterpret(failure)),
        }
    }

    /// Runs the script on a node that is not a group.
    async fn run_script_on_server(
        &self,
        connection: &Connection,
        claim: Option<&Claim>,
        permits: Permits,
    ) -> Result<(JoinReply, Tracking), Failure> {
        match self.run_script(connection, claim, permits).await {
            Ok((joined, _)) if joined.state == RecordState::ClusterMember => {}
            Err(why) if why.is_redirection() => {}
            result => return result,
        }
        self.run_script_on_member(connection, claim, permits).await
    }

    /// Runs the script on a cluster member that has a plain URL.
    ///
    /// If the cluster can be a group, this writes no new record, which would lock out the clients
    /// that have the group's URL. An existing record stays in use, because maintenance can add a
    /// member to a small cluster for a while.
    async fn run_script_on_member(
        &self,
        connection: &Connection,
        claim: Option<&Claim>,
        permits: Permits,
    ) -> Result<(JoinReply, Tracking), Failure> {
        let wrong_url = || cluster_member(&self.address);
        if !self.expected.is_single_server() {
            return Err(wrong_url());
        }
        let layout = ClusterLayout::read(connection).await?.ok_or_else(wrong_url)?;
        if layout.is_sharded && hash_tag(&self.expected.record_key).is_none() {
            return Err(if layout.can_be_group { wrong_url() } else { missing_hash_tag() });
        }
        let new_record = !layout.can_be_group && (permits.new_record || !self.only_looks());
        let permits = Permits { cluster_member: true, new_record, ..permits };
        match self.run_script(connection, claim, permits).await {
            Ok((joined, _)) if layout.can_be_group && joined.state == RecordState::Missing => {
                Err(wrong_url())
            }
            Ok((joined, _)) if layout.can_be_group && joined.has_group_record() => Err(wrong_url()),
            Err(why) if why.is_redirection() => Err(why.restated_as(NodeErrorKind::Refused)),
            result => result,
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
        permits: Permits,
    ) -> Result<(JoinReply, Tracking), Failure> {
        let pipeline = &connection.pipeline;
        let tenure =
            connection.gate.as_ref().map(|gate| [gate.primary.tenure.epoch, millis(PAUSE)]);
        let join =
            |form| pipeline.ask(command::join(form, &self.expected, claim, permits, None, tenure));
        let mut reply = join(Form::SetOrEvalsha).await;
        if has_code(&reply, &["NOSCRIPT"]) {
            reply = join(Form::Eval).await;
        }
        if reply.as_ref().is_err_and(is_forbidden_in_scripts) {
            let claim = claim.filter(|claim| !matches!(claim, Claim::NewTracker));
            let reply = self.run_script_without_info(pipeline, claim, permits, tenure).await;
            let joined = JoinReply::read(&reply.map_err(check_failure)?)?;
            return Ok((joined, Tracking::UnsupportedWithoutInfo));
        }
        let joined = JoinReply::read(&reply.map_err(check_failure)?)?;
        if !connection.can_track() || !(joined.is_accepted() || joined.replaced_in.is_some()) {
            return Ok((joined, Tracking::Unsupported));
        }
        let tracking = match read_tracked(pipeline, &self.expected.record_key).await {
            Err(error) if is_temporary(&error) || error.is_cluster_error() => {
                return Err(check_failure(error));
            }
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
        permits: Permits,
        tenure: Option<[u64; 2]>,
    ) -> RedisResult<Value> {
        let info: String = match pipeline.ask(words(&["INFO"])).await {
            Err(error) if is_temporary(&error) => return Err(error),
            reply => read(&reply).unwrap_or_default(),
        };
        let join = async |form| {
            let join = command::join(form, &self.expected, claim, permits, Some(&info), tenure);
            let commands = [join, words(&["INFO", "server"]), words(&["INFO", "replication"])];
            pipeline.ask_all(&commands).await
        };
        let mut replies = join(Form::SetOrEvalsha).await;
        if replies.first().is_some_and(Result::is_err) {
            replies = join(Form::Eval).await;
        }
        let mut replies = replies.into_iter();
        let reply = replies.next().transpose()?.unwrap_or(Value::Nil);
        let mut infos = Vec::new();
        for info in replies {
            match info {
                Err(error) if is_temporary(&error) => return Err(error),
                info => infos.push(info.unwrap_or_default()),
            }
        }
        match JoinReply::read(&reply) {
            Ok(joined) if joined.is_accepted() && !matches_process(&joined.record, &infos) => {
                Err(std::io::Error::other("the server restarted during the node check").into())
            }
            _ => Ok(reply),
        }
    }
}

/// Loads the scripts that keep copies, if the server lacks them. A request whose script is still
/// missing is retried with `EVAL`.
pub(super) async fn load_wrapped_scripts(pipeline: &NodePipeline) {
    let hashes: Vec<&str> = LOCK_SCRIPTS.values().map(|(_, hash)| hash.as_str()).collect();
    let reply = pipeline.ask(words(&["SCRIPT", "EXISTS"]).arg(hashes).take()).await;
    let exist: Vec<bool> = read(&reply).unwrap_or_default();
    for ((source, _), _) in LOCK_SCRIPTS.values().zip(exist).filter(|(_, exists)| !exists) {
        pipeline.send(&words(&["SCRIPT", "LOAD", source]));
    }
}

/// Reads the membership record at `key` and tracks it. `CLIENT CACHING` applies only to
/// the next command on the connection, so the commands are queued together.
async fn read_tracked(pipeline: &NodePipeline, key: &str) -> RedisResult<Option<String>> {
    let commands = [enable_tracking(), track_next(), words(&["GET", key])];
    let replies: RedisResult<Vec<_>> = pipeline.ask_all(&commands).await.into_iter().collect();
    Ok(replies?.last().and_then(text))
}
