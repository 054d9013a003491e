//! Repeats a request that has failed on stale connections, and lists every other repetition.
//!
//! A gateway may drop an idle connection without telling either end. So if a request times out on a
//! [stale](super::node::STALE_AFTER) connection, the call waits for a working one and repeats the
//! request once. The same goes for a connection that turns out to lead to a former primary. Every
//! call that acquires, extends or resumes a lock, or that queries or deletes records, does this
//! through [`StaleRetry`].
//!
//! # When a request is repeated
//!
//! | Request | Reason | Limit | Code |
//! |---|---|---|---|
//! | Those named above | The connection was stale. | Once | This file |
//! | A read or write of a job's history | A former primary rejected it. | Once | `redis_node/inquiry/mod.rs` |
//! | Any | The server lacks the script or command. | Once per form | `redis_node/core/exchange.rs` |
//! | A release or a completion record | The node has not confirmed it. | Until it does, within the bounds of G4, or `RECORD_RETRY_PERIOD` for a record | `redis_node/core/exchange.rs` |
//! | An acquire | A connection closed, a membership record changed or a quarantine was shortened. | The request timeout | `lock/acquire/attempt.rs` |
//! | An acquire | The vote was split. | Ten seconds | `lock/acquire/split_vote.rs` |
//! | An acquire of a waiting call | The attempt failed. | The wait timeout or, without one, ten seconds without a quorum | `lock/acquire/retry_loop.rs`, `lock/wait/retry_limit.rs` |
//! | An automatic renewal | The renewal failed or timed out. | The lock's deadline | `lock/hold/renewer.rs` |
//! | The renewal that resumes a lease | Some nodes were still connecting. | Once | `lock/resume.rs` |

use std::time::Duration;

use crate::error::{Error, NodeError, NodeErrorKind};
use crate::quorum::Nodes;
use crate::quorum::node::CONNECT_TIMEOUT;
use crate::runtime::CloseSignal;
use crate::runtime::clock::saturating_add;

/// An error that may mean that too few nodes have replied.
pub(crate) trait MissedQuorum {
    /// Returns the failures that prevented a quorum, or none if the error has another cause.
    fn node_failures(&self) -> &[NodeError];
}

impl MissedQuorum for Error {
    fn node_failures(&self) -> &[NodeError] {
        match self {
            Self::NoQuorum { failures, .. } | Self::Quarantined { failures, .. } => failures,
            _ => &[],
        }
    }
}

impl MissedQuorum for Vec<NodeError> {
    fn node_failures(&self) -> &[NodeError] {
        self
    }
}

/// The conditions under which one call repeats its request after a stale connection.
pub(crate) struct StaleRetry<'a> {
    pub(crate) nodes: &'a Nodes,
    /// The number of nodes that the request needs.
    pub(crate) needed: usize,
    /// How long to wait for them to be connected.
    pub(crate) timeout: Duration,
    /// Ends the wait, for a request that a closed handle must not send.
    pub(crate) closing: Option<&'a CloseSignal>,
}

impl<'a> StaleRetry<'a> {
    /// Returns the conditions for a request that needs a quorum, and can wait for one connection
    /// attempt.
    pub(crate) fn new(nodes: &'a Nodes) -> Self {
        Self { nodes, needed: nodes.quorum(), timeout: CONNECT_TIMEOUT, closing: None }
    }

    /// Runs `request`, and runs it once more if it has failed on stale connections.
    pub(crate) async fn run<T, E: MissedQuorum, F: Future<Output = Result<T, E>>>(
        self,
        request: impl Fn() -> F,
    ) -> Result<T, E> {
        match request().await {
            // Boxed to keep this rare path out of the future.
            Err(error) => Box::pin(self.after(error, request)).await,
            outcome => outcome,
        }
    }

    /// Runs `request` if its first try has failed with `error` on stale connections. Otherwise,
    /// returns `error`.
    pub(crate) async fn after<T, E: MissedQuorum, F: Future<Output = Result<T, E>>>(
        self,
        error: E,
        request: impl FnOnce() -> F,
    ) -> Result<T, E> {
        let replace = self.replace_connections(error.node_failures());
        let is_replaced = match self.closing {
            Some(closing) => closing.unless(replace).await.unwrap_or(false),
            None => replace.await,
        };
        if !is_replaced {
            return Err(error);
        }
        match request().await {
            // The address has not moved yet, and only the first error has the server's own reply.
            Err(again) if suggests_failover(&error) && suggests_failover(&again) => Err(error),
            outcome => outcome,
        }
    }

    /// Replaces the stale connections among `failures`. Returns `true` if there were any, and enough
    /// nodes are connected in time.
    async fn replace_connections(&self, failures: &[NodeError]) -> bool {
        let mut usable = self.nodes.all();
        let mut has_stale = false;
        for (index, node) in self.nodes.list.iter().enumerate() {
            let Some(failure) = failures.iter().find(|it| *it.node() == **node.name()) else {
                continue;
            };
            if failure.kind() == NodeErrorKind::NoAnswer {
                node.replace_stale_connection();
            }
            if node.had_stale_connection() {
                has_stale = true;
            } else {
                usable = usable.without(index);
            }
        }
        let end = saturating_add(self.nodes.clock.now(), self.timeout);
        has_stale && self.nodes.connected(usable, self.needed, end).await
    }
}

fn suggests_failover(error: &impl MissedQuorum) -> bool {
    error.node_failures().iter().any(|it| it.failure().suggests_failover())
}
