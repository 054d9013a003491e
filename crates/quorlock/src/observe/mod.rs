//! Events: what happened inside a handle, in order, as data. The observer decides where they go: a
//! log, metrics.

#[cfg(feature = "metrics")]
pub(crate) mod metrics;
#[cfg(feature = "tracing")]
pub(crate) mod tracing;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use crate::error::{LostReason, NodeError};
use crate::resources::Resources;

/// Receives every [`Event`] of a [`Redlock`](crate::Redlock).
///
/// `observe` must return quickly and must not block. It runs inside the operations themselves:
/// while a future is polled, while a guard is dropped, and in the task that reads the replies of
/// all nodes of the handle. A panic in `observe` is caught and does not affect the lock.
pub trait Observer: Send + Sync + 'static {
    /// Receives one event.
    fn observe(&self, event: &Event);
}

impl<O: Observer + ?Sized> Observer for Arc<O> {
    fn observe(&self, event: &Event) {
        (**self).observe(event);
    }
}

/// Both observers receive every event, the first one first. For more than two: `(a, (b, c))`.
impl<A: Observer, B: Observer> Observer for (A, B) {
    fn observe(&self, event: &Event) {
        let first = catch_unwind(AssertUnwindSafe(|| self.0.observe(event)));
        self.1.observe(event);
        if let Err(panic) = first {
            resume_unwind(panic);
        }
    }
}

