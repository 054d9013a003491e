//! The clock and the start of tasks. Everything else goes through these two traits, so that a
//! simulation can replace them.
//!
//! The clock that timers use stands still while the machine is suspended or stopped. Others run on,
//! so the time is that of the one that advanced most.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant, SystemTime};

use futures::future::{BoxFuture, ready};
use tokio::runtime::{Handle, Id};

use crate::runtime::lock;

/// A smaller difference comes from the time that it takes to read three clocks, or from a clock
/// that is being adjusted.
const LEAST: u64 = 10_000_000;

/// Tells the time and waits for it.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Now. It never runs backwards, and it includes the time in which the machine was suspended.
    fn now(&self) -> Instant;
    /// The same moment on the clock of the standard library, which does not include suspended time.
    fn on_std_clock(&self, instant: Instant) -> Instant {
        instant
    }
    /// Now on a clock that no change of the time of day moves, for what has to last at least so
    /// long. It may stand still while the machine is suspended.
    #[expect(clippy::disallowed_methods, reason = "this is the one place")]
    fn monotonic(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
    /// The time of day, only for values that are sent to other machines.
    fn wall(&self) -> SystemTime;
    /// Resolves at `deadline`, or soon after.
    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()>;
}

/// tokio's clock, which a test can pause, plus the time in which the machine was suspended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SystemClock;

/// A timer sleeps for half of the remaining time, or for this span if that is longer, and then
/// reads the clock again: tokio's timers do not count the time in which the machine was suspended.
const CHECK_AFTER: Duration = Duration::from_secs(1);

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "this is the one place")]
    fn now(&self) -> Instant {
        saturating_add(tokio::time::Instant::now().into_std(), suspended())
    }

    fn on_std_clock(&self, instant: Instant) -> Instant {
        instant.checked_sub(suspended()).unwrap_or(instant)
    }

    #[expect(clippy::disallowed_methods, reason = "this is the one place")]
    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }

    #[expect(clippy::disallowed_methods, reason = "this is the one place")]
    fn sleep_until(&self, deadline: Instant) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // A cheap reading will do: a suspend from here on is noticed below, and most timers are
            // dropped before that.
            let suspended = Duration::from_nanos(SUSPENDED.load(Ordering::Relaxed));
            let mut now = saturating_add(tokio::time::Instant::now().into_std(), suspended);
            loop {
                let left = deadline.saturating_duration_since(now);
                if left.is_zero() {
                    return;
                }
                tokio::time::sleep(left.min(CHECK_AFTER.max(left / 2))).await;
                now = Self.now();
            }
        })
    }
}

/// The last result of [`suspended`], in nanoseconds.
static SUSPENDED: AtomicU64 = AtomicU64::new(0);

/// How long this machine was suspended since this was called first.
fn suspended() -> Duration {
    static CLOCKS: LazyLock<Mutex<Suspended>> =
        LazyLock::new(|| Mutex::new(Suspended::since(reading())));
    let mut clocks = lock(&CLOCKS);
    // The clocks are read under the mutex, so that the readings are in order.
    let suspended = clocks.by(reading(), timer_clock);
    SUSPENDED.store(suspended, Ordering::Relaxed);
    Duration::from_nanos(suspended)
}

/// Every lock reads these clocks several times, so nothing is converted that need not be.
#[expect(clippy::disallowed_methods, reason = "this is the one place")]
fn reading() -> Reading {
    let (before, boot) = (timer_clock(), boot_clock());
    // The standard library asks the C library for it, as the rest of the program does: a tool may
    // show the program another one.
    let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Reading { before, boot, wall: nanos(wall.as_secs(), wall.subsec_nanos().into()) }
}

/// The clock of the standard library and of tokio's timers.
#[cfg(any(target_os = "linux", target_os = "android"))]
fn timer_clock() -> u64 {
    of_timespec(rustix::time::clock_gettime(rustix::time::ClockId::Monotonic))
}

/// The clock of the standard library and of tokio's timers.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
#[expect(clippy::disallowed_methods, reason = "this is the one place")]
fn timer_clock() -> u64 {
    static BEGUN: LazyLock<Instant> = LazyLock::new(Instant::now);
    let since = BEGUN.elapsed();
    nanos(since.as_secs(), since.subsec_nanos().into())
}

