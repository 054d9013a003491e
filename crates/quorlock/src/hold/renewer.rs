//! Renews each lease in the background while it has a guard, and reports a loss before the
//! deadline.
//!
//! One renewal task serves all leases that a handle has acquired on one runtime. Each runtime gets
//! its own task because runtimes shut down independently. A task per lease would cost more and
//! mostly be wasted, since few locks are held long enough to be renewed.
//!
//! 1. [`Renewer::register`] adds a new lease to the runtime's [`Schedule`] and returns a
//!    [`Registration`] for its guard.
//! 2. The schedule orders leases by when they next need attention: at their next renewal, or at the
//!    notice time when their loss must be reported, whichever comes first.
//! 3. [`RenewalTask`] sleeps until the earliest of those times, renews the leases that are due, and
//!    reschedules each lease when its renewal has finished.
//! 4. A lease leaves the schedule when it is lost or its last registration is dropped.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::pending;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::runtime::Id;
use tokio::sync::Notify;

use crate::error::{Error, LostReason};
use crate::hold::{HeldLease, Position};
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::Access;
use crate::quorum::node::OnGap;
use crate::resources::Resources;
use crate::retry::jittered;
use crate::runtime::clock::{Clock, Spawner, saturating_add};
use crate::runtime::{Closing, lock, opaque_debug};

/// A lease that is due within its renewal interval divided by this number joins the current batch,
/// so that the requests are sent together.
const BATCH_WINDOW_DIVISOR: u32 = 32;
/// The maximum number of leases in one batch. Any others follow in the next batch. Smaller batches
/// would need more system calls when thousands of locks are held.
pub(crate) const MOST_AT_ONCE: usize = 256;

/// Whether the renewal task renews a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AutoExtend {
    Extended,
    /// The lease lasts for one TTL, and the renewal task only repairs it.
    OneTtl,
}

/// Manages the renewal tasks of a handle. After it is dropped, each task keeps running until its
/// last lease ends.
pub(crate) struct Renewer {
    clock: Arc<dyn Clock>,
    spawner: Arc<dyn Spawner>,
    /// One schedule for each runtime.
    pub(crate) schedules: Arc<Mutex<Vec<Arc<Schedule>>>>,
}

impl Renewer {
    pub(crate) fn new(clock: Arc<dyn Clock>, spawner: Arc<dyn Spawner>) -> Self {
        Self { clock, spawner, schedules: Arc::default() }
    }

    /// Schedules the lease for renewal until it ends or its last registration is dropped.
    pub(crate) fn keep(
        &self,
        held: Arc<HeldLease>,
        auto_extend: AutoExtend,
        now: Instant,
    ) -> Registration {
        Registration::new(self.schedule(), held, auto_extend, now, (&self.clock, &self.spawner))
    }

    /// Returns another registration for a lease that is already scheduled on the current runtime.
    pub(crate) fn share(&self, held: Arc<HeldLease>) -> Registration {
        Registration::of(held, self.schedule())
    }

    /// Returns a callback that makes every automatically renewed lease due immediately.
    ///
    /// It is called when a node may have lost its keys: the renewal repairs the node, or finds that
    /// the lease is lost. It is also called when a node reconnects while renewals are failing.
    pub(crate) fn on_data_loss(&self) -> impl Fn() + Send + Sync + 'static {
        let (clock, schedules) = (Arc::clone(&self.clock), Arc::clone(&self.schedules));
        move || {
            let schedules = lock(&schedules).clone();
            schedules.iter().for_each(|schedule| schedule.extend_all(clock.now()));
        }
    }

    /// Returns the callback that is called when a node lacks the keys for a lock value. It
    /// schedules an early renewal of that lease, which repairs the node.
    pub(crate) fn on_gap(&self) -> OnGap {
        let (clock, schedules) = (Arc::clone(&self.clock), Arc::downgrade(&self.schedules));
        OnGap(Arc::new(move |lock_value| {
            let Some(schedules) = schedules.upgrade().filter(|_| !lock_value.is_retired()) else {
                return;
            };
            let schedules = lock(&schedules).clone();
            for schedule in schedules {
                if let Some(held) = schedule.find(lock_value) {
                    schedule.repair_soon(&held, clock.now());
                }
            }
        }))
    }

    /// Leaks the schedules, so that dropping this in a forked process does not touch them. See
    /// [`Registration::forget`].
    pub(crate) fn forget(&mut self) {
        std::mem::forget(std::mem::take(&mut self.schedules));
    }

    /// Returns `true` if this handle holds any lease.
    pub(crate) fn keeps_any(&self) -> bool {
        lock(&self.schedules).iter().any(|schedule| !schedule.is_empty())
    }

    /// Returns the resources of each lease that this handle holds.
    pub(crate) fn resources(&self) -> Vec<Resources> {
        let mut all = Vec::new();
        for schedule in lock(&self.schedules).iter() {
            let leases = lock(&schedule.leases);
            all.extend(leases.by_position.values().map(|it| it.held.life.resources().clone()));
        }
        all
    }

    /// Returns the schedule of the current runtime, creating it if necessary.
    fn schedule(&self) -> Arc<Schedule> {
        let runtime = self.spawner.runtime();
        let mut schedules = lock(&self.schedules);
        if let Some(schedule) = schedules.iter().find(|schedule| schedule.runtime == runtime) {
            return Arc::clone(schedule);
        }
        // Discard the schedules of runtimes that have shut down. No task or registration refers to
        // them any more.
        schedules.retain(|schedule| Arc::strong_count(schedule) > 1);
        let schedule = Arc::new(Schedule::new(runtime));
        schedules.push(Arc::clone(&schedule));
        schedule
    }
}

