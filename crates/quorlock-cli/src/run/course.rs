//! When the command has to end, and why. All times are those of the [boot
//! clock](crate::unix::signals::boot_time).

use std::fmt;
use std::time::Duration;

use quorlock::LostReason;

/// How long before the end of the lock the front ends everything, if the keeper has not done it a
/// little earlier.
pub(crate) const FRONT_MARGIN: Duration = Duration::from_millis(10);
/// The least time before the end of the lock at which the keeper sends SIGKILL.
const KILL_MARGIN: Duration = Duration::from_millis(20);
/// How much earlier it is sent for each process. An idle machine ends twenty in that time.
const DEATH_OF_ONE: Duration = Duration::from_millis(1);
/// The shortest validity under which a command can be started and ended.
pub(crate) const SHORTEST_VALIDITY: Duration = Duration::from_millis(200);

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    Exited(u8),
    /// It could not be started, and this code says why.
    NeverRan(u8),
    /// By the signal with this number.
    Killed(i32),
}

/// Why processes that run are ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The lock is lost, or is about to be.
    Lost(LostReason),
    /// The time of `--max-hold` is over.
    HeldTooLong,
    /// The front was killed.
    FrontGone,
    /// The command was ended by a signal. What it has left behind must not go on without the lock.
    LeftBehind,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(reason) => write!(f, "the lock is lost: {reason}"),
            Self::HeldTooLong => f.write_str("the lock was held for the time of --max-hold"),
            Self::FrontGone => f.write_str("quorlock was killed"),
            Self::LeftBehind => f.write_str("the command was ended by a signal"),
        }
    }
}

/// What to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Release the lock.
    Finish,
    /// Send SIGTERM to all that is left.
    Terminate(Cause),
    /// Send SIGKILL to all that is left, then release the lock.
    Kill,
    /// Look again at this time, or when something happens.
    Wait(Duration),
}

/// What is known about the lock and the processes under it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Course {
    /// When the lock ends unless it is extended.
    end: Duration,
    /// How long before the end SIGTERM is sent.
    grace: Duration,
    /// How long before the end SIGKILL is sent.
    kill_margin: Duration,
    /// The end of `--max-hold`.
    hold_end: Duration,
    /// Whether daemons and background processes are waited for.
    pub(crate) waits_for_all: bool,
    ending: Option<Cause>,
    /// How the command has ended.
    pub(crate) command: Option<Ended>,
    /// Whether the kernel knows of no child.
    pub(crate) is_empty: bool,
    pub(crate) is_front_gone: bool,
    /// Whether SIGTERM was sent to the command.
    pub(crate) is_asked_to_end: bool,
    /// Whether the job has to succeed once: if it was interrupted, an exit code of zero does not
    /// say that it is done.
    pub(crate) is_once: bool,
    /// The last signal by which people and service managers end a program, if the command got one.
    pub(crate) interrupted_by: Option<i32>,
}

impl Course {
    /// For a lock that was acquired `now`, and is valid for `validity` if it is not extended.
    pub(crate) fn new(now: Duration, validity: Duration, max_hold: Option<Duration>) -> Self {
        Self {
            end: now + validity,
            grace: validity / 4,
            kill_margin: KILL_MARGIN.max(validity / 50),
            hold_end: now.saturating_add(max_hold.unwrap_or(Duration::MAX)),
            ..Self::default()
        }
    }

    /// An extend has moved the end of the lock. Once the command was told to end, that is final.
    pub(crate) fn extended(&mut self, end: Duration) {
        if self.ending.is_none() {
            self.end = end;
        }
    }

    /// Another client may have the lock: nothing may run any more.
    pub(crate) fn lost(&mut self, reason: LostReason) {
        self.ending.get_or_insert(Cause::Lost(reason));
        self.kill_margin = Duration::MAX;
    }

    /// What to say if no extend has failed.
    pub(crate) fn stood_still(&self, now: Duration) -> String {
        stood_still(now, self.end, 4 * self.grace)
    }

