//! Performs the node check, which compares a server with its membership record.
//!
//! [`Checker::check`] runs on every new connection, and again whenever its result may have changed:
//!
//! 1. It runs `join.lua`, which compares the record with the server and rewrites it if necessary.
//!    The script is atomic, so two clients cannot start two different quarantines. A missing record is
//!    written only if the other nodes' records do not contradict it (`other_records.rs`).
//! 2. It *tracks* the record (`CLIENT TRACKING`), so that the server reports the next change, such
//!    as a flush. From then on, a grant counts only if it arrives before any such report. Without
//!    support for tracking, every acquire compares the record instead (`same_process.lua`).
//! 3. It turns the script's reply into an [`Eligibility`]. The node is eligible to grant
//!    locks, in quarantine, or refused (for example, because it is a replica or the settings in its
//!    record differ from the client's).
//!
//! `script.rs` performs the first two steps, and `decision.rs` the third. `claims.rs` decides whether the
//! script has to run again. An eviction leaves the record unchanged, and has its own rules in
//! `redis_node/eviction.rs`.

mod claims;
mod decision;
mod looking;
mod script;

use std::sync::Arc;
use std::time::{Duration, Instant};

use self::claims::Findings;
use self::script::{Tracking, load_wrapped_scripts};
use crate::error::Failure;
use crate::quorum::membership::ExpectedMembership;
use crate::quorum::settings::OtherMaxTtl;
use crate::redis_node::address::Address;
use crate::redis_node::core::NodeCore;
use crate::redis_node::core::connection::Connection;
use crate::redis_node::core::eligibility::{Eligibility, NodeCheck, QuarantineKind, RECHECK};
use crate::redis_node::core::last_server::LastServer;
use crate::redis_node::core::peers::OtherClients;
use crate::redis_node::group::tenure::PAUSE;
use crate::redis_node::membership::join_reply::RecordState;
use crate::redis_node::membership::other_records::{self, OtherRecords};
use crate::redis_node::membership::servers::Servers;
use crate::redis_node::membership::takeover::{is_expiring, users_of_record};
use crate::redis_node::protocol::command::{Claim, Permits};
use crate::redis_node::protocol::reply::fail_if_temporary;
use crate::redis_node::protocol::values::{read, words};
use crate::redis_node::wire::in_flight::RecordView;
use crate::redis_node::wire::login::Handshake;
use crate::runtime::clock::saturating_add;

/// The maximum number of tries in one check. If the record is still changing after that, the last
/// result is used, and each acquire compares the record until the next check.
const MAX_TRIES: usize = 3;

/// Checks one node against this client's settings.
#[derive(Clone)]
pub(crate) struct Checker {
    /// The settings that the node must match, including the node list and `max_ttl`.
    pub(crate) expected: ExpectedMembership,
    pub(crate) servers: Arc<Servers>,
    pub(crate) other_records: Arc<OtherRecords>,
    /// The request timeout for the default TTL.
    pub(crate) time_limit: Duration,
    /// The node's position in the node list.
    pub(crate) index: usize,
    pub(crate) address: Address,
    pub(crate) other_max_ttl: OtherMaxTtl,
}

/// The reason for a node check.
pub(super) enum CheckReason<'a> {
    /// The connection has just been opened, by an attempt that started at this time.
    Connected(Instant),
    /// The result of the previous check may be out of date.
    Recheck,
    /// This client wrote the given record, and requests that the quarantine be measured from the
    /// start of the server process.
    CountFromStart(&'a str),
}

