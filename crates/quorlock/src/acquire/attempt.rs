//! Makes one attempt to acquire a lock, turning a validated request into a guard or a failure.
//!
//! An attempt is normally a single round (`round.rs`). If that round finds no quorum for a reason
//! that may already have passed, `repeat.rs` runs another round within the same request timeout.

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

/// How long to wait for a new quarantine to be shortened.
///
/// Only the client that wrote a node's membership record can make the quarantine count from the
/// start of the server. If that client does so at all, it does so within this time, so other
/// clients need not wait any longer.
const DECIDED_WITHIN: Duration = Duration::from_millis(500);

/// The maximum number of extra rounds after membership records may have changed. One is enough
/// unless other databases on the same servers are flushed as often as locks are acquired.
const MAX_REPEATS: usize = 8;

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
    /// the keys of the next (H1, late release).
    // This is not an `async fn`, because its future would then store the arguments twice.
    // Allocators are fastest for small sizes, so the future of a lock is kept small and its rare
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
                .map(|acquired| self.succeeded(params, time_limit, acquired))
                .inspect_err(|failure| self.failed(params, time_limit, failure))
        }
    }

    pub(crate) fn new_lock_value(&self) -> Arc<LockValue> {
        Arc::new(LockValue::new(self.id, self.entropy.bytes()).labelled(self.label.clone()))
    }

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

    /// Turns a successful round into a guard, records its round-trip time and emits the event.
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

    /// Emits the event for a failed attempt, and records the round-trip time of a denial.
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

    /// Registers a lease that is held as of `now` with the renewal task, and returns its guard.
    pub(crate) fn guard(
        &self,
        lease: Arc<HeldLease>,
        auto_extend: AutoExtend,
        now: Instant,
    ) -> Guard {
        // Record which process owns the lock, because a forked child gets a copy of the guard.
        let owner = self.nodes.coalescer.home().owner();
        Guard::new(self.renewer.keep(lease, auto_extend, now), Arc::clone(&self.settings), owner)
    }

    /// Creates another guard for a shared lease. [`HeldLease::join`] must already have counted it.
    pub(crate) fn share(&self, held: Arc<HeldLease>) -> Guard {
        let owner = self.nodes.coalescer.home().owner();
        Guard::new(self.renewer.share(held), Arc::clone(&self.settings), owner)
    }

    /// Wraps the guard of a fenced request in the type that exposes its fencing token.
    pub(crate) fn fenced(&self, params: &LockParams, guard: Guard) -> Result<Fenced<Guard>, Error> {
        // This cannot fail, because a fenced attempt succeeds only with a token.
        Fenced::new(guard).ok_or_else(|| no_quorum(&self.nodes, &params.spec, Vec::new()))
    }

    /// Returns the number of nodes that must grant the lock.
    pub(crate) fn needed(&self, params: &LockParams) -> usize {
        params.spec.fencing.needed(self.nodes.quorum())
    }

    /// Awaits `work`, or returns [`Error::Closed`] if the handle is closed first.
    pub(crate) async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.closing.unless(work).await.ok_or(Error::Closed)
    }

    /// Joins this handle's queue of calls that are waiting for the same keys.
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

    /// Returns `true` if no further attempt can succeed within the call's wait timeout.
    ///
    /// This is the case if foreign keys block the lock, if too many nodes are misconfigured, or if
    /// their quarantine outlasts the timeout.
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
        // Keep trying if an unreachable node could recover and complete the quorum before any
        // quarantine ends.
        is_for_quarantine(failures)
            && !may_vote_sooner(&self.statuses(), self.needed(params))
            && self
                .quarantine_left(params)
                .is_some_and(|left| !limit.outlasts(left, self.nodes.clock.now()))
    }

    /// Returns the time until enough nodes can grant the lock, if quarantines are the only
    /// obstacle.
    fn quarantine_left(&self, params: &LockParams) -> Option<Duration> {
        quarantine_left(&self.statuses(), self.needed(params))
    }

    /// Checks whether a denial was caused by foreign keys, and if so returns the error for the
    /// caller.
    ///
    /// A foreign key has no expiry, so it is not a lock and waiting for it would be pointless. The
    /// replies to the rollback reveal such keys. This waits for those replies until `end`, and
    /// returns [`Error::Closed`] if the handle is closed in the meantime.
    pub(crate) async fn non_lock_key(
        &self,
        params: &LockParams,
        failure: &mut AcquireFailure,
        end: Instant,
    ) -> Option<Error> {
        let AcquireFailure::Denied { undo, .. } = failure else { return None };
        if params.choice.is_some() {
            // With `any_of`, a foreign key only makes one of the locks unavailable.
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

    /// Emits the event and builds the error for a lock that is blocked by keys without an expiry.
    pub(crate) fn foreign_key(&self, params: &LockParams, failures: Vec<NodeError>) -> Error {
        let resources = params.spec.keys.resources();
        self.nodes.events.emit(|| Event::AcquireFailed {
            resources: resources.clone(),
            failures: failures.clone(),
        });
        Error::ForeignKey { resources: resources.clone(), failures }
    }

    /// Converts a failed attempt into the error that the caller sees.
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

    /// Waits until `count` nodes are connected or the first connection attempt has finished for
    /// every node, then shortens their quarantines if that is safe.
    pub(crate) async fn connect_eligible(&self, count: usize) {
        let last = saturating_add(self.nodes.clock.now(), FIRST_CONNECTIONS);
        self.nodes.connect(count).await;
        let end = saturating_add(self.nodes.clock.now(), DECIDED_WITHIN).min(last);
        self.count_from_start(count.min(self.nodes.quorum()), end).await;
    }

    /// Makes quarantines count from the start of each server, if no client could acquire a lock
    /// otherwise. Returns `true` if it tried this and `needed` nodes can grant locks by `end`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, some quarantines may have been shortened and others not.
    pub(crate) async fn count_from_start(&self, needed: usize, end: Instant) -> bool {
        if !nobody_can_lock(&self.statuses(), self.nodes.quorum()) {
            return false;
        }
        let clock = &self.nodes.clock;
        let count_each = async {
            // Wait for all nodes first, because a node that connects later would stay in
            // quarantine.
            self.nodes.connect(self.nodes.len()).await;
            join_all(self.nodes.list.iter().map(|node| node.count_from_start())).await
        };
        let is_decided = tokio::select! {
            biased;
            is_decided = count_each => is_decided,
            () = clock.sleep_until(end) => Vec::new(),
        };
        // If another client wrote a node's membership record, poll until that client has had time
        // to shorten the quarantine.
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

    /// Returns `true` if this quarantine is so new that the client that wrote the membership record
    /// may still be about to shorten it.
    fn may_end_early(&self, node: &NodeStatus) -> bool {
        let decided = self.settings.max_ttl.saturating_sub(DECIDED_WITHIN);
        matches!(node, NodeStatus::Quarantined { ends_in } if *ends_in > decided)
    }

    pub(crate) fn statuses(&self) -> Vec<NodeStatus> {
        self.nodes.list.iter().map(|node| node.status()).collect()
    }

    /// Runs another round by `end` if the nodes that failed may be able to grant the lock now.
    /// Otherwise returns `failure`.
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

    /// Returns `true` if a node that can grant locks rejected this one because its membership
    /// record may have changed.
    ///
    /// This can be a false alarm. A server sends a notification for every flush, and for every
    /// change to a key with the record's name, in any of its databases.
    fn is_for_changed_record(&self, failure: &AcquireFailure) -> bool {
        let AcquireFailure::NoQuorum(failures) = failure else { return false };
        failures.iter().any(|failure| {
            matches!(failure.kind(), NodeErrorKind::Quarantined | NodeErrorKind::Forgot)
                && self.may_grant(failure.node())
        })
    }

    /// Returns `true` if the node with this name currently grants locks.
    pub(crate) fn may_grant(&self, name: &str) -> bool {
        self.nodes.list.iter().any(|node| **node.name() == *name && is_voting(&**node))
    }

    /// Repeats the round after the membership records have been checked again.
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

    /// Repeats the round if enough quarantines end when counted from the start of each server.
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

    /// Repeats the round if enough nodes can be reconnected.
    ///
    /// Servers close idle connections, and a process that was suspended may find that all of its
    /// connections have been closed.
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
            // Report the first failure, which names the cause. The second may only show that a node
            // has been down since then.
            Err(AcquireFailure::NoQuorum(_)) => Err(failure),
            outcome => outcome,
        }
    }

    /// Runs one more round, with a new lock value and the time that remains until `end`.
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
