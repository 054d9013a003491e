//! Implements a worker, a task that acquires locks, visits the store while holding them, and
//! records its actions in the history.

use std::pin::pin;
use std::time::{Duration, Instant};

use quorlock::seam::guard_of;
use quorlock::{Error, Fenced, Guard, LostReason, ReadGuard, Redlock, ReleaseReport};
use quorlock_testkit::HostClock;
use quorlock_testkit::history::{Event, Recorder, Verdict};
use quorlock_testkit::simulation::Dice;
use tokio::sync::watch;
use tokio::time::{sleep, timeout_at};

use super::Journal;
use crate::Result;
use crate::options::Plant;
use crate::store::{Store, Visit};

/// The range of delays between operations, in milliseconds.
const IDLE_MS: (u64, u64) = (5, 400);
/// The range of times for which a lock is held, in milliseconds.
const WORK_MS: (u64, u64) = (1, 800);
/// The range of delays between visits to the store, in milliseconds.
const VISIT_INTERVAL_MS: (u64, u64) = (2, 40);

/// The TTL of locks that the worker extends manually.
pub(super) const MANUAL_RENEWAL_TTL: Duration = Duration::from_millis(400);
/// The maximum delay between a release and a deliberately late write, in milliseconds.
const MAX_LATE_WRITE_MS: u64 = 500;

/// The state of one worker task.
#[derive(Debug)]
pub(super) struct Worker {
    pub(super) redlock: Redlock,
    pub(super) store: Store,
    pub(super) journal: Journal,
    pub(super) clock: HostClock,
    pub(super) recorder: Recorder,
    pub(super) name: String,
    pub(super) dice: Dice,
    pub(super) plant: Option<Plant>,
}

/// An acquisition that has been started.
pub(super) struct Acquisition {
    /// Each requested resource, with its acquire event for the history.
    locks: Vec<(String, Event)>,
    /// The number of the latest store visit that this process knew of at the start.
    seen: u64,
}

/// A held lock.
pub(super) struct Held {
    guard: Guard,
    info: LockInfo,
    history: LockRecorder,
    /// Whether the worker extends the lock manually.
    pub(super) renews_manually: bool,
}

/// The details of a lock that are sent to the store with each visit.
struct LockInfo {
    token: Option<u64>,
    is_shared: bool,
    asked: Acquisition,
}

/// Any kind of guard, which can be split into a plain [`Guard`] and an optional fencing token.
pub(super) trait Acquired {
    /// Whether this is a read lock.
    const IS_SHARED: bool = false;
    fn parts(self) -> (Guard, Option<u64>);
}

impl Acquired for Guard {
    fn parts(self) -> (Guard, Option<u64>) {
        (self, None)
    }
}

impl Acquired for Fenced<Guard> {
    fn parts(self) -> (Guard, Option<u64>) {
        let token = self.fencing_token().get();
        (self.into(), Some(token))
    }
}

impl Acquired for ReadGuard {
    const IS_SHARED: bool = true;
    fn parts(self) -> (Guard, Option<u64>) {
        (guard_of(self), None)
    }
}

impl Worker {
    /// Performs random operations until the sender for `stop` is dropped.
    ///
    /// # Errors
    ///
    /// Returns an error if the store is unreachable.
    pub(super) async fn run(mut self, stop: watch::Receiver<()>) -> Result<()> {
        while stop.has_changed().is_ok() {
            sleep(self.dice.millis(IDLE_MS.0, IDLE_MS.1)).await;
            self.run_operation().await?;
        }
        Ok(())
    }

    /// Creates the history events for an acquisition that starts now.
    pub(super) fn begin_acquire(&mut self, resources: &[&str]) -> Acquisition {
        let now = self.clock.now();
        let begun = |name: &&str| ((*name).to_owned(), self.recorder.acquire(name, now));
        Acquisition { locks: resources.iter().map(begun).collect(), seen: self.store.seen() }
    }

