//! Reconnects without the usual backoff while a held lock cannot be renewed.
//!
//! After an outage, the backoff and a hanging connection attempt can together take three seconds,
//! which may be longer than a lease has left. While renewals are failing, connection attempts
//! therefore start at short intervals and run concurrently.

use futures::future::{BoxFuture, select_all};

use crate::error::Failure;
use crate::redis_node::core::NodeCore;
use crate::redis_node::wire::transport::Abort;

/// The maximum number of concurrent connection attempts to one node. At a hundred attempts per TTL,
/// each attempt has 7% of the TTL to finish, which is more than a lease has to spare.
const MAX_ATTEMPTS: usize = 8;

/// Runs `attempt`, and starts further attempts concurrently while reconnecting is urgent. Returns
/// the result of the first attempt to finish, with the handle that aborts its connection.
pub(super) async fn first_of_attempts<'a, T>(
    node: &NodeCore,
    attempt: impl Fn(Abort) -> BoxFuture<'a, Result<T, Failure>>,
) -> Result<(T, Abort), Failure> {
    let mut attempts: Vec<(Abort, BoxFuture<'a, _>)> = Vec::new();
    loop {
        if attempts.len() == MAX_ATTEMPTS {
            // Keep the oldest attempt, because on a slow network no other has time to finish.
            attempts.remove(1).0.set();
        }
        let abort = Abort::default();
        let started = node.clock.now();
        attempts.push((abort.clone(), attempt(abort)));
        let first = select_all(attempts.iter_mut().map(|(_, future)| future));
        let (result, index) = tokio::select! {
            biased;
            (result, index, _) = first => (result, index),
            () = node.urgent_attempt_due(started) => continue,
        };
        let (abort, _) = attempts.swap_remove(index);
        for (other, _) in &attempts {
            other.set();
        }
        return result.map(|opened| (opened, abort));
    }
}
