//! The signals that a process of `quorlock run` gets, and its clock.
//!
//! The signals are those for the command: all that a process can catch, since an image or a unit
//! may name any of them to stop a program. The front and the keeper have them blocked, without
//! handlers: what the caller had ignored (`nohup`) stays ignored for the command, and the default
//! action is still there to end by.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal, raise};
#[cfg(target_os = "linux")]
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// How long the next process may take to end after SIGKILL. One that waits for a disk or a file
/// server ends later.
pub(crate) const DEATH: Duration = Duration::from_secs(1);

/// Blocks the signals for the command, also for the processes that this one starts. Those that were
/// ignored when it began are left alone. Has to be called before there is a second thread.
pub(crate) fn block() -> io::Result<()> {
    let mut set = SigSet::all();
    // Rust's runtime ignores it, not the caller.
    let ignored = ignored(&status()).into_iter().filter(|it| *it != Signal::SIGPIPE);
    // Without the one for ended children, the keeper would not notice the end of the command. A
    // caller may have blocked it.
    ignored.chain([Signal::SIGCHLD]).for_each(|signal| set.remove(signal));
    Ok(set.thread_set_mask()?)
}

/// Undoes [`block`].
pub(crate) fn unblock() {
    let _ = SigSet::all().thread_unblock();
}

/// Stops this process as a terminal does, until it is continued. Does nothing where no shell could
/// continue it.
pub(crate) fn stop() {
    let stop = SigSet::from(Signal::SIGTSTP);
    // It is pending first, so that a SIGCONT that comes just now cancels it.
    let _ = raise(Signal::SIGTSTP);
    let _ = stop.thread_unblock();
    let _ = stop.thread_block();
}

/// Ends this process by a signal. The first process of a container goes on, and gets the exit code
/// that a shell reports for it.
pub(crate) fn die_of(number: i32) -> ExitCode {
    if let Ok(signal) = Signal::try_from(number) {
        let _ = SigSet::from(signal).thread_unblock();
        let _ = raise(signal);
    }
    u8::try_from(128 + number).unwrap_or(u8::MAX).into()
}

/// Gives termination signals their usual effect on PID 1 until it is dropped. The kernel discards
/// the signals that PID 1 neither handles nor blocks.
#[cfg(target_os = "linux")]
pub(crate) struct InitSignals {
    pending: SignalFd,
    previous_mask: SigSet,
}

#[cfg(target_os = "linux")]
impl InitSignals {
    /// Returns `None` unless this process is PID 1. Must be called while there is only one thread.
    pub(crate) fn catch() -> Option<Self> {
        rustix::process::getpid().is_init().then_some(())?;
        let mut set =
            SigSet::from_iter([Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM]);
        ignored(&status()).into_iter().for_each(|signal| set.remove(signal));
        let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
        let pending = SignalFd::with_flags(&set, flags).ok()?;
        let previous_mask = set.thread_swap_mask(nix::sys::signal::SigmaskHow::SIG_BLOCK).ok()?;
        Some(Self { pending, previous_mask })
    }

    /// If a signal has arrived, exits with the status that a shell reports for it.
    pub(crate) fn exit_if_pending(&self) {
        if let Ok(Some(signal)) = self.pending.read_signal() {
            std::process::exit(128 + signal.ssi_signo.cast_signed());
        }
    }
}

#[cfg(target_os = "linux")]
impl Drop for InitSignals {
    fn drop(&mut self) {
        self.exit_if_pending();
        let _ = self.previous_mask.thread_set_mask();
    }
}

/// macOS has no such file, and needs none: it discards an ignored signal, blocked or not.
fn status() -> String {
    std::fs::read_to_string("/proc/self/status").unwrap_or_default()
}

fn ignored(status: &str) -> Vec<Signal> {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();
    Signal::iterator().filter(|signal| mask >> (*signal as i32 - 1) & 1 == 1).collect()
}

/// A signal that this process got. Two processes that got an equal one were sent it together, as
/// members of a group.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct Received {
    pub(crate) number: u32,
    /// The process id, or 0 for the keys of a terminal, and where the system does not say.
    pub(crate) sender: u32,
}

impl Received {
    pub(crate) fn signal(self) -> Option<rustix::process::Signal> {
        let number = self.number.try_into().ok()?;
        // Real-time signals have no names.
        #[cfg(linux)]
        return rustix_libc_wrappers::process::SignalExt::from_raw(number);
        #[cfg(not(linux))]
        rustix::process::Signal::from_named_raw(number)
    }

    /// Whether one of the two stops a process, and the other one lets it go on.
    pub(crate) fn undoes(self, other: Self) -> bool {
        use rustix::process::Signal;
        let stops =
            |it: Self| matches!(it.signal(), Some(Signal::TSTP | Signal::TTIN | Signal::TTOU));
        let continues = |it: Self| it.signal() == Some(Signal::CONT);
        stops(self) && continues(other) || continues(self) && stops(other)
    }
}

/// The time since the machine was started: the clock by which a lock ends. It goes on while the
/// machine is suspended, as the clocks of the nodes do.
pub(crate) fn boot_time() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unix::system::Alarm;

    #[test]
    fn ignored_signals_are_read_from_the_status_of_the_process() {
        // `nohup` ignores SIGHUP, and a shell SIGINT and SIGQUIT for `&`.
        let ignored = ignored("Name:\tx\nSigBlk:\t00000000000000ff\nSigIgn:\t0000000000000007\n");
        assert_eq!(ignored, [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT]);
    }

    #[tokio::test]
    async fn an_alarm_rings_at_its_time_and_at_once_if_that_has_passed() {
        let alarm = Alarm::new().unwrap();
        let time = boot_time() + Duration::from_millis(20);
        alarm.at(time).await;
        assert!(boot_time() >= time);
        alarm.at(Duration::ZERO).await;
        tokio::select! {
            () = alarm.at(Duration::MAX) => panic!("it rang"),
            () = tokio::time::sleep(Duration::from_millis(20)) => {}
        }
    }
}