impl Drop for Renewer {
    fn drop(&mut self) {
        lock(&self.schedules).iter().for_each(|schedule| schedule.close());
    }
}

opaque_debug!(Renewer);

/// A guard's link to its scheduled lease. The lease stays in the schedule until its last guard has
/// left.
pub(crate) struct Registration {
    pub(crate) held: Arc<HeldLease>,
    schedule: Arc<Schedule>,
    is_forgotten: bool,
    /// For a reader, a signal that is closed when this guard leaves. Readers need it because the
    /// shared lease can outlive the guard.
    left: Option<Arc<Closing>>,
}

impl Registration {
    fn of(held: Arc<HeldLease>, schedule: Arc<Schedule>) -> Self {
        let left = (held.spec.access == Access::Shared).then(Arc::default);
        Self { held, schedule, is_forgotten: false, left }
    }

    /// Removes this guard from the lease. Returns `true` if it was the last guard, in which case
    /// the caller must release the lease.
    pub(crate) fn leave(&self) -> bool {
        let is_last = self.held.leave();
        if let Some(left) = &self.left {
            left.close();
        }
        is_last
    }

    /// Returns a future that resolves when the lease ends or this guard leaves it.
    pub(crate) fn ended(&self) -> impl Future<Output = LostReason> + Send + use<> {
        let (life, left) = (Arc::clone(&self.held.life), self.left.clone());
        async move {
            let Some(left) = left else { return life.ended().await };
            tokio::select! {
                biased;
                reason = life.ended() => reason,
                _ = left.unless(std::future::pending::<()>()) => LostReason::Released,
            }
        }
    }

    /// Schedules the lease, and starts the renewal task if it is not running.
    fn new(
        schedule: Arc<Schedule>,
        held: Arc<HeldLease>,
        auto_extend: AutoExtend,
        now: Instant,
        (clock, spawner): (&Arc<dyn Clock>, &Arc<dyn Spawner>),
    ) -> Self {
        let extend_at = (auto_extend == AutoExtend::Extended).then(|| after_interval(&held, now));
        if auto_extend == AutoExtend::OneTtl {
            held.is_only_repaired.store(true, Ordering::Relaxed);
        }
        let added = schedule.add(&held, extend_at);
        if added == Added::NeedsTask {
            let task = RenewalTask { schedule: Arc::clone(&schedule), clock: Arc::clone(clock) };
            spawner.spawn(Box::pin(task.run()));
        }
        // This must follow `add`, or a gap that is reported concurrently could be missed.
        schedule.repair_soon(&held, now);
        if added != Added::Nothing {
            // The task was woken on this thread, which the caller may block next.
            spawner.let_run();
        }
        Self::of(held, schedule)
    }

    /// Makes dropping this registration do nothing, for use in a forked process.
    ///
    /// Another thread of the parent may have held one of the lease's mutexes at the time of the
    /// fork. That thread does not exist in the child, so the child's copy would never be unlocked.
    pub(crate) fn forget(&mut self) {
        self.is_forgotten = true;
        std::mem::forget((Arc::clone(&self.held), Arc::clone(&self.schedule)));
    }

