//! Waits for the first connections of a new handle before it makes an attempt.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::acquire::LockParams;
use crate::acquire::quarantine::QUARANTINE_DECISION_TIME;
use crate::acquire::round::AcquireFailure;
use crate::client::Client;
use crate::guard::Guard;
use crate::quorum::node::INITIAL_CONNECT_TIMEOUT;
use crate::runtime::clock::saturating_add;
use crate::wait::timing::WaitLimit;

impl Client {
    /// Waits for the first connections of a new handle, then makes the first attempt.
    pub(crate) async fn connect_and_attempt(
        self: &Arc<Self>,
        params: &LockParams,
        started: Instant,
    ) -> Result<Guard, AcquireFailure> {
        // Even with a wait timeout of zero, allow one request timeout for connecting, so that the
        // call can send one request.
        let once = saturating_add(started, params.spec.time_limit);
        let end = WaitLimit::new(started, params.wait_for).end().map(|end| end.max(once));
        let is_connected = self.connect(self.needed(params), end).await;
        // If connecting timed out, there are no replies to wait for. The attempt then only collects
        // each node's error.
        let time_limit = if is_connected { params.spec.time_limit } else { Duration::ZERO };
        // Read the clock again, so that the time spent connecting does not shorten the validity.
        let mut attempted = self.attempt(params, time_limit, self.nodes.clock.now()).await;
        if let Err(AcquireFailure::NoQuorum(failures)) = &mut attempted
            && !is_connected
        {
            // Do not blame the healthy nodes, which were given no time to reply.
            failures.retain(|failure| !self.may_grant(failure.node()));
        }
        attempted
    }

    /// Waits until `needed` nodes are connected and can grant locks, or until the first connection
    /// attempt has finished for every node. Returns `false` if `end` is reached first.
    pub(crate) async fn connect(&self, needed: usize, end: Option<Instant>) -> bool {
        if self.nodes.are_settled() {
            return true;
        }
        // Boxed because only the first few locks of a handle wait for connections.
        let connect = Box::pin(self.connect_eligible(needed));
        let Some(end) = end else {
            connect.await;
            return true;
        };
        tokio::select! {
            biased;
            () = connect => true,
            () = self.nodes.clock.sleep_until(end) => false,
        }
    }

    /// Waits until `count` nodes are connected or the first connection attempt has finished for
    /// every node, then shortens their quarantines if that is safe.
    pub(crate) async fn connect_eligible(&self, count: usize) {
        let last = saturating_add(self.nodes.clock.now(), INITIAL_CONNECT_TIMEOUT);
        self.nodes.connect(count).await;
        if self.waives_a_quarantine() {
            return self.shorten_waived_quarantines().await;
        }
        let end = saturating_add(self.nodes.clock.now(), QUARANTINE_DECISION_TIME).min(last);
        self.shorten_quarantines(count.min(self.nodes.quorum()), end).await;
    }
}