    /// SIGTERM or SIGKILL is sent to all.
    pub(crate) fn end(&mut self, cause: Cause) {
        self.ending.get_or_insert(cause);
    }

    /// So many processes got SIGTERM. Those that ignore it have to be dead before the end.
    pub(crate) fn asked(&mut self, processes: usize) {
        self.kill_margin = self.kill_margin.max(time_to_end(processes));
    }

    pub(crate) fn step(&self, now: Duration) -> Step {
        let kill_at = self.end.saturating_sub(self.kill_margin);
        if self.is_finished() {
            Step::Finish
        } else if now >= kill_at {
            Step::Kill
        } else if self.ending.is_some() {
            Step::Wait(kill_at)
        } else if let Some(cause) = self.cause(now) {
            Step::Terminate(cause)
        } else {
            Step::Wait(self.hold_end.min(self.terminate_at()))
        }
    }

    /// How the command ended, or why it was ended.
    pub(crate) fn outcome(&self) -> Result<Ended, Cause> {
        let interrupted_by = self.interrupted_by.filter(|_| self.is_once);
        match (self.ending, self.command) {
            (None | Some(Cause::LeftBehind), Some(Ended::Exited(0))) => {
                Ok(interrupted_by.map_or(Ended::Exited(0), Ended::Killed))
            }
            (None | Some(Cause::LeftBehind), Some(ended)) => Ok(ended),
            (cause, _) => Err(cause.unwrap_or(Cause::Lost(LostReason::Expired))),
        }
    }

    fn is_finished(&self) -> bool {
        let is_enough = self.ending.is_none() && !self.waits_for_all && !self.ends_the_others();
        self.command.is_some() && (self.is_empty || is_enough)
    }

    /// Whether the command was ended by a signal: died of it, or has ended orderly.
    fn ends_the_others(&self) -> bool {
        match self.command {
            Some(Ended::Killed(_)) => true,
            Some(Ended::Exited(_)) => self.is_asked_to_end,
            Some(Ended::NeverRan(_)) | None => false,
        }
    }

    fn cause(&self, now: Duration) -> Option<Cause> {
        let causes = [
            (self.is_front_gone, Cause::FrontGone),
            (self.ends_the_others(), Cause::LeftBehind),
            (now >= self.hold_end, Cause::HeldTooLong),
            (now >= self.terminate_at(), Cause::Lost(LostReason::Expired)),
        ];
        causes.into_iter().find_map(|(is_true, cause)| is_true.then_some(cause))
    }

    fn terminate_at(&self) -> Duration {
        self.end.saturating_sub(self.grace)
    }
}

/// What to say of a lock that nobody has tried to extend: that was due a third of its `validity`
/// after the last time.
pub(crate) fn stood_still(now: Duration, end: Duration, validity: Duration) -> String {
    let time = (now + validity * 2 / 3).saturating_sub(end);
    format!("This machine, or its container, stood still for at least {time:.1?}")
}

