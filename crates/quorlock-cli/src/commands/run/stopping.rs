//! Decides what a signal means for the command and for the processes that it leaves behind.
//!
//! 1. **The command gets each signal once**, even if it has its own process group, or quorlock's
//!    caller ignores the signal. See [`Relay`] and [`Delivery::is_for_own_group`]. systemd's signal
//!    is also repeated for the processes that have left its unit.
//! 2. **If a request to stop ends the command, its orphans take its place.** Each gets one SIGTERM,
//!    unless the request has already reached it. SIGHUP and SIGQUIT do not count for an orphan that
//!    survives them. Their own children are left to them, and the lock is renewed until the last
//!    process exits. See [`StopState::orphans_to_signal`].
//! 3. **quorlock sets a deadline only when it has to**, because any fixed one would cut short
//!    somebody's shutdown. It has to after a crash, `kill 0` or a repeated request. See
//!    [`StopState::orphan_policy`]. A lost lock, `--max-hold` and the launcher's death always set
//!    one, in `shutdown.rs`.
//! 4. **A request to stop is SIGHUP, SIGINT, SIGQUIT or SIGTERM from outside the job**, unless both
//!    the caller and the command ignore it. See [`StopState::record`].
//!
//! An *orphan* is a descendant of the command whose parent has exited. Nothing here performs I/O,
//! and all times are measured on the [boot clock](crate::unix::signals::boot_time).

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use rustix::process::{Pid, Signal};

use crate::commands::run::shutdown::{CommandExit, OrphanPolicy};
use crate::unix::Orphan;
use crate::unix::signals::{Received, TERMINATION_SIGNALS};

/// How long quorlock waits for orphans before it names them. Until then, a repeated request does not
/// count, because `timeout` and a hangup each deliver two signals. An orphan that outlasts this time
/// has survived its SIGHUP or SIGQUIT.
const QUIET_WAIT: Duration = Duration::from_secs(3);
/// How long the supervisor may take to read its own copy of a group signal.
const READ_DELAY: Duration = Duration::from_millis(100);
/// How long a signal from the launcher is held back, in case the supervisor receives it too.
const FORWARD_DELAY: Duration = Duration::from_millis(20);
/// How long the launcher may take to report a signal on a busy host.
pub(crate) const REPORT_WINDOW: Duration = Duration::from_millis(500);
/// How long the command's exit waits for the launcher's last reports. The launcher normally replies
/// immediately, but cannot do so while it is stopped.
const LAST_REPORTS_TIMEOUT: Duration = Duration::from_secs(2);

/// A signal for the command, and the circumstances in which it arrived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Delivery {
    pub(crate) signal: Signal,
    pub(crate) sender: Sender,
    /// Whether the signal was sent to the whole process group, and not only to the launcher.
    pub(crate) is_to_group: bool,
    pub(crate) is_ignored_by_caller: bool,
    pub(crate) is_ignored_by_command: bool,
}

/// Who sent a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// The command or one of its descendants, as with `kill 0`.
    Job,
    /// The terminal. A process outside quorlock's container looks the same.
    Terminal,
    /// systemd, which signals each process of a unit instead of a process group.
    Systemd,
    /// Any other process, including one that has exited before it could be identified.
    Other,
}

impl Delivery {
    /// Returns whether to repeat the signal for a command that has started its own process group,
    /// as `timeout` does. Without quorlock, that would be the group that the sender has signaled.
    pub(crate) fn is_for_own_group(self) -> bool {
        self.is_to_group && !matches!(self.sender, Sender::Job | Sender::Systemd)
    }

    /// Returns whether a request may mean something else to the command.
    fn is_ambiguous(self) -> bool {
        let is_for_whole_job = self.is_to_group || self.sender == Sender::Terminal;
        has_other_meanings(self.signal) && (!is_for_whole_job || self.is_ignored_by_command)
    }
}

/// Returns whether a process may handle a request to stop and then keep running. Many programs reload
/// their configuration on SIGHUP, and some print their threads on SIGQUIT.
fn has_other_meanings(signal: Signal) -> bool {
    matches!(signal, Signal::HUP | Signal::QUIT)
}

/// The requests to stop that a job has received, and the processes that they have reached.
#[derive(Debug, Default)]
pub(crate) struct StopState {
    /// Whether this is a run-once job, which fails if it receives a request.
    is_once: bool,
    /// The most recent request.
    request: Option<Signal>,
    /// Whether any request could only mean that the job should stop.
    is_unambiguous: bool,
    /// Whether another request has ended the wait for the orphans.
    is_repeated: bool,
    /// Whether the job has sent itself SIGTERM.
    has_terminated_itself: bool,
    /// When the whole group last received each of the signals that spare an orphan its SIGTERM.
    group_signals: Vec<(Signal, Duration)>,
    /// The signal that has asked each orphan to stop.
    asked: HashMap<Pid, Signal>,
    exit: Option<CommandExit>,
    /// When the wait for the orphans began. A request starts it anew under `--wait-for-group`.
    waiting_since: Option<Duration>,
    is_wait_explained: bool,
}

