//! The way of a request to one node and back.
//!
//! 1. [`NodeCore::submit`] queues it on the [`Session`], which is the connection that is up, or
//!    replies with the reason why it cannot.
//! 2. [`NodeCore::receive`] gets the answer from the task that reads the connection, and passes the
//!    reply to the caller. If the server did not know the command or script, the request is
//!    submitted again in its next [`Form`].
//! 3. A release also stands in the outbox (`outbox.rs`), under a number, until the node has
//!    confirmed it. [`NodeCore::follow_up`] removes it there, or plans to send it again. The record
//!    of a success goes the same way, and counts as a release here.
//!
//! A connection that could not be closed on the server may still deliver an acquire. For one TTL
//! after the next one is up, the two *overlap*: then a confirmed release is sent once more, later.
//!
//! All of this goes on if the caller has stopped waiting. The numbered invariants are those of
//! `redis_node/mod.rs`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::{Failure, NodeErrorKind};
use crate::quorum::message::{NodeRequest, Reply, Verb};
use crate::quorum::node::ReplyTo;
use crate::redis_node::eligibility::Step;
use crate::redis_node::login::{Connection, Handshake};
use crate::redis_node::outbox::{MAX_UNANSWERED, ReleaseState, SLACK};
use crate::redis_node::pipeline::{InFlight, NodeDriver, Origin};
use crate::redis_node::protocol::command::{Form, NativeDelete};
use crate::redis_node::protocol::reply::{Outcome, is_for_counter};
use crate::redis_node::quarantine::NodeCheck;
use crate::redis_node::{Link, NodeCore, NodeState};
use crate::retry::jittered;
use crate::runtime::clock::{Clock, saturating_add};
use crate::runtime::lock;

/// A release that the node refuses is sent again after a random time between these.
const RESEND: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];
/// A connection gets at least this long to answer, however short the time limits of requests are: a
/// short pause of a node is not its end.
const MIN_PATIENCE: Duration = Duration::from_millis(100);

/// Why a request is submitted.
#[derive(Clone, Copy)]
pub(crate) enum Submission {
    /// A caller has just made it.
    First,
    /// The node did not take it in an earlier form. `release` is its number in the outbox, if any.
    NextForm { form: Form, release: Option<u64> },
    /// It is the release with this number in the outbox, and still unconfirmed.
    Resend(u64),
}

impl NodeCore {
    /// Queues the request, or replies at once.
    pub(crate) fn submit(&self, to: ReplyTo, submission: Submission) {
        let mut state = lock(&self.state);
        let request = to.request();
        // It would set keys whose release is queued already (invariant 2).
        if request.is_revoked() {
            drop(state);
            return to.send(Reply::Failed(NodeErrorKind::Down.into()));
        }
        let (form, release) = match submission {
            Submission::First if state.has_no_key_of(request) => {
                drop(state);
                return to.send(Reply::Released { deleted: 0, others: 0 });
            }
            Submission::First if request.verb.needs_confirmation() => {
                (None, Some(state.outbox.add(Arc::clone(to.shared()))))
            }
            Submission::First => (None, None),
            Submission::NextForm { form, release } => (Some(form), release),
            Submission::Resend(number) => (None, Some(number)),
        };
        let NodeState { link, outbox, early_acquires, .. } = &mut *state;
        let failure = match link {
            Link::Up(session) => match session.refusal(request, &*self.clock) {
                Some(failure) => failure,
                None => {
                    let unsent = self.send(session, to, form, release);
                    // Not under the mutex: dropping a request sends its caller a reply, and the
                    // caller may do anything.
                    drop(state);
                    return drop(unsent);
                }
            },
            // Submitted again when the first attempt to connect has ended.
            Link::Connecting
                if request.verb == Verb::Acquire
                    && (early_acquires.len() as u64) < MAX_UNANSWERED =>
            {
                return early_acquires.push(to);
            }
            Link::Idle | Link::Connecting => NodeErrorKind::Down.into(),
            Link::Down(failure) => failure.clone(),
        };
        let dropped = outbox.trim(self.clock.now());
        drop(state);
        self.report_dropped(dropped);
        to.send(Reply::Failed(failure));
    }

