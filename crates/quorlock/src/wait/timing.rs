//! How long a call that waits for a lock pauses between two requests, and when it gives up. Pure.
//!
//! Handles know of each other only what a node says about the holder. After a release, which all of
//! them are notified of, each backs off for a number of slots, and none of them sends a request at
//! the same moment as another:
//!
//! - a handle that had the lock backs off for one slot for each holder that it saw while it waited;
//! - it backs off for one slot less each time that another client has had the lock;
//! - after a collision (the lock was free, and the request was denied) it adds a random number of
//!   slots.
//!
//! All of this is a hint. A wrong guess costs one request, or a few slots.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::quorum::node::HolderId;
use crate::retry::{Delays, jittered};
use crate::runtime::Entropy;
use crate::runtime::clock::saturating_add;
use crate::settings::NO_QUORUM_LIMIT;

/// The runtime's timers fire at whole milliseconds, so shorter back-offs make no difference.
const SHORTEST_SLOT: Duration = Duration::from_millis(1);
/// After this many acquires without a competitor, none is expected any more.
const CALM: u32 = 16;
/// A handle forgets its competitors after this long without the lock. Two handles therefore keep
/// alternating only if each acquires the lock at least once a minute.
const MEMORY: Duration = Duration::from_secs(60);
/// The most slots that one collision adds, as a power of two.
const MAX_COLLISIONS: u32 = 3;
/// No handle backs off for more slots, or remembers more competitors.
const MAX_SLOTS: u32 = 64;

/// Bounds of the time after which the first call of a handle sends a request without a
/// notification, since one may get lost.
const POLL_ANYWAY: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(1)];

/// The unit of back-off: what an acquire takes, since no other client can see earlier that a lock
/// was taken.
pub(crate) fn slot(round_trip: Duration) -> Duration {
    round_trip.max(SHORTEST_SLOT)
}

/// Whether a waiting call was notified of a change since it last read the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notified {
    Yes,
    NotYet,
}

/// What one handle knows of the others that want one lock.
#[derive(Debug, Default)]
pub(crate) struct Contention {
    competitors: Competitors,
    /// How many slots this handle backs off after the next release.
    slots: u32,
    /// Collisions, less the releases after which another client had the lock.
    collisions: u32,
    /// The last request was denied, and the keys were not read since.
    is_denied: bool,
    /// This wait has gone through the queue of a node.
    is_queued: bool,
    /// The wait before did.
    is_crowded: bool,
    last: Last,
}

/// What this handle did last.
#[derive(Debug, Default, PartialEq, Eq)]
enum Last {
    /// It held the lock.
    Held,
    /// It backed off for all competitors, and has not seen one of them hold the lock since.
    BackedOff,
    #[default]
    Waited,
}

/// The other handles, as far as this one has seen them hold the lock.
#[derive(Debug, Default)]
struct Competitors {
    /// Since this handle held the lock.
    seen: Vec<HolderId>,
    /// How many are expected to be waiting.
    expected: u32,
    /// How many times in a row this handle has acquired the lock without seeing one.
    calm: u32,
    /// When this handle acquired the lock last.
    acquired: Option<Instant>,
}

impl Contention {
    /// Whether another handle is expected to wait for the lock. After a hold shorter than a slot
    /// none is: handing the lock over would take longer than the work.
    pub(crate) fn is_expected(&self, now: Instant, slot: Duration) -> bool {
        let since = self.competitors.acquired.map(|then| now.saturating_duration_since(then));
        self.competitors.expected > 0 && since.is_some_and(|since| (slot..MEMORY).contains(&since))
    }

    /// Whether it can be forgotten by now.
    pub(crate) fn is_over(&self, now: Instant) -> bool {
        let is_old = |then| now.saturating_duration_since(then) >= MEMORY;
        self.is_unknown() || self.competitors.acquired.is_none_or(is_old)
    }

    /// Whether no competitor is expected.
    pub(crate) fn is_unknown(&self) -> bool {
        self.competitors.expected == 0
    }

    /// How long to leave a lock that is free, or may be, to others.
    pub(crate) fn back_off(&mut self, now: Instant, slot: Duration) -> Duration {
        if self.last == Last::Held && self.is_expected(now, slot) {
            self.last = Last::BackedOff;
            self.slots = self.competitors.expected;
        }
        slot.saturating_mul(self.slots)
    }

    /// This handle sleeps until it comes up in the queue of a node. Then it backs off for nobody:
    /// the others had their turns.
    pub(crate) fn note_queued(&mut self) {
        (self.slots, self.last, self.is_queued) = (0, Last::Waited, true);
    }

    /// Whether this handle had to sleep in the queue of a node before it had the lock last.
    pub(crate) fn is_crowded(&self) -> bool {
        self.is_crowded
    }