impl StopState {
    pub(crate) fn new(is_once: bool) -> Self {
        Self { is_once, ..Self::default() }
    }

    /// Records a signal, and decides whether it is a request to stop.
    pub(crate) fn record(&mut self, delivery: Delivery, now: Duration) {
        let signal = delivery.signal;
        if !TERMINATION_SIGNALS.contains(&signal) {
            return;
        }
        if delivery.sender == Sender::Job {
            self.has_terminated_itself |= signal == Signal::TERM;
        } else if self.is_ignored(delivery) {
            return;
        } else {
            self.record_request(delivery, now);
        }
        if delivery.is_to_group {
            self.group_signals.retain(|(earlier, _)| *earlier != signal);
            self.group_signals.push((signal, now));
        }
    }

    /// Records how the command exited. The caller maps `--success-codes` to status 0.
    pub(crate) fn command_exited(&mut self, exit: CommandExit, now: Duration) {
        self.exit = Some(exit);
        self.waiting_since.get_or_insert(now);
    }

    /// Returns the request that keeps exit status 0 from counting as a success.
    pub(crate) fn interruption(&self) -> Option<Signal> {
        self.request.filter(|_| self.is_once)
    }

    /// Decides what happens to the processes that the command has left behind.
    pub(crate) fn orphan_policy(&self) -> OrphanPolicy {
        let is_killed = matches!(self.exit, Some(CommandExit::Killed(_)));
        if self.is_repeated {
            OrphanPolicy::Terminate
        } else if self.has_request_ended_command() {
            OrphanPolicy::Wait
        } else if is_killed || self.exit.is_some() && self.has_terminated_itself {
            // Nobody is there to send SIGKILL if an orphan ignores its SIGTERM.
            OrphanPolicy::Terminate
        } else {
            OrphanPolicy::Leave
        }
    }

    /// Returns which of the current `orphans` need SIGTERM now. None is returned twice.
    pub(crate) fn orphans_to_signal(
        &mut self,
        orphans: &[Pid],
        inspect: impl Fn(Pid) -> Orphan,
        now: Duration,
    ) -> Vec<Pid> {
        if self.quiet_until().is_some_and(|end| end <= now) {
            self.retain_signals(|signal| !has_other_meanings(signal));
        }
        // A new process may get the ID of an orphan that has exited.
        let current: HashSet<_> = orphans.iter().collect();
        self.asked.retain(|pid, _| current.contains(pid));
        let mut unreached = Vec::new();
        for &pid in orphans {
            if self.asked.contains_key(&pid) {
                continue;
            }
            let received = self.group_signal_of(inspect(pid));
            self.asked.insert(pid, received.unwrap_or(Signal::TERM));
            if received.is_none() {
                unreached.push(pid);
            }
        }
        unreached
    }

    /// Returns when to name the orphans that are still running, unless that has been done.
    pub(crate) fn explain_at(&self) -> Option<Duration> {
        self.quiet_until().filter(|_| !self.is_wait_explained)
    }

    /// Returns `true` once, when it is time to name the orphans that are still running.
    pub(crate) fn take_explanation(&mut self, now: Duration) -> bool {
        let is_due = self.explain_at().is_some_and(|at| at <= now);
        self.is_wait_explained |= is_due;
        is_due
    }

