//! Linux-specific process supervision for `quorlock run`.
//!
//! While the command runs, all processes stay in the caller's process group, so the terminal behaves
//! as if the command had been started directly.

mod contact;
mod tree;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::SigSet;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{DumpableBehavior, getpid, set_child_subreaper, set_dumpable_behavior};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub(crate) use self::contact::{Contact, ancestor_supervisors};
pub(crate) use self::tree::Tree;
use crate::unix::SetupStep;
use crate::unix::signals::Received;

/// Returns a command that runs this program again with `name` as `argv[0]`. It works even if the
/// executable has been replaced on disk.
pub(crate) fn reexec(name: &str) -> io::Result<Command> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name);
    Ok(command)
}

/// Makes this process a subreaper, so that daemons remain its descendants.
pub(crate) fn supervise() -> io::Result<()> {
    set_child_subreaper(Some(getpid()))
        .step("track the command's processes (PR_SET_CHILD_SUBREAPER)")
}

/// Makes this process non-dumpable, so that other processes of the same user cannot read its
/// passwords. They cannot open its descriptors in `/proc` either.
pub(crate) fn hide_passwords() -> io::Result<()> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable)
        .step("hide passwords from other processes (PR_SET_DUMPABLE)")
}

/// Creates an in-memory file.
pub(crate) fn unnamed_file() -> io::Result<File> {
    Ok(memfd_create("quorlock-valid-until", MemfdFlags::CLOEXEC)?.into())
}

/// A stream of the signals that this process has blocked.
pub(crate) struct Signals(AsyncFd<SignalFd>);

impl Signals {
    /// Must be called inside a runtime, after the signals have been blocked.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
        Ok(Self(register(SignalFd::with_flags(&SigSet::thread_get_mask()?, flags)?)?))
    }

    /// Waits for the next signal.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. No signal is lost if the future is dropped.
    pub(crate) async fn next(&mut self) -> Received {
        match self.0.async_io(Interest::READABLE, read).await {
            Ok(received) => received,
            // No more signals can be read. Wait forever so that the caller's other events still
            // work.
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the next signal that has already arrived, if any.
    pub(crate) fn pending(&mut self) -> Option<Received> {
        read(self.0.get_ref()).ok()
    }
}

fn read(signals: &SignalFd) -> io::Result<Received> {
    loop {
        let info = signals.read_signal()?.ok_or(io::ErrorKind::WouldBlock)?;
        // Skip signals that this process caused itself, such as SIGPIPE after a failed write.
        if info.ssi_pid != std::process::id() {
            return Ok(Received { number: info.ssi_signo, sender: info.ssi_pid });
        }
    }
}

/// A timer on the boot clock. Unlike the runtime's timers, it counts time spent suspended, so an
/// overdue alarm fires as soon as the host wakes up.
pub(crate) struct Alarm(AsyncFd<OwnedFd>);

impl Alarm {
    /// Must be called inside a runtime.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        let timer = timerfd_create(TimerfdClockId::Boottime, flags).map_err(io::Error::from);
        timer.and_then(register).map(Self).step("create a timer on the boot clock (timerfd)")
    }

    /// Waits until `time`. Returns immediately if it has already passed.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe, because each call resets the timer.
    pub(crate) async fn at(&self, time: Duration) {
        let expired = async {
            self.set(time)?;
            let read_timer = |timer: &OwnedFd| Ok(rustix::io::read(timer, &mut [0; 8])?);
            self.0.async_io(Interest::READABLE, read_timer).await
        };
        if expired.await.is_err() {
            // The caller will check the clock and retry. Sleep so that this is not a busy loop.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn set(&self, time: Duration) -> rustix::io::Result<()> {
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        // A value of zero would disarm the timer.
        let it_value = time
            .max(Duration::from_nanos(1))
            .try_into()
            .unwrap_or(Timespec { tv_sec: i64::MAX, ..zero });
        let new = Itimerspec { it_interval: zero, it_value };
        timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::ABSTIME, &new).map(drop)
    }
}

/// Registers `object` with the current runtime. It must be in non-blocking mode.
#[allow(
    deprecated,
    reason = "the replacement is `unsafe` because some types close their descriptor early, but ours own it"
)]
fn register<T: AsFd + AsRawFd>(object: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::new(object)
}
