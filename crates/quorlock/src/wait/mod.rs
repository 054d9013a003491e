//! When a call that waits for a lock sends its next request: after a release, or when the lock has
//! expired.
//!
//! [`Waiter::wait`] has three stages, so that a release causes few requests however many calls
//! wait:
//!
//! 1. Wait to be the first call of this handle (`handle_queue.rs`).
//! 2. Wait for this handle to be one of the first two in the queue that a node keeps
//!    (`node_queue.rs`).
//! 3. Watch the keys on one node, and back off while it is the turn of other handles ([`Phase`]).
//!
//! A handle takes its place on the node only in stage 3, once it has seen another one hold the
//! lock. So the first pass skips stage 2, and the stages begin again if the place is far back.
//!
//! Each stage also ends when a request is due in any case, since notifications can get lost and
//! those ahead can be stuck. [`Timing`] has these pauses:
//!
//! | pause | for a call that |
//! |---|---|
//! | `poll` | no node can notify |
//! | `poll_anyway` | a node has promised to notify |
//! | `poll_behind` | stands behind others of its handle, once for each |
//!
//! All of them end at `latest`, which leaves time for one request before the limit of the caller.

pub(crate) mod handle_queue;
pub(crate) mod node_queue;
pub(crate) mod readers;
pub(crate) mod timing;
pub(crate) mod waiter_keys;

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use uuid::Uuid;

use self::handle_queue::{LastDeparture, Place, Rank};
use self::node_queue::Ticket;
use self::readers::{WriterIntent, listen};
use self::timing::{Contention, Notified, Timing};
use self::waiter_keys::WaiterKeys;
use crate::quorum::Nodes;
use crate::quorum::lock_value::LockValue;
use crate::quorum::node::{Found, HolderId, KeyWatch};
use crate::quorum::spec::LockSpec;
use crate::resources::Keys;
use crate::runtime::clock::saturating_add;
use crate::runtime::{CloseSignal, Entropy};

/// How long a handle waits before it joins a node's queue. Shorter waits mean that few clients are
/// waiting, and those are faster without the queue. A handle joins immediately if it had to sleep
/// in the queue the previous time.
const JOIN_QUEUE_AFTER: Duration = Duration::from_millis(100);

/// Why the next request is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The lock was free when a node was last read.
    Free,
    /// A timer has fired.
    #[default]
    Time,
}

/// Why a call stops waiting before the lock is seen free.
enum Interrupt {
    /// A request is due in any case, or the handle is closed.
    Due,
    /// Other handles turn out to go first, so the stages begin again.
    FellBehind,
}

/// What the first call of a handle does in stage 3. It backs off once for each release:
///
/// | phase | finds | next |
/// |---|---|---|
/// | `BackingOff` | | `Watching` |
/// | `Watching` | the lock free at once | `BackingOff` if need be, else `Asking` |
/// | `Watching` | the lock free after a back-off or a change | `Asking` |
/// | `Watching` | a holder, and then a change | `BackingOff` if need be, else `Asking` |
/// | `Watching` | readers, and then a change | `Watching` |
enum Phase {
    /// Leaves the lock to other handles for this long, and then reads the keys.
    BackingOff(Duration, After),
    /// Reads the keys on one node, and waits for a change there if another client holds the lock.
    Watching(After),
    /// Sends the request, since the lock is free or may be.
    Asking,
}

/// Why the keys are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum After {
    /// The stage has just begun.
    Nothing,
    /// The call has backed off, and has seen no change.
    BackOff,
    /// A node has notified of a change, or the lock has expired. A back-off may have followed.
    Change,
}

/// A call that waits while another client holds the lock.
pub(crate) struct Waiter<'a> {
    pub(crate) nodes: &'a Arc<Nodes>,
    pub(crate) entropy: &'a Entropy,
    pub(crate) closing: &'a CloseSignal,
    pub(crate) spec: &'a LockSpec,
    /// The locks of which one will do, if the call has a choice.
    pub(crate) choice: &'a [Keys],
    /// Which of these was free when a node was last read.
    pub(crate) free: Option<usize>,
    pub(crate) waiter_keys: &'a Arc<WaiterKeys>,
    /// What keeps new readers out while this call waits.
    pub(crate) bar: WriterIntent<'a>,
    pub(crate) client: Uuid,
    /// The place of this handle among others that wait, once another one is known to hold the lock.
    pub(crate) ticket: Option<Ticket>,
    pub(crate) place: Place<'a>,
}