    /// Downgrades the lease to a read lease, and returns the registration for that new lease.
    ///
    /// # Errors
    ///
    /// Returns the reason if the lease was already lost.
    pub(crate) fn downgrade(&self) -> Result<Self, LostReason> {
        let reading = Arc::new(self.held.downgrade()?);
        let auto_extend =
            if self.held.is_only_repaired() { AutoExtend::OneTtl } else { AutoExtend::Extended };
        let (schedule, now, nodes) =
            (Arc::clone(&self.schedule), reading.now(), Arc::clone(&reading.nodes));
        Ok(Self::new(schedule, reading, auto_extend, now, (&nodes.clock, &nodes.spawner)))
    }

    /// Removes the lease from the schedule without ending it.
    pub(crate) fn unregister(&self) {
        self.schedule.remove(&self.held);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if !self.is_forgotten && !self.held.has_guards() {
            self.unregister();
        }
    }
}

/// The task that serves one schedule. If its runtime shuts down, the task is dropped and the leases
/// are no longer renewed.
struct RenewalTask {
    schedule: Arc<Schedule>,
    clock: Arc<dyn Clock>,
}

impl RenewalTask {
    async fn run(self) {
        let mut extends = FuturesUnordered::new();
        let mut now = self.clock.now();
        loop {
            let timer = match self.schedule.next(now) {
                Wake::At(moment) => self.clock.sleep_until(moment),
                Wake::OnChange => pending().boxed(),
                Wake::End => return,
            };
            let mut extended: Option<(Arc<HeldLease>, _)> = tokio::select! {
                biased;
                Some(extended) = extends.next() => Some(extended),
                () = self.schedule.changed.notified() => None,
                () = timer => None,
            };
            while let Some((held, next)) = extended {
                self.schedule.reschedule(&held, next);
                extended = extends.next().now_or_never().flatten();
            }
            now = self.clock.now();
            let due = self.schedule.due(now);
            let are_many = due.len() >= MOST_AT_ONCE;
            extends.extend(due.into_iter().map(extend_due));
            if are_many {
                // After a suspend, all leases are due at once. Let other tasks run between batches.
                tokio::task::yield_now().await;
            }
        }
    }
}

impl Drop for RenewalTask {
    fn drop(&mut self) {
        self.schedule.abandon();
    }
}

/// Renews a lease that is due. Returns the lease and the time of its next renewal, if any.
///
/// A panic stops the renewals of this lease only, and does not affect the rest of the schedule.
async fn extend_due(held: Arc<HeldLease>) -> (Arc<HeldLease>, Option<Instant>) {
    let extending = async {
        match held.extend_and_repair().await {
            Ok(()) => after_success(&held, held.now()),
            Err(Error::Lost { .. }) => None,
            Err(_) if held.is_only_repaired() => None,
            Err(_) => Some(after_failure(&held, held.now())),
        }
    };
    let next = AssertUnwindSafe(extending).catch_unwind().await.unwrap_or_default();
    (held, next)
}

/// Returns when to renew after a successful renewal: soon if there are nodes to repair, and
/// otherwise after the usual interval. Returns `None` if there is nothing to repair and the
/// deadline cannot move.
fn after_success(held: &HeldLease, now: Instant) -> Option<Instant> {
    let can_move = !held.life.is_at_hold_end() && !held.is_only_repaired();
    let next = can_move.then(|| after_interval(held, now));
    held.repair_at(now).into_iter().chain(next).min()
}

/// Returns the time of the next regular renewal, a third of the TTL from `now`. Up to a tenth of
/// the interval is subtracted at random to spread out the renewals of different leases.
fn after_interval(held: &HeldLease, now: Instant) -> Instant {
    let interval = held.spec.validity.third();
    saturating_add(now, jittered(interval - interval / 10, interval, &held.entropy))
}

/// Returns when to retry a failed renewal, which is after a fortieth to a thirtieth of the TTL.
///
/// That is frequent enough to renew the lease after an outage that ends shortly before the
/// deadline. Over a shorter delay, the error of a node's fast clock would stay within the drift
/// allowance and go undetected.
fn after_failure(held: &HeldLease, now: Instant) -> Instant {
    let delay = |divisor| (held.spec.validity.ttl() / divisor).max(Duration::from_millis(1));
    saturating_add(now, jittered(delay(40), delay(30), &held.entropy))
}

/// The leases that were acquired on one runtime, served by one renewal task.
pub(crate) struct Schedule {
    runtime: Option<Id>,
    leases: Mutex<Leases>,
    /// Wakes the task before its timer fires.
    changed: Notify,
}

