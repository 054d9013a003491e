//! Decides when a call that is waiting for a lock makes its next attempt.
//!
//! Waiting calls form a queue, ordered by when they began. Only the call at the front watches the
//! lock and tries to acquire it, so a release causes one attempt however many calls are waiting.
//! [`Waiter::wait`] takes a call through three steps:
//!
//! 1. Wait to be the oldest waiting call of this handle (`local_queue.rs`). This sends nothing.
//! 2. Represent the handle in the queue that one node stores for all clients, and wait to reach its
//!    front (`node_queue.rs`).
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
use self::watch::{Watch, Watched};
use self::writer_intent::{WriterIntent, is_overdue};
use crate::quorum::message::Access;
use crate::quorum::node::{Found, HolderId};
use crate::quorum::notice::QueueId;
use crate::resources::Keys;
use crate::runtime::clock::saturating_add;

/// A call that is waiting for a lock. Dropping it removes the call from the queues.
pub(crate) struct Waiter<'a> {
    caller: Caller<'a>,
    // Fields are dropped in this order. Readers must be unblocked before they reach the front.
    intent: WriterIntent<'a>,
    local: LocalEntry<'a>,
    shared: NodeEntry<'a>,
    watch: Watch<'a>,
    backoff: Backoff,
}

/// The reason why the front of the queue stops watching the lock.
enum Watching {
    /// The lock is free, or may be.
    Free,
    /// No node can report changes, so the call has to poll.
    Unsupported,
    /// The call may have been displaced from the front.
    Moved,
    /// It is time to refresh the entries.
    Due,
}

impl<'a> Waiter<'a> {
    /// Joins the handle's queue of calls that accept any one of `locks`.
    pub(crate) fn new(caller: Caller<'a>, queues: &'a LocalQueues, locks: &'a [Keys]) -> Self {
        let queue = QueueId::new(locks);
        let local = queues.join(queue, caller.spec.access, caller.started, caller.now());
        Self {
            caller,
            backoff: Backoff::new(local.was_contended()),
            intent: WriterIntent::new(caller),
            local,
            shared: NodeEntry::new(caller, queue),
            watch: Watch::new(caller, locks),
        }
    }

    /// Waits until the call should make its next attempt. For `any_of`, returns the index of a lock
    /// that was seen to be free.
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
            match self.local.refresh(self.caller.now()) {
                Turn::Admitted => return None,
                Turn::Behind { until } => self.sleep_or_move(until.min(due)).await,
                Turn::First if self.wait_as_first(timing, due).await => break,
                Turn::First => {}
            }
        }
        if self.caller.spec.access == Access::Shared {
            self.local.admit_readers(Admit::Adjacent);
        }
        self.watch.free_lock()
    }

    /// Performs steps 2 and 3 until `due` at the latest. Returns `true` if an attempt should follow.
    async fn wait_as_first(&mut self, timing: &Timing, due: Instant) -> bool {
        let position = self.shared.refresh().await;
        if let Some(Position { node, has_others, .. }) = position {
            self.watch.suggest(node);
            self.local.note_contention(has_others, self.caller.now());
        }
        let watching = match position {
            Some(Position { is_front: false, first_expires, .. }) => {
                self.intent.withdraw();
                self.sleep_or_move(first_expires.min(due)).await;
                if self.caller.now() >= due { Watching::Due } else { Watching::Moved }
            }
            _ => self.wait_at_front(timing, position.is_some(), due).await,
        };
        self.backoff.note_state(matches!(watching, Watching::Free));
        match watching {
            Watching::Free => true,
            Watching::Moved => false,
            Watching::Unsupported => {
                self.caller.sleep(timing.poll).await;
                true
            }
            Watching::Due => {
                let is_overdue = is_overdue(self.caller.waited(), self.caller.spec);
                if is_overdue {
                    self.local.admit_readers(Admit::All);
                }
                position.is_none_or(|position| position.is_front)
                    || is_overdue && self.caller.spec.access == Access::Shared
            }
        }
    }

    /// Performs step 3. `is_queued` is `false` if no node stores the queue.
    async fn wait_at_front(&mut self, timing: &Timing, is_queued: bool, due: Instant) -> Watching {
        let (moved, due) = (self.local.moved(), self.caller.nodes.clock.sleep_until(due));
        tokio::select! {
            biased;
            () = due => Watching::Due,
            watching = self.wait_until_free(timing, is_queued) => watching,
            () = moved => Watching::Moved,
        }
    }

    async fn wait_until_free(&mut self, timing: &Timing, is_queued: bool) -> Watching {
        let queue = is_queued.then_some(self.shared.queue);
        let mut was_sole_obstacle = false;
        loop {
            let pause = self.backoff.pause(is_queued, timing.slot, self.caller.entropy.unit());
            if was_sole_obstacle && pause.is_zero() {
                // The change is most likely the holder's release. Skipping the next read saves a
                // round trip in every handover.
                return Watching::Free;
            }
            self.caller.sleep(pause).await;
            let Some(Watched { obstacle, has_readers, changed }) =
                self.watch.read(timing, queue).await
            else {
                return Watching::Unsupported;
            };
            let Found::Held { by, left } = obstacle else { return Watching::Free };
            if left.is_none() && timing.is_untried {
                // The key may belong to another program, which an attempt will report.
                return Watching::Free;
            }
            if by != HolderId::of_client(self.caller.client) {
                self.local.note_contention(true, self.caller.now());
            }
            self.backoff.note_state(false);
            if has_readers && self.caller.spec.access == Access::Exclusive {
                self.intent.assert();
            }
            tokio::select! {
                biased;
                () = changed => {}
                () = self.caller.sleep(left.unwrap_or(Duration::MAX)) => {}
            }
            was_sole_obstacle = !has_readers && self.caller.spec.keys.as_slice().len() == 1;
        }
    }

    /// Sleeps until `end`, or until the call's position may have changed.
    async fn sleep_or_move(&self, end: Instant) {
        tokio::select! {
            biased;
            () = self.local.moved() => {}
            () = self.caller.sleep(end.saturating_duration_since(self.caller.now())) => {}
        }
    }
}