    /// Records and counts the outcome of an acquisition. Returns the lock if it was acquired.
    pub(super) fn finish_acquire<A: Acquired>(
        &self,
        operation: &str,
        asked: Acquisition,
        outcome: std::result::Result<Option<A>, Error>,
    ) -> Option<Held> {
        let now = self.clock.now();
        self.count_acquire(operation, outcome.as_ref().map(Option::is_some));
        let Ok(Some(acquired)) = outcome else {
            self.refused(asked);
            return None;
        };
        let (guard, token) = acquired.parts();
        // If the guard is already lost, record a lease of zero length.
        let deadline = guard.valid_until().map_or(now, |until| self.clock.at(until));
        let Acquisition { locks, seen } = asked;
        // `any_of` acquires only one of the requested resources. Record the rest as refused.
        let (held, others): (Vec<_>, Vec<_>) = (locks.into_iter())
            .partition(|(name, _)| guard.resources().names().any(|held| held == name));
        self.refused(Acquisition { locks: others, seen });
        for (_, event) in &held {
            self.journal.push(&event.clone().granted(now, deadline, token));
        }
        let history = LockRecorder {
            recorder: self.recorder.clone(),
            journal: self.journal.clone(),
            clock: self.clock,
            attempts: held.iter().filter_map(|(_, event)| event.attempt()).collect(),
            deadline,
        };
        if A::IS_SHARED {
            history.shares(now);
        }
        let info =
            LockInfo { token, is_shared: A::IS_SHARED, asked: Acquisition { locks: held, seen } };
        Some(Held { guard, info, history, renews_manually: false })
    }

    /// Records that an acquisition failed.
    pub(super) fn refused(&self, asked: Acquisition) {
        let now = self.clock.now();
        asked.locks.into_iter().for_each(|(_, event)| self.journal.push(&event.refused(now)));
    }

    fn count_acquire(&self, operation: &str, outcome: std::result::Result<bool, &Error>) {
        let what = match outcome {
            Ok(true) => "granted",
            Ok(false) | Err(Error::Held { .. }) => "held by another",
            Err(Error::NoQuorum { .. }) => "no quorum",
            Err(Error::Quarantined { .. }) => "quarantined",
            Err(Error::TooLate { .. }) => "too late",
            Err(Error::Lost { .. }) => "lost",
            Err(error) => {
                return self
                    .store
                    .report_unexpected(format!("{}: {operation}: {error}", self.name));
            }
        };
        self.store.count(format!("{operation}: {what}"));
    }

    /// Works with the lock for a random time, or until it is lost.
    pub(super) async fn work(&mut self, held: &mut Held) -> Result<()> {
        let length = self.dice.millis(WORK_MS.0, WORK_MS.1);
        self.work_for(held, length).await
    }

    /// Visits the store repeatedly for `length`, or until the lock is lost.
    pub(super) async fn work_for(&mut self, held: &mut Held, length: Duration) -> Result<()> {
        let pause = self.dice.millis(VISIT_INTERVAL_MS.0, VISIT_INTERVAL_MS.1);
        let Held { guard, info, history, renews_manually } = held;
        let (guard, renews_manually) = (&*guard, *renews_manually);
        let visits =
            CriticalSection { worker: self, guard, info, renews_manually }.visits(length, pause);
        if self.plant == Some(Plant::WorksOn) {
            return visits.await;
        }
        let mut lost = pin!(history.until_lost(guard));
        let reason = tokio::select! {
            biased;
            reason = &mut lost => reason,
            worked = guard.run(visits) => match worked {
                Ok(done) => return done,
                Err(_) => lost.await,
            },
        };
        self.store.count(format!("lost: {reason:?}"));
        Ok(())
    }

    /// Releases the lock and waits for the result. For a fenced lock, this sometimes sends one more
    /// write afterward.
    pub(super) async fn release(&mut self, mut held: Held) -> Result<()> {
        let events = held.history.end(&held.guard);
        if self.plant == Some(Plant::NeverReleases) {
            std::mem::forget(held.guard);
            return Ok(());
        }
        let released = held.guard.release().await;
        self.released(events, &released);
        if held.info.token.is_some() && self.dice.chance(0.3) {
            // Simulate a program that was paused between checking the lock and writing. The store
            // must reject this write if it has seen a newer token.
            sleep(self.dice.millis(0, MAX_LATE_WRITE_MS)).await;
            self.visit(&held.info, false).await?;
        }
        Ok(())
    }

