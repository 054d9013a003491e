//! Orders the calls of one handle that are waiting for the same lock.
//!
//! Only the oldest of these calls talks to the nodes, so a thousand waiting tasks cost the nodes no
//! more than one. The queue also remembers for a while that other clients want the lock. A new call
//! then joins the queue instead of making an attempt that would overtake them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::Notify;
use tokio::sync::futures::OwnedNotified;

use crate::quorum::message::Access;
use crate::quorum::notice::{Notice, QueueId};
use crate::resources::Keys;
use crate::runtime::clock::saturating_add;
use crate::runtime::{lock, opaque_debug};
use crate::wait::timing::ENTRY_TTL;

/// The queues of one handle.
#[derive(Default)]
pub(crate) struct LocalQueues {
    state: Mutex<State>,
    /// Whether there are any queues. While there are none, a call does not lock the mutex.
    is_used: AtomicBool,
}

opaque_debug!(LocalQueues);

#[derive(Default)]
struct State {
    queues: BTreeMap<QueueId, Queue>,
    /// The number of calls that have joined a queue.
    joined: u64,
    /// When to next remove the queues that are no longer contended.
    prune_at: Option<Instant>,
}

#[derive(Default)]
struct Queue {
    /// The waiting calls, ordered by when they began and then by when they joined.
    calls: BTreeMap<(Instant, u64), Call>,
    /// The time until which other clients are assumed to want the lock.
    contended_until: Option<Instant>,
    /// The calls to wake once the mutex is unlocked, because a waker may run arbitrary code.
    to_wake: Vec<Arc<Notify>>,
}

struct Call {
    access: Access,
    expires: Instant,
    is_admitted: bool,
    moved: Arc<Notify>,
}

impl Queue {
    fn has_waiters(&self, now: Instant) -> bool {
        !self.calls.is_empty() || self.contended_until.is_some_and(|until| now < until)
    }

    fn wake_first(&mut self) {
        self.to_wake.extend(self.calls.values().next().map(|first| Arc::clone(&first.moved)));
    }
}

impl LocalQueues {
    /// Returns `true` if other calls or other clients are waiting for any one of `locks`.
    #[inline]
    pub(crate) fn has_waiters(&self, locks: &[Keys], now: Instant) -> bool {
        self.is_used.load(Ordering::Relaxed)
            && self.with(QueueId::new(locks), Some(now), |queue| queue.has_waiters(now))
    }

    /// Handles a notice from a node.
    pub(crate) fn receive(&self, notice: Notice, now: Instant) {
        match notice {
            Notice::Moved(id) => self.with(id, Some(now), Queue::wake_first),
            Notice::Wanted(id) => self.with(id, Some(now), |queue| {
                queue.contended_until = Some(saturating_add(now, ENTRY_TTL));
            }),
        }
    }

    /// Adds a call that began at `started` to the queue `id`.
    pub(crate) fn join(
        &self,
        id: QueueId,
        access: Access,
        started: Instant,
        now: Instant,
    ) -> LocalEntry<'_> {
        let mut state = lock(&self.state);
        state.joined += 1;
        let order = (started, state.joined);
        drop(state);
        let had_remote_waiters =
            self.with(id, Some(now), |queue| queue.contended_until > Some(now));
        let moved = Arc::default();
        let entry = LocalEntry {
            queues: self,
            id,
            order,
            access,
            moved,
            had_remote_waiters,
            has_met_others: false,
            checked_at: None,
        };
        entry.refresh(now);
        entry
    }

    /// Calls `f` with the queue `id`. If `now` is given, also removes unused queues now and then.
    fn with<T>(&self, id: QueueId, now: Option<Instant>, f: impl FnOnce(&mut Queue) -> T) -> T {
        let mut state = lock(&self.state);
        let queue = state.queues.entry(id).or_default();
        let result = f(queue);
        let to_wake = std::mem::take(&mut queue.to_wake);
        if queue.calls.is_empty() && queue.contended_until.is_none() {
            state.queues.remove(&id);
        }
        if let Some(now) = now.filter(|now| state.prune_at <= Some(*now)) {
            state.queues.retain(|_, queue| queue.has_waiters(now));
            state.prune_at = Some(saturating_add(now, ENTRY_TTL));
        }
        self.is_used.store(!state.queues.is_empty(), Ordering::Relaxed);
        drop(state);
        to_wake.iter().for_each(|moved| moved.notify_one());
        result
    }
}

