//! Turns the reply of `join.lua` into the node's eligibility, and into what later grants must compare.

use std::time::{Duration, Instant};

use super::Checker;
use super::script::Tracking;
use crate::error::{Failure, NodeErrorKind};
use crate::quorum::membership::Eviction;
use crate::quorum::node_status::EVICTION_REASON;
use crate::quorum::settings::OtherMaxTtl;
use crate::redis_node::core::eligibility::{Eligibility, QuarantineKind};
use crate::redis_node::core::peers::OtherClients;
use crate::redis_node::membership::join_reply::{JoinReply, RecordState};
use crate::redis_node::protocol::command::{ExpectedRecord, ProcessCheck};
use crate::redis_node::wire::in_flight::RecordView;
use crate::runtime::clock::saturating_add;

impl Checker {
    /// Decides whether the node is refused, in quarantine or eligible. `users` tells whether other
    /// clients still use a record with a different `max_ttl`, and only affects the error message.
    pub(super) fn decide(
        &self,
        joined: &JoinReply,
        users: Option<OtherClients>,
        now: Instant,
    ) -> Eligibility {
        let refused = |kind: NodeErrorKind| Eligibility::Refused(kind.into());
        // Look for a duplicate server first, because it is the only refusal that also blocks
        // renewals.
        if !joined.run_id.is_empty() && !self.servers.register(self.index, &joined.run_id) {
            return refused(NodeErrorKind::SameServer);
        }
        if let Some(replaced_in) = joined.replaced_in {
            let other = self.expected.other_max_ttl(&joined.record).unwrap_or_default();
            let other = Duration::from_millis(other.parse().unwrap_or_default());
            let reason = format!("its previous clients used a `max_ttl` of {other:?}").into();
            // The record does not cover this client's locks yet, so no waiver applies.
            let until = saturating_add(now, replaced_in);
            return Eligibility::Quarantined {
                until,
                reason,
                kind: QuarantineKind::MaxTtlChanging,
            };
        }
        match joined.state {
            RecordState::Accepted => {}
            RecordState::Replica => return refused(NodeErrorKind::Replica),
            RecordState::ClusterMember
            | RecordState::Expiring
            | RecordState::Mismatch
            | RecordState::Missing => {
                // Only a client that tries to change `max_ttl` looks for other clients.
                let has_looked = self.other_max_ttl == OtherMaxTtl::Replace;
                let remedy = users.filter(|_| has_looked).and_then(OtherClients::remedy);
                return Eligibility::Refused(self.expected.mismatch(&joined.record, remedy));
            }
        }
        if let Some(policy) = joined.evictions.policy_name()
            && self.expected.eviction == Eviction::Refuse
        {
            let failure = Failure::with_source(NodeErrorKind::MayEvict, policy.to_owned());
            return Eligibility::Refused(failure);
        }
        let left = (self.expected.max_ttl + self.pause()).saturating_sub(joined.intact_for);
        if let Some(at_risk) = joined.evictions.quarantine() {
            let until = saturating_add(now, left.max(at_risk));
            let reason = EVICTION_REASON.into();
            return Eligibility::Quarantined { until, reason, kind: QuarantineKind::AfterEviction };
        }
        if left.is_zero() {
            return Eligibility::Eligible;
        }
        let until = saturating_add(now, left);
        let reason = if self.expected.is_group {
            "since the first client connected to its current primary".into()
        } else {
            joined.quarantine_reason(self.expected.max_ttl).into()
        };
        let kind = if self.address.waives_quarantine {
            QuarantineKind::Waived
        } else {
            QuarantineKind::Regular
        };
        Eligibility::Quarantined { until, reason, kind }
    }

    /// Returns the view of the record that later grants on this connection are validated against.
    pub(super) fn view(&self, joined: &JoinReply, tracking: Tracking, changes: u64) -> RecordView {
        // A group's new process also starts a pause, which no client may waive.
        let process_check = if self.address.waives_quarantine && !self.expected.is_group {
            ProcessCheck::Skipped
        } else if tracking == Tracking::UnsupportedWithoutInfo {
            ProcessCheck::AfterScript
        } else {
            ProcessCheck::InScript
        };
        let is_tracked = tracking == Tracking::Active;
        if !joined.is_accepted() {
            return RecordView::new(changes, is_tracked, None);
        }
        let (key, value) = (self.expected.record_key.clone(), joined.record.clone());
        let evicted_keys = joined.evictions.count_to_compare();
        let record = ExpectedRecord { key, value, process_check, evicted_keys };
        RecordView::new(changes, is_tracked, Some(record))
    }
}
