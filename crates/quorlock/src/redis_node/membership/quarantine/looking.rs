//! Lets a handle that only inspects locks use a node without writing a missing membership record.
//!
//! The handle's prefix may be a mistake, and a record would hide that from the next command.

use std::time::Instant;

use super::Checker;
use crate::quorum::settings::OtherMaxTtl;
use crate::redis_node::core::connection::Connection;
use crate::redis_node::core::eligibility::{Eligibility, NodeCheck, QuarantineKind};
use crate::redis_node::eviction::set_key;
use crate::redis_node::membership::join_reply::JoinReply;
use crate::redis_node::protocol::values::{read, words};
use crate::redis_node::wire::in_flight::RecordView;
use crate::resources::{MEMBERSHIP_KEY_PREFIX, QUEUE_PREFIX};
use crate::runtime::clock::saturating_add;

impl Checker {
    pub(super) fn only_looks(&self) -> bool {
        self.other_max_ttl == OtherMaxTtl::Look
    }

    /// Returns whether the server keeps copies for this prefix. The prefix is then in use, and its record
    /// has to be restored, because only a complete check makes the copies readable.
    pub(super) async fn has_copies(&self, connection: &Connection) -> bool {
        let prefix =
            self.expected.record_key.strip_prefix(MEMBERSHIP_KEY_PREFIX).unwrap_or_default();
        let key = set_key(&format!("{QUEUE_PREFIX}{prefix}"));
        read(&connection.pipeline.ask(words(&["EXISTS", &key])).await).unwrap_or_default()
    }

    /// Returns the check of a node that answers queries, but grants no locks.
    pub(super) fn without_record(
        &self,
        joined: &JoinReply,
        now: Instant,
        changes: u64,
    ) -> NodeCheck {
        let until = saturating_add(now, self.expected.max_ttl);
        let reason = "it has no membership record for this prefix".into();
        NodeCheck {
            eligibility: Eligibility::Quarantined { until, reason, kind: QuarantineKind::Regular },
            evictions: joined.evictions.clone().without_record(),
            view: RecordView::new(changes, false, None),
            ..NodeCheck::default()
        }
    }
}
