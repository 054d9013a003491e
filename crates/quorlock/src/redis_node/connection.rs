//! Keeps a connection to one node up: opens it, greets the server, notices that it has ended or
//! fallen silent, and opens the next.

use std::future::{pending, poll_fn};
use std::iter::repeat;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use redis::{RedisConnectionInfo, RedisResult, Value};
use tokio::sync::watch;

use crate::error::{Failure, NodeError, NodeErrorKind};
use crate::observe::Event;
use crate::quorum::message::Reply;
use crate::quorum::node::{CONNECT_LIMIT, ReplyTo};
use crate::redis_node::eligibility::{
    Occasion, Step, keep_checked, report_eligibility, report_eviction,
};
use crate::redis_node::exchange::{Identity, Opened, Session, Submission};
use crate::redis_node::login::{Connection, Handshake, credentials, log_in, read, words};
use crate::redis_node::pipeline::{
    ANSWERS_PER_POLL, Driver, InFlight, NodeDriver, NodePipeline, Origin,
};
use crate::redis_node::protocol::address::Server;
use crate::redis_node::protocol::command::NativeDelete;
use crate::redis_node::protocol::reply::failure;
use crate::redis_node::protocol::scripts;
use crate::redis_node::quarantine::NodeCheck;
use crate::redis_node::tracking::{Invalidations, Receiver};
use crate::redis_node::transport::{Abort, ReadLimited};
use crate::redis_node::{Link, NodeCore};
use crate::retry::Retry;
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// The pauses between attempts to connect.
const RECONNECT: Retry = Retry::between(Duration::from_millis(10), Duration::from_secs(1));
/// A connection that ends earlier without an answer was of no use: the pauses go on growing.
const STABLE: Duration = Duration::from_millis(50);

/// Keeps a connection up until the handle is dropped (`alive`) and no release is pending.
pub(crate) fn keep_up(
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

/// Resolves when no request will come any more, and no release is pending.
type Unwanted<'a> = BoxFuture<'a, ()>;

async fn unwanted(node: &NodeCore, mut alive: watch::Receiver<()>) {
    // Nothing is ever sent: an error means that the handle was dropped.
    while alive.changed().await.is_ok() {}
    node.drained().await;
}

/// Marks the node as idle when the future of [`keep_up`] is dropped, so that the next request
/// starts another. The runtime may end before that future was ever polled.
struct IdleOnDrop(Arc<NodeCore>);

impl Drop for IdleOnDrop {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        let old = state.replace_link(Link::Idle);
        let early_acquires = std::mem::take(&mut state.early_acquires);
        // Under the mutex: a caller that finds the node unsettled also finds it idle, and starts a
        // service.
        self.0.settled.set(false);
        drop(state);
        self.0.settled.changed.notify_waiters();
        drop((old, early_acquires));
    }
}

/// How a connection has ended.
enum Ended {
    /// It is needed no more.
    Unwanted,
    Useful,
    Useless,
}

/// One connection from its opening to its end.
async fn serve(node: &Arc<NodeCore>, unwanted: &mut Unwanted<'_>) -> Ended {
    let opened = tokio::select! {
        biased;
        () = &mut *unwanted => return Ended::Unwanted,
        opened = node.first_of_attempts(|abort| Box::pin(open(node, abort))) => opened,
    };
    let (opened, abort) = match opened {
        Ok(opened) => opened,
        Err(failure) => {
            down(node, &failure, false);
            return Ended::Useless;
        }
    };
    let pipeline = Arc::clone(&opened.connection.pipeline);
    let stable = saturating_add(node.clock.now(), STABLE);
    let (origin, mut driver) = up(node, opened);
    // Each of these futures is polled only when it was woken itself.
    let mut ends = FuturesUnordered::<BoxFuture<'_, Option<NodeErrorKind>>>::new();
    ends.push(Box::pin(silent(node, &pipeline).map(|()| Some(NodeErrorKind::NoAnswer))));
    ends.push(Box::pin(keep_checked(node).map(Some)));
    ends.push(Box::pin(node.resend_due().map(|never| match never {})));
    ends.push(Box::pin(unwanted.map(|()| None)));
    let why = tokio::select! {
        biased;
        // First, because nearly every wake-up is for this one.
        why = drive(node, &origin, &mut driver) => Some(why),
        why = ends.select_next_some() => why,
    };
    drop(ends);
    let Some(why) = why else { return Ended::Unwanted };
    let has_answered = matches!(&lock(&node.state).link, Link::Up(session) if session.received > 0);
    let is_useful = has_answered || node.clock.now() >= stable;
    // Before the driver is dropped, which closes the stream.
    abort.set();
    drop(driver);
    // A server that has restarted, or closes idle connections, takes the next one at once. A silent
    // one does not.
    let reconnects = matches!(why, NodeErrorKind::Disconnected | NodeErrorKind::Replica);
    down(node, &why.into(), is_useful && reconnects);
    if is_useful { Ended::Useful } else { Ended::Useless }
}

