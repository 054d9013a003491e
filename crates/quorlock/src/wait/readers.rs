//! Coordinates waiting readers and writers, so that neither can starve the other.
//!
//! Readers do not exclude each other, so they neither queue nor back off. They all make an attempt
//! as soon as the lock may be available to them.
//!
//! A waiting writer sets a writer-intent key, which makes the nodes deny new readers until the
//! writer has had its chance. That key only shortens the writer's wait. Mutual exclusion does not
//! depend on it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::quorum::Nodes;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{NodeRequest, Verb, writer_intent_key};
use crate::quorum::node::{Found, KeyWatch, WakePolicy};
use crate::quorum::spec::LockSpec;
use crate::resources::{Keys, Name};
use crate::runtime::clock::saturating_add;
use crate::runtime::{CloseSignal, Entropy};
use crate::wait::timing::Timing;
use crate::wait::waiter_keys::{WaiterKey, WaiterKeys};

/// The minimum interval at which a writer refreshes its writer-intent key while readers hold the
/// lock.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// The minimum time for which a writer blocks new readers. Otherwise the lock's TTL is used.
///
/// A waiting writer checks the lock about once a second, so the intent must last longer than that.
/// A writer that is killed keeps blocking readers until its intent expires.
const MIN_INTENT_TTL: Duration = Duration::from_secs(2);

/// How many slots (round trips) to wait for a node to confirm that it will send notifications,
/// before trying the next node.
const LISTEN_TIMEOUT_SLOTS: u32 = 8;

/// A read lock request that is waiting because a writer holds the lock or is waiting for it.
pub(crate) struct Reader<'a> {
    nodes: &'a Nodes,
    closing: &'a CloseSignal,
    /// The lock keys, followed by their writer-intent keys.
    keys: Vec<Name>,
    /// The index of the node to try first for change notifications.
    nearest: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(nodes: &'a Nodes, closing: &'a CloseSignal, keys: &Keys) -> Self {
        let keys = keys.as_slice();
        let keys = keys.iter().cloned().chain(keys.iter().map(writer_intent_key)).collect();
        Self { nodes, closing, keys, nearest: 0 }
    }

    /// Waits until another attempt may succeed or the handle is closed.
    ///
    /// `by` is the first node that denied the last attempt. If that attempt was denied because a
    /// writer is waiting, `held_back` is how long new readers remain blocked.
    pub(crate) async fn wait(
        &mut self,
        timing: &Timing,
        by: Option<usize>,
        held_back: Option<Duration>,
    ) {
        self.nearest = by.unwrap_or(self.nearest);
        let now = self.nodes.clock.now();
        let poll_at = timing.at(timing.poll_anyway, now);
        let unblocked_at = held_back.map(|left| saturating_add(now, left));
        loop {
            let listening = listen(self.nodes, &self.keys, &mut self.nearest, poll_at, timing.slot);
            let Some(KeyWatch { found, changed }) = listening.await else {
                // No node sends notifications, so fall back to polling. If `listen` was only cut
                // short by `poll_at`, the next attempt is already due.
                if self.nodes.clock.now() < poll_at {
                    self.sleep_until(timing.at(timing.poll, now)).await;
                }
                return;
            };
            let now = self.nodes.clock.now();
            let blocker = blocker(found);
            let is_held = matches!(blocker, Blocker::Holder(_));
            let end = match blocker {
                Blocker::Nobody => None,
                Blocker::Writer => unblocked_at,
                Blocker::Holder(left) => {
                    Some(left.map_or(poll_at, |left| saturating_add(now, left)))
                }
            };
            let Some(end) = end.filter(|end| *end > now) else {
                return self.sleep_until(timing.earliest.min(timing.latest)).await;
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = self.sleep_until(end.min(poll_at)) => {}
            }
            if self.nodes.clock.now() >= poll_at || self.closing.is_closed() {
                return;
            }
            if is_held {
                // Make an attempt without reading the keys again. A waiting writer skips that read
                // too, and would otherwise always be one round trip ahead.
                return self.sleep_until(timing.earliest.min(timing.latest)).await;
            }
        }
    }

    async fn sleep_until(&self, end: Instant) {
        self.closing.unless(self.nodes.clock.sleep_until(end)).await;
    }
}

/// The obstacle that prevents a new reader from acquiring a lock.
#[derive(Debug, PartialEq, Eq)]
enum Blocker {
    Nobody,
    /// A client holds a key exclusively. The value is the key's remaining time, or `None` if it has
    /// no expiry.
    Holder(Option<Duration>),
    /// A writer is waiting.
    Writer,
}

