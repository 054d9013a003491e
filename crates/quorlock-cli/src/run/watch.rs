//! The time in which the command runs: does what `course.rs` decides, and passes signals on.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use quorlock::LostReason;
use rustix::process::{Pid, Signal};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::print::say;
use crate::run::RunArgs;
use crate::run::command::Children;
use crate::run::course::{Cause, Course, SHORTEST_VALIDITY, Step};
use crate::run::link::{Notice, Report};
use crate::run::listener::{Heard, Listener, Relay};
use crate::run::lock::Lock;
use crate::unix::close_pipes;
use crate::unix::signals::boot_time;
use crate::unix::system::Alarm;

/// How often to look for processes that have lost their parent. Only Linux reports their end.
const ORPHANS: Duration = Duration::from_millis(20);

struct Watch<'a> {
    lock: &'a mut Lock,
    listener: &'a mut Listener,
    children: Children,
    course: Course,
    relay: Relay,
}

/// Runs the command, and returns when the lock can be released: the command has ended, or was
/// ended.
///
/// # Errors
///
/// The operating system refuses a process or a descriptor, or the lock is too short. Nothing runs.
pub(crate) async fn run(
    children: Children,
    stdin: OwnedFd,
    args: &RunArgs,
    lock: &mut Lock,
    listener: &mut Listener,
) -> io::Result<Course> {
    let validity = lock.guard.valid_for();
    if validity < SHORTEST_VALIDITY {
        let why = "the TTL is too short to end it in time: use one second or more";
        return Err(io::Error::other(why));
    }
    let alarm = Alarm::new()?;
    // Before the command begins: the caller may have had this signal ignored, and then no exit code
    // would come.
    let mut child = signal(SignalKind::child())?;
    let mut course = Course::new(boot_time(), validity, args.max_hold);
    lock.publish();
    listener.report(Report::Begun { command: children.tree.command.as_raw_pid() });
    course.waits_for_all = args.wait_for_group;
    course.is_once = args.once.label().is_some();
    let mut watch = Watch { lock, listener, children, course, relay: Relay::default() };
    watch.catch_up();
    watch.children.start(stdin, args, watch.lock)?;
    close_pipes()?;
    let mut lost = watch.lock.guard.lost();
    let mut news = watch.lock.news.subscribe();
    while let Some(time) = watch.act() {
        tokio::select! {
            biased;
            _ = child.recv() => {
                watch.reap();
            }
            heard = watch.listener.next() => watch.hear(heard),
            reason = &mut lost => watch.course.lost(reason),
            _ = news.changed() => {}
            () = alarm.at(time) => {}
            () = sleep(ORPHANS), if cfg!(not(linux)) && watch.children.ended.is_some() => {
                watch.reap();
            }
        }
    }
    // A signal to the whole group may have ended the command before this process has read its own.
    while let Some(received) = watch.listener.signals.pending() {
        watch.note(received.signal());
    }
    Ok(watch.course)
}

impl Watch<'_> {
    /// Does what is due. Returns when to look again, or `None` at the end.
    fn act(&mut self) -> Option<Duration> {
        if let Some(end) = self.lock.publish() {
            self.course.extended(end);
        }
        while let Some(signal) = self.relay.due(boot_time()) {
            self.send(signal);
        }
        loop {
            match self.course.step(boot_time()) {
                Step::Wait(time) => {
                    return Some(self.relay.next().map_or(time, |next| next.min(time)));
                }
                Step::Terminate(cause) => {
                    self.note_loss();
                    self.course.end(cause);
                    self.course.asked(self.children.tree.terminate());
                }
                Step::Kill => {
                    self.kill();
                    return None;
                }
                Step::Finish => return None,
            }
        }
    }

    /// Sends the command the signals to all processes that came before it was started. It has them
    /// blocked still, so that a second one makes no difference.
    fn catch_up(&mut self) {
        if let Some(signal) = self.listener.stopped_by {
            self.send(signal);
        }
        while let Some(received) = self.listener.signals.pending() {
            self.relay.witness(received, boot_time());
            received.signal().into_iter().for_each(|signal| self.send(signal));
        }
    }

    fn hear(&mut self, heard: Heard) {
        match heard {
            Heard::Witnessed(received) => {
                // Elsewhere the keeper has a group of its own, and `pkill quorlock` finds it too.
                if cfg!(linux) {
                    self.relay.witness(received, boot_time());
                }
                self.note(received.signal());
            }
            Heard::Front(Some(Notice::Signal(received))) => {
                self.relay.report(received, boot_time());
            }
            Heard::Front(Some(Notice::GoesOn)) => {
                // Whether the command goes on as well.
                self.reap();
                if self.listener.front_goes_on() {
                    #[cfg(not(linux))]
                    self.children.terminal.front_goes_on();
                }
            }
            Heard::Front(None) => self.course.is_front_gone = true,
        }
    }

    fn send(&mut self, signal: Signal) {
        self.children.signal(signal);
        self.note(Some(signal));
    }

    /// The command got this signal.
    fn note(&mut self, signal: Option<Signal>) {
        self.course.is_asked_to_end |= signal == Some(Signal::TERM);
        let ends = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
        if let Some(signal) = signal.filter(|signal| ends.contains(signal)) {
            self.course.interrupted_by = Some(signal.as_raw());
        }
    }

    fn reap(&mut self) -> bool {
        self.course.is_empty = self.children.reap(self.listener);
        self.course.command = self.children.ended;
        self.course.is_empty
    }

    /// Takes note of why the lock ends: the nodes may be back before that is said.
    fn note_loss(&mut self) {
        let stood_still = self.course.stood_still(boot_time());
        self.lock.why.get_or_insert_with(|| self.lock.news.why().unwrap_or(stood_still));
    }

    fn kill(&mut self) {
        self.note_loss();
        self.course.end(Cause::Lost(LostReason::Expired));
        let denied = self.children.tree.destroy(|| self.reap());
        if !denied.is_empty() {
            let ids: Vec<_> = denied.into_iter().map(Pid::as_raw_pid).collect();
            say(format_args!(
                "processes {ids:?} belong to another user and run on without the lock: write `sudo quorlock run ..`, not `quorlock run .. sudo`"
            ));
        }
    }
}
