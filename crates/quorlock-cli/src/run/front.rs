//! The front: the process that the shell, cron or systemd has started.
//!
//! It passes signals on, stops when the command stops, and ends as the command ended. If the keeper
//! is gone or hangs, it ends everything.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpgrp, getpid, kill_process};
use rustix::termios::{OptionalActions, tcgetattr, tcgetpgrp, tcsetattr, tcsetpgrp};
use tokio::signal::unix::{SignalKind, signal};

use crate::config::{Cluster, Withheld};
use crate::failure::Code;
use crate::nodes::LAST_RELEASES;
use crate::print::{format, say};
use crate::run::course::{FRONT_MARGIN, stood_still, time_to_end};
use crate::run::link::{Link, Notice, Outcome, Report, hand_over};
use crate::run::{RunArgs, keeper};
use crate::unix::lock_info::{ValidUntil, callers};
use crate::unix::signals::{self, boot_time};
use crate::unix::system::{Alarm, Signals, Tree, another};
use crate::unix::{close_pipes, prepare, reap_all, set_variables};

/// How long the keeper may take to end before the front. After that, the first process of a
/// container would have to reap it, and some do not. Only a node that does not answer takes that
/// long.
const LAST_OF_KEEPER: Duration = Duration::from_millis(100);
/// For messages.
const KEEPER: &str = "`ql-keeper`, the process that keeps the lock,";
/// The front's own alarm is later than this only if the front stood still as well as the keeper.
const LATE: Duration = Duration::from_millis(100);

/// Runs the command under its lock, and ends as it has ended.
pub(crate) fn run(cluster: &Cluster, args: &RunArgs, withheld: &Withheld) -> ExitCode {
    let restore_terminal = terminal();
    let outcome = start(cluster, args, withheld).unwrap_or_else(|error| {
        say(format_args!("cannot start: {error}"));
        Outcome::Exit(Code::Misuse as u8)
    });
    match outcome {
        Outcome::Exit(code) => code.into(),
        // A shell that got Ctrl-C as well ends its loop only if this process dies of it, too.
        Outcome::Killed(signal) => signals::die_of(signal),
        Outcome::Ended(code) => {
            if let Some(restore) = restore_terminal {
                restore();
            }
            code.into()
        }
    }
}

fn start(cluster: &Cluster, args: &RunArgs, withheld: &Withheld) -> io::Result<Outcome> {
    // The keeper cannot look these up itself, because `/proc` may hide this process from it.
    let callers = callers();
    signals::block()?;
    let valid_until = ValidUntil::new()?;
    let (mut ours, theirs) = UnixStream::pair()?;
    let mut command = another(keeper::NAME)?;
    set_variables(&mut command, &withheld.variables);
    let mut keeper = command.args(&args.command).stdin(OwnedFd::from(theirs)).spawn()?;
    // It holds a copy of their end, and with it the keeper's death would go unnoticed.
    drop(command);
    let (stdin, settings) = (io::stdin(), (cluster, args, format(), callers, withheld));
    hand_over(&mut ours, [stdin.as_fd(), valid_until.file().as_fd()], &settings)?;
    let runtime = prepare()?;
    close_pipes()?;
    let process = Pid::from_child(&keeper);
    let outcome = runtime.block_on(async {
        let (names, keeper, signals) = (args.quoted_names(), Link::new(ours)?, Signals::new()?);
        Front { names, keeper, signals, valid_until }.run(process).await
    });
    // When PID 1 exits, the kernel kills the keeper, which may still have releases to deliver.
    let limit = LAST_OF_KEEPER + if getpid().is_init() { LAST_RELEASES } else { Duration::ZERO };
    let begun = Instant::now();
    while begun.elapsed() < limit && matches!(keeper.try_wait(), Ok(None)) {
        std::thread::sleep(Duration::from_micros(200));
    }
    outcome
}

struct Front {
    names: String,
    keeper: Link,
    signals: Signals,
    valid_until: ValidUntil,
}

impl Front {
    async fn run(mut self, keeper: Pid) -> io::Result<Outcome> {
        let alarm = Alarm::new()?;
        // The first process of a container gets those that others have left behind.
        let mut child = signal(SignalKind::child())?;
        let (mut under_lock, mut validity) = (None, Duration::ZERO);
        loop {
            let limit = self.limit();
            tokio::select! {
                biased;
                report = self.keeper.next() => match report {
                    Some(Report::Begun { command }) => {
                        under_lock = Pid::from_raw(command).map(|command| Tree { command });
                        validity = self.limit().saturating_sub(boot_time());
                    }
                    Some(Report::Stopped) => {
                        signals::stop();
                        self.keeper.send(&Notice::GoesOn);
                    }
                    Some(Report::Ended) => under_lock = None,
                    Some(Report::Done(outcome)) => return Ok(outcome),
                    None => {
                        if let Some(tree) = under_lock {
                            return Ok(self.end_without_keeper(tree, &alarm).await);
                        }
                        say(format_args!("{}: {KEEPER} was killed before it had it", self.names));
                        return Ok(Outcome::Exit(Code::Misuse as u8));
                    }
                },
                _ = child.recv() => {
                    reap_all();
                }
                received = self.signals.next() => self.keeper.send(&Notice::Signal(received)),
                // Extends have moved the end since then, unless the keeper hangs.
                () = alarm.at(limit), if under_lock.is_some() => {
                    let (now, limit) = (boot_time(), self.limit());
                    let Some(tree) = under_lock.filter(|_| now >= limit) else { continue };
                    // Its socket is open, so the id is still its own.
                    let _ = kill_process(keeper, Signal::KILL);
                    let why = if now > limit + LATE {
                        stood_still(now, limit, validity)
                    } else {
                        format!("{KEEPER} does not answer")
                    };
                    return Ok(self.end_all(tree, &why));
                }
            }
        }
    }

    /// When all that runs under the lock has to have ended.
    fn limit(&self) -> Duration {
        self.valid_until.read().unwrap_or_default().saturating_sub(FRONT_MARGIN)
    }

    /// The lock is valid until its end, and nobody extends it.
    async fn end_without_keeper(&self, tree: Tree, alarm: &Alarm) -> Outcome {
        let processes = tree.terminate();
        let limit = self.limit().saturating_sub(time_to_end(processes));
        while !has_ended(tree) && boot_time() < limit {
            alarm.at(limit.min(boot_time() + Duration::from_millis(2))).await;
        }
        self.end_all(tree, &format!("{KEEPER} was killed"))
    }

    fn end_all(&self, tree: Tree, why: &str) -> Outcome {
        tree.destroy(|| has_ended(tree));
        say(format_args!("{}: the lock is lost; the command was ended. {why}", self.names));
        Outcome::Ended(Code::Lost as u8)
    }
}

/// Reaps what has ended. Returns whether that is everything.
fn has_ended(tree: Tree) -> bool {
    reap_all() && !tree.has_orphans()
}

/// Remembers the terminal, and returns what makes it so again: the command may be ended while it
/// has changed it, as an editor does. `None` without a terminal, or in the background: then its
/// state is that of another program.
fn terminal() -> Option<impl FnOnce()> {
    let device = File::options().read(true).write(true).open("/dev/tty").ok()?;
    let (modes, group) = (tcgetattr(&device).ok()?, tcgetpgrp(&device).ok()?);
    (group == getpgrp()).then_some(move || {
        // The command may have put another group into the foreground. The terminal would stop this
        // process if it had not blocked that signal.
        let _ = tcsetpgrp(&device, group);
        let _ = tcsetattr(&device, OptionalActions::Now, &modes);
    })
}
