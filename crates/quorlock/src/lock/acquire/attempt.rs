//! Makes one attempt to acquire a lock, turning a validated request into a guard or a failure.
//!
//! An attempt is normally a single round of the algorithm. A round that finds no quorum is repeated
//! within the same request timeout if the cause may already have passed. Without that, a call that
//! does not wait would fail just because a server had closed an idle connection, or another database
//! had been flushed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::NodeErrorKind;
use crate::lock::acquire::LockParams;
use crate::lock::acquire::failure::on_failure;
use crate::lock::algorithm;
use crate::lock::algorithm::AcquireFailure;
use crate::lock::client::Client;
use crate::lock::connect::shorten_quarantines;
use crate::lock::guard::Guard;
use crate::lock::hold::{Acquired, HeldLock};
use crate::observe::Event;
use crate::quorum::node::Node;
use crate::quorum::verdict::NodeSet;
use crate::runtime::clock::saturating_add;

/// The maximum number of extra rounds for one cause. One is enough unless connections close one
/// after another, or other databases on the same servers are flushed as often as locks are acquired.
const MAX_REPEATS: usize = 8;

/// Makes one attempt that is not shared with other tasks.
///
/// Every round uses a new lock value. Otherwise the delayed rollback of one round could delete
/// the keys of the next (hazard H1 in `docs/internals/how-it-works.md`).
// This is not an `async fn`, because its future would then store the arguments twice. Small
// allocations are the fastest, so the `Future` that acquires a lock is kept small and its rare
// paths are boxed.
pub(crate) fn attempt_direct(
    client: &Client,
    params: &LockParams,
    time_limit: Duration,
    start: Instant,
) -> impl Future<Output = Result<Guard, AcquireFailure>> + Send {
    let lock_value = client.new_lock_value();
    async move {
        let acquired = match algorithm::acquire(
            &client.nodes,
            &params.spec,
            time_limit,
            params.hurry.as_deref(),
            params.is_overload_poll,
            lock_value,
            start,
        )
        .await
        {
            // Boxed to keep this rare path out of the future.
            Err(failure @ AcquireFailure::NoQuorum(_)) => {
                let end = saturating_add(start, time_limit);
                Box::pin(repeat(client, params, end, failure)).await
            }
            outcome => outcome,
        };
        acquired
            .map(|acquired| on_success(client, params, time_limit, acquired))
            .inspect_err(|failure| on_failure(client, params, time_limit, failure))
    }
}

/// Turns a successful round into a guard, records its round-trip time and emits the event.
fn on_success(
    client: &Client,
    params: &LockParams,
    time_limit: Duration,
    acquired: Acquired,
) -> Guard {
    let Acquired { at, took, votes, margin, rounds, .. } = acquired;
    client.note_round_trip(took, time_limit, at);
    let held = HeldLock::new(
        &client.nodes,
        params.spec.clone(),
        acquired,
        params.max_hold,
        &client.entropy,
    );
    // A slow attempt has used up part of the time until the first renewal.
    let since = if took > params.spec.time_limit { at.checked_sub(took).unwrap_or(at) } else { at };
    let guard = client.new_guard(Arc::new(held), params.auto_renew, since);
    client.nodes.events.emit(|| Event::Acquired {
        resources: params.spec.keys.resources().clone(),
        took,
        votes,
        margin,
        rounds,
    });
    guard
}

/// Runs another round by `end` if the nodes that failed may be able to grant the lock now.
/// Otherwise returns `failure`.
async fn repeat(
    client: &Client,
    params: &LockParams,
    end: Instant,
    mut failure: AcquireFailure,
) -> Result<Acquired, AcquireFailure> {
    // Different nodes may have failed for different reasons.
    if record_may_have_changed(client, &failure) {
        failure = match repeat_after_change(client, params, end, failure).await {
            Ok(acquired) => return Ok(acquired),
            Err(failure) => failure,
        };
    }
    if failure.involves_disconnect() {
        failure = match repeat_after_reconnect(client, params, end, failure).await {
            Ok(acquired) => return Ok(acquired),
            Err(failure) => failure,
        };
    }
    if failure.involves_quarantine() {
        return repeat_after_quarantine(client, params, end, failure).await;
    }
    Err(failure)
}

/// Returns `true` if a node that can grant locks rejected this one because its membership
/// record may have changed.
///
/// This can be a false alarm. A server sends a notification for every flush, and for every
/// change to a key with the record's name, in any of its databases.
fn record_may_have_changed(client: &Client, failure: &AcquireFailure) -> bool {
    let AcquireFailure::NoQuorum(failures) = failure else { return false };
    failures.iter().any(|failure| {
        matches!(failure.kind(), NodeErrorKind::Quarantined | NodeErrorKind::Forgot)
            && client.may_grant(failure.node())
    })
}

/// Repeats the round after the membership records have been checked again.
async fn repeat_after_change(
    client: &Client,
    params: &LockParams,
    end: Instant,
    mut failure: AcquireFailure,
) -> Result<Acquired, AcquireFailure> {
    for _ in 0..MAX_REPEATS {
        let nodes = client.nodes.list.iter().enumerate().filter(|(_, node)| is_voting(&***node));
        let voting = nodes.fold(NodeSet::EMPTY, |all, (index, _)| all.with(index));
        if !client.nodes.connected(voting, params.needed(client), end).await {
            break;
        }
        failure = match repeat_once(client, params, end).await {
            Err(failure) if record_may_have_changed(client, &failure) => failure,
            outcome => return outcome,
        };
    }
    Err(failure)
}

/// Repeats the round if enough quarantines end when counted from the start of each server.
async fn repeat_after_quarantine(
    client: &Client,
    params: &LockParams,
    end: Instant,
    failure: AcquireFailure,
) -> Result<Acquired, AcquireFailure> {
    if !shorten_quarantines(client, params.needed(client), end).await {
        return Err(failure);
    }
    repeat_once(client, params, end).await
}

/// Repeats the round if enough nodes can be reconnected.
///
/// Servers close idle connections, and a process that was suspended may find that all of its
/// connections have been closed. A closed connection counts as connected until the client has
/// noticed, so the extra round can fail for the same reason.
async fn repeat_after_reconnect(
    client: &Client,
    params: &LockParams,
    end: Instant,
    failure: AcquireFailure,
) -> Result<Acquired, AcquireFailure> {
    let mut may_grant = failure.granted_or_disconnected(&client.nodes);
    for _ in 0..MAX_REPEATS {
        let needed = params.needed(client);
        if may_grant.len() < needed || !client.nodes.connected(may_grant, needed, end).await {
            break;
        }
        may_grant = match repeat_once(client, params, end).await {
            Err(next) if next.involves_disconnect() => next.granted_or_disconnected(&client.nodes),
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
    client: &Client,
    params: &LockParams,
    end: Instant,
) -> Result<Acquired, AcquireFailure> {
    let now = client.nodes.clock.now();
    let left = end.saturating_duration_since(now);
    let lock_value = client.new_lock_value();
    algorithm::acquire(
        &client.nodes,
        &params.spec,
        left,
        None,
        params.is_overload_poll,
        lock_value,
        now,
    )
    .await
}

fn is_voting(node: &dyn Node) -> bool {
    node.status().may_grant()
}
