//! The keeper: has the lock, starts the command, and ends it in time.
//!
//! The terminal's signals reach it, and do nothing to it.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use quorlock::{Guard, Redlock};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::config::{Cluster, Withheld};
use crate::failure::{Code, Failure, in_own_words};
use crate::nodes::{LAST_RELEASES, told};
use crate::print::{say, set_format};
use crate::run::command::Children;
use crate::run::course::{Cause, Ended};
use crate::run::link::{Link, Outcome, Report, receive};
use crate::run::listener::Listener;
use crate::run::lock::{Lock, News, handle};
use crate::run::{RunArgs, watch};
use crate::unix::lock_info::{Published, answer, check_not_nested};
use crate::unix::system::Signals;
use crate::unix::{close_errors, prepare};

/// How long after one machine has started a command the others may start it, if their clocks agree.
/// Within this time, `--hold-at-least` keeps them from a command that has failed, too; later ones
/// try it again.
const TOGETHER: Duration = Duration::from_secs(3);

/// Its name on Linux, for `ps`, `top` and `pkill`: those that look for `quorlock` find the
/// front alone.
pub(crate) const NAME: &str = "ql-keeper";

pub(crate) fn run(command: Vec<OsString>) -> Code {
    match keep(command) {
        Ok(()) => Code::Success,
        Err(error) => {
            say(format_args!("cannot start: {error}"));
            Code::Misuse
        }
    }
}

fn keep(command: Vec<OsString>) -> io::Result<()> {
    #[cfg(linux)]
    std::fs::write("/proc/self/comm", NAME)?;
    let front = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let [stdin, valid_until] = receive(&front)?;
    let valid_until = Published::new(valid_until)?;
    let runtime = prepare()?;
    let done = runtime.block_on(async {
        let mut front = Link::new(front)?;
        let settings = front.next().await.ok_or(io::ErrorKind::UnexpectedEof)?;
        let (cluster, args, log_format, callers, withheld): (_, RunArgs, _, _, _) = settings;
        let args = RunArgs { command, ..args };
        set_format(log_format);
        #[cfg(linux)]
        valid_until.command.warning().into_iter().for_each(say);
        let listener = Listener::new(Signals::new()?, front);
        let keeper = Keeper { args, callers, withheld, listener };
        keeper.run(&cluster, stdin, valid_until).await
    });
    // A name server that does not answer must not delay the end.
    runtime.shutdown_background();
    done
}

struct Keeper {
    args: RunArgs,
    /// The client id of every `quorlock run` that this one runs under.
    callers: Vec<String>,
    withheld: Withheld,
    listener: Listener,
}

impl Keeper {
    async fn run(
        mut self,
        cluster: &Cluster,
        stdin: OwnedFd,
        valid_until: Published,
    ) -> io::Result<()> {
        let news = News::default();
        let redlock = match handle(cluster, &self.args, news.clone()) {
            Ok(redlock) => redlock,
            Err(error) => {
                self.listener.report(Report::Done(refused(error)));
                return Ok(());
            }
        };
        // Without it, the command only knows less about its lock.
        let _ = answer(&valid_until.command, &redlock, &self.callers, &self.withheld);
        let prepared = async {
            // The nodes are connected meanwhile.
            yield_now().await;
            Children::prepare(&self.args.command)
        };
        let acquired = async {
            check_not_nested(&redlock, &self.args.locks().concat(), &self.callers).await?;
            let lock = Lock::acquire(&redlock, &self.args, news, valid_until);
            told(&redlock, &self.args.names, lock).await
        };
        let outcome = tokio::select! {
            biased;
            outcome = self.listener.cancelled() => {
                // What was granted is given back before the shell has its prompt.
                let _ = redlock.close(LAST_RELEASES).await;
                outcome
            }
            (lock, children) = async { tokio::join!(acquired, prepared) } => match lock {
                Ok(lock) => self.run_under(&redlock, lock, children, stdin).await,
                // Without a message, which `cron` would send by mail.
                Err(failure) if failure.is(Code::Held) => Outcome::Exit(self.args.busy_code),
                Err(failure) => refused(failure),
            },
            () = self.args.once.is_late() => too_late(&self.args),
        };
        self.listener.report(Report::Done(outcome));
        // The front ends now. The slowest nodes may not have the release yet.
        close_errors()?;
        let _ = redlock.close(LAST_RELEASES).await;
        Ok(())
    }

