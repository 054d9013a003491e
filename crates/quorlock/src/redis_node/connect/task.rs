//! Maintains the connection to one node.
//!
//! The connection task opens a connection, and serves requests until the connection closes or the
//! node stops replying. It then reconnects with a backoff.

use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;

use crate::error::{Failure, NodeErrorKind};
use crate::observe::Event;
use crate::quorum::retry::Retry;
use crate::redis_node::connect::attempts::first_of_attempts;
use crate::redis_node::connect::handshake::Dialer;
use crate::redis_node::connect::retries::repeat_refused_steps;
use crate::redis_node::core::NodeCore;
use crate::redis_node::core::session::Origin;
use crate::redis_node::group::gate::Gate;
use crate::redis_node::protocol::values::words;
use crate::redis_node::wire::in_flight::{InFlight, NodeDriver, NodePipeline};
use crate::redis_node::wire::pipeline::REPLIES_PER_POLL;
use crate::runtime::clock::saturating_add;

/// The backoff between connection attempts.
const RECONNECT: Retry = Retry::between(Duration::from_millis(10), Duration::from_secs(1));
/// A connection that closes sooner than this without a reply to any request does not reset the
/// backoff.
const STABLE_AFTER: Duration = Duration::from_millis(50);
/// The minimum time that a node may stay silent before its connection is closed. It keeps a very
/// short request timeout from turning every brief pause of the server into a reconnect.
const MIN_SILENCE_TIMEOUT: Duration = Duration::from_millis(100);
/// How often [`detect_silence`] checks for progress, and so how soon it notices an idle connection.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the connection task. It runs until the sender of `alive` has been dropped and no release
/// is pending.
pub(crate) fn connection_task(
    dialer: Arc<Dialer>,
    alive: watch::Receiver<()>,
) -> impl Future<Output = ()> + Send {
    let idle_on_drop = IdleOnDrop(Arc::clone(&dialer.node));
    async move {
        let node = &idle_on_drop.0;
        let mut unwanted: Unwanted<'_> = Box::pin(unwanted(node, alive));
        let mut delays = RECONNECT.delays(Duration::ZERO, &node.entropy);
        loop {
            let started = node.clock.now();
            match serve(&dialer, &mut unwanted).await {
                Ended::Unwanted => return,
                Ended::Useful => delays = RECONNECT.delays(Duration::ZERO, &node.entropy),
                Ended::Useless => {}
            }
            tokio::select! {
                biased;
                () = &mut unwanted => return,
                () = node.sleep(delays.next().unwrap_or_default()) => {}
                () = node.urgent_attempt_due(started) => {}
            }
        }
    }
}

/// Resolves when the node has been dropped and no release is pending.
type Unwanted<'a> = BoxFuture<'a, ()>;

async fn unwanted(node: &NodeCore, mut alive: watch::Receiver<()>) {
    // No value is ever sent, so `changed` returns only when the sender is dropped.
    while alive.changed().await.is_ok() {}
    node.drained().await;
}

/// Marks the node as idle when the connection task is dropped, so that the next request starts a
/// new task. It is created outside the task's future, because the runtime may shut down before it
/// polls that future.
struct IdleOnDrop(Arc<NodeCore>);

impl Drop for IdleOnDrop {
    fn drop(&mut self) {
        self.0.mark_idle();
    }
}

/// The outcome of one connection.
enum Ended {
    /// The connection is not needed anymore.
    Unwanted,
    /// The connection received a reply or lasted for [`STABLE_AFTER`], so the backoff is reset.
    Useful,
    /// The connection could not be opened or closed right away, so the backoff keeps growing.
    Useless,
}