    /// Queues the request on the connection that is up. If that has ended, the request comes back
    /// and has to be dropped; a release stays in the outbox for the next connection.
    #[must_use = "its caller gets a reply when it is dropped"]
    pub(crate) fn send(
        &self,
        session: &mut Session,
        to: ReplyTo,
        form: Option<Form>,
        release: Option<u64>,
    ) -> Option<InFlight> {
        if session.is_idle() {
            self.busy.notify_one();
        }
        if session.is_newcomer && !matches!(to.request().verb, Verb::Look | Verb::Record) {
            session.announce(&self.client_name);
        }
        session.push(to, form, release).err()
    }

    /// Takes the answers that have arrived on a connection, in their order. All of them are noted
    /// before the first caller is woken, so that the mutex is locked only once.
    pub(crate) fn receive(&self, origin: &Origin, arrived: &mut Vec<(InFlight, Outcome)>) {
        let (mut has_outbox_shrunk, mut dropped) = (false, 0);
        let mut state = lock(&self.state);
        if let Some(session) = state.link.session(origin) {
            session.received += arrived.len() as u64;
        }
        for (sent, outcome) in &mut *arrived {
            match (outcome, sent.release) {
                (Outcome::Reply(reply), None) => state.note_reply(origin, sent, reply),
                (Outcome::Reply(reply), Some(number)) => {
                    let next = self.follow_up(&mut state, origin, number, sent.to.request(), reply);
                    has_outbox_shrunk |= next != ReleaseState::Pending;
                    dropped += usize::from(next == ReleaseState::Dropped);
                }
                (Outcome::FormRefused, _) => state.note_refused_form(origin, sent.form),
                (Outcome::TryNextForm, _) => {}
            }
        }
        drop(state);
        if has_outbox_shrunk {
            self.confirmed.notify_waiters();
        }
        self.report_dropped(dropped);
        for (sent, outcome) in arrived.drain(..) {
            self.respond(origin, sent, outcome);
        }
    }

    /// Decides what becomes of a release that the node has answered: it is over, or sent again on
    /// the same connection. If that has ended, the next one sends it.
    fn follow_up(
        &self,
        NodeState { link, outbox, .. }: &mut NodeState,
        origin: &Origin,
        number: u64,
        release: &NodeRequest,
        reply: &Reply,
    ) -> ReleaseState {
        let session = link.session(origin).map(|session| &*session);
        let overlap_end = session.and_then(|session| session.overlap_end(release));
        let is_done =
            matches!(reply, Reply::Released { .. } | Reply::Occupied { .. } | Reply::Granted);
        if is_done && overlap_end.is_none_or(|end| self.clock.now() >= end) {
            return outbox.confirm(number);
        }
        let now = self.clock.now();
        let (next, delay) = if is_done {
            // A late acquire on an older connection may set the keys again: release them once more.
            (outbox.renew(number, now), release.ttl.saturating_add(SLACK))
        } else if matches!(reply, Reply::Failed(failure) if failure.is_server_reply()) {
            // The server has refused it, for example while it loads its data.
            let last = overlap_end.unwrap_or(now).max(now);
            (outbox.refuse(number, last, now), jittered(RESEND[0], RESEND[1], &self.entropy))
        } else {
            // The connection has ended.
            return ReleaseState::Pending;
        };
        if next == ReleaseState::Pending
            && session.is_some()
            && outbox.resend_at(saturating_add(now, delay), number)
        {
            self.earlier_resend.notify_one();
        }
        next
    }

    /// Gives the reply to the caller, or sends the request once more in its next form.
    fn respond(&self, origin: &Origin, sent: InFlight, outcome: Outcome) {
        let InFlight { to, form, release, check } = sent;
        match (outcome, check) {
            (Outcome::Reply(reply), Some(check)) => {
                to.send(check.apply(reply, &origin.invalidations));
            }
            (Outcome::Reply(reply), None) => to.send(reply),
            (Outcome::TryNextForm | Outcome::FormRefused, _) => {
                self.submit(to, Submission::NextForm { form: form.fallback(), release });
            }
        }
    }

