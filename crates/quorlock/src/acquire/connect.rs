//! Waits for connections before a call's first attempt, if the handle is new or has been idle.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::acquire::LockParams;
use crate::acquire::quarantine::QUARANTINE_DECISION_TIME;
use crate::acquire::round::AcquireFailure;
use crate::client::Client;
use crate::error::Error;
use crate::guard::Guard;
use crate::quorum::node::{CONNECT_TIMEOUT, INITIAL_CONNECT_TIMEOUT};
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

    /// Repeats a `try_lock` that has failed with `error`, if stale connections may be the cause.
    pub(super) async fn try_on_new_connections(
        self: &Arc<Self>,
        params: &LockParams,
        error: Error,
    ) -> Result<Option<Guard>, Error> {
        let (Error::NoQuorum { failures, .. } | Error::Quarantined { failures, .. }) = &error
        else {
            return Err(error);
        };
        let replaced =
            self.nodes.replace_stale_connections(failures, self.needed(params), CONNECT_TIMEOUT);
        if !self.unless_closed(replaced).await? {
            return Err(error);
        }
        self.try_connected(params).await
    }

    /// Repeats the first attempt of a waiting call, if stale connections may have caused its
    /// `failure`. The wait timeout may be too short for the retry loop to do that.
    pub(super) async fn attempt_on_new_connections(
        self: &Arc<Self>,
        params: &LockParams,
        failure: AcquireFailure,
    ) -> Result<Guard, AcquireFailure> {
        let AcquireFailure::NoQuorum(failures) = &failure else { return Err(failure) };
        let time_limit = params.spec.time_limit;
        let replaced =
            self.nodes.replace_stale_connections(failures, self.needed(params), time_limit);
        if self.closing.unless(replaced).await != Some(true) {
            return Err(failure);
        }
        self.retry(params, None, false, time_limit, self.nodes.clock.now()).await
    }

    /// Waits until `needed` nodes are connected and can grant locks, or until the first connection
    /// attempt has finished for every node. Returns `false` if too few nodes can grant locks when `end`
    /// is reached.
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
            () = self.nodes.clock.sleep_until(end) => {
                // The time may have been spent on quarantines that only matter to other clients.
                self.statuses().iter().filter(|status| status.may_grant()).count() >= needed
            }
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
