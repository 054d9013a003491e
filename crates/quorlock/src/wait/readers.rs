//! How readers and writers that wait take turns.
//!
//! Readers stand in no queue and do not back off: all of them ask as soon as the lock may be free
//! for them, since they do not exclude each other. While the bar of a writer that waits is up, the
//! nodes let no new reader in, so that the writer gets its turn. A bar only speeds the writer up:
//! exclusion does not depend on it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::quorum::Nodes;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{NodeRequest, Verb, bar_of};
use crate::quorum::node::{Found, Listening, WakePolicy};
use crate::quorum::spec::LockSpec;
use crate::resources::{Keys, Name};
use crate::runtime::clock::saturating_add;
use crate::runtime::{Closing, Entropy};
use crate::wait::timing::Timing;
use crate::wait::waiter_keys::{WaiterKey, WaiterKeys};

/// A bar is set again after this long, as long as somebody reads.
const AGAIN: Duration = Duration::from_millis(100);

/// A bar lasts for a TTL, and for at least this long: a writer looks at the lock about every
/// second. One that is killed keeps readers out for as long.
const SHORTEST: Duration = Duration::from_secs(2);

/// How many slots a node has to confirm that it will notify. Then the next node is tried.
const PATIENCE: u32 = 8;

/// A call for reading that waits while another client holds the lock alone, or while a writer is
/// let in first.
pub(crate) struct Reader<'a> {
    nodes: &'a Nodes,
    closing: &'a Closing,
    /// The lock keys, then their bars.
    keys: Vec<Name>,
    /// The node that notifies of a change first.
    nearest: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(nodes: &'a Nodes, closing: &'a Closing, keys: &Keys) -> Self {
        let keys = keys.as_slice();
        let keys = keys.iter().cloned().chain(keys.iter().map(bar_of)).collect();
        Self { nodes, closing, keys, nearest: 0 }
    }

    /// Waits until the next request makes sense, or the handle is closed. `by`: the node that
    /// denied the last one first. `held_back`: for how long no new reader is let in, if that is
    /// why.
    pub(crate) async fn wait(
        &mut self,
        timing: &Timing,
        by: Option<usize>,
        held_back: Option<Duration>,
    ) {
        self.nearest = by.unwrap_or(self.nearest);
        let now = self.nodes.clock.now();
        let anyway = timing.at(timing.poll_anyway, now);
        let let_in = held_back.map(|left| saturating_add(now, left));
        loop {
            let listening = listen(self.nodes, &self.keys, &mut self.nearest, anyway, timing.slot);
            let Some(Listening { found, changed }) = listening.await else {
                // A read that was cut short by `anyway` does not show that no node notifies.
                if self.nodes.clock.now() < anyway {
                    self.sleep_until(timing.at(timing.poll, now)).await;
                }
                return;
            };
            let now = self.nodes.clock.now();
            let blocker = blocker(found);
            let is_held = matches!(blocker, Blocker::Holder(_));
            let end = match blocker {
                Blocker::Nobody => None,
                Blocker::Writer => let_in,
                Blocker::Holder(left) => {
                    Some(left.map_or(anyway, |left| saturating_add(now, left)))
                }
            };
            let Some(end) = end.filter(|end| *end > now) else {
                return self.sleep_until(timing.earliest.min(timing.latest)).await;
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = self.sleep_until(end.min(anyway)) => {}
            }
            if self.nodes.clock.now() >= anyway || self.closing.is_closed() {
                return;
            }
            if is_held {
                // Another writer may wait as well. It asks without a look at the keys, so it would
                // always be ahead.
                return self.sleep_until(timing.earliest.min(timing.latest)).await;
            }
        }
    }

    async fn sleep_until(&self, end: Instant) {
        self.closing.unless(self.nodes.clock.sleep_until(end)).await;
    }
}

