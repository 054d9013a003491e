//! Decides when and why the command must be terminated.
//!
//! All times are measured on the [boot clock](crate::unix::signals::boot_time).

use std::fmt;
use std::time::Duration;

use quorlock::LostReason;

/// How long before the deadline the launcher kills all processes. The supervisor normally does so
/// slightly earlier.
const LAUNCHER_MARGIN: Duration = Duration::from_millis(10);
/// The supervisor sends SIGKILL at least this long before the deadline.
const KILL_MARGIN: Duration = Duration::from_millis(20);
/// The extra margin per process. An idle host can kill 20 processes in this time.
const KILL_TIME_PER_PROCESS: Duration = Duration::from_millis(1);

/// The last sentence of every message about a command that was terminated because of a lost lock.
pub(crate) const LOSS_ADVICE: &str = "Check what the command has already done before you retry";

/// How the command exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandExit {
    Exited(u8),
    /// The command could not be executed. The exit status indicates why.
    NeverRan(u8),
    /// The command was killed by the signal with this number.
    Killed(i32),
}

/// What happens to the processes that the command has left behind. `stopping.rs` decides this.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OrphanPolicy {
    /// They get no signal, and keep the lock only with `--wait-for-group`.
    #[default]
    Leave,
    /// They are asked to stop, and keep the lock for as long as they need.
    Wait,
    /// They get SIGTERM, and then SIGKILL within one TTL.
    Terminate,
}

/// The reason for terminating running processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The lock was lost or is about to expire.
    Lost(LostReason),
    /// The `--max-hold` time has elapsed.
    HeldTooLong,
    /// The launcher was killed.
    LauncherGone,
    /// The command has exited, and [`OrphanPolicy::Terminate`] applies to its descendants.
    LeftBehind,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(reason) => write!(f, "the lock was lost: {reason}"),
            Self::HeldTooLong => f.write_str("the --max-hold time was exceeded"),
            Self::LauncherGone => f.write_str("quorlock was killed"),
            Self::LeftBehind => f.write_str("its main process exited on a signal"),
        }
    }
}

/// The supervisor's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Release the lock.
    Finish,
    /// Send SIGTERM to all remaining processes.
    Terminate(Cause),
    /// Send SIGKILL to all remaining processes, then release the lock.
    Kill,
    /// Check again at this time, or earlier if an event occurs.
    Wait(Duration),
}

/// The state of the lock and of the processes that run under it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShutdownState {
    /// When the lock expires unless it is renewed.
    deadline: Duration,
    /// How long before the deadline SIGTERM is sent.
    grace: Duration,
    /// How long before the deadline SIGKILL is sent.
    kill_margin: Duration,
    /// When the `--max-hold` time runs out.
    max_hold_deadline: Duration,
    /// Whether to wait for daemons and background processes (`--wait-for-group`).
    pub(crate) waits_for_all: bool,
    /// Why the shutdown began, or `None` if it has not begun.
    cause: Option<Cause>,
    /// How the command exited, or `None` if it is still running.
    pub(crate) command: Option<CommandExit>,
    /// Whether the kernel reports that no processes remain.
    pub(crate) is_empty: bool,
    pub(crate) is_launcher_gone: bool,
    pub(crate) orphans: OrphanPolicy,
    /// The signal that has interrupted a run-once job, so that exit status 0 is not a success.
    pub(crate) interrupted_by: Option<i32>,
}

impl ShutdownState {
    /// Creates the state for a lock that was acquired at `now` and is valid for `validity`.
    pub(crate) fn new(now: Duration, validity: Duration, max_hold: Option<Duration>) -> Self {
        Self {
            deadline: now + validity,
            grace: validity / 4,
            kill_margin: KILL_MARGIN.max(validity / 50),
            max_hold_deadline: now.saturating_add(max_hold.unwrap_or(Duration::MAX)),
            ..Self::default()
        }
    }

    /// Records the new deadline after a renewal. Has no effect once the shutdown has begun.
    pub(crate) fn extended(&mut self, deadline: Duration) {
        if self.cause.is_none() {
            self.deadline = deadline;
        }
    }

    /// Records that the lock was lost. Another client may already hold it, so all processes are
    /// killed immediately.
    pub(crate) fn lost(&mut self, reason: LostReason) {
        self.cause.get_or_insert(Cause::Lost(reason));
        self.kill_margin = Duration::MAX;
    }

    /// Returns the explanation for a lock that is expiring even though no renewal has failed.
    pub(crate) fn pause_message(&self, now: Duration) -> String {
        pause_message(now, self.deadline, 4 * self.grace)
    }

    /// Records that the shutdown has begun. Only the first cause is kept.
    pub(crate) fn begin(&mut self, cause: Cause) {
        self.cause.get_or_insert(cause);
    }