/// What happened to a lock or to a node. An event contains no lock token and no password.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Event {
    /// A lock was acquired.
    #[non_exhaustive]
    Acquired {
        /// The resources that are locked now.
        resources: Resources,
        /// Time from before the first byte was sent until enough nodes had granted the lock.
        took: Duration,
        /// How many nodes had granted the lock by then.
        votes: usize,
        /// How many more nodes could have failed: all that had neither failed nor denied by then,
        /// less those needed.
        margin: usize,
        /// The number of round trips: one. A fenced lock sometimes needs two.
        rounds: usize,
    },
    /// An attempt to acquire was denied: another client holds the lock or competes for it. Grants
    /// of single nodes are being released.
    #[non_exhaustive]
    Denied {
        /// The resources that were requested.
        resources: Resources,
    },
    /// An attempt to acquire failed: too few nodes gave a usable answer, the quorum came too late,
    /// or a non-lock key has the name of the resource. Grants of single nodes are being released.
    #[non_exhaustive]
    AcquireFailed {
        /// The resources that were requested.
        resources: Resources,
        /// The nodes that did not grant the lock, each with its reason. Empty if the quorum came
        /// too late.
        failures: Vec<NodeError>,
    },
    /// A held lock was extended.
    #[non_exhaustive]
    Extended {
        /// The locked resources.
        resources: Resources,
        /// How long the lock is valid now.
        valid_for: Duration,
    },
    /// An extend failed. The lock is still valid until its previous deadline, unless
    /// [`Lost`](Self::Lost) follows at once, since a majority of the nodes no longer holds it.
    #[non_exhaustive]
    ExtendFailed {
        /// The locked resources.
        resources: Resources,
        /// How long the lock is still valid.
        valid_for: Duration,
        /// The nodes that did not extend the lock, each with its reason.
        failures: Vec<NodeError>,
    },
    /// A key of a held lock was set again on a node that lacked it.
    #[non_exhaustive]
    Repaired {
        /// The locked resources.
        resources: Resources,
        /// The node.
        node: Arc<str>,
    },
    /// A node was about to let a key of a held lock expire too early, by more than the clock drift.
    /// Its clock ran ahead, or it restarted with old data. Its answer to that extend does not
    /// count. Check the clock of that node: other locks that it granted may have expired too early.
    #[non_exhaustive]
    ClockAnomaly {
        /// The node.
        node: Arc<str>,
        /// The locked resources.
        resources: Resources,
        /// By how much the key would have expired too early, beyond the clock drift.
        missing: Duration,
    },
    /// A held lock is lost.
    #[non_exhaustive]
    Lost {
        /// The resources that were locked.
        resources: Resources,
        /// Why it was lost.
        reason: LostReason,
        /// At least how long this process, or its runtime, was stopped when the lock ran out.
        /// `None` if it was not stopped.
        stood_still: Option<Duration>,
    },
    /// A lock was released: the request is in the queue of every node. Comes once for each lock
    /// that was acquired or resumed, also after a loss, unless the lock was transferred.
    #[non_exhaustive]
    Released {
        /// The resources that were locked.
        resources: Resources,
        /// How long the lock would still have been valid. Zero if it was lost before.
        valid_for: Duration,
        /// For how long other clients still do not get the lock, since it was requested with
        /// [`hold_at_least`](crate::LockRequest::hold_at_least). Zero for all other locks.
        free_in: Duration,
    },
    /// A job has [succeeded](crate::LockRequest::run_once), but too few nodes have recorded it in
    /// time. They are sent the record until they have it. If the lock ends before a quorum has,
    /// another client may do the work again.
    #[non_exhaustive]
    SuccessPending {
        /// The name of the job.
        resources: Resources,
        /// The label that it has succeeded for.
        label: String,
        /// The nodes that have not recorded it, each with its reason.
        failures: Vec<NodeError>,
    },
    /// A lock was transferred as a [`Lease`](crate::Lease): this process no longer extends it, and
    /// no key was deleted.
    #[non_exhaustive]
    HandedOver {
        /// The resources that were locked.
        resources: Resources,
    },
    /// A transferred lock was resumed: this process holds it now.
    #[non_exhaustive]
    TakenUp {
        /// The locked resources.
        resources: Resources,
        /// How long the lock is valid now.
        valid_for: Duration,
    },
    /// [`close`](crate::Redlock::close) has finished while a guard of this lock is still alive. If
    /// the process exits now, other clients have to wait for the lock to expire.
    #[non_exhaustive]
    HeldAfterClose {
        /// The locked resources.
        resources: Resources,
    },
    /// A node is connected.
    #[non_exhaustive]
    NodeConnected {
        /// The node.
        node: Arc<str>,
        /// The number of pending releases that are sent to it now.
        owed: usize,
    },
    /// A node is down: it cannot be connected, its connection broke, or it did not answer for too
    /// long. A connection that ended and was replaced at the first attempt is not reported.
    #[non_exhaustive]
    NodeDown {
        /// The node and the reason.
        error: NodeError,
    },
    /// A node is in quarantine: it refuses new locks for a while. It is new, has restarted or was
    /// flushed, so it may have forgotten locks that are still held. Extends, repairs and releases
    /// go on.
    #[non_exhaustive]
    NodeQuarantined {
        /// The node.
        node: Arc<str>,
        /// Time until it grants new locks again.
        ends_in: Duration,
    },
    /// A node grants new locks from now on.
    #[non_exhaustive]
    NodeVotes {
        /// The node.
        node: Arc<str>,
    },
    /// A node refuses new locks until its configuration, or that of this client, is changed. It is
    /// a replica, part of a cluster, or the same server as another node; its other clients have
    /// another node list or `max_ttl`; the user lacks a right; or it may evict keys while
    /// [`refuse_evicting_nodes`](crate::Builder::refuse_evicting_nodes) is set.
    #[non_exhaustive]
    NodeRefused {
        /// The node and the reason.
        error: NodeError,
    },
    /// A node may evict lock keys when its memory is full. Use a dedicated server with
    /// `maxmemory-policy noeviction`. Do not set that policy on a cache, which would then reject
    /// all writes when it is full.
    #[non_exhaustive]
    NodeMayEvict {
        /// The node.
        node: Arc<str>,
        /// Its `maxmemory-policy`.
        policy: String,
    },
    /// A node that could evict lock keys cannot any more. After a new connection, only
    /// [`NodeMayEvict`](Self::NodeMayEvict) is reported.
    #[non_exhaustive]
    NodeKeepsLocks {
        /// The node.
        node: Arc<str>,
    },
    /// An old connection could not be closed on the side of the node, because the user lacks the
    /// right to `CLIENT ID`, `CLIENT KILL` or `INFO`. Old commands may still arrive on it, so
    /// pending releases are sent once more after their TTL.
    #[non_exhaustive]
    OldConnectionLeft {
        /// The node.
        node: Arc<str>,
    },
    /// Too many releases were pending for a node, so one was dropped. Its key, if it is still
    /// there, expires by itself.
    #[non_exhaustive]
    OwedReleaseDropped {
        /// The node.
        node: Arc<str>,
    },
}

/// The observer of a handle, if it has one.
#[derive(Clone, Default)]
pub(crate) struct EventSink(Option<Arc<dyn Observer>>);

impl EventSink {
    pub(crate) fn new(observer: Arc<dyn Observer>) -> Self {
        Self(Some(observer))
    }

    /// Reports an event. Creates it only if there is an observer.
    pub(crate) fn emit(&self, event: impl FnOnce() -> Event) {
        if let Some(observer) = &self.0 {
            let observe = AssertUnwindSafe(|| observer.observe(&event()));
            // The panic hook has already printed it. If it went on from here, it could keep a
            // release from being sent.
            drop(catch_unwind(observe));
        }
    }
}

impl fmt::Debug for EventSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "EventSink(1)" } else { "EventSink(0)" })
    }
}