/// Opens one connection and serves it until it closes.
async fn serve(dialer: &Dialer, unwanted: &mut Unwanted<'_>) -> Ended {
    let node = &*dialer.node;
    let result = tokio::select! {
        biased;
        () = &mut *unwanted => return Ended::Unwanted,
        result = first_of_attempts(node, |abort| Box::pin(dialer.open(abort))) => result,
    };
    let ((opened, mut driver), abort) = match result {
        Ok(opened) => opened,
        Err(failure) => {
            mark_down(dialer, &failure, false);
            return Ended::Useless;
        }
    };
    let connection = opened.connection.clone();
    let stable = saturating_add(node.clock.now(), STABLE_AFTER);
    if let Some(gate) = &connection.gate {
        note_primary(node, gate);
    }
    let origin = node.mark_up(opened);

    // `FuturesUnordered` polls only the futures that were woken, not all of them on every reply.
    let mut ends = FuturesUnordered::<BoxFuture<'_, Option<NodeErrorKind>>>::new();
    let silence = detect_silence(node, &connection.pipeline);
    ends.push(Box::pin(silence.map(|()| Some(NodeErrorKind::NoAnswer))));
    ends.push(Box::pin(node.abandoned().map(|()| Some(NodeErrorKind::NoAnswer))));
    ends.push(Box::pin(dialer.monitor.keep_checked(&connection).map(Some)));
    ends.push(Box::pin(repeat_refused_steps(dialer, &connection).map(Some)));
    ends.push(Box::pin(node.resend_due().map(|never| match never {})));
    ends.push(Box::pin(unwanted.map(|()| None)));
    let why = tokio::select! {
        biased;
        // Poll the driver first, because nearly every wakeup is for I/O.
        why = drive(node, &origin, &mut driver) => Some(why),
        why = ends.select_next_some() => why,
    };
    drop(ends);
    let Some(why) = why else { return Ended::Unwanted };

    let is_useful = node.has_received_reply() || node.clock.now() >= stable;
    let is_stale = why == NodeErrorKind::NoAnswer && node.abandon_if_stale();
    // Set the abort flag first, because dropping the driver closes the stream.
    abort.set();
    // This also fails every request that is still in flight.
    drop(driver);
    // A server that has restarted or that closes idle connections will accept a new connection
    // immediately. So will one whose stale connection was dropped, but an unresponsive server will not.
    let reconnects =
        is_stale || matches!(why, NodeErrorKind::Disconnected | NodeErrorKind::Replica);
    let gate_failure = connection.gate.as_ref().and_then(|gate| gate.failure());
    let failure = gate_failure.unwrap_or_else(|| why.into());
    mark_down(dialer, &failure, is_useful && reconnects);
    if is_useful { Ended::Useful } else { Ended::Useless }
}

/// Records the primary that a group's new connection leads to, and reports a failover.
fn note_primary(node: &NodeCore, gate: &Gate) {
    let has_failed_over = gate.note_connected();
    if has_failed_over {
        node.events.emit(|| Event::NodeFailedOver {
            node: Arc::clone(&node.name),
            primary: gate.primary.endpoint.to_string(),
            epoch: gate.primary.tenure.epoch,
        });
    }
}

fn mark_down(dialer: &Dialer, why: &Failure, reconnects: bool) {
    dialer.monitor.forget_server();
    dialer.node.mark_down(why, reconnects);
}

/// Writes requests and processes replies until the connection closes.
async fn drive(node: &NodeCore, origin: &Origin, driver: &mut NodeDriver) -> NodeErrorKind {
    let mut arrived = Vec::new();
    poll_fn(|cx| {
        loop {
            let mut receive = |request: InFlight, reply| arrived.push(request.read(reply));
            let result = ready!(driver.poll_replies(cx, &mut receive));
            let may_be_more = arrived.len() >= REPLIES_PER_POLL;
            node.receive(origin, &mut arrived);
            if result.is_err() {
                return Poll::Ready(NodeErrorKind::Disconnected);
            }
            if !may_be_more {
                return Poll::Pending;
            }
        }
    })
    .await
}

/// Resolves when the node has stopped replying (invariant 6 in `redis_node/mod.rs`).
///
/// That is the case if a request is in flight, no reply arrives for half of the silence timeout,
/// and a `PING` gets no reply during the other half. Replies arrive in order, so it is enough to
/// time the connection instead of each request. The `PING` covers a client that was paused itself:
/// when it resumes, its timer has expired even if the node replied in the meantime.
///
/// When the connection is idle, this also frees the buffer space used by the last burst of
/// requests. Doing so after every burst would slow down a busy client considerably.
async fn detect_silence(node: &NodeCore, pipeline: &NodePipeline) {
    loop {
        let Some(before) = node.progress() else {
            pipeline.shrink();
            node.shrink_outbox();
            node.becomes_busy().await;
            continue;
        };
        let silence_timeout = before.longest_timeout.saturating_mul(2).max(MIN_SILENCE_TIMEOUT);
        let is_silent = || node.progress().is_some_and(|now| now.received == before.received);
        let end = saturating_add(node.clock.now(), silence_timeout / 2);
        while is_silent() && node.clock.now() < end {
            let left = end.saturating_duration_since(node.clock.now());
            node.sleep(left.min(PROGRESS_POLL_INTERVAL)).await;
        }
        if is_silent() {
            let reply = tokio::select! {
                biased;
                reply = pipeline.ask(words(&["PING"])) => reply,
                () = node.sleep(silence_timeout / 2) => return,
            };
            if reply.is_err_and(|error| error.is_io_error()) {
                // The connection has closed, which the driver will report.
                return pending().await;
            }
        }
    }
}
