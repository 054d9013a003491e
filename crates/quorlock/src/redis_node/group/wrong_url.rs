//! Shows the URL to use when a `redis://` URL leads to a sentinel or a cluster member.

use redis::{RedisResult, Value};

use crate::error::invalid_input::EXAMPLE_PREFIX;
use crate::error::{Cause, Failure, NodeErrorKind};
use crate::redis_node::address::Address;
use crate::redis_node::group::sentinel::group_names;
use crate::redis_node::protocol::values::{read, words};
use crate::redis_node::wire::in_flight::NodePipeline;

/// Replaces the failure of a login if the cause is the kind of server, which rejects `SELECT`.
pub(crate) async fn explain_login(
    pipeline: &NodePipeline,
    address: &Address,
    failure: Failure,
) -> Failure {
    if failure.kind() != NodeErrorKind::Misconfigured {
        return failure;
    }
    let info = pipeline.ask(words(&["INFO", "server"])).await;
    if address.db() != 0 && has_mode(&info, "cluster") {
        return cluster_member(address);
    }
    refuse_sentinel(pipeline, address, &info).await.err().unwrap_or(failure)
}

/// Fails if `info`, the reply to `INFO server`, comes from a sentinel.
pub(crate) async fn refuse_sentinel(
    pipeline: &NodePipeline,
    address: &Address,
    info: &RedisResult<Value>,
) -> Result<(), Failure> {
    if !has_mode(info, "sentinel") {
        return Ok(());
    }
    let groups = pipeline.ask(words(&["INFO", "sentinel"])).await;
    let names = group_names(&read::<String>(&groups).unwrap_or_default());
    let name = names.first().map_or("GROUP", String::as_str);
    let db = if address.db() == 0 { String::new() } else { format!("/{}", address.db()) };
    let others = if names.len() > 1 { ", or the name of another of its groups" } else { "" };
    let url = format!("{}/{name}{db}", address.group_url("sentinel"));
    let advice = format!("use the URL `{url}`{others}");
    let why = format!("this server is a Sentinel: {advice}");
    let detail = Cause::Sentinel { advice }.described_as(why);
    Err(Failure::with_source(NodeErrorKind::Misconfigured, detail))
}

/// Returns the failure for a cluster member that was given as an independent server.
pub(crate) fn cluster_member(address: &Address) -> Failure {
    let db = if address.db() == 0 { "" } else { ", without a database number," };
    let why = format!(
        "use the URL `{}`{db} and a key prefix with a hash tag, such as `{EXAMPLE_PREFIX}`",
        address.group_url("cluster")
    );
    Failure::with_source(NodeErrorKind::Cluster, why)
}

/// Returns the failure for a cluster that would spread the client's keys over several shards.
pub(crate) fn missing_hash_tag() -> Failure {
    let why = Cause::CrossSlot.described_as("it has several shards");
    Failure::with_source(NodeErrorKind::Cluster, why)
}

/// Returns whether `INFO server` reports this `redis_mode`, which Valkey calls `server_mode`.
fn has_mode(info: &RedisResult<Value>, mode: &str) -> bool {
    let info: String = read(info).unwrap_or_default();
    info.lines().any(|line| line.split_once("_mode:").is_some_and(|(_, it)| it.trim_end() == mode))
}
