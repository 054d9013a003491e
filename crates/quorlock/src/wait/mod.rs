//! Decides when a call that is waiting for a lock makes its next attempt.
//!
//! Waiting calls form a queue, ordered by when they began. Only the call at the front watches the
//! lock and tries to acquire it, so a release causes one attempt however many calls are waiting.
//! [`Waiter::wait`] takes a call through three steps:
//!
//! 1. Wait to be *first*, that is, the oldest waiting call of this handle (`local_queue.rs`). This
//!    sends nothing.
//! 2. Represent the handle in the queue that one node stores for all clients, and wait to reach its
//!    *front* (`node_queue.rs`).
//! 3. Watch the lock's keys until they are released or expire (`watch.rs`).
//!
//! A call refreshes its entries in both queues at least once a second, and an entry that is not
//! refreshed expires after [`ENTRY_TTL`](timing::ENTRY_TTL). That one rule covers killed clients,
//! frozen clients and futures that are no longer polled. The same timer makes up for lost
//! notifications: a call at the front then makes an attempt, and any other call checks its position.
//!
//! Consecutive readers are at the front together. A writer at the front also keeps new readers
//! from joining the current ones (`writer_intent.rs`).
//!
//! If no node can store the queue, step 2 is skipped. The oldest calls of all handles then compete,
//! and random delays ([`Backoff`]) give each of them a chance.
//!
//! All of this only orders the attempts. Mutual exclusion never depends on it.

pub(crate) mod local_queue;
mod node_queue;
pub(crate) mod timing;
pub(crate) mod waiter_keys;
pub(crate) mod watch;
mod writer_intent;

use std::time::{Duration, Instant};

use self::local_queue::{Admit, LocalEntry, LocalQueues, Turn};
use self::node_queue::{NodeEntry, Position};
use self::timing::{Backoff, Timing};
use self::waiter_keys::Caller;
use self::watch::{Snapshot, Watch};
use self::writer_intent::{WriterIntent, is_overdue};
use crate::quorum::message::Access;
use crate::quorum::node::{Found, HolderId};
use crate::quorum::notice::QueueId;
use crate::resources::Keys;
use crate::runtime::clock::saturating_add;

/// A call that is waiting for a lock. Dropping it removes the call from the queues.
pub(crate) struct Waiter<'a> {
    caller: &'a Caller<'a>,
    // Fields are dropped in this order. Readers must be unblocked before they reach the front.
    intent: WriterIntent<'a>,
    local_entry: LocalEntry<'a>,
    node_entry: NodeEntry<'a>,
    watch: Watch<'a>,
    backoff: Backoff,
}

/// The reason why the first call of a handle stops waiting.
enum Wake {
    /// The lock is free, or may be.
    Free,
    /// No node can report changes, so the call has to poll.
    NoNotifications,
    /// The call's position may have changed.
    Moved,
    /// It is time to refresh the entries.
    Due,
}

impl<'a> Waiter<'a> {
    /// Joins the handle's queue of calls that accept any one of `locks`.
    pub(crate) fn new(caller: &'a Caller<'a>, queues: &'a LocalQueues, locks: &'a [Keys]) -> Self {
        let queue = QueueId::new(locks);
        let local_entry = queues.join(queue, caller.spec.access, caller.started, caller.now());
        Self {
            caller,
            backoff: Backoff::new(local_entry.had_remote_waiters()),
            intent: WriterIntent::new(caller),
            local_entry,
            node_entry: NodeEntry::new(caller, queue),
            watch: Watch::new(caller, locks),
        }
    }

    /// Waits until the call should make its next attempt. Returns the index of a lock that was seen
    /// to be free, if any.
    ///
    /// `denied_by` is the first node that denied the previous attempt, if there was one.
    pub(crate) async fn wait(
        &mut self,
        timing: &Timing,
        denied_by: Option<usize>,
    ) -> Option<usize> {
        self.watch.restart(denied_by);
        loop {
            let due = saturating_add(self.caller.now(), timing.refresh);
            match self.local_entry.refresh(self.caller.now()) {
                Turn::Admitted => return None,
                Turn::Behind { until } => {
                    // An older call may have displaced this one, and must not wait for it.
                    self.intent.withdraw();
                    self.node_entry.leave();
                    self.sleep_or_move(until.min(due)).await;
                }
                // This future is large, so box it to keep the calls behind the first one small.
                Turn::First if Box::pin(self.wait_as_first(timing, due)).await => break,
                Turn::First => {}
            }
        }
        if self.caller.spec.access == Access::Shared {
            self.local_entry.admit_readers(Admit::Adjacent);
        }
        self.watch.free_lock()
    }