impl Checker {
    /// Checks the node on `connection` and starts tracking its membership record.
    pub(super) async fn check(
        &self,
        connection: &Connection,
        node: &NodeCore,
        reason: CheckReason<'_>,
    ) -> NodeCheck {
        self.other_records.set_connection(self.index, Some(&connection.pipeline));
        if !matches!(self.other_max_ttl, OtherMaxTtl::Adopt | OtherMaxTtl::Look) {
            return self.check_as_configured(connection, node, reason).await;
        }
        let changes = connection.invalidations.changes();
        let reply = connection.pipeline.ask(words(&["GET", &self.expected.record_key])).await;
        if let Err(failure) = fail_if_temporary(&reply) {
            return NodeCheck::failed(failure, changes);
        }
        let record: String = read(&reply).unwrap_or_default();
        let mut checker = self.clone();
        if let Some(max_ttl) = self.expected.other_max_ttl(&record).and_then(|it| it.parse().ok()) {
            checker.expected.max_ttl = Duration::from_millis(max_ttl);
        }
        if !is_expiring(&record) {
            return checker.check_as_configured(connection, node, reason).await;
        }
        // A check with the old `max_ttl` would cancel the replacement of the record.
        let reply = connection.pipeline.ask(words(&["PTTL", &self.expected.record_key])).await;
        let expires_in = Duration::from_millis(read(&reply).unwrap_or_default());
        // The record can be replaced during the last `max_ttl` before it expires.
        let left = expires_in.saturating_sub(checker.expected.max_ttl).max(RECHECK);
        let until = saturating_add(node.clock.now(), left);
        let reason = "its clients are changing their `max_ttl`".into();
        let eligibility = Eligibility::Quarantined { until, reason, kind: QuarantineKind::Regular };
        let view = RecordView::new(changes, false, None);
        NodeCheck { eligibility, view, ..NodeCheck::default() }
    }

    /// Checks the node against the expected settings. Tries again if the record changed during the
    /// check, up to [`MAX_TRIES`] times in total.
    async fn check_as_configured(
        &self,
        connection: &Connection,
        node: &NodeCore,
        reason: CheckReason<'_>,
    ) -> NodeCheck {
        let claim = match reason {
            CheckReason::Connected(_) => connection.can_track().then_some(Claim::NewTracker),
            CheckReason::Recheck => None,
            CheckReason::CountFromStart(record) => Some(Claim::Own(record.to_owned())),
        };
        let connecting_since = match reason {
            CheckReason::Connected(started) => Some(started),
            CheckReason::Recheck | CheckReason::CountFromStart(_) => None,
        };
        let is_confirmed = connecting_since.is_some();
        // A record is never replaced while it is unknown whether other clients use it.
        let users = (self.other_max_ttl != OtherMaxTtl::Replace).then_some(OtherClients::Unknown);
        let permits = Permits {
            new_record: self.expected.nodes.is_single() && !self.only_looks(),
            anonymous_server: self.is_plain_lock(),
            cluster_member: false,
            evictions: self.address.ignores_eviction,
        };
        let mut findings = Findings {
            claim,
            permits,
            users,
            is_confirmed,
            connecting_since,
            ..Findings::default()
        };
        for _ in 1..MAX_TRIES {
            let (check, is_stale) = self.check_once(connection, node, &mut findings).await;
            let is_current = !is_stale && connection.invalidations.changes() == check.view.changes;
            // Every request that a former primary rejects counts as a change, so another try would
            // only delay the move to the new primary.
            if is_current || check.eligibility.suggests_failover() {
                return check;
            }
        }
        self.check_once(connection, node, &mut findings).await.0
    }