impl<'a> Waiter<'a> {
    /// Counts a denied request. `by`: the node that denied it first, and so will be the first to
    /// know of a release. That node is the nearest: a request that follows its notification reaches
    /// every other node after the release.
    pub(crate) fn note_denial(&self, by: Option<usize>, trigger: Trigger) {
        if let Some(node) = by {
            self.place.set_nearest(node);
        }
        if trigger == Trigger::Free {
            self.place.contention(Contention::note_denied);
        }
    }

    /// Waits until the next request makes sense, or the handle is closed.
    pub(crate) async fn wait(&mut self, timing: &Timing) -> Trigger {
        self.free = None;
        loop {
            match self.pass_stages(timing).await {
                Ok(()) => return Trigger::Free,
                Err(Interrupt::Due) => return Trigger::Time,
                Err(Interrupt::FellBehind) => {}
            }
        }
    }

    async fn pass_stages(&mut self, timing: &Timing) -> Result<(), Interrupt> {
        self.wait_in_handle(timing).await?;
        self.wait_in_node_queue(timing).await?;
        self.wait_until_free(timing).await
    }

    /// Stage 1: waits until this call is the first of its handle.
    async fn wait_in_handle(&mut self, timing: &Timing) -> Result<(), Interrupt> {
        let mut departure = LastDeparture::default();
        while let Rank::Behind(others) = self.place.rank() {
            let now = self.now();
            let stuck_since = departure.of(others, now);
            let due = timing.at(timing.poll_behind.saturating_mul(others), stuck_since);
            self.stop_if_due(due)?;
            // Only a call that becomes first or second is notified, and the tasks of those ahead
            // may not be running.
            let check_at = timing.at(timing.poll_behind, now).min(due);
            tokio::select! {
                biased;
                () = self.place.moved() => {}
                _ = self.sleep_until(check_at) => {}
            }
        }
        if self.closing.is_closed() { Err(Interrupt::Due) } else { Ok(()) }
    }

    /// Stage 2: waits until at most one other handle goes first, or until those ahead may be gone,
    /// since none has left for long.
    async fn wait_in_node_queue(&mut self, timing: &Timing) -> Result<(), Interrupt> {
        self.ticket = self.ticket.take().or_else(|| self.place.take_ticket());
        let Some(ticket) = self.ticket.as_mut().filter(|ticket| ticket.is_behind()) else {
            return Ok(());
        };
        self.place.contention(Contention::note_queued);
        while ticket.is_behind() {
            let latest = self.closing.unless(self.nodes.clock.sleep_until(timing.latest));
            tokio::select! {
                biased;
                _ = latest => return Err(Interrupt::Due),
                () = ticket.moved(timing.poll_anyway) => {}
            }
        }
        Ok(())
    }

    /// Stage 3: waits until the lock may be free for this handle.
    async fn wait_until_free(&mut self, timing: &Timing) -> Result<(), Interrupt> {
        let now = self.now();
        let [poll_at, due] = [timing.poll, timing.poll_anyway].map(|pause| timing.at(pause, now));
        let back_off = self.place.contention(|contention| contention.back_off(now, timing.slot));
        let mut phase = if back_off.is_zero() {
            Phase::Watching(After::Nothing)
        } else {
            self.join_node_queue(timing);
            Phase::BackingOff(back_off, After::BackOff)
        };
        loop {
            phase = match phase {
                Phase::BackingOff(Duration::ZERO, after) => Phase::Watching(after),
                Phase::BackingOff(pause, after) => {
                    let end = saturating_add(self.now(), pause).min(due);
                    self.wait_at_front(pending(), end, timing).await?;
                    self.stop_if_due(due)?;
                    Phase::Watching(after)
                }
                Phase::Watching(after) => self.watch(after, poll_at, due, timing).await?,
                Phase::Asking => break,
            }
        }
        self.nodes.clock.sleep_until(timing.earliest.min(timing.latest)).await;
        Ok(())
    }

