//! Notices that a node's server is no longer its primary.
//!
//! After a failover, the node's address leads to the new primary, but the former one may keep its
//! connections open for minutes. The client leaves it in three steps:
//!
//! 1. Any reply that [suggests a failover](Failure::suggests_failover) makes a node check due.
//! 2. If the check agrees, `membership/monitor.rs` has the connection replaced.
//! 3. The call that got the reply waits for both, and repeats its request (`quorum/repeat.rs`).
//!    Pending releases and failed renewals follow, as they do after any reconnect.
//!
//! For a group, the check asks the witnesses instead, and they decide where requests go.

use std::time::Instant;

use crate::error::{Failure, NodeErrorKind};
use crate::redis_node::core::NodeState;
use crate::redis_node::core::eligibility::Eligibility;
use crate::redis_node::core::session::Session;

impl NodeState {
    /// Makes a node check due if `failure`, which occurred on the current connection, suggests a
    /// failover. A redirection becomes a temporary failure, unless the node's URL is wrong.
    #[cold]
    pub(super) fn note_failure(&mut self, failure: &mut Failure, now: Instant) {
        let Some(session) = self.session().filter(|_| failure.suggests_failover()) else { return };
        let invalidations = &session.connection.invalidations;
        if !invalidations.has_record() {
            return invalidations.request_check();
        }
        match &session.check.eligibility {
            Eligibility::Refused(why) if why.kind() == NodeErrorKind::Cluster => return,
            // A refused node is checked every second anyway.
            Eligibility::Refused(_) => {}
            _ if session.connection.gate.is_some() => {
                // The gate has already dealt with a redirection.
                if !failure.cause().is_some_and(|cause| cause.is_redirection()) {
                    invalidations.request_check();
                }
            }
            _ => {
                // A failover outdates the record, although the server reports no change.
                invalidations.note_record_change();
                self.stale_at = Some(now);
            }
        }
        if failure.is_redirection() {
            *failure = failure.restated_as(NodeErrorKind::Refused);
        }
    }
}

impl Session {
    /// Returns whether the latest check suggests that a new connection would reach another server.
    pub(super) fn may_have_successor(&self) -> bool {
        self.connection.gate.is_none() && self.check.eligibility.suggests_failover()
    }
}