    /// Whether this handle has had the lock since it waited last.
    pub(crate) fn has_held(&self) -> bool {
        self.last == Last::Held
    }

    /// Whether to read the keys before the next request even without a back-off, since the last
    /// ones collided.
    pub(crate) fn should_probe(&self) -> bool {
        self.collisions > 0
    }

    /// The lock was free, and the request for it was denied: another client was faster, or several
    /// collided.
    pub(crate) fn note_denied(&mut self) {
        self.is_denied = true;
    }

    /// The lock is free, or was a moment ago. After a denied request that was a collision. `unit`:
    /// random, from 0 to below 1.
    pub(crate) fn note_free(&mut self, unit: f64) {
        if !std::mem::take(&mut self.is_denied) {
            return;
        }
        self.collisions = (self.collisions + 1).min(MAX_COLLISIONS);
        // No more slots than there are others to let go first. At least two: two handles may split
        // the nodes again and again.
        let others = self.competitors.count().max(2);
        let slots = f64::from(others.min(1 << self.collisions)) * unit;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it is 0 to 7")]
        let slots = slots as u32;
        self.slots = (self.slots + slots).min(MAX_SLOTS);
    }

    /// The lock is held: by another client, or, where `by` is `None`, by this handle.
    pub(crate) fn note_held(&mut self, by: Option<HolderId>, notified: Notified) {
        let is_notified = notified == Notified::Yes;
        if is_notified {
            self.collisions = self.collisions.saturating_sub(1);
        }
        let Some(by) = by else { return };
        let has_backed_off = self.last == Last::BackedOff;
        if has_backed_off {
            self.last = Last::Waited;
        }
        // Another client has had the lock since this handle last waited its turn.
        if has_backed_off || is_notified || self.is_denied {
            self.slots = self.slots.saturating_sub(1);
        }
        self.competitors.note(by);
    }

    /// This handle has acquired the lock.
    pub(crate) fn note_acquired(&mut self, now: Instant) {
        self.competitors.acquired(now);
        self.is_crowded = std::mem::take(&mut self.is_queued);
        (self.slots, self.collisions, self.is_denied, self.last) = (0, 0, false, Last::Held);
    }
}

impl Competitors {
    fn count(&self) -> u32 {
        u32::try_from(self.seen.len()).unwrap_or(MAX_SLOTS)
    }

    fn note(&mut self, holder: HolderId) {
        if self.count() < MAX_SLOTS && !self.seen.contains(&holder) {
            self.seen.push(holder);
        }
    }

    fn acquired(&mut self, now: Instant) {
        let seen = self.count();
        (self.calm, self.expected) = match seen {
            0 if self.calm + 1 >= CALM => (0, 0),
            0 => (self.calm + 1, self.expected.div_ceil(2)),
            // Up at once and down slowly: one wait may have seen few of many.
            _ => (0, seen.max(self.expected - self.expected.saturating_sub(seen).div_ceil(4))),
        };
        (self.seen, self.acquired) = (Vec::new(), Some(now));
    }
}

/// What an acquire takes: a moving average over about eight of them.
#[derive(Debug, Default)]
pub(crate) struct AverageRoundTrip(AtomicU64);

impl AverageRoundTrip {
    /// `took` is cut to the time limit: beyond that this process stood still, which says nothing
    /// about the nodes.
    pub(crate) fn note(&self, took: Duration, time_limit: Duration) {
        let new = u64::try_from(took.min(time_limit).as_nanos()).unwrap_or(u64::MAX);
        // Of two notes at the same moment one may get lost, which an average can bear.
        let old = self.0.load(Ordering::Relaxed);
        let average = if old == 0 { new } else { old - old / 8 + new / 8 };
        self.0.store(average, Ordering::Relaxed);
    }

    pub(crate) fn average(&self) -> Duration {
        Duration::from_nanos(self.0.load(Ordering::Relaxed))
    }
}

/// What a call does after an attempt that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    RetryAfter(Duration),
    /// The time left is too short for another request, so the call fails when its limit is over.
    GiveUpAfter(Duration),
}

/// The limit of one call.
///
/// While another client holds the lock, a call waits as long as its caller sets, by default without
/// end. Without a quorum it waits as long, by default for [`NO_QUORUM_LIMIT`] from the first
/// failure in a row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitLimit {
    started: Instant,
    wait_for: Option<Duration>,
    failing_since: Option<Instant>,
}

impl WaitLimit {
    pub(crate) fn new(started: Instant, wait_for: Option<Duration>) -> Self {
        Self { started, wait_for, failing_since: None }
    }

    pub(crate) fn started(&self) -> Instant {
        self.started
    }

    /// When the caller's limit is over, if there is one.
    pub(crate) fn end(&self) -> Option<Instant> {
        self.wait_for.map(|limit| saturating_add(self.started, limit))
    }

