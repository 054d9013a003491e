//! Decides what a client claims between the runs of one node check.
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
//!   B can notice this (`LastServer::came_after`).
//! - `NewTracker` says that a new connection is about to track the record. The server stores a
//!   *tracking entry* for each connection that tracks a key, and keeps it until the key is written,
//!   even if the connection has closed. This claim lets the script *sweep* (free) stale entries by
//!   rewriting the record unchanged. To avoid leaking entries, a client tracks only a record that
//!   will be rewritten or will expire.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Checker;
use crate::observe::Event;
use crate::redis_node::core::NodeCore;
use crate::redis_node::core::peers::OtherClients;
use crate::redis_node::membership::join_reply::{JoinReply, RecordState, Start};
use crate::redis_node::membership::takeover::is_expiring;
use crate::redis_node::protocol::command::{Claim, Permits};

/// The state that one check carries from one run of the script to the next.
#[derive(Default)]
pub(super) struct Findings {
    /// The claim to pass to the next run.
    pub(super) claim: Option<Claim>,
    pub(super) permits: Permits,
    /// Whether other clients still use the record's `max_ttl`, if it differs from this client's.
    /// This is `None` until the other clients have been looked up.
    pub(super) users: Option<OtherClients>,
    /// The record, if an earlier run set its `SINCE` time. It is saved here because later runs only
    /// report that the record is unchanged.
    pub(super) written: Option<String>,
    /// See `NodeCheck::has_forgotten`.
    pub(super) has_forgotten: bool,
    /// Whether a group's tenure has just been confirmed, so that the next run needs no roll call.
    pub(super) is_confirmed: bool,
    /// When the connection attempt started, if the check is part of one.
    pub(super) connecting_since: Option<Instant>,
}

impl Findings {
    /// Remembers the parts of a run's result that later runs will need.
    pub(super) fn note(&mut self, joined: &JoinReply) {
        if joined.replaced_in.is_some() {
            self.claim = Some(Claim::Unused(joined.record.clone()));
        }
        if joined.start != Start::Unchanged {
            self.written = Some(joined.record.clone());
        }
        self.has_forgotten |= joined.has_forgotten;
    }

    /// Withdraws the `Unused` claim if it failed because another client marked the record first, and
    /// returns whether it did. The next try then looks up the record's users again.
    pub(super) fn withdraw_stale_claim(&mut self, joined: &JoinReply) -> bool {
        let is_stale = self.users == Some(OtherClients::None)
            && joined.state == RecordState::Mismatch
            && is_expiring(&joined.record);
        if is_stale {
            self.claim = None;
            self.users = None;
        }
        is_stale
    }
}

impl Checker {
    /// Records that `record` is being replaced, and warns once if that raises the node's `max_ttl`.
    pub(super) fn note_takeover(&self, node: &NodeCore, record: &str) {
        let is_new = !node.set_taking_over(true);
        let recorded = self.expected.other_max_ttl(record).and_then(|millis| millis.parse().ok());
        let Some(from) = recorded.map(Duration::from_millis) else { return };
        let to = self.expected.max_ttl;
        if is_new && to > from {
            node.events.emit(|| Event::RaisingMaxTtl { node: Arc::clone(&node.name), from, to });
        }
    }

    /// Returns whether this client has used another server as this node since the record's `SINCE`.
    pub(super) fn is_outdated(&self, joined: &JoinReply, node: &NodeCore) -> bool {
        if !joined.is_accepted() {
            return false;
        }
        let Some(last) = node.last_server() else { return false };
        // A group's old primary may act as the node during the pause.
        let intact_for = joined.intact_for.saturating_sub(self.pause());
        last.came_after(&joined.record, intact_for, node.clock.now(), self.expected.durability)
    }
}

#[cfg(test)]
mod tests {
    use redis::Value;

    use super::*;

    fn reply(state: &str, from: &str) -> JoinReply {
        let string = |text: &str| Value::BulkString(text.into());
        let mut parts = Vec::from([state, "run", "noeviction", "0", "record"].map(string));
        parts.extend([Value::Int(1), Value::Int(1), string(from)]);
        JoinReply::read(&Value::Array(parts)).expect("the reply is valid")
    }

    #[test]
    fn g1_a_check_claims_only_a_record_that_it_has_written_or_is_replacing() {
        let mut findings = Findings::default();
        findings.note(&reply("joined", "known"));
        assert!(findings.claim.is_none() && findings.written.is_none());
        findings.note(&reply("expiring", ""));
        assert!(matches!(findings.claim, Some(Claim::Unused(_))));
    }

    #[test]
    fn g1_a_check_remembers_a_data_loss_that_only_its_first_run_reports() {
        let mut findings = Findings::default();
        findings.note(&reply("joined", "forgot start"));
        findings.note(&reply("joined", "known"));
        assert!(findings.has_forgotten);
    }
}
