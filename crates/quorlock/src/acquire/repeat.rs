//! Repeats a round that found no quorum, if the cause may already have passed.
//!
//! Without this, a call that does not wait would fail just because a server had closed an idle
//! connection or another database had been flushed. The extra rounds belong to the same attempt and
//! share its request timeout. Retries after a delay are handled by `Client::wait_and_retry`.

use std::time::Instant;

use crate::acquire::round::AcquireFailure;
use crate::acquire::{LockParams, round};
use crate::client::Client;
use crate::error::NodeErrorKind;
use crate::hold::Acquired;
use crate::quorum::node::Node;
use crate::quorum::verdict::NodeSet;

/// The maximum number of extra rounds for one cause. One is enough unless connections close one
/// after another, or other databases on the same servers are flushed as often as locks are acquired.
const MAX_REPEATS: usize = 8;

impl Client {
    /// Runs another round by `end` if the nodes that failed may be able to grant the lock now.
    /// Otherwise returns `failure`.
    pub(crate) async fn repeat(
        &self,
        params: &LockParams,
        end: Instant,
        mut failure: AcquireFailure,
    ) -> Result<Acquired, AcquireFailure> {
        // Different nodes may have failed for different reasons.
        if self.record_may_have_changed(&failure) {
            failure = match self.repeat_after_change(params, end, failure).await {
                Ok(acquired) => return Ok(acquired),
                Err(failure) => failure,
            };
        }
        if failure.involves_disconnect() {
            failure = match self.repeat_after_reconnect(params, end, failure).await {
                Ok(acquired) => return Ok(acquired),
                Err(failure) => failure,
            };
        }
        if failure.involves_quarantine() {
            return self.repeat_after_quarantine(params, end, failure).await;
        }
        Err(failure)
    }

    /// Returns `true` if a node that can grant locks rejected this one because its membership
    /// record may have changed.
    ///
    /// This can be a false alarm. A server sends a notification for every flush, and for every
    /// change to a key with the record's name, in any of its databases.
    fn record_may_have_changed(&self, failure: &AcquireFailure) -> bool {
        let AcquireFailure::NoQuorum(failures) = failure else { return false };
        failures.iter().any(|failure| {
            matches!(failure.kind(), NodeErrorKind::Quarantined | NodeErrorKind::Forgot)
                && self.may_grant(failure.node())
        })
    }

    /// Returns `true` if the node with this name currently grants locks.
    pub(crate) fn may_grant(&self, name: &str) -> bool {
        self.nodes.list.iter().any(|node| **node.name() == *name && is_voting(&**node))
    }

    /// Repeats the round after the membership records have been checked again.
    async fn repeat_after_change(
        &self,
        params: &LockParams,
        end: Instant,
        mut failure: AcquireFailure,
    ) -> Result<Acquired, AcquireFailure> {
        for _ in 0..MAX_REPEATS {
            let nodes = self.nodes.list.iter().enumerate().filter(|(_, node)| is_voting(&***node));
            let voting = nodes.fold(NodeSet::EMPTY, |all, (index, _)| all.with(index));
            if !self.nodes.connected(voting, self.needed(params), end).await {
                break;
            }
            failure = match self.repeat_once(params, end).await {
                Err(failure) if self.record_may_have_changed(&failure) => failure,
                outcome => return outcome,
            };
        }
        Err(failure)
    }

    /// Repeats the round if enough quarantines end when counted from the start of each server.
    async fn repeat_after_quarantine(
        &self,
        params: &LockParams,
        end: Instant,
        failure: AcquireFailure,
    ) -> Result<Acquired, AcquireFailure> {
        if !self.shorten_quarantines(self.needed(params), end).await {
            return Err(failure);
        }
        self.repeat_once(params, end).await
    }

    /// Repeats the round if enough nodes can be reconnected.
    ///
    /// Servers close idle connections, and a process that was suspended may find that all of its
    /// connections have been closed. A closed connection counts as connected until the client has
    /// noticed, so the extra round can fail for the same reason.
    async fn repeat_after_reconnect(
        &self,
        params: &LockParams,
        end: Instant,
        failure: AcquireFailure,
    ) -> Result<Acquired, AcquireFailure> {
        let mut may_grant = failure.granted_or_disconnected(&self.nodes);
        for _ in 0..MAX_REPEATS {
            let needed = self.needed(params);
            if may_grant.len() < needed || !self.nodes.connected(may_grant, needed, end).await {
                break;
            }
            may_grant = match self.repeat_once(params, end).await {
                Err(next) if next.involves_disconnect() => {
                    next.granted_or_disconnected(&self.nodes)
                }
                Err(AcquireFailure::NoQuorum(_)) => break,
                outcome => return outcome,
            };
        }
        // Report the first failure, which names the cause. A later one may only show that a node has
        // been down since then.
        Err(failure)
    }

    /// Runs one more round, with a new lock value and the time that remains until `end`.
    async fn repeat_once(
        &self,
        params: &LockParams,
        end: Instant,
    ) -> Result<Acquired, AcquireFailure> {
        let now = self.nodes.clock.now();
        let left = end.saturating_duration_since(now);
        round::acquire(&self.nodes, &params.spec, left, None, self.new_lock_value(), now).await
    }
}

fn is_voting(node: &dyn Node) -> bool {
    node.status().may_grant()
}