    /// Moves SIGKILL early enough that this many processes are dead by the deadline, even if they
    /// all ignore SIGTERM.
    pub(crate) fn allow_time_to_kill(&mut self, processes: usize) {
        self.kill_margin = self.kill_margin.max(time_to_kill(processes));
    }

    pub(crate) fn step(&self, now: Duration) -> Step {
        let kill_at = self.deadline.saturating_sub(self.kill_margin);
        if self.is_finished() {
            Step::Finish
        } else if now >= kill_at {
            Step::Kill
        } else if self.cause.is_some() {
            Step::Wait(kill_at)
        } else if let Some(cause) = self.new_cause(now) {
            Step::Terminate(cause)
        } else {
            Step::Wait(self.max_hold_deadline.min(self.terminate_at()))
        }
    }

    /// Returns how the command exited, or why quorlock terminated it.
    pub(crate) fn outcome(&self) -> Result<CommandExit, Cause> {
        match (self.cause, self.command) {
            (None | Some(Cause::LeftBehind), Some(CommandExit::Exited(0))) => {
                Ok(self.interrupted_by.map_or(CommandExit::Exited(0), CommandExit::Killed))
            }
            (None | Some(Cause::LeftBehind), Some(exit)) => Ok(exit),
            (cause, _) => Err(cause.unwrap_or(Cause::Lost(LostReason::Expired))),
        }
    }

    /// Returns whether the processes have been given a deadline.
    pub(crate) fn has_begun(&self) -> bool {
        self.cause.is_some()
    }

    fn is_finished(&self) -> bool {
        let can_leave_descendants =
            self.cause.is_none() && !self.waits_for_all && self.orphans == OrphanPolicy::Leave;
        self.command.is_some() && (self.is_empty || can_leave_descendants)
    }

    fn new_cause(&self, now: Duration) -> Option<Cause> {
        let causes = [
            (self.is_launcher_gone, Cause::LauncherGone),
            (self.orphans == OrphanPolicy::Terminate, Cause::LeftBehind),
            (now >= self.max_hold_deadline, Cause::HeldTooLong),
            (now >= self.terminate_at(), Cause::Lost(LostReason::Expired)),
        ];
        causes.into_iter().find_map(|(is_true, cause)| is_true.then_some(cause))
    }

    fn terminate_at(&self) -> Duration {
        self.deadline.saturating_sub(self.grace)
    }
}

/// Returns when the launcher kills the command, given the `deadline` that it has read.
///
/// The supervisor publishes a deadline of zero once the command has finished. The launcher may read
/// that before it receives the corresponding report, and must not mistake it for an expired lock.
pub(crate) fn launcher_kills_at(deadline: Option<Duration>) -> Option<Duration> {
    match deadline {
        Some(Duration::ZERO) => None,
        deadline => Some(deadline.unwrap_or_default().saturating_sub(LAUNCHER_MARGIN)),
    }
}

/// Returns the explanation for a lock whose renewal was never attempted. The renewal was due a
/// third of `validity` after the previous one, which gives a lower bound for the pause.
pub(crate) fn pause_message(now: Duration, deadline: Duration, validity: Duration) -> String {
    let time = (now + validity * 2 / 3).saturating_sub(deadline);
    format!("this host or container was paused for at least {time:.1?}")
}

