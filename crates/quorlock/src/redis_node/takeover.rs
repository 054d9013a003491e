//! Handles the client's side of a takeover, which changes the `max_ttl` in a membership record.
//!
//! The client checks whether any other client still uses the old value, and shows its own progress
//! in its connection name. `join.lua` performs the replacement.

use crate::quorum::membership::ExpectedMembership;
use crate::redis_node::NodeCore;
use crate::redis_node::inquiry::{OtherClients, other_clients};
use crate::redis_node::login::{Connection, Handshake};
use crate::redis_node::peers::Takeover;
use crate::runtime::clock::millis;
use crate::runtime::lock;

/// Returns whether any other connected client depends on `record`, whose `max_ttl` differs from
/// this client's.
pub(crate) async fn users_of_record(
    connection: &Connection,
    node: &NodeCore,
    assertion: &ExpectedMembership,
    record: &str,
) -> OtherClients {
    let from = assertion.other_max_ttl(record);
    let Some(from) = from.filter(|_| connection.handshake != Handshake::Minimal) else {
        return OtherClients::Unknown;
    };
    let takeover = note_takeover(connection, node, |before| before.max(Takeover::Waiting));
    let was_restored = takeover == Takeover::Started && !is_expiring(record);
    let to = millis(assertion.max_ttl).to_string();
    let own = &node.client_name;
    other_clients(&connection.pipeline, own, |peer| peer.blocks_change(from, &to, was_restored))
        .await
}

/// Updates the state of the takeover, and renames the connection if that changes its suffix.
pub(crate) fn note_takeover(
    connection: &Connection,
    node: &NodeCore,
    update: impl FnOnce(Takeover) -> Takeover,
) -> Takeover {
    // Hold the mutex while renaming, so that this name cannot overwrite the name set by the first
    // lock request.
    let mut state = lock(&node.state);
    let (before, may_hold) = (state.takeover, state.has_requested_lock());
    state.takeover = update(before);
    if state.takeover.suffix(may_hold) != before.suffix(may_hold) {
        connection.rename(&node.connection_name(&state));
    }
    state.takeover
}

/// Returns whether `join.lua` has marked the record for replacement by adding a leading zero to its
/// timestamp.
fn is_expiring(record: &str) -> bool {
    record.split(' ').nth(2).is_some_and(|since| since.len() > 1 && since.starts_with('0'))
}
