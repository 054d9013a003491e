//! Makes one attempt to acquire a lock, turning a validated request into a guard or a failure.
//!
//! An attempt is normally a single round (`round.rs`), which sends a request to every node and
//! counts the replies. If the round finds no quorum because of a transient problem, such as a
//! closed idle connection, `repeat.rs` runs another round within the same request timeout.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::Either;

use crate::acquire::round::AcquireFailure;
use crate::acquire::{LockParams, round};
use crate::client::Client;
use crate::guard::Guard;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::Access;
use crate::runtime::clock::saturating_add;

impl Client {
    /// Makes one attempt. Readers share the attempt with the other tasks of their handle.
    pub(crate) fn attempt<'a>(
        self: &'a Arc<Self>,
        params: &'a LockParams,
        time_limit: Duration,
        start: Instant,
    ) -> impl Future<Output = Result<Guard, AcquireFailure>> + Send + 'a {
        match params.spec.access {
            Access::Exclusive => Either::Left(self.attempt_direct(params, time_limit, start)),
            Access::Shared => {
                Either::Right(Box::pin(self.attempt_shared(params, time_limit, start)))
            }
        }
    }

    /// Makes one attempt that is not shared with other tasks.
    ///
    /// Every round uses a new lock value. Otherwise the delayed rollback of one round could delete
    /// the keys of the next (hazard H1 in `docs/internals/how-it-works.md`).
    // This is not an `async fn`, because its future would then store the arguments twice. Small
    // allocations are the fastest, so the `Future` that acquires a lock is kept small and its rare
    // paths are boxed.
    pub(crate) fn attempt_direct(
        &self,
        params: &LockParams,
        time_limit: Duration,
        start: Instant,
    ) -> impl Future<Output = Result<Guard, AcquireFailure>> + Send {
        let lock_value = self.new_lock_value();
        async move {
            let acquired = match round::acquire(
                &self.nodes,
                &params.spec,
                time_limit,
                params.split_timeout.as_deref(),
                lock_value,
                start,
            )
            .await
            {
                // Boxed to keep this rare path out of the future.
                Err(failure @ AcquireFailure::NoQuorum(_)) => {
                    let end = saturating_add(start, time_limit);
                    Box::pin(self.repeat(params, end, failure)).await
                }
                outcome => outcome,
            };
            acquired
                .map(|acquired| self.on_success(params, time_limit, acquired))
                .inspect_err(|failure| self.on_failure(params, time_limit, failure))
        }
    }

    pub(crate) fn new_lock_value(&self) -> Arc<LockValue> {
        Arc::new(LockValue::new(self.id, self.entropy.bytes()).labelled(self.label.clone()))
    }

    /// Returns the number of nodes that must grant the lock.
    pub(crate) fn needed(&self, params: &LockParams) -> usize {
        params.spec.fencing.needed(self.nodes.quorum())
    }
}
