//! The client's part in replacing another `max_ttl` in a membership record: it finds out whether
//! anyone still uses the record, and keeps the name of its own connection up to date.

use crate::quorum::membership::Assertion;
use crate::redis_node::NodeCore;
use crate::redis_node::inquiry::{Others, others};
use crate::redis_node::login::{Connection, Handshake};
use crate::redis_node::peers::Takeover;
use crate::runtime::clock::millis;
use crate::runtime::lock;

/// Whether a connected client depends on `record`, whose `max_ttl` differs from this client's.
pub(crate) async fn users_of_record(
    connection: &Connection,
    node: &NodeCore,
    assertion: &Assertion,
    record: &str,
) -> Others {
    let from = assertion.other_max_ttl(record);
    let Some(from) = from.filter(|_| connection.handshake != Handshake::Minimal) else {
        return Others::Unknown;
    };
    let takeover = note_takeover(connection, node, |before| before.max(Takeover::Waiting));
    let was_restored = takeover == Takeover::Started && !is_expiring(record);
    let to = millis(assertion.max_ttl).to_string();
    let own = &node.client_name;
    others(&connection.pipeline, own, |peer| peer.blocks_change(from, &to, was_restored)).await
}

/// Updates the state of the takeover, and renames the connection if that changes its suffix.
pub(crate) fn note_takeover(
    connection: &Connection,
    node: &NodeCore,
    update: impl FnOnce(Takeover) -> Takeover,
) -> Takeover {
    // The mutex keeps the new name from overwriting the one that the first request for a lock sets.
    let mut state = lock(&node.state);
    let (before, may_hold) = (state.takeover, state.has_sent());
    state.takeover = update(before);
    if state.takeover.suffix(may_hold) != before.suffix(may_hold) {
        connection.rename(&node.connection_name(&state));
    }
    state.takeover
}

/// Whether `join.lua` has marked the record for replacement, with a zero before its time.
fn is_expiring(record: &str) -> bool {
    record.split(' ').nth(2).is_some_and(|since| since.len() > 1 && since.starts_with('0'))
}
