//! Signal handling and the clock for the processes of `quorlock run`.
//!
//! Every catchable signal is meant for the command, because a container image or a systemd unit can
//! choose any of them as its stop signal. The launcher and the supervisor block these signals
//! instead of installing handlers. That way, a signal that the caller ignored (as `nohup` does)
//! stays ignored in the command, and the launcher can still die from a signal's default action.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal, raise};
#[cfg(target_os = "linux")]
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// How long to wait for another process to exit after SIGKILL. A process that is blocked on a disk
/// or a file server can take longer.
pub(crate) const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Blocks the signals that are meant for the command, except those that were ignored at startup.
/// Child processes inherit the mask. Must be called while there is only one thread.
pub(crate) fn block() -> io::Result<()> {
    let mut set = SigSet::all();
    // SIGPIPE was ignored by Rust's runtime, not by the caller.
    let ignored = ignored(&status()).into_iter().filter(|it| *it != Signal::SIGPIPE);
    // The supervisor needs SIGCHLD to notice that the command has exited, so unblock it even if the
    // caller blocked it.
    ignored.chain([Signal::SIGCHLD]).for_each(|signal| set.remove(signal));
    Ok(set.thread_set_mask()?)
}

/// Undoes [`block`].
pub(crate) fn unblock() {
    let _ = SigSet::all().thread_unblock();
}

/// Stops this process with SIGTSTP, as Ctrl-Z does, and returns when it is continued. Has no effect
/// in an orphaned process group, where no shell could continue it.
pub(crate) fn stop() {
    let stop = SigSet::from(Signal::SIGTSTP);
    // Raise the signal while it is still blocked, so that a concurrent SIGCONT cancels it.
    let _ = raise(Signal::SIGTSTP);
    let _ = stop.thread_unblock();
    let _ = stop.thread_block();
}

/// Kills this process with the given signal. If the process survives, as PID 1 does, returns the
/// exit status that a shell reports for that signal.
pub(crate) fn exit_by_signal(number: i32) -> ExitCode {
    if let Ok(signal) = Signal::try_from(number) {
        let _ = SigSet::from(signal).thread_unblock();
        let _ = raise(signal);
    }
    u8::try_from(128 + number).unwrap_or(u8::MAX).into()
}

/// Makes termination signals work on PID 1 for as long as this value exists. The kernel discards
/// signals that PID 1 neither handles nor blocks.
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

/// Reads `/proc/self/status`. macOS has no such file and does not need it, because it discards an
/// ignored signal even when the signal is blocked.
fn status() -> String {
    std::fs::read_to_string("/proc/self/status").unwrap_or_default()
}

fn ignored(status: &str) -> Vec<Signal> {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default();
    Signal::iterator().filter(|signal| mask >> (*signal as i32 - 1) & 1 == 1).collect()
}

/// A signal that this process received. If two processes receive equal values, the signal is
/// assumed to have been sent to their whole group.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct Received {
    pub(crate) number: u32,
    /// The sender's PID, or 0 if the signal came from the terminal or the sender is unknown.
    pub(crate) sender: u32,
}

impl Received {
    pub(crate) fn signal(self) -> Option<rustix::process::Signal> {
        let number = self.number.try_into().ok()?;
        // `from_named_raw` would reject real-time signals.
        #[cfg(linux)]
        return rustix_libc_wrappers::process::SignalExt::from_raw(number);
        #[cfg(not(linux))]
        rustix::process::Signal::from_named_raw(number)
    }

    /// Returns whether one of the two is a stop signal and the other is SIGCONT.
    pub(crate) fn undoes(self, other: Self) -> bool {
        use rustix::process::Signal;
        let stops =
            |it: Self| matches!(it.signal(), Some(Signal::TSTP | Signal::TTIN | Signal::TTOU));
        let continues = |it: Self| it.signal() == Some(Signal::CONT);
        stops(self) && continues(other) || continues(self) && stops(other)
    }
}

/// Returns the time since boot, which is the clock used for lock deadlines. It keeps running while
/// this host is suspended, just as the nodes' clocks do.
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
        // `nohup` ignores SIGHUP, and a shell ignores SIGINT and SIGQUIT in background jobs.
        let ignored = ignored("Name:\tx\nSigBlk:\t00000000000000ff\nSigIgn:\t0000000000000007\n");
        assert_eq!(ignored, [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT]);
    }

    #[tokio::test]
    async fn an_alarm_fires_on_time_or_immediately_if_overdue() {
        let alarm = Alarm::new().unwrap();
        let time = boot_time() + Duration::from_millis(20);
        alarm.at(time).await;
        assert!(boot_time() >= time);
        alarm.at(Duration::ZERO).await;
        tokio::select! {
            () = alarm.at(Duration::MAX) => panic!("the alarm fired early"),
            () = tokio::time::sleep(Duration::from_millis(20)) => {}
        }
    }
}
