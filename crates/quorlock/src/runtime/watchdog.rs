//! A timer that runs on a plain thread, and therefore fires even if a runtime's timers have stalled.
//!
//! Each process has at most one such thread. It starts with the first alarm, and exits when there
//! has been none for a while.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{io, process, thread};

use crate::runtime::clock::{Clock, SystemClock};
use crate::runtime::lock;

/// How long the thread waits for another alarm before it exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The recipient of an alarm.
pub(crate) trait Watched: Send + Sync {
    /// Handles the alarm that was set for the time `due`. This must not block.
    fn on_alarm(self: Arc<Self>, due: Instant, now: Instant);
}

/// Calls `watched` at the time `due`, unless it has been dropped by then.
///
/// # Errors
///
/// Fails if the thread cannot be started.
pub(crate) fn set_alarm(due: Instant, watched: Weak<dyn Watched>) -> io::Result<()> {
    static FIRST: OnceLock<Box<Watchdog>> = OnceLock::new();
    Watchdog::of_process(&FIRST, process::id()).set_alarm(due, watched)
}

#[derive(Default)]
struct Watchdog {
    process: u32,
    state: Mutex<State>,
    earlier_alarm: Condvar,
    /// The replacement in a forked process. That process lacks the thread, and its copy of the mutex
    /// may be locked forever.
    after_fork: OnceLock<Box<Self>>,
}

#[derive(Default)]
struct State {
    alarms: BTreeMap<Instant, Vec<Weak<dyn Watched>>>,
    has_thread: bool,
}

impl Watchdog {
    /// Returns the watchdog of `process`, which is at the end of the chain that starts at `link`.
    fn of_process(mut link: &OnceLock<Box<Self>>, process: u32) -> &Self {
        loop {
            let watchdog = link.get_or_init(|| Box::new(Self { process, ..Self::default() }));
            // An ancestor that has exited may have had the same ID.
            if watchdog.process == process && watchdog.after_fork.get().is_none() {
                return watchdog;
            }
            link = &watchdog.after_fork;
        }
    }

    fn set_alarm(&'static self, due: Instant, watched: Weak<dyn Watched>) -> io::Result<()> {
        let mut state = lock(&self.state);
        if !state.has_thread {
            thread::Builder::new().name("quorlock-watch".to_owned()).spawn(|| self.run())?;
            state.has_thread = true;
        }
        state.alarms.entry(due).or_default().push(watched);
        if state.alarms.keys().next() == Some(&due) {
            self.earlier_alarm.notify_one();
        }
        Ok(())
    }

    fn run(&self) {
        while let Some((due, recipients)) = self.next_alarm() {
            for watched in recipients.iter().filter_map(Weak::upgrade) {
                watched.on_alarm(due, SystemClock.approximate_now());
            }
        }
    }

    /// Blocks until an alarm is due. Returns `None` if the thread should exit.
    fn next_alarm(&self) -> Option<(Instant, Vec<Weak<dyn Watched>>)> {
        let mut state = lock(&self.state);
        loop {
            let timeout = match state.alarms.keys().next() {
                Some(due) => due.saturating_duration_since(SystemClock.approximate_now()),
                None => IDLE_TIMEOUT,
            };
            if timeout.is_zero() {
                return state.alarms.pop_first();
            }
            let woken = self.earlier_alarm.wait_timeout(state, timeout);
            state = woken.unwrap_or_else(PoisonError::into_inner).0;
            if state.alarms.is_empty() {
                state.has_thread = false;
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    impl Watched for mpsc::Sender<Instant> {
        fn on_alarm(self: Arc<Self>, due: Instant, _: Instant) {
            self.send(due).unwrap();
        }
    }

    fn assert_rings(watchdog: &'static Watchdog) {
        let (sender, rung) = mpsc::channel();
        let watched: Arc<dyn Watched> = Arc::new(sender);
        let due = SystemClock.approximate_now() + Duration::from_millis(10);
        watchdog.set_alarm(due, Arc::downgrade(&watched)).unwrap();
        assert_eq!(rung.recv_timeout(Duration::from_secs(20)), Ok(due));
        assert!(SystemClock.approximate_now() >= due);
    }

    #[test]
    fn the_thread_exits_when_it_is_idle_and_starts_again() {
        static FIRST: OnceLock<Box<Watchdog>> = OnceLock::new();
        let watchdog = Watchdog::of_process(&FIRST, 1);
        let has_thread = || lock(&watchdog.state).has_thread;
        assert_rings(watchdog);
        for _ in (0..200).take_while(|_| has_thread()) {
            thread::sleep(IDLE_TIMEOUT / 10);
        }
        assert!(!has_thread());
        assert_rings(watchdog);
    }

    #[test]
    fn g5_an_earlier_alarm_wakes_the_thread_that_waits_for_a_later_one() {
        static FIRST: OnceLock<Box<Watchdog>> = OnceLock::new();
        let watchdog = Watchdog::of_process(&FIRST, 1);
        let later = SystemClock.approximate_now() + Duration::from_hours(1);
        watchdog.set_alarm(later, Weak::<mpsc::Sender<Instant>>::new()).unwrap();
        // The thread may not have begun to wait before the first of these.
        for _ in 0..10 {
            assert_rings(watchdog);
        }
    }

    #[test]
    fn a_forked_process_does_not_use_an_inherited_mutex() {
        static FIRST: OnceLock<Box<Watchdog>> = OnceLock::new();
        let _inherited = lock(&Watchdog::of_process(&FIRST, 1).state);
        for process in [2, 1] {
            let watchdog = Watchdog::of_process(&FIRST, process);
            assert!(watchdog.state.try_lock().is_ok());
            assert_rings(watchdog);
        }
    }
}