/// The position of a call in its handle's queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Turn {
    First,
    /// The call is a reader that may make an attempt along with the first call.
    Admitted,
    /// Another call is first. Its entry expires at `until` unless it is refreshed.
    Behind {
        until: Instant,
    },
}

/// Selects the waiting readers that may make an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admit {
    /// The readers that are ahead of every writer.
    Adjacent,
    All,
}

/// A call's entry in its handle's queue. Dropping it wakes the next call.
pub(crate) struct LocalEntry<'a> {
    queues: &'a LocalQueues,
    id: QueueId,
    order: (Instant, u64),
    access: Access,
    moved: Arc<Notify>,
    had_remote_waiters: bool,
    /// Whether the call has seen other clients holding the lock or waiting for it.
    has_met_others: bool,
    /// When the call last checked for other clients.
    checked_at: Option<Instant>,
}

impl LocalEntry<'_> {
    /// Extends this entry, or restores it if it has expired, and returns the call's position.
    pub(crate) fn refresh(&self, now: Instant) -> Turn {
        self.queues.with(self.id, Some(now), |queue| {
            let old_first = queue.calls.first_key_value().map(|(order, _)| *order);
            if old_first > Some(self.order) {
                // This call displaces the first one.
                queue.wake_first();
            }
            let access = self.access;
            let moved = Arc::clone(&self.moved);
            let call =
                Call { access, expires: saturating_add(now, ENTRY_TTL), is_admitted: false, moved };
            let is_admitted =
                queue.calls.insert(self.order, call).is_some_and(|old| old.is_admitted);
            while let Some(first) = queue.calls.first_entry().filter(|it| it.get().expires <= now) {
                first.remove();
            }
            let first = queue.calls.first_key_value().filter(|(order, _)| **order != self.order);
            let first = first.map(|(order, call)| (*order, call.expires));
            if first.is_some_and(|(order, _)| Some(order) != old_first) {
                // Another call has become first because entries have expired.
                queue.wake_first();
            }
            match first {
                _ if is_admitted => Turn::Admitted,
                Some((_, until)) => Turn::Behind { until },
                None => Turn::First,
            }
        })
    }

    /// Returns a future that resolves when the call's position in either queue may have changed.
    pub(crate) fn moved(&self) -> OwnedNotified {
        Arc::clone(&self.moved).notified_owned()
    }

    /// Lets other waiting readers make an attempt now, so that they can share one lease.
    pub(crate) fn admit_readers(&self, admit: Admit) {
        self.queues.with(self.id, None, |queue| {
            for (order, call) in &mut queue.calls {
                match call.access {
                    Access::Exclusive if admit == Admit::Adjacent => break,
                    Access::Shared if *order != self.order => {
                        call.is_admitted = true;
                        queue.to_wake.push(Arc::clone(&call.moved));
                    }
                    _ => {}
                }
            }
        });
    }

    /// Returns whether other clients were known to want the lock when this call joined.
    pub(crate) fn had_remote_waiters(&self) -> bool {
        self.had_remote_waiters
    }

    /// Records whether the call has just seen other clients holding the lock or waiting for it. If
    /// it ever does, the handle's next call joins the queue before it makes an attempt.
    pub(crate) fn note_contention(&mut self, has_others: bool, now: Instant) {
        self.has_met_others |= has_others;
        self.checked_at = Some(now);
    }
}

impl Drop for LocalEntry<'_> {
    fn drop(&mut self) {
        self.queues.with(self.id, None, |queue| {
            if let Some(at) = self.checked_at {
                queue.contended_until = self.has_met_others.then(|| saturating_add(at, ENTRY_TTL));
            }
            let was_first = queue.calls.keys().next() == Some(&self.order);
            queue.calls.remove(&self.order);
            if was_first {
                queue.wake_first();
            }
        });
    }
}

#[cfg(test)]
mod tests;