/// What keeps a new reader from a lock.
#[derive(Debug, PartialEq, Eq)]
enum Blocker {
    Nobody,
    /// A client that holds a key alone, for so long; `None` without an expiry.
    Holder(Option<Duration>),
    /// A writer that waits.
    Writer,
}

/// `found` is the state of the lock keys, then that of their bars.
fn blocker(mut found: Vec<Found>) -> Blocker {
    let bars = found.split_off(found.len() / 2);
    match Found::longest(found.into_iter().filter(|found| !found.has_readers())) {
        Found::Held { left, .. } => Blocker::Holder(left),
        Found::Free if bars.iter().all(|bar| *bar == Found::Free) => Blocker::Nobody,
        Found::Free => Blocker::Writer,
    }
}

/// The bar of one call, which is taken back when this is dropped.
pub(crate) struct WriterIntent<'a> {
    nodes: &'a Arc<Nodes>,
    entropy: &'a Entropy,
    waiter_keys: &'a WaiterKeys,
    /// Its token, and when it was set last.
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

    /// Keeps new readers out for a while. It asks for no less where this call ends sooner: of
    /// several writers that wait, the first one decides for how long the bar may stand in all.
    pub(crate) fn hold_back(&mut self, spec: &LockSpec) {
        let now = self.nodes.clock.now();
        let is_recent = |(_, last): &(_, Instant)| now < saturating_add(*last, AGAIN);
        if self.set.as_ref().is_some_and(is_recent) {
            return;
        }
        let new = || Arc::new(LockValue::new(Uuid::nil(), self.entropy.bytes()));
        let lock_value = self.set.take().map_or_else(new, |(lock_value, _)| lock_value);
        let ttl = spec.validity.ttl().max(SHORTEST);
        let request = |verb| NodeRequest { ttl, ..spec.request(verb, &lock_value, now) };
        self.waiter_keys.add(WaiterKey { on: self.nodes.all(), release: request(Verb::LetIn) });
        drop(self.nodes.ask(self.nodes.all(), request(Verb::HoldBack), WakePolicy::Each));
        self.set = Some((lock_value, now));
    }
}

impl Drop for WriterIntent<'_> {
    fn drop(&mut self) {
        if let Some(mark) =
            self.set.as_ref().and_then(|(lock_value, _)| self.waiter_keys.take(lock_value))
        {
            mark.release(self.nodes);
        }
    }
}

/// Begins with the node `nearest`, and stores there which one will notify. `None` where no node
/// does.
pub(crate) async fn listen(
    nodes: &Nodes,
    keys: &[Name],
    nearest: &mut usize,
    end: Instant,
    slot: Duration,
) -> Option<Listening> {
    let (clock, count, first) = (&nodes.clock, nodes.len(), *nearest);
    let mut free = None;
    for index in (0..count).map(|offset| (first + offset) % count) {
        let limit = saturating_add(clock.now(), slot.saturating_mul(PATIENCE)).min(end);
        let listening = tokio::select! {
            biased;
            listening = nodes.list[index].listen(keys) => listening,
            () = clock.sleep_until(limit) => None,
        };
        let is_free = |listening: &Listening| listening.found.iter().all(|it| *it == Found::Free);
        match listening {
            None => {}
            // Another node denied the last request, and this one may never have had the keys.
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
    fn readers_are_kept_out_by_a_holder_or_a_waiting_writer_and_not_by_readers() {
        let left = Some(Duration::from_secs(5));
        let held = |value: &str| Found::Held { by: HolderId::of_value(value.as_bytes()), left };
        let readers = || held(&format!("{}\n9 token", Uuid::nil()));
        let (holder, bar) = (|| held(&"a".repeat(69)), || held("1700000000000"));
        let free = || Found::Free;
        assert_eq!(blocker(vec![free(), readers(), free(), free()]), Blocker::Nobody);
        assert_eq!(blocker(vec![free(), readers(), free(), bar()]), Blocker::Writer);
        assert_eq!(blocker(vec![holder(), readers(), bar(), free()]), Blocker::Holder(left));
    }
}