    /// Performs steps 2 and 3 until `due` at the latest. Returns `true` if an attempt should follow.
    async fn wait_as_first(&mut self, timing: &Timing, due: Instant) -> bool {
        let position = self.node_entry.refresh().await;
        if let Some(Position { node, has_others, .. }) = position {
            self.watch.suggest(node);
            self.local_entry.note_contention(has_others, self.caller.now());
        }
        let wake = match position {
            Some(Position { is_front: false, first_expires, .. }) => {
                self.intent.withdraw();
                self.sleep_or_move(first_expires.min(due)).await;
                if self.caller.now() >= due { Wake::Due } else { Wake::Moved }
            }
            _ => self.wait_at_front(timing, position.is_some(), due).await,
        };
        if matches!(wake, Wake::Free) {
            self.backoff.note_attempt();
        } else {
            self.backoff.reset();
        }
        match wake {
            Wake::Free => true,
            Wake::Moved => false,
            Wake::NoNotifications => {
                // The call cannot see whether readers hold the lock, so the nodes decide.
                self.intent.refresh();
                self.caller.sleep(timing.poll).await;
                true
            }
            Wake::Due => {
                let is_overdue = is_overdue(self.caller.waited(), self.caller.spec);
                if is_overdue {
                    self.local_entry.admit_readers(Admit::All);
                }
                position.is_none_or(|position| position.is_front)
                    || is_overdue && self.caller.spec.access == Access::Shared
            }
        }
    }

    /// Performs step 3. `is_queued` is `false` if no node stores the queue.
    async fn wait_at_front(&mut self, timing: &Timing, is_queued: bool, due: Instant) -> Wake {
        let moved = self.local_entry.moved();
        let due = self.caller.nodes.clock.sleep_until(due);
        tokio::select! {
            biased;
            () = due => Wake::Due,
            wake = self.wait_until_free(timing, is_queued) => wake,
            () = moved => Wake::Moved,
        }
    }

    async fn wait_until_free(&mut self, timing: &Timing, is_queued: bool) -> Wake {
        let queue = is_queued.then_some(self.node_entry.queue);
        // Reading the keys tells their holder about the queue, so that must not be delayed. A queued
        // call backs off only if it then finds the lock free.
        let mut may_pause = !is_queued;
        let mut change_means_free = false;
        loop {
            let pause = self.backoff.pause(is_queued, timing.slot, self.caller.entropy.unit());
            if change_means_free && pause.is_zero() {
                // The change is most likely the holder's release. Skipping the next read saves a
                // round trip in every handover.
                return Wake::Free;
            }
            if may_pause {
                self.caller.sleep(pause).await;
            }
            let Some(Snapshot { obstacle, has_readers, changed }) =
                self.watch.read(timing, queue).await
            else {
                return Wake::NoNotifications;
            };
            let Found::Held { by, left } = obstacle else {
                if std::mem::replace(&mut may_pause, true) || pause.is_zero() {
                    return Wake::Free;
                }
                continue;
            };
            if left.is_none() && timing.is_untried {
                // The key may belong to another program, which an attempt will report.
                return Wake::Free;
            }
            if by != HolderId::of_client(self.caller.client) {
                self.local_entry.note_contention(true, self.caller.now());
            }
            self.backoff.reset();
            if has_readers {
                self.intent.refresh();
            }
            tokio::select! {
                biased;
                () = changed => {}
                () = self.watch.changed_on_next_node(timing) => {}
                () = self.caller.sleep(left.unwrap_or(Duration::MAX)) => {}
            }
            change_means_free = !has_readers && self.caller.spec.keys.as_slice().len() == 1;
        }
    }

    /// Sleeps until `end`, or until the call's position may have changed.
    async fn sleep_or_move(&self, end: Instant) {
        tokio::select! {
            biased;
            () = self.local_entry.moved() => {}
            () = self.caller.sleep(end.saturating_duration_since(self.caller.now())) => {}
        }
    }
}