#[derive(Default)]
struct Leases {
    by_position: BTreeMap<Position, Scheduled>,
    /// The sequence number for the next position.
    positions: u64,
    /// When the task will next check the schedule, because of either its timer or a notification
    /// that has already been sent.
    wakes_at: Option<Instant>,
    /// Whether a renewal task is running.
    has_task: bool,
    /// Whether the handle has been dropped, so that no more leases will be added.
    is_closed: bool,
}

/// A lease in the schedule.
struct Scheduled {
    held: Arc<HeldLease>,
    /// The time of the next renewal. This is `None` while a renewal is in progress, and for a lease
    /// that is not renewed automatically.
    extend_at: Option<Instant>,
    /// An early renewal that was requested while another renewal was in progress.
    then_extend_at: Option<Instant>,
}

/// The action that the caller must take after adding a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Added {
    Nothing,
    /// The task was woken because this lease is due first. The caller must give it a chance to run.
    Woken,
    /// No task is serving the schedule, so the caller must start one.
    NeedsTask,
}

/// Tells the renewal task when to wake up next.
pub(crate) enum Wake {
    /// Wake up at this time, or earlier if the schedule changes.
    At(Instant),
    /// Wake up when the schedule changes.
    OnChange,
    /// Exit, because the schedule is empty and closed.
    End,
}

impl Schedule {
    pub(crate) fn new(runtime: Option<Id>) -> Self {
        Self { runtime, leases: Mutex::default(), changed: Notify::new() }
    }

    /// Adds a lease, unless it has ended.
    pub(crate) fn add(&self, held: &Arc<HeldLease>, extend_at: Option<Instant>) -> Added {
        let Some(notice) = held.life.notice_at() else { return Added::Nothing };
        let entry = Scheduled { held: Arc::clone(held), extend_at, then_extend_at: None };
        let mut leases = lock(&self.leases);
        let is_first = leases.insert(entry, notice);
        let had_task = std::mem::replace(&mut leases.has_task, true);
        drop(leases);
        if !had_task {
            Added::NeedsTask
        } else if is_first {
            self.changed.notify_one();
            Added::Woken
        } else {
            Added::Nothing
        }
    }

    pub(crate) fn remove(&self, held: &HeldLease) {
        let mut leases = lock(&self.leases);
        let removed = leases.remove(held);
        let is_over = leases.is_closed && leases.by_position.is_empty();
        drop(leases);
        drop(removed);
        if is_over {
            self.changed.notify_one();
        }
    }

    /// Locks the schedule's mutex, to simulate another thread that is using it.
    #[cfg(test)]
    pub(crate) fn locked(&self) -> impl Sized {
        lock(&self.leases)
    }

    /// Records that no more leases will be added, so that the task exits after the last one ends.
    pub(crate) fn close(&self) {
        lock(&self.leases).is_closed = true;
        self.changed.notify_one();
    }