/// Determines what blocks a new reader. `found` has the state of each lock key, followed by the
/// state of each writer-intent key.
fn blocker(mut found: Vec<Found>) -> Blocker {
    let intents = found.split_off(found.len() / 2);
    match Found::longest(found.into_iter().filter(|found| !found.has_readers())) {
        Found::Held { left, .. } => Blocker::Holder(left),
        Found::Free if intents.iter().all(|intent| *intent == Found::Free) => Blocker::Nobody,
        Found::Free => Blocker::Writer,
    }
}

/// A waiting writer's request to block new readers. Dropping it withdraws the request.
pub(crate) struct WriterIntent<'a> {
    nodes: &'a Arc<Nodes>,
    entropy: &'a Entropy,
    waiter_keys: &'a WaiterKeys,
    /// The value that identifies this writer's intent, and when the intent was last sent.
    set: Option<(Arc<LockValue>, Instant)>,
}

impl<'a> WriterIntent<'a> {
    pub(crate) fn new(
        nodes: &'a Arc<Nodes>,
        entropy: &'a Entropy,
        waiter_keys: &'a WaiterKeys,
    ) -> Self {
        Self { nodes, entropy, waiter_keys, set: None }
    }

    /// Blocks new readers for a limited time, or refreshes the block.
    ///
    /// This requests the full time even if the call will give up sooner. When several writers are
    /// waiting, the first one's request determines for how long readers can be blocked in total.
    pub(crate) fn hold_back(&mut self, spec: &LockSpec) {
        let now = self.nodes.clock.now();
        let is_recent = |(_, last): &(_, Instant)| now < saturating_add(*last, REFRESH_INTERVAL);
        if self.set.as_ref().is_some_and(is_recent) {
            return;
        }
        let new = || Arc::new(LockValue::new(Uuid::nil(), self.entropy.bytes()));
        let lock_value = self.set.take().map_or_else(new, |(lock_value, _)| lock_value);
        let ttl = spec.validity.ttl().max(MIN_INTENT_TTL);
        let request = |verb| NodeRequest { ttl, ..spec.request(verb, &lock_value, now) };
        self.waiter_keys.add(WaiterKey { on: self.nodes.all(), release: request(Verb::LetIn) });
        drop(self.nodes.ask(self.nodes.all(), request(Verb::HoldBack), WakePolicy::Each));
        self.set = Some((lock_value, now));
    }
}

impl Drop for WriterIntent<'_> {
    fn drop(&mut self) {
        if let Some(key) =
            self.set.as_ref().and_then(|(lock_value, _)| self.waiter_keys.take(lock_value))
        {
            key.release(self.nodes);
        }
    }
}

/// Reads `keys` on one node and subscribes to their next change.
///
/// Tries the nodes in order, starting at `nearest`, and updates `nearest` to the node that will
/// send the notification. Returns `None` if no node can send one.
pub(crate) async fn listen(
    nodes: &Nodes,
    keys: &[Name],
    nearest: &mut usize,
    end: Instant,
    slot: Duration,
) -> Option<KeyWatch> {
    let (clock, count, first) = (&nodes.clock, nodes.len(), *nearest);
    let mut free = None;
    for index in (0..count).map(|offset| (first + offset) % count) {
        let limit = saturating_add(clock.now(), slot.saturating_mul(LISTEN_TIMEOUT_SLOTS)).min(end);
        let listening = tokio::select! {
            biased;
            listening = nodes.list[index].listen(keys) => listening,
            () = clock.sleep_until(limit) => None,
        };
        let is_free = |listening: &KeyWatch| listening.found.iter().all(|it| *it == Found::Free);
        match listening {
            None => {}
            // A different node denied the last attempt, and this one may never have had the keys.
            // Use this result only if no other node has them.
            Some(listening) if index != first && is_free(&listening) => free = Some(listening),
            Some(listening) => {
                *nearest = index;
                return Some(listening);
            }
        }
    }
    free
}

#[cfg(test)]
mod tests {
    use crate::quorum::node::HolderId;

    use super::*;

    #[test]
    fn readers_are_blocked_by_a_holder_or_a_waiting_writer_but_not_by_readers() {
        let left = Some(Duration::from_secs(5));
        let held = |value: &str| Found::Held { by: HolderId::from_value(value.as_bytes()), left };
        let readers = || held(&format!("{}\n9 token", Uuid::nil()));
        let (holder, intent) = (|| held(&"a".repeat(69)), || held("1700000000000"));
        let free = || Found::Free;
        assert_eq!(blocker(vec![free(), readers(), free(), free()]), Blocker::Nobody);
        assert_eq!(blocker(vec![free(), readers(), free(), intent()]), Blocker::Writer);
        assert_eq!(blocker(vec![holder(), readers(), intent(), free()]), Blocker::Holder(left));
    }
}