    /// Visits the store once for each resource. If the lock has a fencing token, each visit is also
    /// a write.
    async fn visit(&self, info: &LockInfo, valid: bool) -> Result<()> {
        let as_reader = if info.is_shared { " as a reader" } else { "" };
        for (resource, event) in &info.asked.locks {
            let begun = self.clock.now();
            let visit = Visit {
                // After a downgrade, the lock is not exclusive, so it counts as a different holder.
                holder: format!("{}#{}{as_reader}", self.name, event.attempt().unwrap_or_default()),
                resource: resource.clone(),
                shared: info.is_shared,
                token: info.token,
                asked: info.asked.seen,
                valid,
            };
            let verdict = self.store.visit(visit).await?;
            if info.token.is_some() {
                let write = self.recorder.write(resource, info.token, begun);
                self.journal.push(&write.answered(self.clock.now(), verdict));
                self.store.count(match verdict {
                    Verdict::Refused => "write: refused",
                    _ => "write: stored",
                });
            }
        }
        Ok(())
    }

    /// Drops the guard, which releases the lock in the background.
    pub(super) fn release_by_drop(&self, mut held: Held) {
        let events = held.history.end(&held.guard);
        drop(held.guard);
        self.store.count("release: by drop");
        self.finish(events);
    }

    /// Downgrades the lock to a read lock. Returns `None` if the downgrade fails.
    pub(super) async fn downgrade(&self, held: Held) -> Option<Held> {
        let Held { guard, info, mut history, renews_manually } = held;
        history.record_renewal(&guard);
        // Other readers can acquire the lock as soon as the nodes process the downgrade, so record
        // it beforehand.
        history.shares(self.clock.now());
        let reading = guard.downgrade().await;
        self.store.count(if reading.is_ok() { "downgrade: done" } else { "downgrade: lost" });
        let Ok(reading) = reading else {
            self.finish(history.close());
            return None;
        };
        let info = LockInfo { token: None, is_shared: true, ..info };
        Some(Held { guard: guard_of(reading), info, history, renews_manually })
    }

    /// Records a release in the history but returns the guard, so that the caller can hand the
    /// lease over.
    pub(super) fn detach(&self, mut held: Held) -> Guard {
        let events = held.history.end(&held.guard);
        self.finish(events);
        held.guard
    }

    fn released(&self, events: Vec<Event>, outcome: &std::result::Result<ReleaseReport, Error>) {
        self.finish(events);
        self.store.count(match outcome {
            Ok(report) if report.is_confirmed() => "release: confirmed",
            Ok(_) => "release: pending",
            Err(Error::Lost { .. }) => "release: lost",
            Err(error) => {
                return self.store.report_unexpected(format!("{}: release: {error}", self.name));
            }
        });
    }

    fn finish(&self, events: Vec<Event>) {
        let now = self.clock.now();
        events.into_iter().for_each(|event| self.journal.push(&event.done(now)));
    }
}

/// The work that a worker performs while it holds a lock.
struct CriticalSection<'a> {
    worker: &'a Worker,
    guard: &'a Guard,
    info: &'a LockInfo,
    renews_manually: bool,
}

impl CriticalSection<'_> {
    /// Visits the store repeatedly for `length`, sleeping for `pause` between visits.
    async fn visits(self, length: Duration, pause: Duration) -> Result<()> {
        let end = Instant::now() + length;
        loop {
            let valid = self.guard.is_valid() || self.worker.plant == Some(Plant::WorksOn);
            self.worker.visit(self.info, valid).await?;
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(());
            }
            sleep(pause.min(left)).await;
            self.extend().await;
        }
    }

    /// Extends a manually renewed lock once its remaining validity is at most half of its TTL.
    async fn extend(&self) {
        if !self.renews_manually || self.guard.valid_for() > MANUAL_RENEWAL_TTL / 2 {
            return;
        }
        self.worker.store.count(match self.guard.extend().await {
            Ok(()) => "extend: done",
            Err(Error::NoQuorum { .. }) => "extend: no quorum",
            Err(Error::Lost { .. }) => "extend: lost",
            Err(error) => {
                return self
                    .worker
                    .store
                    .report_unexpected(format!("{}: extend: {error}", self.worker.name));
            }
        });
    }
}

/// The interval at which a guard's deadline is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The polling interval near the deadline. It is short so that a stall of this process is detected.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long before the deadline fast polling starts. This is more than the longest time by which
/// the library reports a loss early.
const FAST_POLL_WINDOW: Duration = Duration::from_millis(50);
/// A timer that fires later than this indicates that the process was stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(3);
/// The time that a process has to catch up after a stall.
const CATCH_UP: Duration = Duration::from_millis(50);