/// A clock that includes suspended time: `CLOCK_BOOTTIME` on Linux, `CLOCK_MONOTONIC` on Apple's
/// systems. `None` where there is none, or where the clock of the standard library includes it
/// already.
fn boot_clock() -> Option<u64> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let time = rustix::time::clock_gettime_dynamic(rustix::time::DynamicClockId::Boottime).ok()?;
    #[cfg(target_vendor = "apple")]
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    #[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
    return Some(of_timespec(time));
    #[cfg(not(any(target_os = "linux", target_os = "android", target_vendor = "apple")))]
    None
}

/// Neither part is negative: these clocks begin with the machine.
#[cfg(any(target_os = "linux", target_os = "android", target_vendor = "apple"))]
fn of_timespec(time: rustix::time::Timespec) -> u64 {
    nanos(time.tv_sec.unsigned_abs(), time.tv_nsec.try_into().unwrap_or_default())
}

/// Of the time since 1970 it is right until 2554.
fn nanos(secs: u64, nanos: u64) -> u64 {
    secs.wrapping_mul(1_000_000_000).wrapping_add(nanos)
}

/// Starts background tasks.
pub trait Spawner: fmt::Debug + Send + Sync + 'static {
    /// Starts `task`. Outside of a runtime it is started on the one that was used last.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Lets the tasks that this thread has just woken run even if the thread blocks next. tokio
    /// keeps the last woken task for the thread that woke it; an empty task behind it moves it to
    /// the other threads.
    fn let_run(&self) {
        self.spawn(Box::pin(ready(())));
    }
    /// The runtime on which a task would be started. A task ends with its runtime.
    fn runtime(&self) -> Option<Id> {
        None
    }
}

/// Starts tasks on the current tokio runtime, or else on the one that was used last. Without
/// either, the task is dropped (the exception to G4, no leftovers).
#[derive(Debug, Default)]
pub(crate) struct TokioSpawner {
    last: Mutex<Option<Handle>>,
}

impl TokioSpawner {
    /// Calls `use_it` with the current runtime, and remembers that, or else with the remembered
    /// one.
    fn with<T>(&self, use_it: impl FnOnce(&Handle) -> T) -> Option<T> {
        let mut last = lock(&self.last);
        let Ok(current) = Handle::try_current() else {
            let runtime = last.clone();
            drop(last);
            return runtime.as_ref().map(use_it);
        };
        let replaced = match &*last {
            Some(last) if last.id() == current.id() => None,
            _ => last.replace(current.clone()),
        };
        drop(last);
        // Not under the mutex, since the last handle of a runtime may drop its tasks.
        drop(replaced);
        Some(use_it(&current))
    }
}

impl Spawner for TokioSpawner {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        // Dropping the handle of a task does not end the task.
        self.with(|runtime| drop(runtime.spawn(task)));
    }

    fn runtime(&self) -> Option<Id> {
        self.with(Handle::id)
    }
}

/// The clocks at one moment, in nanoseconds. Each has its own zero.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    /// The clock that timers use, read before the others. It stands still while the machine is
    /// suspended.
    pub(crate) before: u64,
    /// A clock that runs on while the machine is suspended, if the operating system has one.
    pub(crate) boot: Option<u64>,
    /// The time of day. It runs on even if a whole virtual machine was stopped, but it can be set.
    pub(crate) wall: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspended {
    last: Reading,
    /// How long in all, in nanoseconds. It only grows.
    total: u64,
}

impl Suspended {
    pub(crate) fn since(first: Reading) -> Self {
        Self { last: first, total: 0 }
    }

    /// How long the machine was suspended in all up to this reading, in nanoseconds. `after` reads
    /// the first clock once more.
    ///
    /// The clock that has run furthest since the last reading counts. So a time of day that is set
    /// forward counts as suspended time, which only shortens leases; one that is set back changes
    /// nothing.
    pub(crate) fn by(&mut self, now: Reading, after: impl FnOnce() -> u64) -> u64 {
        let Reading { before, boot, wall } = self.last;
        let booted = now.boot.zip(boot).map(|(now, then)| now.saturating_sub(then));
        let most = booted.unwrap_or_default().max(now.wall.saturating_sub(wall));
        if most.saturating_sub(now.before.saturating_sub(before)) >= LEAST {
            // The process may have been held up between its readings. `after` includes that time,
            // so that it does not count as suspended.
            let ahead = most.saturating_sub(after().saturating_sub(before));
            if ahead >= LEAST {
                self.total = self.total.saturating_add(ahead);
            }
        }
        self.last = now;
        self.total
    }
}

