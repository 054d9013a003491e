//! The supervisor's event loop, which forwards signals to the running command and carries out the
//! decisions of `stopping.rs` and `shutdown.rs`.

use std::os::fd::OwnedFd;
use std::time::Duration;
use std::{io, mem};

use quorlock::LostReason;
use quorlock::seam::cli::job::MIN_VALIDITY;
use rustix::process::{Pid, Signal, setsid};
use tokio::time::sleep;

use crate::commands::run::command::Children;
use crate::commands::run::link::{Notice, Report};
use crate::commands::run::listener::{Listener, SignalEvent};
use crate::commands::run::lock::Lock;
use crate::commands::run::shutdown::{Cause, CommandExit, OrphanPolicy, ShutdownState, Step};
use crate::commands::run::state::Run;
use crate::commands::run::stopping::{Delivery, Relay, Sender, StopState};
use crate::output::print::say;
use crate::unix::signals::{
    Received, TERMINATION_SIGNALS, boot_time, child_events, is_ignored_by_caller,
};
use crate::unix::system::Alarm;
use crate::unix::{close_stdin_and_stdout, is_systemd};

/// How often to poll for orphaned processes. Only Linux notifies us when they exit.
const ORPHAN_POLL: Duration = Duration::from_millis(20);
/// How often to look for new orphans during a shutdown. Linux does not announce an adoption.
const ADOPTION_POLL: Duration = Duration::from_millis(250);
/// How long a nested run reaps no processes after a signal from its job. The enclosing supervisor
/// receives that signal too, and can identify the sender only until it has been reaped.
const NESTED_REAP_DELAY: Duration = Duration::from_millis(500);
/// The largest number of processes that a message names.
const MAX_NAMED: usize = 3;

struct Watch<'a> {
    run: &'a Run,
    lock: &'a mut Lock,
    listener: &'a mut Listener,
    children: Children,
    shutdown: ShutdownState,
    stop: StopState,
    relay: Relay,
    /// Whether this process has left the job's process group, and no longer receives its signals.
    has_left_group: bool,
    /// Whether Ctrl-Z has been repeated for the command's own group, and SIGCONT has not.
    is_own_group_suspended: bool,
    /// When the [`NESTED_REAP_DELAY`] ends.
    reap_at: Option<Duration>,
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
    run: &Run,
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
    let mut child = child_events()?;
    let mut shutdown = ShutdownState::new(boot_time(), validity, run.options.max_hold);
    lock.publish();
    listener.report(Report::Started { command: children.tree.command.as_raw_pid() });
    shutdown.waits_for_all = run.options.wait_for_group;
    let mut watch = Watch {
        run,
        lock,
        listener,
        children,
        shutdown,
        stop: StopState::new(run.current.run_id().is_some()),
        relay: Relay::default(),
        has_left_group: false,
        is_own_group_suspended: false,
        reap_at: None,
    };
    watch.catch_up();
    if let Err(error) = watch.children.start(stdin, run, watch.lock) {
        watch.listener.report(Report::NeverRan);
        return Err(error);
    }
    close_stdin_and_stdout();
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
    if matches!(watch.children.exit, Some(CommandExit::NeverRan(_))) {
        watch.listener.report(Report::NeverRan);
    }
    watch.shutdown.interrupted_by = watch.stop.interruption().map(Signal::as_raw);
    Ok(watch.shutdown)
}

