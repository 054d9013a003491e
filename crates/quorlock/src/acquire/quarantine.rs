//! Shortens quarantines when they would otherwise prevent every client from acquiring a lock.
//!
//! A node that has just started may have forgotten locks, so it grants no new ones for `max_ttl`.
//! This quarantine normally counts from when the first client connects, not from when the server
//! started. A long-running server may have only just taken over the node's address, and its
//! predecessor may have granted a lock that is still held.
//!
//! If so many nodes are in quarantine that no client can acquire any lock, each quarantine may
//! count from the start of its server instead. `how-it-works.md` lists the other conditions.

use std::time::{Duration, Instant};

use futures::future::join_all;

use crate::client::Client;
use crate::node_status::{NodeStatus, quarantine_blocks_quorum};
use crate::runtime::clock::saturating_add;

/// How long to wait for a new quarantine to be shortened.
///
/// Only the client that wrote a node's membership record can make the quarantine count from the
/// start of the server. If that client does so at all, it does so within this time, so other
/// clients need not wait any longer.
pub(crate) const QUARANTINE_DECISION_TIME: Duration = Duration::from_millis(500);
/// How long a handle that waives the quarantine delays its first lock to shorten it for others.
const WAIVED_DECISION_TIME: Duration = Duration::from_millis(200);

impl Client {
    /// Makes quarantines count from the start of each server, if no client could acquire a lock
    /// otherwise. Returns `true` if it tried this and `needed` nodes can grant locks by `end`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some quarantines may have been shortened and others not.
    pub(crate) async fn shorten_quarantines(&self, needed: usize, end: Instant) -> bool {
        if !quarantine_blocks_quorum(&self.statuses(), self.nodes.quorum()) {
            return false;
        }
        let clock = &self.nodes.clock;
        let shorten_each = async {
            // Wait for all nodes first, because a node that connects later would stay in
            // quarantine.
            self.nodes.connect(self.nodes.len()).await;
            join_all(self.nodes.list.iter().map(|node| node.count_quarantine_from_server_start()))
                .await
        };
        let is_decided = tokio::select! {
            biased;
            is_decided = shorten_each => is_decided,
            () = clock.sleep_until(end) => Vec::new(),
        };
        // If another client wrote a node's membership record, poll until that client has had time
        // to shorten the quarantine.
        let mut pause = Duration::from_millis(1);
        loop {
            let statuses = self.statuses();
            let now = clock.now();
            let voting = statuses.iter().filter(|node| node.may_grant()).count();
            let mut undecided =
                statuses.iter().zip(&is_decided).filter(|(_, is_decided)| !**is_decided);
            if voting >= needed
                || now >= end
                || !undecided.any(|(node, _)| self.may_end_early(node))
            {
                return voting >= needed;
            }
            clock.sleep_until(saturating_add(now, pause).min(end)).await;
            pause = pause.saturating_mul(2);
        }
    }

    /// Shortens the quarantines that this handle waives. Its own attempts succeed anyway, but only
    /// the client that wrote a membership record can do this for the other clients.
    pub(crate) async fn shorten_waived_quarantines(&self) {
        let clock = &self.nodes.clock;
        let end = saturating_add(clock.now(), WAIVED_DECISION_TIME);
        self.nodes.connected(self.nodes.all(), self.nodes.len(), end).await;
        self.shorten_quarantines(self.nodes.quorum(), end).await;
    }

    pub(crate) fn waives_a_quarantine(&self) -> bool {
        let mut statuses = self.nodes.list.iter().map(|node| node.status());
        statuses.any(|status| matches!(status, NodeStatus::Quarantined { is_waived: true, .. }))
    }

    /// Returns `true` if this quarantine is so new that the client that wrote the membership record
    /// may still be about to shorten it.
    fn may_end_early(&self, node: &NodeStatus) -> bool {
        let decided = self.settings.max_ttl.saturating_sub(QUARANTINE_DECISION_TIME);
        matches!(node, NodeStatus::Quarantined { ends_in, .. } if *ends_in > decided)
    }

    pub(crate) fn statuses(&self) -> Vec<NodeStatus> {
        self.nodes.list.iter().map(|node| node.status()).collect()
    }
}