/// Records the events of one held lock in the history.
#[derive(Clone, Debug)]
pub(super) struct LockRecorder {
    pub(super) recorder: Recorder,
    pub(super) journal: Journal,
    pub(super) clock: HostClock,
    /// The attempt numbers in the history, one for each resource.
    pub(super) attempts: Vec<u64>,
    /// The most recently recorded deadline.
    pub(super) deadline: Duration,
}

impl LockRecorder {
    /// Waits until the guard reports that the lock is lost, and records the loss. Also records
    /// renewals while waiting.
    pub(super) async fn until_lost(&mut self, guard: &Guard) -> LostReason {
        let mut lost = guard.lost();
        let mut stalls = StallDetector::default();
        loop {
            let now = Instant::now();
            let near = self.deadline.saturating_sub(self.clock.at(now)) < FAST_POLL_WINDOW;
            let planned = now + if near { FAST_POLL_INTERVAL } else { POLL_INTERVAL };
            let reported = timeout_at(planned.into(), &mut lost).await;
            stalls.observe(planned, Instant::now());
            if let Ok(reason) = reported {
                let now = Instant::now();
                let excused = stalls.excused_until(now).map(|until| self.clock.at(until));
                let lag = excused.unwrap_or_default().saturating_sub(self.deadline);
                self.lost(self.clock.at(now), lag);
                return reason;
            }
            self.record_renewal(guard);
        }
    }

    /// Records the start of a release. Returns the release events, which the caller completes when
    /// the release returns.
    pub(super) fn end(&mut self, guard: &Guard) -> Vec<Event> {
        self.record_renewal(guard);
        self.close()
    }

    /// Like [`end`](Self::end), but for a lock whose guard has been consumed.
    pub(super) fn close(&self) -> Vec<Event> {
        let now = self.clock.now();
        // If the deadline has passed, the process was paused after it last polled the guard.
        if let Some(lag) = now.checked_sub(self.deadline) {
            self.lost(now, lag);
        }
        let release = |attempt: &u64| self.recorder.release(*attempt, now);
        let events: Vec<_> = self.attempts.iter().map(release).collect();
        events.iter().for_each(|event| self.journal.push(event));
        events
    }

    /// Records that the lock is shared with other readers from `now` on. For a read lock, this is
    /// the time of acquisition.
    pub(super) fn shares(&self, now: Duration) {
        for attempt in &self.attempts {
            self.journal.push(&self.recorder.shares(*attempt, now));
        }
    }

    /// Records a renewal if the guard's deadline has moved.
    ///
    /// The library accepted the renewal before the previous deadline, which may be long past by
    /// now, so the event is backdated if necessary.
    pub(super) fn record_renewal(&mut self, guard: &Guard) {
        let Some(until) = guard.valid_until() else { return };
        let deadline = self.clock.at(until);
        if deadline <= self.deadline {
            return;
        }
        let before = self.deadline.saturating_sub(Duration::from_nanos(1));
        let at = self.clock.now().min(before);
        for attempt in &self.attempts {
            self.journal.push(&self.recorder.extend(*attempt, at).granted(at, deadline, None));
        }
        self.deadline = deadline;
    }

    fn lost(&self, now: Duration, lag: Duration) {
        for attempt in &self.attempts {
            self.journal.push(&self.recorder.lost(*attempt, now, lag));
        }
    }
}

/// Detects stalls of this process. A paused process reports a loss late, and that must not be
/// blamed on the library.
#[derive(Debug, Default)]
struct StallDetector {
    /// The last time at which a timer fired late.
    woke: Option<Instant>,
}

impl StallDetector {
    fn observe(&mut self, planned: Instant, now: Instant) {
        if now > planned + STALL_THRESHOLD {
            self.woke = Some(now);
        }
    }

    /// Returns the time until which a stall excuses a late report, or `None` if there was no stall.
    fn excused_until(&self, now: Instant) -> Option<Instant> {
        self.woke.map(|woke| now.min(woke + CATCH_UP))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stall_excuses_a_late_report_and_only_briefly() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut stalls = StallDetector::default();
        stalls.observe(at(10), at(12));
        assert_eq!(stalls.excused_until(at(500)), None);
        stalls.observe(at(10), at(400));
        assert_eq!(stalls.excused_until(at(410)), Some(at(410)));
        assert_eq!(stalls.excused_until(at(900)), Some(at(450)));
    }
}
