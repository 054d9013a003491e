//! Simulates a client process, with its tasks, its monotonic clock and its wall clock.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use quorlock::seam::{Clock, Spawner};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::plan::Plan;
use crate::embedded::clock::EPOCH_US;
use crate::proxy::wire::lock;

/// The resolution of tokio's timers.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// A simulated client process. Its tasks are not polled while it is paused or dead.
#[derive(Clone, Debug)]
pub(crate) struct Process(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Notified when the process dies.
    ended: Notify,
    wall_clock: WallClock,
}

#[derive(Debug, Default)]
struct State {
    phase: Phase,
    wakers: Vec<Waker>,
    /// The start and end of the latest pause. Back-to-back pauses are merged.
    paused: Option<(Instant, Option<Instant>)>,
    paused_since: Option<Instant>,
    /// The total duration of all completed pauses.
    paused_for: Duration,
    /// The total duration of the completed pauses during which the clock was stopped.
    suspended_for: Duration,
    stopped: PausedClock,
    live: usize,
    panics: Vec<String>,
}

/// The behavior of a process's monotonic clock during a pause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PausedClock {
    #[default]
    Running,
    /// The clock stops, as Linux's monotonic clock does while the host is suspended.
    Stopped,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    Running,
    Paused,
    Dead,
}

impl Process {
    pub(crate) fn new(wall_clock: WallClock) -> Self {
        Self(Arc::new(Shared { state: Mutex::default(), ended: Notify::new(), wall_clock }))
    }

    pub(crate) fn phase(&self) -> Phase {
        lock(&self.0.state).phase
    }

    /// Pauses the process if it is running, and returns whether it was.
    pub(crate) fn pause(&self, clock: PausedClock) -> bool {
        let mut state = lock(&self.0.state);
        let running = state.phase == Phase::Running;
        if running {
            state.phase = Phase::Paused;
            let now = Instant::now();
            // A task that could not run between two pauses is delayed by both of them.
            let before = state
                .paused
                .filter(|(_, end)| end.is_some_and(|end| now - end <= TIMER_RESOLUTION));
            state.paused = Some((before.map_or(now, |(begun, _)| begun), None));
            state.paused_since = Some(now);
            state.stopped = clock;
        }
        running
    }

    /// Ends a pause. If the clock was stopped, returns the time at which it stopped.
    pub(crate) fn resume(&self) -> Option<Instant> {
        let mut state = lock(&self.0.state);
        if state.phase != Phase::Paused {
            return None;
        }
        state.phase = Phase::Running;
        let now = Instant::now();
        if let Some((_, end)) = &mut state.paused {
            *end = Some(now);
        }
        let since = state.paused_since.take().unwrap_or(now);
        state.paused_for += now - since;
        let stopped = state.stopped == PausedClock::Stopped;
        if stopped {
            state.suspended_for += now - since;
        }
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        stopped.then_some(since)
    }

    /// Waits until the process is killed.
    pub(crate) async fn died(&self) {
        loop {
            let ended = self.0.ended.notified();
            if self.phase() == Phase::Dead {
                return;
            }
            ended.await;
        }
    }

    /// Kills the process, so that none of its tasks runs again. If the process was paused, returns
    /// the time at which the pause started.
    ///
    /// The tasks are not dropped until the simulation ends. Dropping them could send releases,
    /// which a killed process cannot do.
    pub(crate) fn kill(&self) -> Option<Instant> {
        let mut state = lock(&self.0.state);
        let since = state.paused_since;
        state.phase = Phase::Dead;
        state.wakers.clear();
        drop(state);
        self.0.ended.notify_waiters();
        since
    }

    /// Returns the total duration of all completed pauses.
    pub(crate) fn paused_for(&self) -> Duration {
        lock(&self.0.state).paused_for
    }

    /// Returns how far the process's monotonic clock is behind the simulation's clock.
    pub(crate) fn suspended_for(&self) -> Duration {
        let state = lock(&self.0.state);
        let present = match (state.stopped, state.paused_since) {
            (PausedClock::Stopped, Some(since)) => since.elapsed(),
            _ => Duration::ZERO,
        };
        state.suspended_for + present
    }

    /// Returns the delay that a pause may have caused if it has just ended, and otherwise zero.
    pub(crate) fn lag(&self) -> Duration {
        match lock(&self.0.state).paused {
            Some((begun, Some(end))) if end.elapsed() <= TIMER_RESOLUTION => begun.elapsed(),
            _ => Duration::ZERO,
        }
    }

    /// Returns the number of unfinished tasks.
    pub(crate) fn live(&self) -> usize {
        lock(&self.0.state).live
    }

    pub(crate) fn panics(&self) -> Vec<String> {
        lock(&self.0.state).panics.clone()
    }

    /// Wraps `task` so that it is only polled while this process is running.
    pub(crate) fn gated(&self, task: impl Future<Output = ()> + Send + 'static) -> ProcessTask {
        lock(&self.0.state).live += 1;
        ProcessTask { process: self.clone(), task: Some(Box::pin(task)) }
    }
}