    /// The time limit of another attempt: it ends when the caller's limit is over.
    pub(crate) fn cut(&self, time_limit: Duration, now: Instant) -> Duration {
        self.left(now).map_or(time_limit, |left| time_limit.min(left))
    }

    /// What to do after a denied attempt. `reserve` is kept for another one.
    pub(crate) fn after_denial(
        &mut self,
        delay: Duration,
        reserve: Duration,
        now: Instant,
    ) -> Next {
        self.failing_since = None;
        self.left(now).map_or(Next::RetryAfter(delay), |left| next(delay, reserve, left))
    }

    /// What to do after an attempt that found no quorum, or came too late.
    pub(crate) fn after_failure(
        &mut self,
        delay: Duration,
        reserve: Duration,
        now: Instant,
    ) -> Next {
        next(delay, reserve, self.left_without_quorum(now))
    }

    /// Whether the call still goes on after `span`, if no attempt finds a quorum until then.
    pub(crate) fn outlasts(&mut self, span: Duration, now: Instant) -> bool {
        self.left_without_quorum(now) > span
    }

    fn left_without_quorum(&mut self, now: Instant) -> Duration {
        let since = *self.failing_since.get_or_insert(now);
        self.left(now)
            .unwrap_or_else(|| NO_QUORUM_LIMIT.saturating_sub(now.saturating_duration_since(since)))
    }

    fn left(&self, now: Instant) -> Option<Duration> {
        let waited = now.saturating_duration_since(self.started);
        self.wait_for.map(|limit| limit.saturating_sub(waited))
    }
}

fn next(delay: Duration, reserve: Duration, left: Duration) -> Next {
    if left > reserve {
        Next::RetryAfter(delay.min(left - reserve))
    } else {
        Next::GiveUpAfter(left)
    }
}

/// Plans the pauses of one call.
pub(crate) struct Pacing<'a> {
    pub(crate) limit: WaitLimit,
    pub(crate) delays: Delays<'a>,
    pub(crate) entropy: &'a Entropy,
    /// See [`slot`].
    pub(crate) slot: Duration,
    /// The call has sent no request yet, since other calls of the handle were waiting.
    pub(crate) is_untried: bool,
}

/// When the next request may be sent.
#[derive(Clone, Copy)]
pub(crate) struct Timing {
    /// When the call began.
    pub(crate) started: Instant,
    /// Not before this: the requests of one call are a slot apart.
    pub(crate) earliest: Instant,
    /// At this moment at the latest, so that the replies come before the limit of the caller.
    pub(crate) latest: Instant,
    /// Too little time is left for another request: the call fails at `latest`.
    pub(crate) is_over: bool,
    /// The next request is sent after this long if no node notifies of a release.
    pub(crate) poll: Duration,
    /// The next request is sent after this long even if a node notifies, since a notification may
    /// get lost.
    pub(crate) poll_anyway: Duration,
    /// A call that is not the first sends a request after this long for each call ahead of it,
    /// whose task may not be running.
    pub(crate) poll_behind: Duration,
    pub(crate) slot: Duration,
    pub(crate) is_untried: bool,
}

impl Pacing<'_> {
    /// The next pause. `is_denied`: another client holds the lock, or did.
    pub(crate) fn plan(&mut self, now: Instant, is_denied: bool) -> Timing {
        let (slot, is_untried) = (self.slot, self.is_untried);
        let mut reserve = self.delays.shortest();
        if is_untried {
            // This request may be the only one, so its replies need time to arrive.
            reserve = reserve.max(slot.saturating_mul(3));
        }
        let poll = self.delays.next().unwrap_or_default();
        let next = if is_denied {
            // As late as the limit allows: a notification ends the pause earlier.
            self.limit.after_denial(Duration::MAX, reserve, now)
        } else {
            self.limit.after_failure(poll, reserve, now)
        };
        let (Next::RetryAfter(pause) | Next::GiveUpAfter(pause)) = next;
        let poll_anyway = jittered(POLL_ANYWAY[0], POLL_ANYWAY[1], self.entropy);
        Timing {
            started: self.limit.started(),
            earliest: if is_untried { now } else { saturating_add(now, slot) },
            latest: saturating_add(now, pause),
            is_over: matches!(next, Next::GiveUpAfter(_)),
            poll,
            poll_anyway,
            poll_behind: poll.max(poll_anyway),
            slot,
            is_untried,
        }
    }
}

impl Timing {
    /// The moment that is `pause` away, but never after the latest one.
    pub(crate) fn at(&self, pause: Duration, now: Instant) -> Instant {
        saturating_add(now, pause).min(self.latest)
    }
}

#[cfg(test)]
mod tests;