    /// Removes all leases after the task has stopped.
    pub(crate) fn abandon(&self) {
        let mut leases = lock(&self.leases);
        leases.has_task = false;
        leases.wakes_at = None;
        let abandoned = std::mem::take(&mut leases.by_position);
        drop(leases);
        drop(abandoned);
    }

    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.leases).by_position.is_empty()
    }

    /// Returns when the task should wake up next.
    ///
    /// A planned wakeup is kept even if its lease has been removed. Otherwise, when locks are
    /// acquired and released in quick succession, every new lease would be the first one due and
    /// would have to wake the task.
    pub(crate) fn next(&self, now: Instant) -> Wake {
        let mut leases = lock(&self.leases);
        if leases.is_closed && leases.by_position.is_empty() {
            return Wake::End;
        }
        let first = leases.by_position.first_key_value().map(|((moment, _), _)| *moment);
        let before = leases.wakes_at.filter(|wakes_at| *wakes_at > now);
        leases.wakes_at = first.into_iter().chain(before).min();
        leases.wakes_at.map_or(Wake::OnChange, Wake::At)
    }

    /// Sets the time of a lease's next renewal after a renewal has finished. Does nothing if the
    /// lease was removed in the meantime.
    pub(crate) fn reschedule(&self, held: &HeldLease, extend_at: Option<Instant>) {
        let Some(notice) = held.life.notice_at() else { return self.remove(held) };
        let mut leases = lock(&self.leases);
        let Some(mut entry) = leases.remove(held) else { return };
        let sooner = entry.then_extend_at.take();
        entry.extend_at = extend_at.map(|at| at.min(sooner.unwrap_or(at)));
        leases.insert(entry, notice);
    }

    /// Brings a lease's next renewal forward if the lease has gaps.
    pub(crate) fn repair_soon(&self, held: &HeldLease, now: Instant) {
        // Check this before locking the schedule. Every new lock gets here, and few have gaps.
        let Some(repair_at) = held.repair_at(now) else { return };
        let Some(notice) = held.life.notice_at() else { return };
        let mut leases = lock(&self.leases);
        let Some(mut entry) = leases.remove(held) else { return };
        // If a renewal is in progress, schedule the repair to follow it.
        let extend_at = match entry.extend_at {
            None if !held.is_only_repaired() => &mut entry.then_extend_at,
            _ => &mut entry.extend_at,
        };
        *extend_at = Some(extend_at.map_or(repair_at, |at| at.min(repair_at)));
        let is_first = leases.insert(entry, notice);
        drop(leases);
        if is_first {
            self.changed.notify_one();
        }
    }

    /// Returns the lease with this lock value. The search runs backward, because a new lease is
    /// among those that are due last.
    pub(crate) fn find(&self, lock_value: &LockValue) -> Option<Arc<HeldLease>> {
        let leases = lock(&self.leases);
        let mut all = leases.by_position.values().rev().map(|entry| &entry.held);
        all.find(|held| std::ptr::eq(&*held.lock_value, lock_value)).map(Arc::clone)
    }

    /// Makes every automatically renewed lease due immediately.
    pub(crate) fn extend_all(&self, now: Instant) {
        let mut leases = lock(&self.leases);
        for ((moment, _), mut entry) in std::mem::take(&mut leases.by_position) {
            match &mut entry.extend_at {
                Some(extend_at) => *extend_at = now.min(*extend_at),
                None => entry.then_extend_at = Some(now),
            }
            // The old position's time can stand in for the notice time, which is never earlier.
            leases.insert(entry, moment);
        }
        drop(leases);
        self.changed.notify_one();
    }

    /// Ends the leases whose notice time has been reached, and returns the leases to renew.
    pub(crate) fn due(&self, now: Instant) -> Vec<Arc<HeldLease>> {
        let due = lock(&self.leases).due(now);
        let mut to_extend = Vec::new();
        for held in due {
            // A loss calls the observers, so the mutex must not be held here.
            let Some(notice) = held.life.lose_at_notice(now) else {
                self.remove(&held);
                continue;
            };
            let mut leases = lock(&self.leases);
            let Some(mut entry) = leases.remove(&held) else { continue };
            if entry.is_nearly_due(now) {
                entry.extend_at = None;
                to_extend.push(held);
            }
            leases.insert(entry, notice);
        }
        to_extend
    }
}

impl Leases {
    /// Inserts a lease at the earlier of its next renewal and its `notice` time. Returns `true` if
    /// that is before the task's planned wakeup, in which case the caller must notify the task.
    fn insert(&mut self, entry: Scheduled, notice: Instant) -> bool {
        let moment = entry.extend_at.map_or(notice, |extend_at| extend_at.min(notice));
        let position = (moment, self.positions);
        self.positions += 1;
        *lock(&entry.held.position) = Some(position);
        self.by_position.insert(position, entry);
        let is_first = self.wakes_at.is_none_or(|wakes_at| moment < wakes_at);
        if is_first {
            self.wakes_at = Some(moment);
        }
        is_first
    }

    fn remove(&mut self, held: &HeldLease) -> Option<Scheduled> {
        let position = lock(&held.position).take()?;
        self.by_position.remove(&position)
    }

    /// Returns the next batch: the leases that are due, followed by those that are nearly due.
    fn due(&self, now: Instant) -> Vec<Arc<HeldLease>> {
        let mut due = Vec::new();
        for ((moment, _), entry) in &self.by_position {
            let can_join_batch = || !due.is_empty() && entry.is_nearly_due(now);
            if due.len() == MOST_AT_ONCE || (*moment > now && !can_join_batch()) {
                break;
            }
            due.push(Arc::clone(&entry.held));
        }
        due
    }
}

impl Scheduled {
    fn is_nearly_due(&self, now: Instant) -> bool {
        let window = self.held.spec.validity.third() / BATCH_WINDOW_DIVISOR;
        self.extend_at.is_some_and(|extend_at| extend_at <= saturating_add(now, window))
    }
}

#[cfg(test)]
mod tests;
