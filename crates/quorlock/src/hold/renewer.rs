//! The keeper: the watchdog that extends each lease as long as its guard lives, and reports a loss
//! before the deadline.
//!
//! One task serves all leases of a handle that were acquired on one runtime, by their [`Schedule`].
//! Runtimes end separately, so each has its own. A task for each lease would cost more, and mostly
//! for nothing: few are held long enough to be extended.
//!
//! 1. [`Renewer::keep`] puts a new lease into the schedule, and its guard gets a [`Registration`].
//! 2. The schedule sorts leases by their next moment: the next extend, or the *notice*, when the
//!    loss has to be reported, whichever comes first. To change that, a lease is removed and
//!    inserted again.
//! 3. [`RenewalTask`] sleeps until the first moment, extends the leases that are due, and
//!    reschedules each when its extend has ended.
//! 4. The lease leaves the schedule when it is lost, or its last registration is dropped.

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

/// A lease that is due within this part of its interval is extended together with the first one, so
/// that their requests are sent together.
const BATCH_WINDOW_DIVISOR: u32 = 32;
/// How many leases can be due at once; the others follow. Fewer would take more system calls where
/// thousands are held.
pub(crate) const MOST_AT_ONCE: usize = 256;

/// Whether the keeper extends a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AutoExtend {
    Extended,
    /// The lease lasts for one TTL, and the keeper only repairs it.
    OneTtl,
}

