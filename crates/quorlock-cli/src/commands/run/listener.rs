//! Receives the supervisor's and the launcher's signals, and makes the launcher stop whenever the
//! command stops.

use std::mem;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, getppid, kill_process};
use tokio::time::{Instant, sleep_until};

use crate::commands::run::link::{Link, Notice, Outcome, Report};
use crate::unix::signals::{Received, is_ignored_by_caller};
use crate::unix::system::Signals;

/// How often SIGCONT is sent to a launcher that has to resume. It is repeated, because it has no
/// effect if it arrives before the launcher has stopped.
const WAKE_INTERVAL: Duration = Duration::from_millis(100);
/// How long the launcher's copy of a signal from the job is expected. Later, the sender's ID may
/// belong to another process.
const ECHO_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(crate) enum SignalEvent {
    /// The supervisor received a signal, which suggests that its whole process group did.
    Observed(Received),
    /// A message from the launcher, or `None` if the launcher has died.
    Launcher(Option<Notice>),
}

pub(crate) struct Listener {
    pub(crate) signals: Signals,
    launcher: Link,
    is_launcher_gone: bool,
    launcher_pid: Option<Pid>,
    stops: Stops,
    /// Whether a signal has suspended the wait for the lock.
    is_suspended: bool,
    /// When to send SIGCONT to the launcher, which is stopped although the command is not.
    wake_at: Option<Instant>,
    /// Whether the launcher was resumed by this process, and so may be in the background.
    has_woken_launcher: bool,
    /// The signals that the job has recently sent to its own group, with their arrival times.
    echoes: Vec<(Received, Instant)>,
}

impl Listener {
    pub(crate) fn new(signals: Signals, launcher: Link) -> Self {
        Self {
            signals,
            launcher,
            is_launcher_gone: false,
            launcher_pid: getppid(),
            stops: Stops::default(),
            is_suspended: false,
            wake_at: None,
            has_woken_launcher: false,
            echoes: Vec::new(),
        }
    }

    /// Waits for the next event. The launcher's death is reported only once.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. No event is lost if the future is dropped.
    pub(crate) async fn next(&mut self) -> SignalEvent {
        let event = loop {
            let wake_at = self.wake_at;
            tokio::select! {
                biased;
                received = self.signals.next() => break SignalEvent::Observed(received),
                notice = self.launcher.next(), if !self.is_launcher_gone => match notice {
                    // The SIGCONT from `wake_launcher` is not meant for the command.
                    Some(Notice::Signal(received)) if is_from_this_process(received) => {}
                    Some(Notice::Signal(received)) if self.is_echo(received) => {}
                    notice => break SignalEvent::Launcher(notice),
                },
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {
                    self.wake_launcher();
                }
            }
        };
        match event {
            SignalEvent::Launcher(None) => {
                self.is_launcher_gone = true;
                self.wake_at = None;
            }
            SignalEvent::Launcher(Some(Notice::Resumed)) => {
                self.is_suspended = false;
                self.wake_at = None;
            }
            SignalEvent::Observed(received)
            | SignalEvent::Launcher(Some(Notice::Signal(received))) => {
                self.is_suspended &= received.signal() != Some(Signal::CONT);
            }
            SignalEvent::Launcher(Some(Notice::CaughtUp)) => {}
        }
        event
    }

    /// Discards the launcher's copy of a signal that the job has sent to its own group. That copy
    /// may arrive after the command has exited, and would then cancel the run.
    pub(crate) fn expect_echo(&mut self, received: Received) {
        self.echoes.retain(|(other, at)| *other != received && at.elapsed() < ECHO_TIMEOUT);
        self.echoes.push((received, Instant::now()));
    }

    fn is_echo(&self, received: Received) -> bool {
        self.echoes.iter().any(|(other, at)| *other == received && at.elapsed() < ECHO_TIMEOUT)
    }

    /// Waits until the user cancels the run by sending a signal or by killing the launcher.
    pub(crate) async fn cancelled(&mut self) -> Outcome {
        loop {
            if let Err(outcome) = self.next_without_command().await {
                return outcome;
            }
        }
    }

    /// Waits until the wait for the lock `is_suspended` by a signal, or is not suspended anymore.
    ///
    /// # Errors
    ///
    /// Returns the outcome if the user cancels the run first.
    pub(crate) async fn until_suspended(&mut self, is_suspended: bool) -> Result<(), Outcome> {
        while self.is_suspended != is_suspended {
            self.next_without_command().await?;
        }
        Ok(())
    }