impl Spawner for Process {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        // Like the library's own spawner, do nothing if a destructor spawns a task after the
        // runtime has shut down.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            drop(runtime.spawn(self.gated(task)));
        }
    }
}

/// The monotonic clock stops while the process is suspended.
impl Clock for Process {
    fn now(&self) -> std::time::Instant {
        (Instant::now() - self.suspended_for()).into_std()
    }

    fn wall(&self) -> SystemTime {
        self.0.wall_clock.now()
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> BoxFuture<'static, ()> {
        let process = self.clone();
        Box::pin(async move {
            loop {
                let due = Instant::from_std(deadline) + process.suspended_for();
                if Instant::now() >= due {
                    return;
                }
                sleep_until(due).await;
            }
        })
    }
}

/// A task that only makes progress while its process is running.
pub(crate) struct ProcessTask {
    process: Process,
    task: Option<BoxFuture<'static, ()>>,
}

impl Future for ProcessTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = lock(&self.process.0.state);
        match state.phase {
            Phase::Running => {}
            Phase::Paused => {
                state.wakers.push(cx.waker().clone());
                return Poll::Pending;
            }
            Phase::Dead => return Poll::Pending,
        }
        drop(state);
        let Some(task) = &mut self.task else { return Poll::Ready(()) };
        match catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(cx))) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(())) => self.end(),
            Err(panic) => {
                let message = panic.downcast_ref::<String>().cloned();
                let message =
                    message.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()));
                lock(&self.process.0.state).panics.push(message.unwrap_or_default());
                self.end()
            }
        }
    }
}

impl ProcessTask {
    fn end(&mut self) -> Poll<()> {
        drop(self.task.take());
        Poll::Ready(())
    }
}

impl Drop for ProcessTask {
    fn drop(&mut self) {
        lock(&self.process.0.state).live -= 1;
    }
}

impl fmt::Debug for ProcessTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProcessTask")
    }
}

/// A client's wall clock, which the library uses to propose fencing tokens.
#[derive(Clone, Debug)]
pub(crate) struct WallClock {
    begun: Instant,
    mode: WallClockMode,
    /// The latest reading by any client, in microseconds. It keeps the underlying readings
    /// distinct.
    last_us: Arc<Mutex<u64>>,
}

/// How a wall clock relates to the true time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WallClockMode {
    /// The clock is ahead by this many microseconds, or behind if the offset is negative.
    AheadBy(i64),
    /// The clock always shows the same time.
    Frozen,
}

impl WallClock {
    /// Creates a clock that shows the true time.
    pub(crate) fn accurate() -> Self {
        Self { begun: Instant::now(), mode: WallClockMode::AheadBy(0), last_us: Arc::default() }
    }

    /// Generates a clock for each client.
    ///
    /// If no node can lose its fencing counters, the order of tokens must not depend on clocks
    /// (G2). In that case a clock may be behind, ahead, further ahead than the nodes accept, or
    /// frozen.
    pub(crate) fn draw(plan: &Plan) -> Vec<Self> {
        const DAY: i64 = 24 * 3600 * 1_000_000;
        let wrong = [
            WallClockMode::Frozen,
            WallClockMode::AheadBy(0),
            WallClockMode::AheadBy(-3),
            WallClockMode::AheadBy(700_000),
            WallClockMode::AheadBy(-30 * DAY),
            WallClockMode::AheadBy(DAY - 1_000_000),
            WallClockMode::AheadBy(2 * DAY),
        ];
        let may_lose_counters = plan.may_lose_counters();
        let accurate = Self::accurate();
        // The nodes' counters diverge most often when no client has a working clock.
        let all_frozen = !may_lose_counters && plan.dice("days").chance(0.6);
        (0..plan.clients)
            .map(|client| {
                let mut dice = plan.dice(&format!("c{client} day"));
                let mode = dice.pick(&wrong).filter(|_| !may_lose_counters && dice.chance(0.7));
                let mode = if all_frozen { Some(WallClockMode::Frozen) } else { mode };
                Self { mode: mode.unwrap_or(WallClockMode::AheadBy(0)), ..accurate.clone() }
            })
            .collect()
    }

    pub(crate) fn now(&self) -> SystemTime {
        /// The minimum gap between two readings. It is larger than 1 because a node may increment
        /// its counter several times past a proposed timestamp.
        const MIN_GAP_US: u64 = 50;
        let elapsed = u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        let mut last = lock(&self.last_us);
        *last = elapsed.max(*last + MIN_GAP_US);
        let shown = match self.mode {
            WallClockMode::AheadBy(us) => {
                EPOCH_US.saturating_add_unsigned(*last).saturating_add(us)
            }
            WallClockMode::Frozen => EPOCH_US,
        };
        SystemTime::UNIX_EPOCH + Duration::from_micros(shown.unsigned_abs())
    }
}