/// Keeps the leases of a handle. When it is dropped, the tasks go on until their last lease ends.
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

    /// Keeps the lease until it ends or the registration is dropped.
    pub(crate) fn keep(
        &self,
        held: Arc<HeldLease>,
        auto_extend: AutoExtend,
        now: Instant,
    ) -> Registration {
        Registration::new(self.schedule(), held, auto_extend, now, (&self.clock, &self.spawner))
    }

    /// For one more guard of a lease that is kept on the current runtime.
    pub(crate) fn share(&self, held: Arc<HeldLease>) -> Registration {
        Registration::of(held, self.schedule())
    }

    /// Returns a callback that makes every automatically renewed lease due at once.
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

    /// The callback for when a node does not hold the lease of a token. It has the lease extended
    /// soon, which repairs the node.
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

    /// Leaves the leases alone when this is dropped, in a forked process; see
    /// [`Registration::forget`].
    pub(crate) fn forget(&mut self) {
        std::mem::forget(std::mem::take(&mut self.schedules));
    }

    /// Whether this handle holds any lease.
    pub(crate) fn keeps_any(&self) -> bool {
        lock(&self.schedules).iter().any(|schedule| !schedule.is_empty())
    }

    /// The resources of each lease that this handle holds.
    pub(crate) fn resources(&self) -> Vec<Resources> {
        let mut all = Vec::new();
        for schedule in lock(&self.schedules).iter() {
            let leases = lock(&schedule.leases);
            all.extend(leases.by_position.values().map(|it| it.held.life.resources().clone()));
        }
        all
    }

    /// The schedule of the current runtime.
    fn schedule(&self) -> Arc<Schedule> {
        let runtime = self.spawner.runtime();
        let mut schedules = lock(&self.schedules);
        if let Some(schedule) = schedules.iter().find(|schedule| schedule.runtime == runtime) {
            return Arc::clone(schedule);
        }
        // Forgets the schedules of runtimes that have ended: no task and no registration has them
        // any more.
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

/// A lease that the keeper keeps until the last of its guards has given it up.
pub(crate) struct Registration {
    pub(crate) held: Arc<HeldLease>,
    schedule: Arc<Schedule>,
    is_forgotten: bool,
    /// For a reader, which may share the lease with others: closed when its guard has given the
    /// lease up.
    left: Option<Arc<Closing>>,
}

impl Registration {
    fn of(held: Arc<HeldLease>, schedule: Arc<Schedule>) -> Self {
        let left = (held.spec.access == Access::Shared).then(Arc::default);
        Self { held, schedule, is_forgotten: false, left }
    }

    /// Gives the lease up. Returns whether no other guard has it: then it has to be released.
    pub(crate) fn leave(&self) -> bool {
        let is_last = self.held.leave();
        if let Some(left) = &self.left {
            left.close();
        }
        is_last
    }

    /// Resolves when the lease has ended, or its guard has given it up.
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

    /// Schedules the lease, and starts the task if none runs.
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
        // After `add`, so that no gap is missed that is reported at this moment.
        schedule.repair_soon(&held, now);
        if added != Added::Nothing {
            // The task was woken on this thread, which the caller may block next.
            spawner.let_run();
        }
        Self::of(held, schedule)
    }

    /// Has this dropped without a trace, in a forked process: a thread that only the parent has may
    /// have locked any mutex of the lease, and never unlocks the copy of it.
    pub(crate) fn forget(&mut self) {
        self.is_forgotten = true;
        std::mem::forget((Arc::clone(&self.held), Arc::clone(&self.schedule)));
    }

    /// Keeps the lease as that of a reader from now on.
    ///
    /// # Errors
    ///
    /// How the lease was lost, if it was.
    pub(crate) fn downgrade(&self) -> Result<Self, LostReason> {
        let reading = Arc::new(self.held.downgrade()?);
        let auto_extend =
            if self.held.is_only_repaired() { AutoExtend::OneTtl } else { AutoExtend::Extended };
        let (schedule, now, nodes) =
            (Arc::clone(&self.schedule), reading.now(), Arc::clone(&reading.nodes));
        Ok(Self::new(schedule, reading, auto_extend, now, (&nodes.clock, &nodes.spawner)))
    }

    /// Ends the work of the keeper, and not the lease.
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

/// The task that serves a schedule. If it ends early, because its runtime has, the leases are kept
/// no longer.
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
                // After a suspend all leases are due at once. Other tasks get to run in between.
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

/// Extends a lease that is due, and returns it with when to extend it next, if ever.
///
/// If an observer panics, only this lease is extended no more.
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

/// Soon if there are nodes to repair. Otherwise after the usual interval, unless the deadline
/// cannot move any more.
fn after_success(held: &HeldLease, now: Instant) -> Option<Instant> {
    let can_move = !held.life.is_at_hold_end() && !held.is_only_repaired();
    let next = can_move.then(|| after_interval(held, now));
    held.repair_at(now).into_iter().chain(next).min()
}

/// After a third of the TTL, less up to a tenth of that, so that leases spread out.
fn after_interval(held: &HeldLease, now: Instant) -> Instant {
    let interval = held.spec.validity.third();
    saturating_add(now, jittered(interval - interval / 10, interval, &held.entropy))
}

/// After a fortieth to a thirtieth of the TTL, so that a retry follows an outage before the lease
/// ends. A shorter delay would hide a node's fast clock within the drift allowance.
fn after_failure(held: &HeldLease, now: Instant) -> Instant {
    let delay = |divisor| (held.spec.validity.ttl() / divisor).max(Duration::from_millis(1));
    saturating_add(now, jittered(delay(40), delay(30), &held.entropy))
}

/// The leases that were acquired on one runtime. A task serves them.
pub(crate) struct Schedule {
    runtime: Option<Id>,
    leases: Mutex<Leases>,
    /// Wakes the task before its timer does.
    changed: Notify,
}

#[derive(Default)]
struct Leases {
    by_position: BTreeMap<Position, Scheduled>,
    /// How many positions have been given out.
    positions: u64,
    /// When the task looks at the schedule next, by its timer or by a notification that is under
    /// way.
    wakes_at: Option<Instant>,
    /// Whether a [`RenewalTask`] runs.
    has_task: bool,
    /// No lease will be added: the handle was dropped.
    is_closed: bool,
}

/// A lease in the schedule.
struct Scheduled {
    held: Arc<HeldLease>,
    /// When to extend the lease next; `None` while an extend is under way, and for a lease that the
    /// keeper does not extend.
    extend_at: Option<Instant>,
    /// When to extend the lease after the extend that is under way, if that is sooner than usual.
    then_extend_at: Option<Instant>,
}

/// What the caller has to do after it has added a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Added {
    Nothing,
    /// The task was woken, since the lease is due before all others. It has to get a chance to run.
    Woken,
    /// No task serves the schedule: the caller has to start one.
    NeedsTask,
}