    /// Handles one event while no command is running. Fails if the event cancels the run.
    async fn next_without_command(&mut self) -> Result<(), Outcome> {
        let received = match self.next().await {
            SignalEvent::Observed(received)
            | SignalEvent::Launcher(Some(Notice::Signal(received))) => received,
            SignalEvent::Launcher(Some(Notice::Resumed)) => {
                self.launcher_resumed();
                return Ok(());
            }
            SignalEvent::Launcher(Some(Notice::CaughtUp)) => return Ok(()),
            SignalEvent::Launcher(None) => return Err(Outcome::Killed(Signal::KILL.as_raw())),
        };
        match received.signal() {
            // These signals do not terminate a process by default.
            Some(Signal::CONT | Signal::WINCH | Signal::URG) | None => {}
            Some(signal) if is_ignored_by_caller(signal) => {}
            Some(Signal::TSTP | Signal::TTIN | Signal::TTOU) => {
                self.is_suspended = true;
                if self.stops.wait_stopped() {
                    self.report(Report::Stopped);
                }
            }
            Some(signal) => return Err(Outcome::Killed(signal.as_raw())),
        }
        Ok(())
    }

    /// Tells the launcher to stop because the command has stopped.
    pub(crate) fn stopped(&mut self) {
        self.wake_at = None;
        if self.stops.stopped() {
            self.report(Report::Stopped);
        }
    }

    /// Makes sure that the launcher resumes, because the command has. Usually, the same signal has
    /// reached both of them, and the launcher reports that before it is woken.
    pub(crate) fn continued(&mut self) {
        self.stops.continued();
        if self.stops.is_requested && !self.is_launcher_gone {
            self.wake_at = Some(Instant::now() + WAKE_INTERVAL);
        }
    }

    fn wake_launcher(&mut self) {
        // If the launcher has died, another process may have its ID.
        if let Some(launcher) = getppid().filter(|parent| Some(*parent) == self.launcher_pid) {
            let _ = kill_process(launcher, Signal::CONT);
        }
        self.has_woken_launcher = true;
        self.wake_at = Some(Instant::now() + WAKE_INTERVAL);
    }

    /// Tells the launcher how to exit, after resuming it if it is stopped.
    pub(crate) async fn finish(&mut self, outcome: Outcome) {
        self.continued();
        while self.wake_at.is_some() {
            self.next().await;
        }
        self.report(Report::Done(match outcome {
            // The shell has the terminal now, so the launcher must not restore it.
            Outcome::Terminated(code) if self.has_woken_launcher => Outcome::Exit(code),
            outcome => outcome,
        }));
    }

    /// Handles the launcher resuming. Returns `true` if it may keep running. If the command has
    /// stopped again in the meantime, tells the launcher to stop and returns `false`.
    pub(crate) fn launcher_resumed(&mut self) -> bool {
        self.wake_at = None;
        let stops = self.stops.launcher_resumed();
        if stops {
            self.report(Report::Stopped);
        }
        !stops
    }

    pub(crate) fn report(&self, report: Report) {
        self.launcher.send(&report);
    }
}

fn is_from_this_process(received: Received) -> bool {
    received.sender == getpid().as_raw_pid().unsigned_abs()
}

/// Ensures that the launcher stops once each time the command stops.
///
/// The kernel reports two stops as one if the command ran only briefly between them, so the
/// launcher itself reports when it resumes.
#[derive(Debug, Default)]
pub(crate) struct Stops {
    /// The launcher was asked to stop and has not yet reported that it resumed.
    is_requested: bool,
    /// The command stopped again after that request and is still stopped.
    is_pending: bool,
}

impl Stops {
    /// Records that the command stopped. Returns whether the launcher must stop now.
    pub(crate) fn stopped(&mut self) -> bool {
        self.is_pending = self.is_requested;
        self.wait_stopped()
    }

    /// Records that a signal suspended the wait for the lock. The same signal may be seen twice.
    /// Returns whether the launcher must stop now.
    pub(crate) fn wait_stopped(&mut self) -> bool {
        !mem::replace(&mut self.is_requested, true)
    }

    /// Records that the command resumed.
    pub(crate) fn continued(&mut self) {
        self.is_pending = false;
    }

    /// Records that the launcher resumed. Returns whether it must stop again.
    pub(crate) fn launcher_resumed(&mut self) -> bool {
        self.is_requested = mem::take(&mut self.is_pending);
        self.is_requested
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_launcher_stops_each_time_the_command_stops() {
        let mut stops = Stops::default();
        for _ in 0..2 {
            assert!(stops.stopped());
            stops.continued();
            assert!(!stops.launcher_resumed());
        }
    }

    #[test]
    fn a_stop_right_after_the_command_resumes_is_not_lost() {
        let mut stops = Stops::default();
        assert!(stops.stopped());
        assert!(!stops.stopped());
        assert!(stops.launcher_resumed());
        stops.continued();
        assert!(!stops.launcher_resumed());
    }

    #[test]
    fn a_command_that_starts_during_a_suspended_wait_stops_the_launcher_once() {
        let mut stops = Stops::default();
        assert!(stops.wait_stopped());
        assert!(!stops.wait_stopped());
        assert!(!stops.stopped());
        stops.continued();
        assert!(!stops.launcher_resumed());
    }
}
