//! One attempt to acquire a lock: from a checked request to a guard, or to the reason why there is
//! none.
//!
//! A round without a quorum is repeated where its reason may be over at once: a caller that does
//! not wait would otherwise fail because of a connection that had been idle, for example. Nodes
//! that have just started are in quarantine, since they may have forgotten locks. If so many are
//! that no client can acquire any lock, quarantines may count from the start of the servers instead
//! of from the first client.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{Either, join_all};

use crate::acquire::round::AcquireFailure;
use crate::acquire::split_vote::Survey;
use crate::acquire::{LockParams, round};
use crate::client::Client;
use crate::error::{Error, NodeError, NodeErrorKind, is_for_quarantine};
use crate::guard::Guard;
use crate::guard::kinds::Fenced;
use crate::hold::renewer::AutoExtend;
use crate::hold::{Acquired, HeldLease, no_quorum};
use crate::node_status::{NodeStatus, may_vote_sooner, nobody_can_lock, quarantine_left};
use crate::observe::Event;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::Access;
use crate::quorum::node::{FIRST_CONNECTIONS, Node};
use crate::quorum::verdict::NodeSet;
use crate::runtime::clock::saturating_add;
use crate::wait::Waiter;
use crate::wait::readers::WriterIntent;
use crate::wait::timing::WaitLimit;

/// Only the client that wrote a node's membership record can have its quarantine count from the
/// start of the server. It does so within this time if at all, and all other clients wait that
/// long.
const DECIDED_WITHIN: Duration = Duration::from_millis(500);

/// How often the round is repeated after membership records may have changed. Once is enough,
/// unless other databases of the servers are flushed as fast as locks are taken.
const MAX_REPEATS: usize = 8;

impl Client {
    /// One attempt. Readers make it together with the other tasks of their handle.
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