/// How long a machine may need to end so many processes by SIGKILL.
pub(crate) fn time_to_end(processes: usize) -> Duration {
    KILL_MARGIN + DEATH_OF_ONE * processes.try_into().unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A lock that ends after ten seconds.
    fn course() -> Course {
        Course::new(NOW, s(10), None)
    }

    #[test]
    fn sigterm_comes_a_quarter_of_the_validity_before_the_end_and_sigkill_a_fiftieth() {
        let mut course = course();
        let (terminate_at, kill_at) = (NOW + s(10) * 3 / 4, NOW + s(10) * 49 / 50);
        assert_eq!(course.step(NOW), Step::Wait(terminate_at));
        assert_eq!(course.step(terminate_at), Step::Terminate(Cause::Lost(LostReason::Expired)));
        course.end(Cause::Lost(LostReason::Expired));
        // That is final, even if the nodes come back.
        course.extended(NOW + s(20));
        assert_eq!(course.step(terminate_at), Step::Wait(kill_at));
        assert_eq!(course.step(kill_at), Step::Kill);
        assert_eq!(course.outcome(), Err(Cause::Lost(LostReason::Expired)));
    }

    #[test]
    fn sigkill_comes_earlier_if_there_are_many_processes() {
        let mut course = course();
        course.end(Cause::HeldTooLong);
        for (processes, ms) in [(1, 200), (100, 200), (1_000, 1_020), (1, 1_020)] {
            course.asked(processes);
            assert_eq!(course.step(NOW), Step::Wait(NOW + s(10) - Duration::from_millis(ms)));
        }
    }

    #[test]
    fn each_extend_moves_the_end_and_a_lost_lock_has_none() {
        let mut course = course();
        course.extended(NOW + s(14));
        assert_eq!(course.step(NOW + s(9)), Step::Wait(NOW + s(23) / 2));
        course.lost(LostReason::MajorityGone);
        assert_eq!(course.step(NOW), Step::Kill);
        assert_eq!(course.outcome(), Err(Cause::Lost(LostReason::MajorityGone)));
    }

    #[test]
    fn nothing_is_left_to_do_when_the_command_has_ended() {
        for ended in [Ended::Exited(0), Ended::Exited(9)] {
            let course = Course { command: Some(ended), ..course() };
            assert_eq!((course.step(NOW), course.outcome()), (Step::Finish, Ok(ended)));
            // Also where this is noticed late.
            assert_eq!(course.step(NOW + s(60)), Step::Finish);
        }
    }

    #[test]
    fn an_interrupted_job_that_has_to_succeed_once_has_not_succeeded() {
        for (is_once, code, expected) in [
            (true, 0, Ended::Killed(15)),
            (true, 3, Ended::Exited(3)),
            (false, 0, Ended::Exited(0)),
        ] {
            let command = Some(Ended::Exited(code));
            let course = Course { is_once, interrupted_by: Some(15), command, ..course() };
            assert_eq!(course.outcome(), Ok(expected));
        }
    }

    #[test]
    fn whoever_wants_all_to_end_waits_for_the_last() {
        let command = Some(Ended::Exited(0));
        let course = Course { waits_for_all: true, command, ..course() };
        assert!(matches!(course.step(NOW), Step::Wait(_)));
        assert_eq!(Course { is_empty: true, ..course }.step(NOW), Step::Finish);
    }

    #[test]
    fn what_a_command_leaves_behind_that_a_signal_has_ended_is_ended() {
        for (ended, is_asked_to_end) in [(Ended::Killed(15), false), (Ended::Exited(3), true)] {
            let mut course = Course { command: Some(ended), is_asked_to_end, ..course() };
            assert_eq!(course.step(NOW), Step::Terminate(Cause::LeftBehind));
            course.end(Cause::LeftBehind);
            assert!(matches!(course.step(NOW), Step::Wait(_)));
            course.is_empty = true;
            assert_eq!((course.step(NOW), course.outcome()), (Step::Finish, Ok(ended)));
        }
    }

    #[test]
    fn the_command_is_ended_after_its_maximum_time_and_when_the_front_was_killed() {
        let short = Course::new(NOW, s(10), Some(s(3)));
        assert_eq!(short.step(NOW), Step::Wait(NOW + s(3)));
        assert_eq!(short.step(NOW + s(3)), Step::Terminate(Cause::HeldTooLong));
        let alone = Course { is_front_gone: true, ..course() };
        assert_eq!(alone.step(NOW), Step::Terminate(Cause::FrontGone));
    }

    #[test]
    fn the_shortest_validity_leaves_time_between_the_signals() {
        let course = Course::new(NOW, SHORTEST_VALIDITY, None);
        assert!(course.grace >= 2 * course.kill_margin);
        assert!(course.kill_margin >= 2 * FRONT_MARGIN);
    }
}
