//! The lifetime of a lease: held, then lost or released. Its guard, its keeper and every caller of
//! `Guard::lost` share it. It reports the loss before the deadline by a timer of its own (G5, loss
//! reported in time), and the keeper does so too, for callers that do not wait.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use crate::error::{Error, LostReason, pause};
use crate::observe::{Event, EventSink};
use crate::quorum::lock_value::LockValue;
use crate::quorum::spec::{LockSpec, Validity};
use crate::resources::Resources;
use crate::runtime::clock::{Clock, saturating_add};
use crate::runtime::lock;

/// How long before the end of the maximum hold time the loss is reported.
const HOLD_NOTICE: Duration = Duration::from_millis(5);

/// Invariant (G5, loss reported in time; G6, no revival; H3, late extend): `Lost` and `Released`
/// are final, and while the lease is `Held` the deadline only grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseState {
    Held { until: Instant },
    Lost(LostReason),
    Released,
}

impl LeaseState {
    pub(crate) fn is_held_at(&self, now: Instant) -> bool {
        matches!(self, Self::Held { until } if now < *until)
    }

    /// Moves the deadline to `until` if the old one has not passed at `now`. Returns whether it has
    /// not.
    pub(crate) fn move_deadline(&mut self, now: Instant, until: Instant) -> bool {
        match self {
            Self::Held { until: old } if now < *old => {
                *old = (*old).max(until);
                true
            }
            _ => false,
        }
    }

    /// Ends a lease that is still held. Returns whether it was.
    pub(crate) fn end(&mut self, end: Self) -> bool {
        let held = matches!(self, Self::Held { .. });
        if held {
            *self = end;
        }
        held
    }
}

/// When the lease ends, its token is retired: from then on no key is set to it (G6, no revival).
#[derive(Debug)]
pub(crate) struct Lifetime {
    state: Mutex<LeaseState>,
    /// Notified at every change of `state`. It wakes the waiting tasks in their order, where a
    /// watch channel has a random one: a simulation must repeat itself.
    changed: Notify,
    validity: Validity,
    max_hold: Option<MaxHold>,
    resources: Resources,
    lock_value: Arc<LockValue>,
    clock: Arc<dyn Clock>,
    events: EventSink,
    /// How long this process was paused when the lease ran out.
    stood_still: OnceLock<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct MaxHold {
    end: Instant,
    notice: Instant,
}

impl Lifetime {
    /// For a lease that is held from now until `until`, and never for longer than `max_hold`.
    pub(crate) fn begin(
        until: Instant,
        max_hold: Option<Duration>,
        spec: &LockSpec,
        lock_value: &Arc<LockValue>,
        clock: &Arc<dyn Clock>,
        events: &EventSink,
    ) -> Self {
        let max_hold = max_hold.map(|max| {
            let now = clock.now();
            let notice = saturating_add(now, max.saturating_sub(HOLD_NOTICE.min(max / 2)));
            MaxHold { end: saturating_add(now, max), notice }
        });
        let until = max_hold.map_or(until, |max| until.min(max.end));
        Self {
            state: Mutex::new(LeaseState::Held { until }),
            changed: Notify::new(),
            validity: spec.validity,
            max_hold,
            resources: spec.keys.resources().clone(),
            lock_value: Arc::clone(lock_value),
            clock: Arc::clone(clock),
            events: events.clone(),
            stood_still: OnceLock::new(),
        }
    }

    pub(crate) fn resources(&self) -> &Resources {
        &self.resources
    }

    /// The deadline, as long as the lease is held; it may have passed.
    pub(crate) fn held_until(&self) -> Option<Instant> {
        match self.state() {
            LeaseState::Held { until } => Some(until),
            LeaseState::Lost(_) | LeaseState::Released => None,
        }
    }

    fn state(&self) -> LeaseState {
        *lock(&self.state)
    }

    pub(crate) fn is_valid(&self) -> bool {
        lock(&self.state).is_held_at(self.clock.now())
    }

    pub(crate) fn valid_for(&self) -> Duration {
        self.valid_for_at(self.clock.now())
    }