/// Whole milliseconds, as the nodes count them.
pub(crate) fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

/// `instant + span`, or an instant about a century away where the platform cannot represent the
/// sum.
pub(crate) fn saturating_add(instant: Instant, span: Duration) -> Instant {
    const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
    instant.checked_add(span).or_else(|| instant.checked_add(CENTURY)).unwrap_or(instant)
}

#[cfg(test)]
mod tests {
    use futures::channel::oneshot;

    use super::*;

    #[test]
    fn a_task_that_is_started_outside_of_a_runtime_runs_on_the_one_that_was_used_last() {
        let spawner = TokioSpawner::default();
        let [gone, there] =
            [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().build().unwrap());
        gone.block_on(async { spawner.let_run() });
        there.block_on(async { assert_eq!(spawner.runtime(), Some(there.handle().id())) });
        drop(gone);
        let (done, is_done) = oneshot::channel();
        spawner.spawn(Box::pin(async { done.send(()).unwrap_or_default() }));
        assert!(there.block_on(is_done).is_ok());
    }

    const MS: u64 = 1_000_000;

    fn reading(ms: u64, boot: u64, wall: u64) -> Reading {
        let before = ms * MS;
        Reading { before, boot: Some(boot * MS), wall: wall * MS }
    }

    fn suspended(readings: impl IntoIterator<Item = Reading>) -> u64 {
        let mut clocks = Suspended::since(reading(1_000, 5_000, 70_000));
        let by = |reading: Reading| clocks.by(reading, || reading.before);
        readings.into_iter().map(by).last().unwrap_or_default()
    }

    #[test]
    fn while_all_clocks_run_alike_the_machine_was_not_suspended() {
        assert_eq!(suspended([reading(3_000, 7_000, 72_000), reading(9_000, 13_000, 78_000)]), 0);
    }

    #[test]
    fn a_suspend_lasted_for_as_long_as_the_boot_time_ran_ahead() {
        let slept = reading(1_100, 65_100, 130_100);
        assert_eq!(suspended([slept]), 60_000 * MS);
        assert_eq!(suspended([slept, reading(1_200, 65_200, 130_200)]), 60_000 * MS, "once");
        let again = reading(1_300, 67_300, 132_300);
        assert_eq!(suspended([slept, again]), 62_000 * MS);
    }

    #[test]
    fn a_stop_of_a_virtual_machine_lasted_for_as_long_as_the_time_of_day_ran_ahead() {
        assert_eq!(suspended([reading(1_100, 5_100, 100_100)]), 30_000 * MS);
        let without_boot_time = Reading { boot: None, ..reading(1_100, 0, 100_100) };
        assert_eq!(suspended([without_boot_time]), 30_000 * MS);
    }

    #[test]
    fn a_time_of_day_that_is_set_back_changes_nothing() {
        let back = reading(1_100, 5_100, 10_000);
        assert_eq!(suspended([back]), 0);
        assert_eq!(
            suspended([reading(1_100, 5_100, 100_100), reading(1_200, 5_200, 70_200)]),
            30_000 * MS
        );
        assert_eq!(suspended([back, reading(1_200, 5_200, 10_100)]), 0);
    }

    #[test]
    fn a_process_that_is_held_up_between_its_readings_was_not_suspended() {
        let mut suspended = Suspended::since(reading(1_000, 5_000, 70_000));
        // The process is held up for 300 ms after it has read the first clock.
        let held_up = suspended.by(reading(1_100, 5_400, 70_400), || 1_400 * MS);
        assert_eq!(held_up, 0);
        let later = suspended.by(reading(1_500, 5_500, 70_500), || 1_500 * MS);
        assert_eq!(later, 0, "nor does it count later");
    }

    #[test]
    fn a_clock_that_is_being_adjusted_is_no_suspend() {
        let slewed = (1..100)
            .map(|turn| reading(1_000 + turn * 100, 5_000 + turn * 100, 70_000 + turn * 108));
        assert_eq!(suspended(slewed), 0);
    }
}