    /// Runs the script, and runs it again if the reply gives this client a [`Claim`] to make.
    /// Returns the result of the check and whether it is already stale ([`Tracking::Late`] or
    /// [`Findings::withdraw_stale_claim`]).
    ///
    /// The loop terminates because other clients and records are looked up only once, and because the
    /// `Outdated` claim replaces the outdated record.
    async fn check_once(
        &self,
        connection: &Connection,
        node: &NodeCore,
        findings: &mut Findings,
    ) -> (NodeCheck, bool) {
        loop {
            let active_at = node.clock.now();
            let changes = connection.invalidations.changes();
            let reply = self.run_script_in_tenure(connection, findings).await;
            // Only the first run may sweep, because a sweep makes every other client check again.
            findings.claim.take_if(|claim| matches!(claim, Claim::NewTracker));
            let (mut joined, tracking) = match reply {
                Ok(reply) => reply,
                Err(failure) => {
                    let is_rejected = failure.is_server_reply() && !failure.suggests_failover();
                    if is_rejected && findings.users == Some(OtherClients::None) {
                        node.note_rejected_takeover(failure.clone());
                    }
                    return (NodeCheck::failed(failure, changes), false);
                }
            };
            // The script does not read the record of a replica.
            if joined.state != RecordState::Replica {
                self.other_records.note_record(self.index, &joined.record);
            }
            if joined.state == RecordState::Missing && !findings.permits.new_record {
                let conflict =
                    self.conflict_with_other_records(node, active_at, findings.connecting_since);
                if let Some(conflict) = conflict.await {
                    return (NodeCheck::failed(conflict, changes), false);
                }
                if self.only_looks() && !self.has_copies(connection).await {
                    return (self.without_record(&joined, node.clock.now(), changes), false);
                }
                findings.permits.new_record = true;
                continue;
            }
            if findings.users.is_none() && self.expected.other_max_ttl(&joined.record).is_some() {
                // The record has a different `max_ttl`. It can be replaced if no client uses it.
                let users = users_of_record(connection, node, &self.expected, &joined.record);
                match users.await {
                    Ok(users) => findings.users = Some(users),
                    Err(failure) => return (NodeCheck::failed(failure, changes), false),
                }
                if findings.users == Some(OtherClients::None) {
                    findings.claim = Some(Claim::Unused(joined.record));
                }
                continue;
            }
            if self.is_outdated(&joined, node) {
                // Another server acted as this node in the meantime, so restart the quarantine.
                findings.claim = Some(Claim::Outdated(joined.record));
                continue;
            }
            findings.note(&joined);
            joined.evictions.note_check(active_at);
            let may_lack_scripts =
                findings.connecting_since.is_some() || node.evictions().lock_copies().is_none();
            if joined.evictions.lock_copies().is_some()
                && may_lack_scripts
                && connection.handshake != Handshake::Minimal
            {
                load_wrapped_scripts(&connection.pipeline).await;
            }
            if joined.is_accepted() {
                node.set_taking_over(false);
            } else if joined.replaced_in.is_some() {
                self.note_takeover(node, &joined.record);
            }
            let is_claim_stale = findings.withdraw_stale_claim(&joined);
            let is_late = tracking == Tracking::Late && joined.is_accepted();
            let server = || Box::new(LastServer { record: joined.record.clone(), active_at });
            let check = NodeCheck {
                eligibility: self.decide(&joined, findings.users, node.clock.now()),
                evictions: joined.evictions.clone(),
                wrote_record: findings.written.as_ref() == Some(&joined.record),
                has_forgotten: findings.has_forgotten,
                server: joined.is_accepted().then(server),
                pause: joined.pause(node.clock.now()),
                view: self.view(&joined, tracking, changes),
            };
            return (check, is_late || is_claim_stale);
        }
    }

    /// Returns whether the client asks for no more than a plain `SET NX` lock guarantees.
    fn is_plain_lock(&self) -> bool {
        self.address.waives_quarantine && self.expected.is_single_server()
    }

    /// `asked_at` is when this node was asked for its own record.
    async fn conflict_with_other_records(
        &self,
        node: &NodeCore,
        asked_at: Instant,
        connecting_since: Option<Instant>,
    ) -> Option<Failure> {
        let now = node.clock.now();
        let round_trip = now.saturating_duration_since(asked_at);
        let connecting = now.saturating_duration_since(connecting_since.unwrap_or(now));
        let time_limit =
            if self.address.waives_quarantine { Duration::ZERO } else { self.time_limit };
        let timeout = other_records::timeout(time_limit, round_trip, connecting);
        self.other_records.conflict(self.index, &self.expected, node.sleep(timeout)).await
    }

    /// Returns the time that precedes each quarantine of this node.
    fn pause(&self) -> Duration {
        if self.expected.is_group { PAUSE } else { Duration::ZERO }
    }
}