/// Reads and writes until the connection ends.
async fn drive(node: &Arc<NodeCore>, origin: &Origin, driver: &mut NodeDriver) -> NodeErrorKind {
    let mut arrived = Vec::new();
    poll_fn(|cx| {
        loop {
            let mut receive = |request: InFlight, answer| arrived.push(request.read(answer));
            let result = ready!(driver.poll_answers(cx, &mut receive));
            let may_be_more = arrived.len() >= ANSWERS_PER_POLL;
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

async fn open(node: &NodeCore, abort: Abort) -> Result<Opened, Failure> {
    let previous = lock(&node.state).identity.clone();
    tokio::select! {
        biased;
        opened = Box::pin(handshake(node, previous.as_ref(), abort.clone())) => opened,
        () = node.sleep(CONNECT_LIMIT) => {
            abort.set();
            let why = "no answer to a greeting in TLS; where it speaks none, its URL begins with `redis://`";
            Err(if abort.awaits_tls() { Failure::with_source(NodeErrorKind::NoAnswer, why) } else { NodeErrorKind::NoAnswer.into() })
        }
    }
}

/// The longest time until an idle connection is noticed.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Resolves when the node is silent: a request waits, and it gives no answer for half of its
/// patience, and does not answer a `PING` for the other half (invariant 6). Answers arrive in
/// order, so a connection is silent, and not a request. The `PING` is for a client that was stopped
/// itself: it finds its patience over, whatever the node has answered meanwhile.
///
/// When it finds the connection idle, it also gives back the memory of the last burst. Doing that
/// after each burst would cost a busy client a good part of its time.
async fn silent(node: &NodeCore, pipeline: &NodePipeline) {
    let awaited = || match &lock(&node.state).link {
        Link::Up(session) => session.awaited(),
        _ => None,
    };
    loop {
        let Some((received, patience)) = awaited() else {
            pipeline.shrink();
            lock(&node.state).outbox.shrink();
            node.busy.notified().await;
            continue;
        };
        let is_silent = || awaited().is_some_and(|(now, _)| now == received);
        let end = saturating_add(node.clock.now(), patience / 2);
        while is_silent() && node.clock.now() < end {
            let left = end.saturating_duration_since(node.clock.now());
            node.sleep(left.min(LOOK_AGAIN)).await;
        }
        if is_silent() {
            let answer = tokio::select! {
                biased;
                answer = pipeline.ask(words(&["PING"])) => answer,
                () = node.sleep(patience / 2) => return,
            };
            if answer.is_err_and(|error| error.is_io_error()) {
                // The connection has ended, which the driver notices.
                return pending().await;
            }
        }
    }
}

/// Publishes a new connection. All pending releases are queued before anything else (invariant 3).
fn up(node: &Arc<NodeCore>, mut opened: Opened) -> (Origin, NodeDriver) {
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
        Session::new(number, opened, !state.has_sent(), state.overlap_since);
    let pending = state.outbox.restart();
    let owed = pending.len();
    for (release_number, release) in pending {
        // Never comes back: the connection cannot end before the driver is polled.
        drop(node.send(&mut session, ReplyTo::nobody(release), None, Some(release_number)));
    }
    session.connection.pipeline.close_batch();
    state.link = Link::Up(session);
    let is_urgent = state.urgent_interval(node.clock.now()).is_some();
    let early_acquires = std::mem::take(&mut state.early_acquires);
    drop(state);
    for acquire in early_acquires {
        node.submit(acquire, Submission::First);
    }
    node.settled.set(true);
    node.settled.changed.notify_waiters();
    if has_forgotten || is_urgent {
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

/// Publishes that there is no connection. If the next attempt follows at once (`reconnects`), the
/// node is reported as down only when that fails.
fn down(node: &NodeCore, why: &Failure, reconnects: bool) {
    // What a setting may mend is shown to callers as it is.
    let kind = if why.kind().is_for_setting() { why.kind() } else { NodeErrorKind::Down };
    if let Some(checker) = &node.checker {
        checker.servers.forget(checker.index);
    }
    let mut state = lock(&node.state);
    let failure = state.furthest_step.judge(Step::Login, Failure::with_source(kind, why.reason()));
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

/// Opens a connection, and makes sure that the `previous` one delivers no more commands.
///
/// # Errors
///
/// Why the stream, the login or the handshake failed. If the server hangs up at every greeting, why
/// it did at the first.
pub(crate) async fn handshake(
    node: &NodeCore,
    previous: Option<&Identity>,
    abort: Abort,
) -> Result<Opened, Failure> {
    let login = credentials(node).await?;
    let connect = |handshake| connect_and_log_in(node, previous, abort.clone(), &login, handshake);
    let mut hung_up = None;
    for handshake in Handshake::all(&login) {
        let longer =
            previous.map(|previous| previous.handshake).filter(|before| before < handshake);
        match (connect(*handshake).await, longer) {
            (Err(failure), _) if failure.kind() == NodeErrorKind::Disconnected => {
                hung_up = hung_up.or(Some(failure));
            }
            // The node took a longer greeting before. If it was only away for a moment, it does so
            // again. Without that it reports no changes, or does not let us close the previous
            // connection.
            (Ok(opened), Some(longer)) => return connect(longer).await.or(Ok(opened)),
            (result, _) => return result,
        }
    }
    Err(hung_up.unwrap_or_else(|| NodeErrorKind::Disconnected.into()))
}

async fn connect_and_log_in(
    node: &NodeCore,
    previous: Option<&Identity>,
    abort: Abort,
    login: &RedisConnectionInfo,
    handshake: Handshake,
) -> Result<Opened, Failure> {
    let server = &node.address.server;
    let wire = node.connector.connect(server.clone(), abort).await;
    let wire = wire.map_err(|error| Failure::with_source(NodeErrorKind::Down, error))?;
    let record = node.checker.as_ref().map(|checker| checker.assertion.marker.clone());
    let invalidations = Arc::new(Invalidations::new(record));
    let receiver = Receiver(Arc::clone(&invalidations));
    let on_push = move |push| receiver.receive(&push);
    let (pipeline, mut driver) =
        Driver::new(ReadLimited::new(wire), node.coalescer.clone(), on_push);
    let mut handshake = Box::pin(async {
        let may_need_tls = previous.is_none() && matches!(server, Server::Tcp { .. });
        let protocol = match log_in(&pipeline, may_need_tls, login, handshake).await {
            Err(failure) if failure.kind() == NodeErrorKind::Misconfigured => {
                // A Sentinel refuses `SELECT`, for example.
                refuse_sentinel(&pipeline.ask(words(&["INFO", "server"])).await)?;
                return Err(failure);
            }
            protocol => protocol?,
        };
        let introduced = match handshake {
            // Without names and numbers no older connection can be closed.
            Handshake::Minimal => {
                (Identity { handshake, run_id: None, client_id: None }, previous.is_some(), None)
            }
            _ => {
                let name = node.connection_name(&lock(&node.state));
                introduce(&pipeline, &name, handshake, previous).await?
            }
        };
        let connection =
            Connection { pipeline: Arc::clone(&pipeline), invalidations, protocol, handshake };
        let check = match &node.checker {
            None => NodeCheck::default(),
            Some(checker) => checker.check(&connection, node, Occasion::Connected).await,
        };
        Ok((connection, introduced, check))
    });
    let (connection, (identity, overlaps, native), check) = tokio::select! {
        biased;
        // First, so that its commands are queued before anything is read: a server that has too
        // many clients says so without a request, and hangs up.
        result = &mut handshake => result?,
        end = poll_fn(|cx| driver.poll_answers(cx, &mut |_, _| ())) => {
            // The handshake has received all answers by now, and the end of the connection.
            let result: Result<_, Failure> = handshake.await;
            let end = || end.map_or_else(failure, |()| NodeErrorKind::Disconnected.into());
            return Err(result.err().unwrap_or_else(end));
        }
    };
    driver.has_joined();
    Ok(Opened { connection, driver, identity, overlaps, native, check })
}

/// Names the connection, loads the scripts that the server lacks, and learns who both ends are and
/// which delete command the server has. Closes the `previous` connection if the server process is
/// the same: after a restart the numbers of clients start again (H5, late delivery). Returns
/// whether that connection may still deliver commands.
async fn introduce(
    pipeline: &NodePipeline,
    client_name: &str,
    handshake: Handshake,
    previous: Option<&Identity>,
) -> Result<(Identity, bool, Option<NativeDelete>), Failure> {
    let hashes: Vec<_> = scripts::LOADED.iter().map(|script| script.1.as_str()).collect();
    let commands = [
        words(&["CLIENT", "SETNAME", client_name]),
        words(&["INFO", "server"]),
        words(&["CLIENT", "ID"]),
        words(&[&["COMMAND", "INFO"], &NativeDelete::ALL.map(NativeDelete::name)[..]].concat()),
        words(&[&["SCRIPT", "EXISTS"], &hashes[..]].concat()),
    ];
    let answers = pipeline.ask_all(&commands).await;
    refuse_sentinel(&answers[1])?;
    load_missing(pipeline, &answers[4]);
    let run_id = read::<String>(&answers[1]).and_then(|info| run_id(&info));
    let identity = Identity { handshake, run_id, client_id: read(&answers[2]) };
    let overlaps = match (previous, &identity.run_id) {
        (None, _) => false,
        (Some(Identity { run_id: Some(old), .. }), Some(new)) if old != new => false,
        (Some(Identity { client_id: Some(old), .. }), Some(_)) => {
            let kill = words(&["CLIENT", "KILL", "ID", &old.to_string()]);
            read::<i64>(&pipeline.ask(kill).await).is_none()
        }
        _ => true,
    };
    Ok((identity, overlaps, native_delete(&answers[3])))
}

/// Queues the scripts that the server lacks, ahead of all requests. `exist` is its answer to
/// `SCRIPT EXISTS`: if it refuses that, all are sent. Nothing waits for the answers, since a
/// request whose script is missing is sent again with the text.
fn load_missing(pipeline: &NodePipeline, exist: &RedisResult<Value>) {
    let exist: Vec<bool> = read(exist).unwrap_or_default();
    for (script, exists) in scripts::LOADED.iter().zip(exist.into_iter().chain(repeat(false))) {
        if !exists {
            pipeline.send(&words(&["SCRIPT", "LOAD", script.0]));
        }
    }
}

fn refuse_sentinel(info: &RedisResult<Value>) -> Result<(), Failure> {
    let info: String = read(info).unwrap_or_default();
    if info.lines().any(|line| line.trim_end().ends_with("_mode:sentinel")) {
        let what = "a Sentinel: use the fixed address of one server, never an address that follows a failover";
        return Err(Failure::with_source(NodeErrorKind::Misconfigured, what));
    }
    Ok(())
}

/// Reads `COMMAND INFO`. Version numbers would not do: Redis and Valkey count differently.
fn native_delete(answer: &RedisResult<Value>) -> Option<NativeDelete> {
    let Ok(Value::Array(infos)) = answer else { return None };
    let mut all = NativeDelete::ALL.into_iter().zip(infos);
    all.find(|(_, info)| matches!(info, Value::Array(_))).map(|(delete, _)| delete)
}

fn run_id(info: &str) -> Option<String> {
    info.lines().find_map(|line| line.strip_prefix("run_id:")).map(|id| id.trim().to_owned())
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_run_id_is_found_in_info() {
        assert_eq!(run_id("# Server\r\nrun_id:0a1b\r\ntcp_port:1\r\n").as_deref(), Some("0a1b"));
        assert_eq!(run_id("# Server\r\n"), None);
    }
}