impl Watch<'_> {
    /// Performs all actions that are due. Returns when to check again, or `None` if the run is
    /// over.
    fn act(&mut self) -> Option<Duration> {
        if let Some(deadline) = self.lock.publish() {
            self.shutdown.extended(deadline);
        }
        self.forward_due(boot_time());
        if self.reap_at.take_if(|at| *at <= boot_time()).is_some() {
            self.reap_now();
        }
        let accept_exit_at = self.accept_exit();
        self.shutdown.orphans = self.stop.orphan_policy();
        loop {
            match self.shutdown.step(boot_time()) {
                Step::Wait(time) => {
                    let next_poll = self.signal_orphans();
                    if self.stop.take_explanation(boot_time()) {
                        self.explain_wait();
                    }
                    let times = [
                        Some(time),
                        next_poll,
                        self.stop.explain_at(),
                        self.relay.next(),
                        self.reap_at,
                        accept_exit_at,
                    ];
                    return times.into_iter().flatten().min();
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

    /// Records the command's exit once the launcher has reported all earlier signals, any of which may
    /// have caused it. Until then, returns when to stop waiting for the launcher.
    fn accept_exit(&mut self) -> Option<Duration> {
        let exit = self.children.exit.filter(|_| self.shutdown.command.is_none())?;
        let now = boot_time();
        let is_waiting = matches!(self.shutdown.step(now), Step::Wait(_));
        let has_time = is_waiting && !self.shutdown.has_begun();
        if has_time && let Some(until) = self.relay.expects_reports_until(now) {
            return Some(until);
        }
        self.forward_due(Duration::MAX);
        self.shutdown.command = Some(exit);
        match exit {
            CommandExit::Exited(code) if self.run.options.success_codes.contains(&code) => {
                self.stop.command_exited(CommandExit::Exited(0), now);
            }
            exit => self.stop.command_exited(exit, now),
        }
        None
    }

    /// Passes on a request to stop to the command's orphans. Returns when to look for new ones.
    fn signal_orphans(&mut self) -> Option<Duration> {
        if self.shutdown.orphans != OrphanPolicy::Wait || self.shutdown.has_begun() {
            return None;
        }
        self.leave_group();
        let tree = self.children.tree;
        let inspect = |pid| tree.inspect(pid);
        for orphan in self.stop.orphans_to_signal(&tree.orphans(), inspect, boot_time()) {
            tree.terminate_orphan(orphan);
        }
        Some(boot_time() + ADOPTION_POLL)
    }

    /// Moves this process out of the job's process group, which it shares only on Linux.
    ///
    /// It then survives the SIGKILL that `timeout -k` or supervisord sends to that group, and can
    /// terminate the orphans in other groups. Before version 1.9.13, sudo also discards the signals
    /// that come from its own group.
    ///
    /// A new group in the same session would not do. The kernel would consider the caller's group
    /// orphaned when the job exits, and send SIGHUP to a suspended process in it.
    fn leave_group(&mut self) {
        if cfg!(linux) && !self.has_left_group {
            self.has_left_group = setsid().is_ok();
        }
    }

    /// Names the processes that keep the lock although the command has exited.
    fn explain_wait(&self) {
        let tree = self.children.tree;
        let orphans = tree.orphans();
        if orphans.is_empty() || self.stop.has_succeeded() && !self.run.options.shows_notices() {
            return;
        }
        let names: Vec<_> = orphans.iter().take(MAX_NAMED).map(|pid| tree.describe(*pid)).collect();
        let mut names = names.join(", ");
        if orphans.len() > MAX_NAMED {
            names += &format!(" and {} more", orphans.len() - MAX_NAMED);
        }
        let outlook = if self.shutdown.has_begun() {
            "; SIGKILL follows within one TTL"
        } else if self.shutdown.orphans == OrphanPolicy::Wait {
            "; another Ctrl-C or SIGTERM leads to SIGKILL within one TTL"
        } else {
            " (--wait-for-group)"
        };
        say(format_args!(
            "waiting: the command has exited, but quorlock still holds {} for {names}{outlook}",
            self.run.quoted_names()
        ));
    }

    /// Forwards group signals that arrived before the command was started. `ql-exec` still has
    /// signals blocked at this point, so sending a duplicate is harmless.
    fn catch_up(&mut self) {
        while let Some(received) = self.listener.signals.pending() {
            self.relay.observe(received, boot_time());
            self.forward(received);
        }
    }

    fn handle(&mut self, event: SignalEvent) {
        match event {
            SignalEvent::Observed(received) => self.observe(received),
            SignalEvent::Launcher(Some(Notice::Signal(received))) => {
                self.relay.report(received, boot_time());
            }
            SignalEvent::Launcher(Some(Notice::Resumed)) => {
                // Find out whether the command has resumed too.
                self.reap();
                if self.listener.launcher_resumed() {
                    #[cfg(not(linux))]
                    self.children.terminal.launcher_resumed();
                    // Without a shell, Ctrl-Z does not stop the launcher, and nobody sends SIGCONT.
                    if mem::take(&mut self.is_own_group_suspended) {
                        self.children.tree.signal_own_group(Signal::CONT);
                    }
                }
            }
            SignalEvent::Launcher(Some(Notice::CaughtUp)) => self.relay.end_last_reports(),
            SignalEvent::Launcher(None) => self.shutdown.is_launcher_gone = true,
        }
    }

    /// Handles a signal that this process has received itself.
    fn observe(&mut self, received: Received) {
        let now = boot_time();
        // On other systems, the supervisor has its own process group and also matches
        // `pkill quorlock`, so it can receive signals that the command did not.
        let Some(delivery) = self.delivery(received, cfg!(linux)) else { return };
        if delivery.is_to_group {
            self.relay.observe(received, now);
        }
        self.stop.record(delivery, now);
        if delivery.sender == Sender::Job {
            self.listener.expect_echo(received);
            if self.run.is_nested && TERMINATION_SIGNALS.contains(&delivery.signal) {
                self.reap_at.get_or_insert(now + NESTED_REAP_DELAY);
            }
        }
        #[cfg(linux)]
        if delivery.sender == Sender::Systemd {
            self.children.tree.signal_outside_unit(delivery.signal);
        }
        self.repeat_for_own_group(delivery);
    }

    /// Repeats a group signal for the process group that the command has started, if necessary.
    fn repeat_for_own_group(&mut self, delivery: Delivery) {
        if !delivery.is_for_own_group() {
            return;
        }
        let signal = match delivery.signal {
            // The kernel discards SIGTSTP for a group that has no parent in its own session.
            Signal::TSTP if self.has_left_group => Signal::STOP,
            signal => signal,
        };
        self.children.tree.signal_own_group(signal);
        self.follow_job_control(delivery.signal);
    }

    /// Tracks Ctrl-Z and `fg`. Once the command has exited, the launcher stops with its orphans.
    fn follow_job_control(&mut self, signal: Signal) {
        if !matches!(signal, Signal::TSTP | Signal::CONT) {
            return;
        }
        self.is_own_group_suspended = signal == Signal::TSTP;
        match (self.children.exit, signal) {
            (None, _) => {}
            (Some(_), Signal::TSTP) => self.listener.stopped(),
            (Some(_), _) => self.listener.continued(),
        }
    }

    fn observe_pending(&mut self) {
        while let Some(received) = self.listener.signals.pending() {
            self.observe(received);
        }
    }

    /// Forwards the launcher's reports that are due at `time`.
    fn forward_due(&mut self, time: Duration) {
        while let Some(received) = self.relay.due(time) {
            self.forward(received);
        }
    }

    /// Sends the command a signal that it has not received.
    fn forward(&mut self, received: Received) {
        let Some(delivery) = self.delivery(received, false) else { return };
        self.stop.record(delivery, boot_time());
        self.children.signal(delivery.signal);
        // Outside the group, this process learns of the keyboard and of `fg` only from the launcher.
        let is_job_control = matches!(delivery.signal, Signal::TSTP | Signal::CONT);
        if self.has_left_group && (is_job_control || delivery.sender == Sender::Terminal) {
            self.repeat_for_own_group(Delivery { is_to_group: true, ..delivery });
        }
    }

    /// Looks up what the rules need to know about a signal.
    fn delivery(&self, received: Received, is_to_group: bool) -> Option<Delivery> {
        let signal = received.signal()?;
        let sender = match received.sender.try_into().ok().and_then(Pid::from_raw) {
            Some(pid) if self.children.contains(pid) => Sender::Job,
            Some(pid) if is_systemd(pid) => Sender::Systemd,
            None if cfg!(linux) => Sender::Terminal,
            _ => Sender::Other,
        };
        let is_running = self.shutdown.command.is_none();
        Some(Delivery {
            signal,
            sender,
            is_to_group,
            is_ignored_by_caller: is_ignored_by_caller(signal),
            is_ignored_by_command: is_running && self.children.command_actions().ignores(signal),
        })
    }

    fn reap(&mut self) {
        // A signal's sender cannot be inspected once it has been reaped.
        self.observe_pending();
        if self.reap_at.is_none() {
            self.reap_now();
        }
    }

    /// Reaps the processes that have exited, and returns whether none remain.
    fn reap_now(&mut self) -> bool {
        let was_running = self.children.exit.is_none();
        self.shutdown.is_empty = self.children.reap(self.listener);
        // A group signal may have arrived in between, and made the command exit.
        self.observe_pending();
        if was_running && self.children.exit.is_some() {
            self.listener.report(Report::Exited);
            self.relay.expect_last_reports(boot_time());
            // The launcher cannot reply if it has stopped with the command.
            self.listener.continued();
        }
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
        let denied = self.children.tree.kill_all(|| self.reap_now());
        if !denied.is_empty() {
            let ids: Vec<_> = denied.into_iter().map(Pid::as_raw_pid).collect();
            say(format_args!(
                "failed to kill processes {ids:?} because they belong to another user, so they are still running without the lock; kill them with sudo, and see \"Other users\" in `quorlock help run`"
            ));
        }
    }
}
