//! Maintains the connection to one node.
//!
//! The connection task opens a connection, performs the handshake, and serves requests until the
//! connection closes or the node stops replying. It then reconnects with a backoff.

use std::future::{pending, poll_fn};
use std::iter::repeat;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures::future::{BoxFuture, try_join3};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use redis::{RedisConnectionInfo, RedisResult, Value};
use tokio::sync::watch;

use crate::error::{Failure, NodeError, NodeErrorKind};
use crate::observe::Event;
use crate::quorum::message::Reply;
use crate::quorum::node::{CONNECT_TIMEOUT, ReplyTo};
use crate::redis_node::eligibility::{
    CheckReason, Step, keep_checked, report_eligibility, report_eviction,
};
use crate::redis_node::exchange::{Identity, Opened, Session, Submission};
use crate::redis_node::group::route::Route;
use crate::redis_node::login::{Connection, Handshake, credentials, log_in, read, run_id, words};
use crate::redis_node::notices::{deliver_notice, subscribe};
use crate::redis_node::pipeline::{
    Driver, InFlight, NodeDriver, NodePipeline, Origin, REPLIES_PER_POLL,
};
use crate::redis_node::protocol::address::Server;
use crate::redis_node::protocol::command::NativeDelete;
use crate::redis_node::protocol::reply::failure;
use crate::redis_node::protocol::scripts;
use crate::redis_node::quarantine::NodeCheck;
use crate::redis_node::tracking::{Invalidations, Receiver};
use crate::redis_node::transport::{Abort, ReadLimited};
use crate::redis_node::wrong_url::{explain_login, refuse_sentinel};
use crate::redis_node::{Link, NodeCore};
use crate::retry::Retry;
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// The backoff between connection attempts.
const RECONNECT: Retry = Retry::between(Duration::from_millis(10), Duration::from_secs(1));
/// A connection that closes sooner than this without a reply to any request does not reset the
/// backoff.
const STABLE_AFTER: Duration = Duration::from_millis(50);