    /// Reads the keys, and waits for a change if the lock is held, until `due` at most. Where no
    /// node notifies of changes, it sleeps until `poll_at`.
    async fn watch(
        &mut self,
        after: After,
        poll_at: Instant,
        due: Instant,
        timing: &Timing,
    ) -> Result<Phase, Interrupt> {
        let Some((found, changed)) = self.read_keys(due, timing.slot).await else {
            // A read that was cut short by `due` does not show that no node notifies.
            self.stop_if_due(due)?;
            self.sleep_until(poll_at).await;
            return Err(Interrupt::Due);
        };
        let Found::Held { by, left } = found else { return Ok(self.after_free(after, timing)) };
        if left.is_none() && timing.is_untried {
            // A key of another program, perhaps: a request finds out.
            return Err(Interrupt::Due);
        }
        let has_readers = by.are_readers();
        self.note_holder(by, after, timing);
        let expiry = left.map_or(due, |left| saturating_add(self.now(), left));
        self.wait_at_front(changed, expiry.min(due), timing).await?;
        self.stop_if_due(due)?;
        // Every extend of a reader is a change: the lock is asked for only when the key is gone.
        Ok(if has_readers { Phase::Watching(After::Change) } else { self.after_change(timing) })
    }

    /// Takes a place among the handles that wait.
    fn join_node_queue(&mut self, timing: &Timing) {
        if self.ticket.is_none() {
            let is_crowded = self.place.contention(|contention| contention.is_crowded());
            let pause = if is_crowded { Duration::ZERO } else { JOIN_QUEUE_AFTER };
            let from = saturating_add(timing.started, pause);
            let lock_value = || LockValue::new(self.client, self.entropy.bytes());
            let new = || Ticket::new(self.nodes, self.waiter_keys, self.spec, lock_value(), from);
            self.ticket = Some(self.place.take_ticket().unwrap_or_else(new));
        }
    }

    /// Waits for `change` or `end`, and keeps the place in the queue of the node meanwhile.
    async fn wait_at_front(
        &mut self,
        change: impl Future<Output = ()>,
        end: Instant,
        timing: &Timing,
    ) -> Result<(), Interrupt> {
        let end = self.sleep_until(end);
        let falls_behind = async {
            let Some(ticket) = &mut self.ticket else { return pending().await };
            while !ticket.is_behind() {
                ticket.moved(timing.poll_anyway).await;
            }
        };
        tokio::select! {
            biased;
            () = change => Ok(()),
            _ = end => Ok(()),
            () = falls_behind => Err(Interrupt::FellBehind),
        }
    }

    fn now(&self) -> Instant {
        self.nodes.clock.now()
    }

    /// Sleeps until `end`, or until the handle is closed.
    fn sleep_until(&self, end: Instant) -> impl Future<Output = Option<()>> + use<'a> {
        self.closing.unless(self.nodes.clock.sleep_until(end))
    }

    fn stop_if_due(&self, due: Instant) -> Result<(), Interrupt> {
        if self.now() >= due || self.closing.is_closed() { Err(Interrupt::Due) } else { Ok(()) }
    }

    /// The lock is free: asks for it, unless a back-off has to come first.
    fn after_free(&self, after: After, timing: &Timing) -> Phase {
        let back_off = self.note_free_and_back_off(timing);
        if after == After::Nothing && !back_off.is_zero() {
            return Phase::BackingOff(back_off, After::BackOff);
        }
        Phase::Asking
    }

    /// The keys have changed: asks at once, or backs off and reads them again.
    fn after_change(&self, timing: &Timing) -> Phase {
        let mut back_off = self.note_free_and_back_off(timing);
        if self.choice.is_empty() && self.spec.keys.as_slice().len() > 1 {
            // Its keys are deleted one after the other, on each node.
            back_off = back_off.max(timing.slot);
        }
        // A call with a choice has to read which lock is free. One whose last request has collided
        // with others reads first as well, since that disturbs nobody.
        let can_skip_read = self.choice.is_empty()
            && !self.place.contention(|contention| contention.should_probe());
        if back_off.is_zero() && can_skip_read {
            return Phase::Asking;
        }
        Phase::BackingOff(back_off, After::Change)
    }

    /// Notes that the lock is free, or may be, and returns how long to leave it to other handles.
    fn note_free_and_back_off(&self, timing: &Timing) -> Duration {
        self.place.contention(|contention| {
            contention.note_free(self.entropy.unit());
            contention.back_off(self.now(), timing.slot)
        })
    }

    /// Another client, or another task of this one, holds the lock.
    fn note_holder(&mut self, by: HolderId, after: After, timing: &Timing) {
        let own = HolderId::from_value(self.client.hyphenated().to_string().as_bytes());
        let rival = (by != own).then_some(by.clone());
        if rival.is_some() {
            self.join_node_queue(timing);
            if let Some(ticket) = &mut self.ticket {
                ticket.note_held();
            }
        }
        if by.are_readers() {
            return self.bar.hold_back(self.spec);
        }
        let notified = if after == After::Change { Notified::Yes } else { Notified::NotYet };
        self.place.contention(|contention| contention.note_held(rival, notified));
    }

    /// The state of the lock, or of the locks that the call can choose from, and what resolves when
    /// it may have changed; `None` where no node notifies of changes.
    async fn read_keys(
        &mut self,
        end: Instant,
        slot: Duration,
    ) -> Option<(Found, BoxFuture<'static, ()>)> {
        let mut nearest = self.place.nearest();
        let listening =
            listen(self.nodes, self.spec.keys.as_slice(), &mut nearest, end, slot).await;
        self.place.set_nearest(nearest);
        let KeyWatch { found, changed } = listening?;
        if self.choice.is_empty() {
            return Some((Found::longest(found), changed));
        }
        let choice = Choice::new(self.choice, &self.spec.keys, &found, self.entropy.unit());
        self.free = choice.free;
        Some((choice.found, changed))
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.place.pass_ticket(ticket);
        }
    }
}