    /// Returns whether the command has succeeded without being stopped.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.exit == Some(CommandExit::Exited(0)) && !self.has_request_ended_command()
    }

    /// Returns when the [`QUIET_WAIT`] ends, if it has begun.
    fn quiet_until(&self) -> Option<Duration> {
        self.waiting_since.map(|since| since + QUIET_WAIT)
    }

    /// Remembers a signal that has reached the orphans only if it `still_counts`.
    fn retain_signals(&mut self, still_counts: impl Fn(Signal) -> bool) {
        self.group_signals.retain(|(signal, _)| still_counts(*signal));
        self.asked.retain(|_, signal| still_counts(*signal));
    }

    fn is_ignored(&self, delivery: Delivery) -> bool {
        let is_ignored_by_command = match self.exit {
            None => delivery.is_ignored_by_command,
            Some(_) => self.request != Some(delivery.signal),
        };
        delivery.is_ignored_by_caller && is_ignored_by_command
    }

    fn record_request(&mut self, delivery: Delivery, now: Duration) {
        let was_waiting = self.orphan_policy() == OrphanPolicy::Wait;
        self.is_repeated |= was_waiting && self.is_wait_explained;
        self.is_unambiguous |= !delivery.is_ambiguous();
        self.request = Some(delivery.signal);
        // A process may have survived a different request, such as a SIGHUP that it took for a reload.
        self.retain_signals(|signal| signal == Signal::TERM || signal == delivery.signal);
        if !was_waiting && self.orphan_policy() == OrphanPolicy::Wait {
            self.waiting_since = Some(now);
            self.is_wait_explained = false;
        }
    }

    fn has_request_ended_command(&self) -> bool {
        match self.exit.filter(|_| self.request.is_some()) {
            // The request may also have ended the program that reads the command's output.
            Some(CommandExit::Killed(number)) if number == Signal::PIPE.as_raw() => {
                self.is_unambiguous
            }
            Some(CommandExit::Killed(number)) => {
                TERMINATION_SIGNALS.map(Signal::as_raw).contains(&number)
            }
            Some(CommandExit::Exited(0)) => self.is_unambiguous || self.is_once,
            Some(CommandExit::Exited(_)) => true,
            Some(CommandExit::NeverRan(_)) | None => false,
        }
    }

    /// Returns a group signal that has reached `orphan`.
    fn group_signal_of(&self, orphan: Orphan) -> Option<Signal> {
        let has_reached = |&(signal, read_at): &(Signal, Duration)| {
            // A script's trap can start a process before the supervisor has read the signal. If a
            // process that young has no handler, it cannot have survived the signal.
            let min_age = if orphan.actions.handles(signal) { Duration::ZERO } else { READ_DELAY };
            let has_existed = orphan.started_by + min_age <= read_at;
            orphan.gets_group_signals && has_existed && !orphan.actions.ignores(signal)
        };
        self.group_signals.iter().copied().find(has_reached).map(|(signal, _)| signal)
    }
}

/// Forwards only the signals that the command has not already received.
///
/// A terminal, a shell or systemd often signals all processes together. On Linux, the supervisor is
/// in the launcher's process group while the command runs, so a signal that reaches both of them is
/// assumed to have been sent to the whole group. It accounts for any number of equal reports, because
/// `timeout` signals first the launcher and then the group, and the kernel would merge the two for
/// the command.
#[derive(Debug, Default)]
pub(crate) struct Relay {
    /// Signals that the supervisor has received recently, with their arrival times.
    observed: Vec<(Received, Duration)>,
    /// Signals that only the launcher has received so far, with the times to forward them.
    reported: Vec<(Received, Duration)>,
    /// When to stop waiting for the signals that the launcher received before the command exited.
    last_reports_due: Option<Duration>,
}

impl Relay {
    /// Records a signal that the supervisor received.
    pub(crate) fn observe(&mut self, received: Received, now: Duration) {
        self.discard(received, now);
        self.reported.retain(|(other, _)| *other != received);
        self.observed.push((received, now));
    }

    /// Records a signal that the launcher received.
    pub(crate) fn report(&mut self, received: Received, now: Duration) {
        self.discard(received, now);
        if self.observed.iter().all(|(other, _)| *other != received) {
            self.reported.push((received, now + FORWARD_DELAY));
        }
    }

    /// Records that the command has exited, perhaps because of a signal that the launcher has
    /// received too, but has not reported yet.
    pub(crate) fn expect_last_reports(&mut self, now: Duration) {
        self.last_reports_due = Some(now + LAST_REPORTS_TIMEOUT);
    }

    /// Records that the launcher has reported every signal from before the command's exit.
    pub(crate) fn end_last_reports(&mut self) {
        self.last_reports_due = None;
    }

    /// Returns until when to wait for the launcher's last reports, or `None` if that wait has ended.
    pub(crate) fn expects_reports_until(&self, now: Duration) -> Option<Duration> {
        self.last_reports_due.filter(|due| now < *due)
    }

    /// Discards old observations, and the queued signals that `received` cancels. As in the kernel,
    /// a stop signal cancels SIGCONT and vice versa. Otherwise, a delayed SIGCONT could undo a later
    /// Ctrl-Z.
    fn discard(&mut self, received: Received, now: Duration) {
        self.observed.retain(|(_, at)| now.saturating_sub(*at) < REPORT_WINDOW);
        self.reported.retain(|(earlier, _)| !received.undoes(*earlier));
    }

    /// Returns when the next signal is due to be forwarded.
    pub(crate) fn next(&self) -> Option<Duration> {
        self.reported.first().map(|(_, at)| *at)
    }

    /// Removes and returns the next signal if it is due.
    pub(crate) fn due(&mut self, now: Duration) -> Option<Received> {
        self.next().filter(|at| *at <= now)?;
        Some(self.reported.remove(0).0)
    }
}

#[cfg(test)]
mod tests;