/// Returns the connection task. It runs until the sender of `alive` has been dropped and no release
/// is pending.
pub(crate) fn connection_task(
    node: &Arc<NodeCore>,
    alive: watch::Receiver<()>,
) -> impl Future<Output = ()> + Send + use<> {
    let service = IdleOnDrop(Arc::clone(node));
    async move {
        let node = &service.0;
        let mut unwanted: Unwanted<'_> = Box::pin(unwanted(node, alive));
        let mut delays = RECONNECT.delays(Duration::ZERO, &node.entropy);
        loop {
            let started = node.clock.now();
            match serve(node, &mut unwanted).await {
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
        let mut state = lock(&self.0.state);
        let old = state.replace_link(Link::Idle);
        let early_acquires = std::mem::take(&mut state.early_acquires);
        // Clear the flag under the mutex, so that a caller that sees the node as unsettled also
        // sees it as idle and starts a new task.
        self.0.settled.set(false);
        drop(state);
        self.0.settled.changed.notify_waiters();
        drop((old, early_acquires));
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
async fn serve(node: &Arc<NodeCore>, unwanted: &mut Unwanted<'_>) -> Ended {
    let opened = tokio::select! {
        biased;
        () = &mut *unwanted => return Ended::Unwanted,
        opened = node.first_of_attempts(|abort| Box::pin(open(node, abort))) => opened,
    };
    let (opened, abort) = match opened {
        Ok(opened) => opened,
        Err(failure) => {
            mark_down(node, &failure, false);
            return Ended::Useless;
        }
    };
    let Connection { pipeline, gate, .. } = opened.connection.clone();
    let stable = saturating_add(node.clock.now(), STABLE_AFTER);
    if let Some(gate) = gate.as_ref().filter(|gate| gate.note_connected()) {
        let (primary, epoch) = (gate.primary.endpoint.to_string(), gate.primary.term.epoch);
        node.events.emit(|| Event::NodeFailedOver { node: Arc::clone(&node.name), primary, epoch });
    }
    let (origin, mut driver) = mark_up(node, opened);
    // `FuturesUnordered` polls only the futures that were woken, not all of them on every reply.
    let mut ends = FuturesUnordered::<BoxFuture<'_, Option<NodeErrorKind>>>::new();
    ends.push(Box::pin(detect_silence(node, &pipeline).map(|()| Some(NodeErrorKind::NoAnswer))));
    ends.push(Box::pin(keep_checked(node).map(Some)));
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
    let has_replied = matches!(&lock(&node.state).link, Link::Up(session) if session.received > 0);
    let is_useful = has_replied || node.clock.now() >= stable;
    // Set the abort flag first, because dropping the driver closes the stream.
    abort.set();
    drop(driver);
    // A server that has restarted or that closes idle connections will accept a new connection
    // immediately. An unresponsive server will not.
    let reconnects = matches!(why, NodeErrorKind::Disconnected | NodeErrorKind::Replica);
    let failure = gate.and_then(|gate| gate.failure()).unwrap_or_else(|| why.into());
    mark_down(node, &failure, is_useful && reconnects);
    if is_useful { Ended::Useful } else { Ended::Useless }
}

/// Writes requests and processes replies until the connection closes.
async fn drive(node: &Arc<NodeCore>, origin: &Origin, driver: &mut NodeDriver) -> NodeErrorKind {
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

/// Makes one connection attempt, which fails if it takes longer than [`CONNECT_TIMEOUT`].
async fn open(node: &NodeCore, abort: Abort) -> Result<Opened, Failure> {
    let previous = lock(&node.state).identity.clone();
    tokio::select! {
        biased;
        opened = Box::pin(handshake(node, previous.as_ref(), abort.clone())) => opened,
        () = node.sleep(CONNECT_TIMEOUT) => {
            abort.set();
            let why = "no reply to the TLS handshake; if the server does not support TLS, use a `redis://` URL";
            Err(if abort.awaits_tls() { Failure::with_source(NodeErrorKind::NoAnswer, why) } else { NodeErrorKind::NoAnswer.into() })
        }
    }
}

/// How often [`detect_silence`] checks for progress, and so how soon it notices an idle connection.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Resolves when the node has stopped replying (invariant 6 in `mod.rs`).
///
/// That is the case if a request is in flight, no reply arrives for half of the silence timeout,
/// and a `PING` gets no reply during the other half. Replies arrive in order, so it is enough to
/// time the connection instead of each request. The `PING` covers a client that was paused itself:
/// when it resumes, its timer has expired even if the node replied in the meantime.
///
/// When the connection is idle, this also frees the buffer space used by the last burst of
/// requests. Doing so after every burst would slow down a busy client considerably.
async fn detect_silence(node: &NodeCore, pipeline: &NodePipeline) {
    let progress = || match &lock(&node.state).link {
        Link::Up(session) => session.progress(),
        _ => None,
    };
    loop {
        let Some((received, silence_timeout)) = progress() else {
            pipeline.shrink();
            lock(&node.state).outbox.shrink();
            node.busy.notified().await;
            continue;
        };
        let is_silent = || progress().is_some_and(|(now, _)| now == received);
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

/// Makes `opened` the node's current connection, and queues all pending releases ahead of any other
/// request (invariant 3).
fn mark_up(node: &Arc<NodeCore>, mut opened: Opened) -> (Origin, NodeDriver) {
    let mut state = lock(&node.state);
    let before = state.replaced_replica();
    let has_forgotten = state.note_check(&mut opened.check);
    let (overlaps, eligibility) = (opened.overlaps, opened.check.eligibility.clone());
    let eviction_policy = opened.check.eviction_policy.clone();
    state.identity = Some(opened.identity.clone());
    state.connections += 1;
    if overlaps {
        state.overlap_since = Some(node.clock.now());
    }
    let number = state.connections;
    let invalidations = Arc::clone(&opened.connection.invalidations);
    let (mut session, driver) =
        Session::new(number, opened, !state.has_requested_lock(), state.overlap_since);
    let pending = state.outbox.resend_all();
    let owed = pending.len();
    for (release_number, release) in pending {
        // `send` always returns `None` here, because the connection cannot close before its driver
        // is polled.
        drop(node.send(&mut session, ReplyTo::nobody(release), None, Some(release_number)));
    }
    session.connection.pipeline.close_batch();
    let is_paused = session.is_paused;
    state.link = Link::Up(session);
    let is_urgent = state.urgent_interval(node.clock.now()).is_some();
    let early_acquires = std::mem::take(&mut state.early_acquires);
    drop(state);
    for acquire in early_acquires {
        node.submit(acquire, Submission::First);
    }
    node.settled.set(true);
    node.settled.changed.notify_waiters();
    // A renewal would fail during the pause. The check that ends the pause renews the locks.
    if (has_forgotten || is_urgent) && !is_paused {
        node.renew_held_locks();
    }
    if before.is_none() || !eligibility.is_replica() {
        node.events.emit(|| Event::NodeConnected { node: Arc::clone(&node.name), owed });
    }
    report_eligibility(node, before.as_ref(), &eligibility);
    report_eviction(node, None, eviction_policy.as_deref());
    if overlaps {
        node.events.emit(|| Event::OldConnectionLeft { node: Arc::clone(&node.name) });
    }
    (Origin { number, invalidations }, driver)
}

/// Marks the node as disconnected. If `reconnects` is set, the next attempt follows immediately,
/// and the `NodeDown` event is emitted only if that attempt fails.
fn mark_down(node: &NodeCore, why: &Failure, reconnects: bool) {
    // Callers see a failure as `Down` unless the cause lies with the configuration or the witnesses.
    let keeps_kind = why.kind().is_config_problem() || why.kind() == NodeErrorKind::Unconfirmed;
    let kind = if keeps_kind { why.kind() } else { NodeErrorKind::Down };
    if let Some(checker) = &node.checker {
        checker.servers.forget(checker.index);
    }
    let mut state = lock(&node.state);
    let failure =
        state.furthest_step.classify(Step::Login, Failure::with_source(kind, why.reason()));
    let old = state.replace_link(Link::Down(failure.clone()));
    let was_reconnecting = std::mem::replace(&mut state.reconnects, reconnects);
    let early_acquires = std::mem::take(&mut state.early_acquires);
    let dropped = state.outbox.trim(node.clock.now());
    drop(state);
    for acquire in early_acquires {
        acquire.send(Reply::Failed(failure.clone()));
    }
    node.settled.set(true);
    node.settled.changed.notify_waiters();
    node.report_dropped(dropped);
    if !reconnects && (was_reconnecting || !matches!(old, Link::Down(_))) {
        node.events.emit(|| Event::NodeDown { error: NodeError::new(&node.name, failure) });
    }
}

/// Opens a connection, performs the handshake, and tries to kill the `previous` connection.
///
/// If the server hangs up, the next simpler [`Handshake`] is tried on a new connection.
///
/// # Errors
///
/// Fails if connecting, logging in or the rest of the handshake fails. If the server hangs up on
/// every kind of handshake, the first of those failures is returned.
pub(crate) async fn handshake(
    node: &NodeCore,
    previous: Option<&Identity>,
    abort: Abort,
) -> Result<Opened, Failure> {
    let login = credentials(node).await?;
    let connect = |handshake| connect_once(node, previous, abort.clone(), &login, handshake);
    let mut hung_up = None;
    for handshake in Handshake::all(&login) {
        let fuller =
            previous.map(|previous| previous.handshake).filter(|before| before < handshake);
        match (connect(*handshake).await, fuller) {
            (Err(failure), _) if failure.kind() == NodeErrorKind::Disconnected => {
                hung_up = hung_up.or(Some(failure));
            }
            // The node accepted a fuller handshake before, and may only have been down for a
            // moment, so try that handshake again. The simpler one lacks change notifications or
            // cannot kill the previous connection.
            (Ok(opened), Some(fuller)) => return connect(fuller).await.or(Ok(opened)),
            (result, _) => return result,
        }
    }
    Err(hung_up.unwrap_or_else(|| NodeErrorKind::Disconnected.into()))
}

/// Resolves the node to a server, and connects to it using the given kind of handshake.
async fn connect_once(
    node: &NodeCore,
    previous: Option<&Identity>,
    abort: Abort,
    login: &RedisConnectionInfo,
    handshake: Handshake,
) -> Result<Opened, Failure> {
    let route = Route::resolve(node).await?;
    route.conclude(connect_and_log_in(node, &route, previous, abort, login, handshake).await)
}

/// Opens a connection, logs in, identifies both ends of the connection, and runs the node check.
async fn connect_and_log_in(
    node: &NodeCore,
    route: &Route,
    previous: Option<&Identity>,
    abort: Abort,
    login: &RedisConnectionInfo,
    handshake: Handshake,
) -> Result<Opened, Failure> {
    let wire = route.open(node, abort).await?;
    let record = node.checker.as_ref().map(|checker| checker.assertion.marker.clone());
    let invalidations = Arc::new(Invalidations::new(record));
    let receiver = Receiver(Arc::clone(&invalidations));
    let subscription = node.subscription.get().cloned();
    let on_push = move |push| {
        receiver.receive(&push);
        deliver_notice(subscription.as_ref(), &push);
    };
    let (pipeline, mut driver) =
        Driver::new(ReadLimited::new(wire), node.coalescer.clone(), on_push);
    let mut handshake = Box::pin(async {
        let may_need_tls = previous.is_none() && matches!(route.server, Server::Tcp { .. });
        let protocol = match log_in(&pipeline, may_need_tls, login, handshake).await {
            Ok(protocol) => protocol,
            Err(failure) => return Err(explain_login(&pipeline, &node.address, failure).await),
        };
        let (identified, is_subscribed, ()) = try_join3(
            identify(node, &pipeline, handshake, previous),
            subscribe(&pipeline, node.subscription.get(), protocol),
            route.verify(&pipeline),
        )
        .await?;
        let (pipeline, gate) = (Arc::clone(&pipeline), route.gate.clone());
        let connection =
            Connection { pipeline, invalidations, protocol, handshake, is_subscribed, gate };
        let check = match &node.checker {
            None => NodeCheck::default(),
            Some(checker) => checker.check(&connection, node, CheckReason::Connected).await,
        };
        Ok((connection, identified, check))
    });
    let (connection, (identity, overlaps, native), check) = tokio::select! {
        biased;
        // Poll the handshake first, so that its commands are queued before anything is read. A
        // server with too many clients sends an error unprompted and then hangs up.
        result = &mut handshake => result?,
        end = poll_fn(|cx| driver.poll_replies(cx, &mut |_, _| ())) => {
            // The connection has closed, so all of the handshake's commands have their results.
            let result: Result<_, Failure> = handshake.await;
            let end = || end.map_or_else(failure, |()| NodeErrorKind::Disconnected.into());
            return Err(result.err().unwrap_or_else(end));
        }
    };
    driver.end_handshake();
    Ok(Opened { connection, driver, identity, overlaps, native, check })
}

/// Names the connection, loads missing scripts, and kills the `previous` connection (H5, late
/// delivery).
///
/// The previous connection is not killed if the server has restarted, because client IDs start over
/// after a restart. Returns the identity of the new connection, whether the previous connection may
/// still deliver commands, and the server's native compare-and-delete command.
async fn identify(
    node: &NodeCore,
    pipeline: &NodePipeline,
    handshake: Handshake,
    previous: Option<&Identity>,
) -> Result<(Identity, bool, Option<NativeDelete>), Failure> {
    if handshake == Handshake::Minimal {
        // Without the `run_id` and client ID, the previous connection cannot be killed.
        let identity = Identity { handshake, run_id: None, client_id: None };
        return Ok((identity, previous.is_some(), None));
    }
    let client_name = node.connection_name(&lock(&node.state));
    let hashes: Vec<_> = scripts::LOADED.iter().map(|script| script.1.as_str()).collect();
    let commands = [
        words(&["CLIENT", "SETNAME", &client_name]),
        words(&["INFO", "server"]),
        words(&["CLIENT", "ID"]),
        words(&[&["COMMAND", "INFO"], &NativeDelete::ALL.map(NativeDelete::name)[..]].concat()),
        words(&[&["SCRIPT", "EXISTS"], &hashes[..]].concat()),
    ];
    let replies = pipeline.ask_all(&commands).await;
    refuse_sentinel(pipeline, &node.address, &replies[1]).await?;
    load_missing(pipeline, &replies[4]);
    let run_id = read::<String>(&replies[1]).and_then(|info| run_id(&info));
    let identity = Identity { handshake, run_id, client_id: read(&replies[2]) };
    let overlaps = match (previous, &identity.run_id) {
        (None, _) => false,
        (Some(Identity { run_id: Some(old), .. }), Some(new)) if old != new => false,
        (Some(Identity { client_id: Some(old), .. }), Some(_)) => {
            let kill = words(&["CLIENT", "KILL", "ID", &old.to_string()]);
            read::<i64>(&pipeline.ask(kill).await).is_none()
        }
        _ => true,
    };
    Ok((identity, overlaps, native_delete(&replies[3])))
}

/// Queues `SCRIPT LOAD` for the scripts that the server lacks, ahead of all requests.
///
/// `exist` is the reply to `SCRIPT EXISTS`. If that command failed, all scripts are loaded. The
/// replies are ignored, because a request whose script is missing is retried with `EVAL`.
fn load_missing(pipeline: &NodePipeline, exist: &RedisResult<Value>) {
    let exist: Vec<bool> = read(exist).unwrap_or_default();
    for (script, exists) in scripts::LOADED.iter().zip(exist.into_iter().chain(repeat(false))) {
        if !exists {
            pipeline.send(&words(&["SCRIPT", "LOAD", script.0]));
        }
    }
}

/// Finds the server's native compare-and-delete command in the reply to `COMMAND INFO`. A version
/// check would not work, because Redis and Valkey number their versions differently.
fn native_delete(reply: &RedisResult<Value>) -> Option<NativeDelete> {
    let Ok(Value::Array(infos)) = reply else { return None };
    let mut all = NativeDelete::ALL.into_iter().zip(infos);
    all.find(|(_, info)| matches!(info, Value::Array(_))).map(|(delete, _)| delete)
}