/// What a node says about the locks of a choice.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Choice {
    /// `Free` if one of them is; else the state of the one that ends first.
    pub(crate) found: Found,
    /// One of those that are free.
    pub(crate) free: Option<usize>,
}

impl Choice {
    /// `found` is the state of each key of `all`, which has the keys of every lock in `choice`.
    /// `unit`: random, from 0 to below 1, so that clients that look at the same moment ask for
    /// different locks.
    pub(crate) fn new(choice: &[Keys], all: &Keys, found: &[Found], unit: f64) -> Self {
        let states = states(choice, all, found);
        let free: Vec<_> = (0..states.len()).filter(|lock| states[*lock] == Found::Free).collect();
        if let Some(lock) = free.get(nth(unit, free.len())) {
            return Self { found: Found::Free, free: Some(*lock) };
        }
        Self { found: Found::shortest(states), free: None }
    }
}

/// The state of each lock in `choice`; the arguments are those of [`Choice::new`].
pub(crate) fn states(choice: &[Keys], all: &Keys, found: &[Found]) -> Vec<Found> {
    let state = |lock: &Keys| {
        let keys = lock.as_slice().iter();
        let positions = keys.filter_map(|key| all.as_slice().binary_search(key).ok());
        Found::longest(positions.filter_map(|position| found.get(position).cloned()))
    };
    choice.iter().map(state).collect()
}

/// Turns a random number from 0 to below 1 into one from 0 to below `count`.
pub(crate) fn nth(unit: f64, count: usize) -> usize {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_precision_loss,
        clippy::cast_sign_loss,
        reason = "there are at most 64"
    )]
    let nth = (unit * count as f64) as usize;
    nth
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::quorum::node::HolderId;

    use super::*;

    fn keys(names: &[&str]) -> Keys {
        Keys::parse(names.into(), "x/").unwrap()
    }

    fn held(secs: Option<u64>) -> Found {
        Found::Held { by: HolderId::from_value(b"another"), left: secs.map(Duration::from_secs) }
    }

    #[test]
    fn one_of_the_free_locks_is_chosen_at_random() {
        let choice = [keys(&["c"]), keys(&["a"]), keys(&["b"]), keys(&["d"])];
        let found = [held(Some(1)), Found::Free, Found::Free, held(None)];
        let chosen = [0.0, 0.49, 0.5, 0.99].map(|unit| {
            let look = Choice::new(&choice, &keys(&["a", "b", "c", "d"]), &found, unit);
            assert_eq!(look.found, Found::Free);
            look.free.unwrap()
        });
        assert_eq!(chosen, [0, 0, 2, 2], "c or b");
    }

    #[test]
    fn a_lock_on_several_names_is_free_only_if_all_of_them_are() {
        let choice = [keys(&["a", "b"]), keys(&["c"])];
        let look = |found: [Found; 3]| Choice::new(&choice, &keys(&["a", "b", "c"]), &found, 0.9);
        assert_eq!(look([Found::Free, Found::Free, held(None)]).free, Some(0));
        let all_held = look([Found::Free, held(Some(9)), held(Some(5))]);
        assert_eq!(
            all_held,
            Choice { found: held(Some(5)), free: None },
            "the one that ends first"
        );
        assert_eq!(look([held(None), Found::Free, held(Some(5))]).found, held(Some(5)));
        assert_eq!(look([held(None), Found::Free, held(None)]).found, held(None));
    }
}
