//! Decides whether a member of a cluster may be used as a single server.
//!
//! That is permitted only for a cluster that is too small to be a group. In a larger one, the
//! membership record of such a client would lock out the clients that use the cluster's URL.

use crate::error::invalid_input::EXAMPLE_PREFIX;
use crate::error::{Failure, NodeErrorKind};
use crate::redis_node::core::connection::Connection;
use crate::redis_node::group::roll_call::MIN_WITNESSES;
use crate::redis_node::protocol::reply::fail_if_temporary;
use crate::redis_node::protocol::values::{read, words};
use crate::redis_node::wire::login::Handshake;

/// The number of fields that precede the slots in a line of `CLUSTER NODES`.
const FIELDS_BEFORE_SLOTS: usize = 8;

/// Returns whether the server's cluster has one shard, and too few members to be a group.
pub(super) async fn is_small(connection: &Connection) -> Result<bool, Failure> {
    if connection.handshake == Handshake::Minimal {
        // The server may hang up on the command.
        return Ok(false);
    }
    let reply = connection.pipeline.ask(words(&["CLUSTER", "NODES"])).await;
    fail_if_temporary(&reply)?;
    let members: String = read(&reply).unwrap_or_default();
    let has_slots = |member: &&str| member.split_whitespace().count() > FIELDS_BEFORE_SLOTS;
    Ok(members.lines().count() < MIN_WITNESSES && members.lines().filter(has_slots).count() == 1)
}

/// Returns the failure for a member of a small cluster that the client may not use.
pub(super) fn refusal() -> Failure {
    let advice = format!(
        "with fewer than {MIN_WITNESSES} members, use the primary's address with `?quarantine=off` \
         and a key prefix with a hash tag, such as `{EXAMPLE_PREFIX}`, if a lock may have two \
         holders after a restart or failover"
    );
    Failure::with_source(NodeErrorKind::Cluster, advice)
}
