//! The supervisor's event loop, which forwards signals to the running command and carries out the
//! decisions of `shutdown.rs`.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use quorlock::LostReason;
use quorlock::seam::cli::job::MIN_VALIDITY;
use rustix::process::{Pid, Signal};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::print::say;
use crate::run::RunArgs;
use crate::run::command::Children;
use crate::run::link::{Notice, Report};
use crate::run::listener::{Listener, Relay, SignalEvent};
use crate::run::lock::Lock;
use crate::run::shutdown::{Cause, ShutdownState, Step};
use crate::unix::close_stdin_and_stdout;
use crate::unix::signals::boot_time;
use crate::unix::system::Alarm;

/// How often to poll for orphaned processes. Only Linux notifies us when they exit.
const ORPHAN_POLL: Duration = Duration::from_millis(20);

struct Watch<'a> {
    lock: &'a mut Lock,
    listener: &'a mut Listener,
    children: Children,
    shutdown: ShutdownState,
    relay: Relay,
}

/// Runs the command, and returns once it has exited or been terminated and the lock can be
/// released.
///
/// # Errors
///
/// Fails if the lock's validity is too short, or if the operating system cannot provide a process
/// or file descriptor. The command is not left running.
pub(crate) async fn run(
    children: Children,
    stdin: OwnedFd,
    args: &RunArgs,
    lock: &mut Lock,
    listener: &mut Listener,
) -> io::Result<ShutdownState> {
    let validity = lock.guard.valid_for();
    if validity < MIN_VALIDITY {
        let why = "the TTL is too short to terminate the command in time; use at least 1s";
        return Err(io::Error::other(why));
    }
    let alarm = Alarm::new()?;
    // Install the handler before the command starts. The caller may have ignored SIGCHLD, in which
    // case the kernel would discard the exit status.
    let mut child = signal(SignalKind::child())?;
    let mut shutdown = ShutdownState::new(boot_time(), validity, args.max_hold);
    lock.publish();
    listener.report(Report::Started { command: children.tree.command.as_raw_pid() });
    shutdown.waits_for_all = args.wait_for_group;
    shutdown.is_once = args.run.run_id().is_some();
    let mut watch = Watch { lock, listener, children, shutdown, relay: Relay::default() };
    watch.catch_up();
    watch.children.start(stdin, args, watch.lock)?;
    close_stdin_and_stdout()?;
    let mut lost = watch.lock.guard.lost();
    let mut events = watch.lock.events.subscribe();
    while let Some(time) = watch.act() {
        tokio::select! {
            biased;
            _ = child.recv() => {
                watch.reap();
            }
            event = watch.listener.next() => watch.handle(event),
            reason = &mut lost => watch.shutdown.lost(reason),
            _ = events.changed() => {}
            () = alarm.at(time) => {}
            () = sleep(ORPHAN_POLL), if cfg!(not(linux)) && watch.children.exit.is_some() => {
                watch.reap();
            }
        }
    }
    // A signal sent to the whole group may have made the command exit before this process read its
    // own copy.
    while let Some(received) = watch.listener.signals.pending() {
        watch.record_signal(received.signal());
    }
    Ok(watch.shutdown)
}

impl Watch<'_> {
    /// Performs all actions that are due. Returns when to check again, or `None` if the run is
    /// over.
    fn act(&mut self) -> Option<Duration> {
        if let Some(deadline) = self.lock.publish() {
            self.shutdown.extended(deadline);
        }
        while let Some(signal) = self.relay.due(boot_time()) {
            self.send(signal);
        }
        loop {
            match self.shutdown.step(boot_time()) {
                Step::Wait(time) => {
                    return Some(self.relay.next().map_or(time, |next| next.min(time)));
                }
                Step::Terminate(cause) => {
                    self.record_loss();
                    self.shutdown.begin(cause);
                    self.shutdown.allow_time_to_kill(self.children.tree.terminate());
                }
                Step::Kill => {
                    self.kill();
                    return None;
                }
                Step::Finish => return None,
            }
        }
    }

    /// Forwards group signals that arrived before the command was started. `ql-exec` still has
    /// signals blocked at this point, so sending a duplicate is harmless.
    fn catch_up(&mut self) {
        while let Some(received) = self.listener.signals.pending() {
            self.relay.observe(received, boot_time());
            if let Some(signal) = received.signal() {
                self.send(signal);
            }
        }
    }

    fn handle(&mut self, event: SignalEvent) {
        match event {
            SignalEvent::Observed(received) => {
                // On other systems, the supervisor has its own process group and also matches
                // `pkill quorlock`, so it can receive signals that the command did not.
                if cfg!(linux) {
                    self.relay.observe(received, boot_time());
                }
                self.record_signal(received.signal());
            }
            SignalEvent::Launcher(Some(Notice::Signal(received))) => {
                self.relay.report(received, boot_time());
            }
            SignalEvent::Launcher(Some(Notice::Resumed)) => {
                // Find out whether the command has resumed too.
                self.reap();
                if self.listener.launcher_resumed() {
                    #[cfg(not(linux))]
                    self.children.terminal.launcher_resumed();
                }
            }
            SignalEvent::Launcher(None) => self.shutdown.is_launcher_gone = true,
        }
    }

    fn send(&mut self, signal: Signal) {
        self.children.signal(signal);
        self.record_signal(Some(signal));
    }

    /// Records that the command received `signal`.
    fn record_signal(&mut self, signal: Option<Signal>) {
        self.shutdown.got_sigterm |= signal == Some(Signal::TERM);
        let interrupts = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
        if let Some(signal) = signal.filter(|signal| interrupts.contains(signal)) {
            self.shutdown.interrupted_by = Some(signal.as_raw());
        }
    }

    fn reap(&mut self) -> bool {
        self.shutdown.is_empty = self.children.reap(self.listener);
        self.shutdown.command = self.children.exit;
        self.shutdown.is_empty
    }

    /// Saves the reason why the lock is expiring, because the nodes may recover before it is
    /// printed.
    fn record_loss(&mut self) {
        let paused = format!("; {}", self.shutdown.pause_message(boot_time()));
        self.lock
            .loss_reason
            .get_or_insert_with(|| self.lock.events.failure_reason().unwrap_or(paused));
    }

    fn kill(&mut self) {
        self.record_loss();
        self.shutdown.begin(Cause::Lost(LostReason::Expired));
        let denied = self.children.tree.kill_all(|| self.reap());
        if !denied.is_empty() {
            let ids: Vec<_> = denied.into_iter().map(Pid::as_raw_pid).collect();
            say(format_args!(
                "failed to kill processes {ids:?} because they belong to another user, so they are still running without the lock; kill them with sudo, and see \"Other users\" in `quorlock help run`"
            ));
        }
    }
}