/// Returns how long it may take to kill this many processes with SIGKILL.
pub(crate) fn time_to_kill(processes: usize) -> Duration {
    KILL_MARGIN + KILL_TIME_PER_PROCESS * processes.try_into().unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use quorlock::seam::cli::job::MIN_VALIDITY;

    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn the_launcher_does_not_kill_a_command_that_has_finished() {
        assert_eq!(launcher_kills_at(Some(Duration::ZERO)), None);
        assert_eq!(launcher_kills_at(Some(NOW)), Some(NOW - LAUNCHER_MARGIN));
        assert_eq!(launcher_kills_at(None), Some(Duration::ZERO), "an unreadable deadline");
    }

    /// Returns the state for a lock that expires in ten seconds.
    fn state() -> ShutdownState {
        ShutdownState::new(NOW, s(10), None)
    }

    #[test]
    fn sigterm_and_sigkill_are_sent_at_75_and_98_percent_of_the_validity() {
        let mut state = state();
        let (terminate_at, kill_at) = (NOW + s(10) * 3 / 4, NOW + s(10) * 49 / 50);
        assert_eq!(state.step(NOW), Step::Wait(terminate_at));
        assert_eq!(state.step(terminate_at), Step::Terminate(Cause::Lost(LostReason::Expired)));
        state.begin(Cause::Lost(LostReason::Expired));
        // The shutdown continues even if the nodes recover.
        state.extended(NOW + s(20));
        assert_eq!(state.step(terminate_at), Step::Wait(kill_at));
        assert_eq!(state.step(kill_at), Step::Kill);
        assert_eq!(state.outcome(), Err(Cause::Lost(LostReason::Expired)));
    }

    #[test]
    fn sigkill_comes_earlier_if_there_are_many_processes() {
        let mut state = state();
        state.begin(Cause::HeldTooLong);
        for (processes, ms) in [(1, 200), (100, 200), (1_000, 1_020), (1, 1_020)] {
            state.allow_time_to_kill(processes);
            assert_eq!(state.step(NOW), Step::Wait(NOW + s(10) - Duration::from_millis(ms)));
        }
    }

    #[test]
    fn a_renewal_moves_the_deadline_and_a_loss_kills_immediately() {
        let mut state = state();
        state.extended(NOW + s(14));
        assert_eq!(state.step(NOW + s(9)), Step::Wait(NOW + s(23) / 2));
        state.lost(LostReason::MajorityGone);
        assert_eq!(state.step(NOW), Step::Kill);
        assert_eq!(state.outcome(), Err(Cause::Lost(LostReason::MajorityGone)));
    }

    #[test]
    fn the_run_finishes_when_the_command_exits() {
        for exit in [CommandExit::Exited(0), CommandExit::Exited(9)] {
            let state = ShutdownState { command: Some(exit), ..state() };
            assert_eq!((state.step(NOW), state.outcome()), (Step::Finish, Ok(exit)));
            // This holds even if the exit is noticed after the deadline.
            assert_eq!(state.step(NOW + s(60)), Step::Finish);
        }
    }

    #[test]
    fn an_interrupted_run_once_job_does_not_count_as_a_success() {
        for (interrupted_by, code, expected) in [
            (Some(15), 0, CommandExit::Killed(15)),
            (Some(15), 3, CommandExit::Exited(3)),
            (None, 0, CommandExit::Exited(0)),
        ] {
            let command = Some(CommandExit::Exited(code));
            let state = ShutdownState { interrupted_by, command, ..state() };
            assert_eq!(
                state.outcome(),
                Ok(expected),
                "interrupted_by: {interrupted_by:?}, code: {code:?}"
            );
        }
    }

    #[test]
    fn wait_for_group_waits_for_the_last_process() {
        let command = Some(CommandExit::Exited(0));
        let state = ShutdownState { waits_for_all: true, command, ..state() };
        assert!(matches!(state.step(NOW), Step::Wait(_)));
        assert_eq!(ShutdownState { is_empty: true, ..state }.step(NOW), Step::Finish);
    }

    #[test]
    fn the_wait_for_orphans_follows_renewals_and_keeps_the_other_deadlines() {
        let mut state = ShutdownState::new(NOW, s(10), Some(s(90)));
        state.command = Some(CommandExit::Killed(15));
        state.orphans = OrphanPolicy::Wait;
        assert_eq!(state.step(NOW + s(8)), Step::Terminate(Cause::Lost(LostReason::Expired)));
        state.extended(NOW + s(99));
        assert_eq!(state.step(NOW + s(89)), Step::Wait(NOW + s(90)));
        assert_eq!(state.step(NOW + s(90)), Step::Terminate(Cause::HeldTooLong));
        assert_eq!(ShutdownState { is_empty: true, ..state }.step(NOW), Step::Finish);
        let alone = ShutdownState { is_launcher_gone: true, ..state };
        assert_eq!(alone.step(NOW), Step::Terminate(Cause::LauncherGone));
        state.lost(LostReason::MajorityGone);
        assert_eq!(state.step(NOW), Step::Kill);
    }

    #[test]
    fn terminating_the_orphans_does_not_change_the_exit_status() {
        for exit in [CommandExit::Killed(15), CommandExit::Exited(3)] {
            let orphans = OrphanPolicy::Terminate;
            let mut state = ShutdownState { command: Some(exit), orphans, ..state() };
            assert_eq!(state.step(NOW), Step::Terminate(Cause::LeftBehind));
            state.begin(Cause::LeftBehind);
            assert!(matches!(state.step(NOW), Step::Wait(_)));
            state.is_empty = true;
            assert_eq!((state.step(NOW), state.outcome()), (Step::Finish, Ok(exit)));
        }
    }

    #[test]
    fn the_command_is_terminated_after_max_hold_or_when_the_launcher_dies() {
        let short = ShutdownState::new(NOW, s(10), Some(s(3)));
        assert_eq!(short.step(NOW), Step::Wait(NOW + s(3)));
        assert_eq!(short.step(NOW + s(3)), Step::Terminate(Cause::HeldTooLong));
        let alone = ShutdownState { is_launcher_gone: true, ..state() };
        assert_eq!(alone.step(NOW), Step::Terminate(Cause::LauncherGone));
    }

    #[test]
    fn the_shortest_validity_leaves_time_between_the_signals() {
        let state = ShutdownState::new(NOW, MIN_VALIDITY, None);
        assert!(state.grace >= 2 * state.kill_margin);
        assert!(state.kill_margin >= 2 * LAUNCHER_MARGIN);
    }
}
