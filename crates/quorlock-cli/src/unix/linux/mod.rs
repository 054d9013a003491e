//! What Linux gives `quorlock run` beyond POSIX.
//!
//! All processes stay in the process group of the caller, so that a terminal works as it does for
//! the command alone.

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

pub(crate) use self::contact::{Contact, keepers_above};
pub(crate) use self::tree::Tree;
use crate::unix::signals::Received;

/// Starts this program once more, also if its file has been replaced.
pub(crate) fn another(name: &str) -> io::Result<Command> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(name);
    Ok(command)
}

/// Makes daemons stay below this process, and keeps its passwords from other processes of its user.
pub(crate) fn supervise() -> io::Result<()> {
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// A file in memory.
pub(crate) fn unnamed_file() -> io::Result<File> {
    Ok(memfd_create("quorlock-valid-until", MemfdFlags::CLOEXEC)?.into())
}

/// The blocked signals of this process as they come.
pub(crate) struct Signals(AsyncFd<SignalFd>);

impl Signals {
    /// Needs a runtime, and signals that are blocked.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK;
        Ok(Self(register(SignalFd::with_flags(&SigSet::thread_get_mask()?, flags)?)?))
    }

    /// # Cancel safety
    ///
    /// Safe: no signal is lost.
    pub(crate) async fn next(&mut self) -> Received {
        match self.0.async_io(Interest::READABLE, read).await {
            Ok(received) => received,
            // None will come. What else the caller waits for is not affected.
            Err(_) => std::future::pending().await,
        }
    }

    /// The next one that has come already.
    pub(crate) fn pending(&mut self) -> Option<Received> {
        read(self.0.get_ref()).ok()
    }
}

fn read(signals: &SignalFd) -> io::Result<Received> {
    loop {
        let info = signals.read_signal()?.ok_or(io::ErrorKind::WouldBlock)?;
        // A write to a pipe that is closed sends a signal to whoever writes.
        if info.ssi_pid != std::process::id() {
            return Ok(Received { number: info.ssi_signo, sender: info.ssi_pid });
        }
    }
}

/// A timer on the boot clock: it is due when a suspended machine wakes up, where a timer of the
/// runtime would begin to count again.
pub(crate) struct Alarm(AsyncFd<OwnedFd>);

impl Alarm {
    /// Needs a runtime.
    pub(crate) fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        Ok(Self(register(timerfd_create(TimerfdClockId::Boottime, flags)?)?))
    }

    /// Resolves at `time`, or at once if it has passed.
    ///
    /// # Cancel safety
    ///
    /// Safe: each call sets the timer anew.
    pub(crate) async fn at(&self, time: Duration) {
        let rung = async {
            self.set(time)?;
            let ring = |timer: &OwnedFd| Ok(rustix::io::read(timer, &mut [0; 8])?);
            self.0.async_io(Interest::READABLE, ring).await
        };
        if rung.await.is_err() {
            // The caller looks at the clock again, and not in a busy loop.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn set(&self, time: Duration) -> rustix::io::Result<()> {
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        // Zero would stop the timer.
        let it_value = time
            .max(Duration::from_nanos(1))
            .try_into()
            .unwrap_or(Timespec { tv_sec: i64::MAX, ..zero });
        let new = Itimerspec { it_interval: zero, it_value };
        timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::ABSTIME, &new).map(drop)
    }
}

/// Needs a runtime. `object` has to be non-blocking.
#[allow(
    deprecated,
    reason = "the successor is `unsafe`, for types that may close their descriptor early: ours own it"
)]
fn register<T: AsFd + AsRawFd>(object: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::new(object)
}