    /// Sends releases again on the connection that is up, each at its time.
    pub(crate) async fn resend_due(&self) -> Infallible {
        loop {
            let next = lock(&self.state).outbox.next_resend();
            tokio::select! {
                biased;
                () = self.earlier_resend.notified() => {}
                () = self.sleep_until(next) => {
                    let due = lock(&self.state).outbox.take_resends(self.clock.now());
                    for (number, release) in due {
                        self.submit(ReplyTo::nobody(release), Submission::Resend(number));
                    }
                }
            }
        }
    }
}

impl NodeState {
    /// Learns from the reply to a request other than a release: whether this handle has the rights
    /// for a lock, and until when this server was the node.
    fn note_reply(&mut self, origin: &Origin, sent: &InFlight, reply: &mut Reply) {
        let request = sent.to.request();
        // These need rights of their own, so they prove nothing about those of a lock.
        if matches!(request.verb, Verb::Look | Verb::Enqueue { .. }) {
            return;
        }
        if let Reply::Failed(failure) = reply {
            // A node that has served this handle before may do so again: then the failure is marked
            // as temporary. That for a fence counter which another program has written never is.
            if !is_for_counter(failure) {
                *failure = self.furthest_step.judge(Step::Request, failure.clone());
            }
            return;
        }
        self.furthest_step = Step::Request;
        let is_granted = matches!(reply, Reply::Granted | Reply::Counted(_));
        if request.verb == Verb::Acquire
            && is_granted
            && self.link.session(origin).is_some()
            && let Some(server) = &mut self.last_server
        {
            // A request that has waited for the connection is older than the check.
            server.asked = server.asked.max(request.asked);
        }
    }

    /// The server refuses plain releases in this form, so later ones are sent in another.
    fn note_refused_form(&mut self, origin: &Origin, form: Form) {
        if let Some(session) = self.link.session(origin).filter(|it| it.plain_release == form) {
            session.plain_release = form.after_refusal();
        }
    }
}

impl Link {
    /// The connection that an answer came from; `None` if it has been replaced since.
    fn session(&mut self, origin: &Origin) -> Option<&mut Session> {
        match self {
            Self::Up(session) if session.number == origin.number => Some(session),
            _ => None,
        }
    }
}

/// A connection that is ready for requests.
pub(crate) struct Opened {
    pub(crate) connection: Connection,
    /// Reads and writes; the connection is closed when it is dropped.
    pub(crate) driver: NodeDriver,
    pub(crate) identity: Identity,
    /// Whether the connection before this one may still deliver commands.
    pub(crate) overlaps: bool,
    /// The server's own compare-and-delete command, if it has one.
    pub(crate) native: Option<NativeDelete>,
    pub(crate) check: NodeCheck,
}

/// The ends of a connection: enough to close it from a later one, and to greet the node as before.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) handshake: Handshake,
    /// The server process.
    pub(crate) run_id: Option<String>,
    /// The client's number there.
    pub(crate) client_id: Option<i64>,
}

/// The connection that is up: what was sent on it, what has arrived, and what the last check found.
pub(crate) struct Session {
    /// Connections to a node are numbered from 1.
    pub(crate) number: u64,
    pub(crate) connection: Connection,
    pub(crate) check: NodeCheck,
    /// Whether no request for a lock has been sent, on this connection or an earlier one.
    is_newcomer: bool,
    /// Since when an older connection may still deliver commands, if one may.
    overlap_since: Option<Instant>,
    /// How plain releases are sent, as long as the server does not refuse it.
    plain_release: Form,
    /// The membership record, if this client wrote it on its first connection to the node, and may
    /// still have the quarantine counted from the start of the process. A client that knew the node
    /// before cannot vouch that its name still leads to the same server.
    pub(crate) own_record: Option<String>,
    /// Whether there was such a record.
    pub(crate) wrote_record: bool,
    /// How many requests were queued.
    sent: u64,
    /// How many of them were answered.
    pub(crate) received: u64,
    /// The longest time limit of a request.
    time_limit: Duration,
}