    /// Runs the command, and releases the lock.
    async fn run_under(
        &mut self,
        redlock: &Redlock,
        mut lock: Lock,
        children: io::Result<Children>,
        stdin: OwnedFd,
    ) -> Outcome {
        self.args.note_held(lock.guard.resources());
        // Others that were started with this one.
        let until = Instant::now() + self.args.hold_at_least.unwrap_or_default().min(TOGETHER);
        let run = match children {
            Ok(children) => {
                watch::run(children, stdin, &self.args, &mut lock, &mut self.listener).await
            }
            Err(error) => Err(error),
        };
        self.listener.report(Report::Ended);
        // Daemons that run on can see that they have no lock.
        let _ = lock.valid_until.write(Duration::ZERO);
        match run.map(|course| course.outcome()) {
            Ok(Ok(ended @ (Ended::Exited(1..) | Ended::Killed(_))))
                if Instant::now() < until && lock.guard.is_valid() =>
            {
                expire_at(redlock, lock.guard, until).await;
                ended.into()
            }
            Ok(Ok(Ended::Exited(0)))
                if self.args.once.label().is_some() && lock.guard.is_valid() =>
            {
                self.record(&lock.guard).await;
                // It stays a success if the lock has ended meanwhile.
                let _ = lock.guard.release().await;
                Outcome::Exit(Code::Success as u8)
            }
            Ok(Ok(ended)) => release(lock.guard, ended).await,
            Ok(Err(cause)) => {
                let why = lock.why.filter(|_| matches!(cause, Cause::Lost(_)));
                let why = why.map(|why| format!(". {}", in_own_words(&why))).unwrap_or_default();
                say(format_args!(
                    "{}: {cause}; the command was ended{why}",
                    self.args.quoted_names()
                ));
                Outcome::Ended(Code::Lost as u8)
            }
            Err(error) => {
                say(format_args!("cannot start the command: {error}"));
                let _ = lock.guard.release_now().await;
                Outcome::Exit(Code::Misuse as u8)
            }
        }
    }

    /// Records the success of a job that has to succeed once. Failing to do so does not make it a
    /// failure: schedulers would repeat it.
    async fn record(&mut self, guard: &Guard) {
        let Some(label) = self.args.once.label() else { return };
        let why = tokio::select! {
            biased;
            // First, so that the nodes are sent the record in any case.
            recorded = guard.record_success(label) => match recorded {
                Ok(()) => return,
                Err(error) => in_own_words(&error.to_string()),
            },
            _ = self.listener.cancelled() => "quorlock was told to end".to_owned(),
        };
        let names = self.args.quoted_names();
        say(format_args!(
            "{names} has succeeded for `{label}`, but too few nodes have recorded it, so it may run again: {why}"
        ));
    }
}

/// Makes the lock expire at `until` instead of at the end of `--hold-at-least`.
///
/// The nodes do the waiting. This process cannot, because a container kills all of its processes
/// when the first one exits.
async fn expire_at(redlock: &Redlock, guard: Guard, until: Instant) {
    // A lock that was lost in the meantime is released when its guard is dropped.
    if let Ok(lease) = guard.into_lease() {
        let lease = lease.cap_hold_at_least(until.saturating_duration_since(Instant::now()));
        let _ = redlock.release_lease(&lease).await;
    }
}

/// Releases the lock of a command that has ended by itself.
async fn release(guard: Guard, ended: Ended) -> Outcome {
    let released = match ended {
        Ended::Exited(0) => guard.release().await,
        // What has failed has not been done: another machine may do it.
        _ => guard.release_now().await,
    };
    match (released, ended) {
        // The command ended just after the lock.
        (Err(error), Ended::Exited(_)) => {
            say(in_own_words(&error.to_string()));
            Outcome::Exit(Code::Lost as u8)
        }
        _ => ended.into(),
    }
}

impl From<Ended> for Outcome {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Exited(code) | Ended::NeverRan(code) => Self::Exit(code),
            Ended::Killed(signal) => Self::Killed(signal),
        }
    }
}

/// The next run is near, and this one has no lock.
fn too_late(args: &RunArgs) -> Outcome {
    let names = args.quoted_names();
    say(format_args!(
        "{names} had no lock until the next run was near: does its job hang? `quorlock status` shows who has the lock"
    ));
    Outcome::Exit(args.busy_code)
}

/// Says why there is no lock.
fn refused(why: impl Into<Failure>) -> Outcome {
    Outcome::Exit(why.into().report())
}