/// When the task wakes next.
pub(crate) enum Wake {
    /// To look again at this moment, or after a change.
    At(Instant),
    /// To wait for a change.
    OnChange,
    /// To end: no lease is left, and none will come.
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

    /// Keeps the mutex locked, as a thread that works with the schedule does.
    #[cfg(test)]
    pub(crate) fn locked(&self) -> impl Sized {
        lock(&self.leases)
    }

    /// From now on no lease is added. The task ends after the last one.
    pub(crate) fn close(&self) {
        lock(&self.leases).is_closed = true;
        self.changed.notify_one();
    }

    /// Removes all leases, since the task has ended.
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

    /// What the task has to do next.
    ///
    /// It keeps the moment for which it was going to wake, even if that lease is gone. Otherwise,
    /// where locks follow one another, each new one would be due first and wake the task.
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

    /// Sets when to extend a lease next, after an extend. Does nothing if the lease was removed in
    /// the meantime.
    pub(crate) fn reschedule(&self, held: &HeldLease, extend_at: Option<Instant>) {
        let Some(notice) = held.life.notice_at() else { return self.remove(held) };
        let mut leases = lock(&self.leases);
        let Some(mut entry) = leases.remove(held) else { return };
        let sooner = entry.then_extend_at.take();
        entry.extend_at = extend_at.map(|at| at.min(sooner.unwrap_or(at)));
        leases.insert(entry, notice);
    }

    /// Brings the next extend of a lease forward if some nodes do not hold it.
    pub(crate) fn repair_soon(&self, held: &HeldLease, now: Instant) {
        // Checked first, since every lock comes by here and hardly any has gaps.
        let Some(repair_at) = held.repair_at(now) else { return };
        let Some(notice) = held.life.notice_at() else { return };
        let mut leases = lock(&self.leases);
        let Some(mut entry) = leases.remove(held) else { return };
        // While an extend is under way, the repair follows it.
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

    /// The lease with this token. The search begins with the leases that are due last, since a new
    /// lease is among them.
    pub(crate) fn find(&self, lock_value: &LockValue) -> Option<Arc<HeldLease>> {
        let leases = lock(&self.leases);
        let mut all = leases.by_position.values().rev().map(|entry| &entry.held);
        all.find(|held| std::ptr::eq(&*held.lock_value, lock_value)).map(Arc::clone)
    }

    /// Makes every lease that the keeper extends due at once.
    pub(crate) fn extend_all(&self, now: Instant) {
        let mut leases = lock(&self.leases);
        for ((moment, _), mut entry) in std::mem::take(&mut leases.by_position) {
            match &mut entry.extend_at {
                Some(extend_at) => *extend_at = now.min(*extend_at),
                None => entry.then_extend_at = Some(now),
            }
            // The old moment stands in for the notice of loss, which is never earlier.
            leases.insert(entry, moment);
        }
        drop(leases);
        self.changed.notify_one();
    }

    /// Ends the leases that are lost by now, and returns those that are to be extended.
    pub(crate) fn due(&self, now: Instant) -> Vec<Arc<HeldLease>> {
        let due = lock(&self.leases).due(now);
        let mut to_extend = Vec::new();
        for held in due {
            // Not under the mutex, since observers are notified of a loss.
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
    /// `notice` is when the loss of the lease is reported, unless it is extended before. Returns
    /// whether the lease is due before the task wakes: then the task has to be notified.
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

    /// The leases whose moment has come, and those behind them that are nearly due.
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