impl Session {
    pub(crate) fn new(
        number: u64,
        opened: Opened,
        is_newcomer: bool,
        overlap_since: Option<Instant>,
    ) -> (Self, NodeDriver) {
        let Opened { connection, driver, native, check, .. } = opened;
        let own_record = check.server.as_ref().filter(|_| number == 1 && check.wrote_record);
        let own_record = own_record.map(|server| server.record.clone());
        let session = Self {
            number,
            connection,
            check,
            is_newcomer,
            overlap_since,
            plain_release: Form::plain_release(native),
            wrote_record: own_record.is_some(),
            own_record,
            sent: 0,
            received: 0,
            time_limit: Duration::ZERO,
        };
        (session, driver)
    }

    /// Replaces the result of the last check. Two checks may run at a time, and the older one must
    /// not replace the newer: no notification would correct it.
    pub(crate) fn update(&mut self, check: NodeCheck) {
        if check.view.changes >= self.check.view.changes {
            self.check = check;
            self.connection.invalidations.note_checked();
        }
    }

    /// Whether callers can wait here for a lock: the node grants locks, and the server reports
    /// changes of their keys.
    pub(crate) fn reports_changes(&self) -> bool {
        self.connection.can_track()
            && !self.check.view.is_untracked()
            && self.check.eligibility.is_eligible()
            && !self.connection.invalidations.refuses_listeners()
            && !self.is_full()
    }

    /// Why the request is not sent; `None` if it is.
    fn refusal(&self, request: &NodeRequest, clock: &dyn Clock) -> Option<Failure> {
        let is_full = || self.is_full() && !request.verb.needs_confirmation();
        let refusal = self.check.eligibility.refusal(request.verb, || clock.now());
        refusal.or_else(|| is_full().then(|| NodeErrorKind::Overloaded.into()))
    }

    /// Queues the request, in the first form that the node knows unless `form` is another. Returns
    /// it if the connection has ended.
    fn push(
        &mut self,
        to: ReplyTo,
        form: Option<Form>,
        release: Option<u64>,
    ) -> Result<(), InFlight> {
        let request = to.request();
        let (verb, is_eligible) = (request.verb, self.check.eligibility.is_eligible());
        debug_assert!(
            !verb.is_release() || request.lock_value.is_retired(),
            "invariant 2: {verb:?}"
        );
        debug_assert!(!verb.needs_confirmation() || release.is_some(), "invariant 3: {verb:?}");
        debug_assert!(verb.needs_confirmation() || !self.is_full(), "invariant 4: {verb:?}");
        debug_assert!(verb != Verb::Acquire || is_eligible, "invariant 5");
        let form = form.unwrap_or_else(|| Form::first(request, self.plain_release));
        self.time_limit = self.time_limit.max(request.time_limit);
        self.sent += 1;
        let invalidations = &self.connection.invalidations;
        let check =
            (request.verb == Verb::Acquire).then(|| self.check.view.grant_check(invalidations));
        self.connection.pipeline.push(InFlight { to, form, release, check })
    }

    /// Tells other clients, by the connection's name, that this one may hold locks from now on.
    #[cold]
    fn announce(&mut self, client_name: &str) {
        self.is_newcomer = false;
        self.connection.rename(client_name);
    }

    /// How many answers have arrived, and how long the node may take for the next; `None` if no
    /// request waits for one.
    pub(crate) fn awaited(&self) -> Option<(u64, Duration)> {
        let patience = self.time_limit.saturating_mul(2).max(MIN_PATIENCE);
        (!self.is_idle()).then_some((self.received, patience))
    }

    pub(crate) fn has_sent(&self) -> bool {
        !self.is_newcomer
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.sent == self.received
    }

    fn is_full(&self) -> bool {
        self.sent - self.received >= MAX_UNANSWERED
    }

    /// Until when an older connection may set the keys of this release again, if one may.
    fn overlap_end(&self, release: &NodeRequest) -> Option<Instant> {
        let since = self.overlap_since.filter(|_| release.is_release());
        since.map(|since| saturating_add(since, release.ttl))
    }
}