    pub(crate) fn valid_for_at(&self, now: Instant) -> Duration {
        self.held_until().map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// The end of the maximum hold time, if there is one.
    pub(crate) fn hold_end(&self) -> Option<Instant> {
        self.max_hold.map(|max| max.end)
    }

    /// Whether the deadline is at the end of the maximum hold time: no extend can move it.
    pub(crate) fn is_at_hold_end(&self) -> bool {
        self.max_hold.is_some_and(|max| self.held_until() == Some(max.end))
    }

    /// Moves the deadline after an extend. Returns whether the lease was still held.
    pub(crate) fn move_deadline(&self, until: Instant) -> bool {
        let until = self.max_hold.map_or(until, |max| until.min(max.end));
        self.change(|state| state.move_deadline(self.clock.now(), until))
    }

    /// Ends the lease as lost: for `reason`, or because its deadline has passed.
    pub(crate) fn lose(&self, reason: LostReason) {
        let now = self.clock.now();
        self.lose_if(|until| {
            Some(if until <= now { self.reason_to_end_at(until) } else { reason })
        });
    }

    /// Ends the lease before a release or a transfer. Returns the reason if it was lost before, or
    /// its deadline had passed.
    pub(crate) fn end(&self, now: Instant) -> Result<(), LostReason> {
        self.lose_if(|until| (until <= now).then(|| self.reason_to_end_at(until)));
        self.change(|state| state.end(LeaseState::Released));
        self.lock_value.retire();
        match self.state() {
            LeaseState::Lost(reason) => Err(reason),
            LeaseState::Held { .. } | LeaseState::Released => Ok(()),
        }
    }

    /// Resolves when the lease is released or lost: no later than its [notice](Self::notice_at),
    /// before the deadline.
    ///
    /// It has a timer of its own, so that it depends on no node and no other task (G5, loss
    /// reported in time). It also resolves after a release, so that a task that waits for the loss
    /// ends with the guard.
    pub(crate) async fn ended(&self) -> LostReason {
        loop {
            // Created before the state is read, so that no change is missed.
            let changed = self.changed.notified();
            let until = match self.state() {
                LeaseState::Held { until } => until,
                LeaseState::Lost(reason) => return reason,
                LeaseState::Released => return LostReason::Released,
            };
            let notice = self.notice(until);
            tokio::select! {
                biased;
                () = self.clock.sleep_until(notice) => { self.lose_at_notice(notice); }
                () = changed => {}
            }
        }
    }

    /// When the loss will be reported if no extend succeeds before.
    pub(crate) fn notice_at(&self) -> Option<Instant> {
        self.held_until().map(|until| self.notice(until))
    }

    /// Ends the lease as lost if its [notice](Self::notice_at) has come. Returns the notice if the
    /// lease is still held.
    pub(crate) fn lose_at_notice(&self, now: Instant) -> Option<Instant> {
        self.lose_if(|until| (self.notice(until) <= now).then(|| self.reason_to_end_at(until)));
        self.notice_at()
    }

    /// The error that says how the lease was lost.
    pub(crate) fn lost_error(&self) -> Error {
        let reason = match self.state() {
            LeaseState::Lost(reason) => reason,
            LeaseState::Released => LostReason::Released,
            LeaseState::Held { until } => self.reason_to_end_at(until),
        };
        self.error_of(reason)
    }

    /// The error for a lease that was lost for `reason`.
    pub(crate) fn error_of(&self, reason: LostReason) -> Error {
        let stood_still = self.stood_still.get().copied();
        Error::Lost { resources: self.resources.clone(), reason, stood_still }
    }

    /// Returns what `change` returns: whether it has changed the state.
    fn change(&self, change: impl FnOnce(&mut LeaseState) -> bool) -> bool {
        let changed = change(&mut lock(&self.state));
        if changed {
            self.changed.notify_waiters();
        }
        changed
    }

    /// Ends a held lease as lost if `reason` returns one for its deadline.
    fn lose_if(&self, reason: impl Fn(Instant) -> Option<LostReason>) {
        let mut lost = None;
        self.change(|state| {
            let LeaseState::Held { until } = *state else { return false };
            lost = reason(until);
            let Some(reason) = lost else { return false };
            // The timer needs only this process, so if it is late, the process was paused.
            let late = self.clock.now().saturating_duration_since(self.notice(until));
            if let Some(stood_still) = pause(late)
                && reason == LostReason::Expired
            {
                let _ = self.stood_still.set(stood_still);
            }
            state.end(LeaseState::Lost(reason))
        });
        if let Some(reason) = lost {
            self.lock_value.retire();
            self.events.emit(|| Event::Lost {
                resources: self.resources.clone(),
                reason,
                stood_still: self.stood_still.get().copied(),
            });
        }
    }

    /// When to report the loss of a lease that ends at `until`.
    fn notice(&self, until: Instant) -> Instant {
        match self.max_hold {
            Some(max) if max.end == until => max.notice,
            _ => self.validity.notice(until),
        }
    }

    fn reason_to_end_at(&self, until: Instant) -> LostReason {
        match self.max_hold {
            Some(max) if max.end == until => LostReason::MaxHold,
            _ => LostReason::Expired,
        }
    }
}

#[cfg(test)]
mod tests;
