//! Records an attempt in the job's history, and logs it for `--verbose`.
//!
//! Nothing here waits for the nodes while the lock is held. A failed write is reported only with
//! `--verbose`, because cron would otherwise email it after every run.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, join_all};
use quorlock::Redlock;
use quorlock::seam::history::{Attempt, Ending, Recording, Replies};
use rustix::process::{Pid, getppid};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::history::read::node_failure;
use crate::history::show::span;
use crate::history::timeline::{Row, State};
use crate::nodes::CLOSE_TIMEOUT;
use crate::print::say;
use crate::run::RunArgs;

/// An attempt that has started.
pub(crate) struct Journal {
    /// One recording for each of the job's names.
    recordings: Vec<Recording>,
    started: Instant,
    log: Option<Log>,
}

/// The state of the messages for `--verbose`.
struct Log {
    /// The start of each message.
    subject: String,
    /// The task that reports whether this attempt took over from another.
    takeover: Option<JoinHandle<()>>,
    ending: Option<(Ending, Duration)>,
    writes: Vec<BoxFuture<'static, Replies<()>>>,
}

impl Journal {
    /// Records the start of an attempt that holds the lock in `slot`. `args` must still have the
    /// names that the user gave.
    pub(crate) fn begin(redlock: &Redlock, args: &RunArgs, slot: u8) -> Self {
        let (history, run) = (redlock.history(), args.once.label());
        // The launcher is the process that the scheduler started, and that accepts signals.
        let pid = getppid().map_or(0, Pid::as_raw_pid).unsigned_abs();
        let mut names: Vec<_> = args.names.iter().collect();
        names.retain(|name| history.check_name(name.as_bytes()).is_ok());
        names.sort_unstable();
        names.dedup();
        let begin = |name: &&String| history.begin(name, pid, run, slot, args.once.plan());
        let recordings = names.iter().map(begin).collect();
        let log = args.verbose.then(|| {
            let subject = args.subject();
            say(format_args!("{subject}: started"));
            let takeover = run.zip(names.first()).map(|(run, name)| {
                let (name, run) = ((*name).clone(), run.to_owned());
                tokio::spawn(log_takeover(redlock.clone(), name, run, subject.clone()))
            });
            Log { subject, takeover, ending: None, writes: Vec::new() }
        });
        Self { recordings, started: Instant::now(), log }
    }

    /// Records how the attempt ended. Call this before the lock is released.
    pub(crate) fn end(&mut self, ending: Ending) {
        let writes = self.recordings.drain(..).map(|it| it.end(ending).boxed()).collect();
        if let Some(log) = &mut self.log {
            (log.writes, log.ending) = (writes, Some((ending, self.started.elapsed())));
        }
    }

    /// Prints the remaining messages for `--verbose`. Call this after the lock is released.
    pub(crate) async fn close(self) {
        let Some(Log { subject, takeover, ending: Some((ending, took)), writes }) = self.log else {
            return;
        };
        if let Some(takeover) = takeover {
            let _ = timeout(CLOSE_TIMEOUT, takeover).await;
        }
        say(format_args!("{subject}: finished after {}: {}", span(took), State::Ended(ending)));
        if let Some(write) = join_all(writes).await.iter().find(|write| !write.has_quorum) {
            let what = format!("{subject}: too few nodes added this attempt to the history");
            say(node_failure(&what, &write.failures));
        }
    }
}

/// Prints a message if the job's previous attempt was at the same run, and did not succeed.
async fn log_takeover(redlock: Redlock, name: String, run: String, subject: String) {
    let (recent, own) = (redlock.history().attempts(&name, 2).await.value.recent, redlock.id());
    let previous = recent.iter().take_while(|attempt| attempt.client != own).last();
    let is_open =
        |attempt: &&Attempt| attempt.run.as_ref() == Some(&run) && !attempt.has_succeeded();
    if let Some(previous) = previous.filter(is_open) {
        let Row { host, state, .. } = Row::of_attempt(previous, State::Died);
        say(format_args!("{subject}: took over from {}: {state}", host.unwrap_or_default()));
    }
}