    /// Sends the request to every node, and again if a failure was over at once. Each time has a
    /// new token (H1, late release).
    // Not an `async fn`, whose future would hold its arguments twice. The future of a lock is kept
    // small, and its rare parts are boxed: allocators are fast only up to some size.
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
                lock_value,
                start,
            )
            .await
            {
                // Boxed, since it is rare.
                Err(failure @ AcquireFailure::NoQuorum(_)) => {
                    let end = saturating_add(start, time_limit);
                    Box::pin(self.repeat(params, end, failure)).await
                }
                outcome => outcome,
            };
            acquired
                .map(|acquired| self.succeeded(params, time_limit, acquired))
                .inspect_err(|failure| self.failed(params, time_limit, failure))
        }
    }

    pub(crate) fn new_lock_value(&self) -> Arc<LockValue> {
        Arc::new(LockValue::new(self.id, self.entropy.bytes()).labelled(self.label.clone()))
    }

    /// The first attempt on a handle whose nodes may not be connected yet.
    pub(crate) async fn connect_and_attempt(
        self: &Arc<Self>,
        params: &LockParams,
        started: Instant,
    ) -> Result<Guard, AcquireFailure> {
        // A limit of zero still means one request, also on a new handle.
        let once = saturating_add(started, params.spec.time_limit);
        let end = WaitLimit::new(started, params.wait_for).end().map(|end| end.max(once));
        let is_connected = self.connect(self.needed(params), end).await;
        // Without connections there are no replies to wait for, and the attempt only collects the
        // reasons.
        let time_limit = if is_connected { params.spec.time_limit } else { Duration::ZERO };
        // The validity counts from now, so that connecting does not shorten it.
        let mut attempted = self.attempt(params, time_limit, self.nodes.clock.now()).await;
        if let Err(AcquireFailure::NoQuorum(failures)) = &mut attempted
            && !is_connected
        {
            // They had no time to answer.
            failures.retain(|failure| !self.may_grant(failure.node()));
        }
        attempted
    }

    /// Waits until `needed` nodes are connected and may grant locks, or every first attempt to
    /// connect has ended. `false` if `end` came first.
    pub(crate) async fn connect(&self, needed: usize, end: Option<Instant>) -> bool {
        if self.nodes.are_settled() {
            return true;
        }
        // Boxed: only the first few locks of a handle wait for connections.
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

    fn succeeded(&self, params: &LockParams, time_limit: Duration, acquired: Acquired) -> Guard {
        let Acquired { at, took, votes, margin, rounds, .. } = acquired;
        self.round_trip.note(took, time_limit);
        let lease = HeldLease::new(
            &self.nodes,
            params.spec.clone(),
            acquired,
            params.max_hold,
            &self.entropy,
        );
        let guard = self.guard(Arc::new(lease), params.auto_extend, at);
        self.nodes.events.emit(|| Event::Acquired {
            resources: params.spec.keys.resources().clone(),
            took,
            votes,
            margin,
            rounds,
        });
        guard
    }

    fn failed(&self, params: &LockParams, time_limit: Duration, failure: &AcquireFailure) {
        let resources = || params.spec.keys.resources().clone();
        match failure {
            AcquireFailure::Denied { took, .. } => {
                if let Some(took) = took {
                    self.round_trip.note(*took, time_limit);
                }
                self.nodes.events.emit(|| Event::Denied { resources: resources() });
            }
            AcquireFailure::NoQuorum(failures) | AcquireFailure::ForeignKey(failures) => {
                self.nodes.events.emit(|| Event::AcquireFailed {
                    resources: resources(),
                    failures: failures.clone(),
                })
            }
            AcquireFailure::TooLate { .. } => self
                .nodes
                .events
                .emit(|| Event::AcquireFailed { resources: resources(), failures: Vec::new() }),
        }
    }

    /// The guard of a lease that is held from `now` on.
    pub(crate) fn guard(
        &self,
        lease: Arc<HeldLease>,
        auto_extend: AutoExtend,
        now: Instant,
    ) -> Guard {
        // Only this process owns the lock: a forked one has a copy of the guard.
        let owner = self.nodes.coalescer.home().owner();
        Guard::new(self.renewer.keep(lease, auto_extend, now), Arc::clone(&self.settings), owner)
    }

    /// One more guard of a lease, which counts it already.
    pub(crate) fn share(&self, held: Arc<HeldLease>) -> Guard {
        let owner = self.nodes.coalescer.home().owner();
        Guard::new(self.renewer.share(held), Arc::clone(&self.settings), owner)
    }

    /// Adds the fencing token to the guard of a request that has asked for one.
    pub(crate) fn fenced(&self, params: &LockParams, guard: Guard) -> Result<Fenced<Guard>, Error> {
        // An attempt with fencing only succeeds with a token.
        Fenced::new(guard).ok_or_else(|| no_quorum(&self.nodes, &params.spec, Vec::new()))
    }

    /// How many nodes have to grant the lock.
    pub(crate) fn needed(&self, params: &LockParams) -> usize {
        params.spec.fencing.needed(self.nodes.quorum())
    }

    /// Waits for `work`, unless the handle is closed first.
    pub(crate) async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.closing.unless(work).await.ok_or(Error::Closed)
    }

    /// A place in the queue of the calls on this handle that wait for these keys.
    pub(crate) fn waiter<'a>(&'a self, params: &'a LockParams) -> Waiter<'a> {
        let keys = &params.spec.keys;
        Waiter {
            nodes: &self.nodes,
            entropy: &self.entropy,
            closing: &self.closing,
            spec: &params.spec,
            waiter_keys: &self.waiter_keys,
            bar: WriterIntent::new(&self.nodes, &self.entropy, &self.waiter_keys),
            choice: params.choice.as_deref().unwrap_or_default(),
            free: None,
            client: self.id,
            ticket: None,
            place: self.queues.join(keys, self.nodes.clock.now()),
        }
    }

    /// Whether another attempt is of no use within the limit of the call: too many nodes are
    /// misconfigured, or their quarantine lasts longer.
    pub(crate) fn should_stop_retrying(
        &self,
        params: &LockParams,
        failure: &AcquireFailure,
        limit: &mut WaitLimit,
    ) -> bool {
        let AcquireFailure::NoQuorum(failures) = failure else {
            return matches!(failure, AcquireFailure::ForeignKey(_));
        };
        if failure.is_final(self.needed(params), &self.nodes) {
            return true;
        }
        // A node that is away may come back and grant the lock before any quarantine ends.
        is_for_quarantine(failures)
            && !may_vote_sooner(&self.statuses(), self.needed(params))
            && self
                .quarantine_left(params)
                .is_some_and(|left| !limit.outlasts(left, self.nodes.clock.now()))
    }

    /// How long until enough nodes may grant the lock, if only quarantines prevent it.
    fn quarantine_left(&self, params: &LockParams) -> Option<Duration> {
        quarantine_left(&self.statuses(), self.needed(params))
    }

    /// After a denied attempt: the error, if a key without expiry is what denied it, as far as that
    /// is known by `end`.
    pub(crate) async fn non_lock_key(
        &self,
        params: &LockParams,
        failure: &mut AcquireFailure,
        end: Instant,
    ) -> Option<Error> {
        let AcquireFailure::Denied { undo, .. } = failure else { return None };
        if params.choice.is_some() {
            // Such a key only means that one lock less can be had.
            return None;
        }
        let (needed, mut undo) = (self.needed(params), undo.take()?);
        let survey = Survey::take(&self.nodes, needed, &mut undo, end, Survey::knows_foreign);
        match self.unless_closed(survey).await {
            Ok(survey) => {
                survey.unless_foreign().err().map(|failures| self.foreign_key(params, failures))
            }
            Err(closed) => Some(closed),
        }
    }

    /// The error of a lock that keys without expiry deny.
    pub(crate) fn foreign_key(&self, params: &LockParams, failures: Vec<NodeError>) -> Error {
        let resources = params.spec.keys.resources();
        self.nodes.events.emit(|| Event::AcquireFailed {
            resources: resources.clone(),
            failures: failures.clone(),
        });
        Error::ForeignKey { resources: resources.clone(), failures }
    }

    /// What a failed attempt means to the caller.
    pub(crate) fn error(
        &self,
        params: &LockParams,
        failure: AcquireFailure,
        waited: Duration,
    ) -> Error {
        let resources = params.spec.keys.resources().clone();
        match failure {
            AcquireFailure::Denied { .. } => Error::Held { resources, waited, holders: Vec::new() },
            AcquireFailure::NoQuorum(failures) => match self.quarantine_left(params) {
                Some(ends_in) if is_for_quarantine(&failures) => {
                    Error::Quarantined { resources, ends_in, failures }
                }
                _ => no_quorum(&self.nodes, &params.spec, failures),
            },
            AcquireFailure::ForeignKey(failures) => Error::ForeignKey { resources, failures },
            AcquireFailure::TooLate { took } => {
                Error::TooLate { resources, took, validity: params.spec.validity.length() }
            }
        }
    }

    /// Waits until `count` nodes are connected, or every first attempt to connect has ended, and
    /// ends quarantines that may end.
    pub(crate) async fn connect_eligible(&self, count: usize) {
        let last = saturating_add(self.nodes.clock.now(), FIRST_CONNECTIONS);
        self.nodes.connect(count).await;
        let end = saturating_add(self.nodes.clock.now(), DECIDED_WITHIN).min(last);
        self.count_from_start(count.min(self.nodes.quorum()), end).await;
    }

    /// Lets quarantines count from the start of the servers if no client could acquire a lock
    /// otherwise. `true` if `needed` nodes may grant locks by `end`.
    ///
    /// # Cancel safety
    ///
    /// If it is dropped, some quarantines may have ended and others not.
    pub(crate) async fn count_from_start(&self, needed: usize, end: Instant) -> bool {
        if !nobody_can_lock(&self.statuses(), self.nodes.quorum()) {
            return false;
        }
        let clock = &self.nodes.clock;
        let count_each = async {
            // All at once, since a node that is reached later stays in quarantine.
            self.nodes.connect(self.nodes.len()).await;
            join_all(self.nodes.list.iter().map(|node| node.count_from_start())).await
        };
        let is_decided = tokio::select! {
            biased;
            is_decided = count_each => is_decided,
            () = clock.sleep_until(end) => Vec::new(),
        };
        let mut pause = Duration::from_millis(1);
        loop {
            let (statuses, now) = (self.statuses(), clock.now());
            let voting = statuses.iter().filter(|node| matches!(node, NodeStatus::Voting)).count();
            let mut open = statuses.iter().zip(&is_decided).filter(|(_, is_decided)| !**is_decided);
            if voting >= needed || now >= end || !open.any(|(node, _)| self.may_end_early(node)) {
                return voting >= needed;
            }
            clock.sleep_until(saturating_add(now, pause).min(end)).await;
            pause = pause.saturating_mul(2);
        }
    }

    /// Whether the client that wrote the membership record may still be about to end this
    /// quarantine.
    fn may_end_early(&self, node: &NodeStatus) -> bool {
        let decided = self.settings.max_ttl.saturating_sub(DECIDED_WITHIN);
        matches!(node, NodeStatus::Quarantined { ends_in } if *ends_in > decided)
    }

    pub(crate) fn statuses(&self) -> Vec<NodeStatus> {
        self.nodes.list.iter().map(|node| node.status()).collect()
    }

    /// Repeats the round by `end`, if nodes that did not grant the lock may do so now. Else returns
    /// `failure`.
    pub(crate) async fn repeat(
        &self,
        params: &LockParams,
        end: Instant,
        failure: AcquireFailure,
    ) -> Result<Acquired, AcquireFailure> {
        if self.is_for_changed_record(&failure) {
            self.repeat_after_change(params, end, failure).await
        } else if failure.is_for_quarantine() {
            self.repeat_after_quarantine(params, end, failure).await
        } else if failure.is_for_connections() {
            self.repeat_after_reconnect(params, end, failure).await
        } else {
            Err(failure)
        }
    }

    /// Whether nodes that may grant locks refused this one, since their membership records may have
    /// changed. A server notifies of every flush and of every change of a key with that name,
    /// whichever of its databases it is in.
    fn is_for_changed_record(&self, failure: &AcquireFailure) -> bool {
        let AcquireFailure::NoQuorum(failures) = failure else { return false };
        failures.iter().any(|failure| {
            matches!(failure.kind(), NodeErrorKind::Quarantined | NodeErrorKind::Forgot)
                && self.may_grant(failure.node())
        })
    }

    /// Whether the node of this name grants locks.
    pub(crate) fn may_grant(&self, name: &str) -> bool {
        self.nodes.list.iter().any(|node| **node.name() == *name && is_voting(&**node))
    }

    /// Repeats the round once the records have been read again.
    async fn repeat_after_change(
        &self,
        params: &LockParams,
        end: Instant,
        mut failure: AcquireFailure,
    ) -> Result<Acquired, AcquireFailure> {
        for _ in 0..MAX_REPEATS {
            let nodes = self.nodes.list.iter().enumerate().filter(|(_, node)| is_voting(&***node));
            let voting = nodes.fold(NodeSet::EMPTY, |all, (index, _)| all.with(index));
            if !self.nodes.connected(voting, self.needed(params), end).await {
                break;
            }
            failure = match self.repeat_once(params, end).await {
                Err(failure) if self.is_for_changed_record(&failure) => failure,
                Err(failure) if failure.is_for_quarantine() => {
                    return self.repeat_after_quarantine(params, end, failure).await;
                }
                outcome => return outcome,
            };
        }
        if failure.is_for_quarantine() {
            return self.repeat_after_quarantine(params, end, failure).await;
        }
        Err(failure)
    }

    /// Repeats the round if quarantines end by counting them from the start of the servers.
    async fn repeat_after_quarantine(
        &self,
        params: &LockParams,
        end: Instant,
        failure: AcquireFailure,
    ) -> Result<Acquired, AcquireFailure> {
        if !self.count_from_start(self.needed(params), end).await {
            return Err(failure);
        }
        self.repeat_once(params, end).await
    }

    /// Repeats the round if enough nodes can be connected again: servers end idle connections, and
    /// a process that was frozen finds all of its connections ended.
    async fn repeat_after_reconnect(
        &self,
        params: &LockParams,
        end: Instant,
        failure: AcquireFailure,
    ) -> Result<Acquired, AcquireFailure> {
        let may_grant = failure.granted_or_disconnected(&self.nodes);
        if !self.nodes.connected(may_grant, self.needed(params), end).await {
            return Err(failure);
        }
        match self.repeat_once(params, end).await {
            // The first failures name the cause. The second ones may only say that a node is down
            // since.
            Err(AcquireFailure::NoQuorum(_)) => Err(failure),
            outcome => outcome,
        }
    }

    async fn repeat_once(
        &self,
        params: &LockParams,
        end: Instant,
    ) -> Result<Acquired, AcquireFailure> {
        let now = self.nodes.clock.now();
        let left = end.saturating_duration_since(now);
        round::acquire(&self.nodes, &params.spec, left, self.new_lock_value(), now).await
    }
}

fn is_voting(node: &dyn Node) -> bool {
    matches!(node.status(), NodeStatus::Voting)
}
