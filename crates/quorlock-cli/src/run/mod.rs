//! `quorlock run`: runs a command while a lock is held, in three processes.
//!
//! ```text
//! quorlock      front.rs    what the shell, cron or systemd has started: passes signals on, stops and ends as the command does
//! └─ ql-keeper  keeper.rs   has the lock, also while Ctrl-Z stops the front; ends everything below it before the lock ends
//!    └─ COMMAND command.rs  and whatever it starts, daemons too; `ql-exec` until the lock is held
//! ```
//!
//! When something has to end is decided in `course.rs`.

#[cfg(unix)]
mod command;
#[cfg(unix)]
mod course;
#[cfg(unix)]
mod front;
#[cfg(unix)]
mod keeper;
#[cfg(unix)]
mod link;
#[cfg(unix)]
mod listener;
#[cfg(unix)]
mod lock;
mod once;
#[cfg(unix)]
mod watch;

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, value_parser};
use quorlock::Resources;
use serde::{Deserialize, Serialize};

pub(crate) use self::once::{OnceArgs, time_of, when_and_where};
use crate::config::{ClusterArgs, duration};
use crate::failure::Code;
use crate::help;
use crate::nodes::WaitArgs;
use crate::print::say;

/// How long a job that has to succeed once waits for nodes: a late start does no harm.
const PATIENCE_OF_ONCE: Duration = Duration::from_secs(10 * 60);

/// Run a command while a lock is held
///
/// Waits for the lock, runs COMMAND, and releases the lock. The lock is extended as long as the
/// command runs. If that is not possible any more, the command and everything that it has started
/// are ended before another client can get the lock.
#[derive(Args, Debug, Deserialize, Serialize)]
#[command(after_long_help = help::text(&help::sections_of_run()))]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) once: OnceArgs,
    #[command(flatten)]
    pub(crate) wait: WaitArgs,
    /// Wait for at most this time until enough nodes grant locks, also with --no-wait [default: 10m
    /// with --once and --once-since]
    ///
    /// Nodes that have restarted refuse locks for a minute. Without this option, a job that starts
    /// in that minute does not run. A machine that reaches the nodes only when the lock of another
    /// one is over runs the job again, unless it has to succeed --once.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    wait_for_nodes: Option<Duration>,
    /// Let N machines run the command at the same time, and no more
    ///
    /// There are N locks, and one of them is enough: NAME, NAME#2, .. NAME#N. `quorlock status` and
    /// `quorlock release --force` take these names, and QUORLOCK_NAME tells the command which one
    /// it has. With 1 it is the plain lock. Give the same number everywhere: if machines differ,
    /// the largest one counts, and those with a smaller one only take the first locks. Fencing
    /// tokens can be compared for the same lock only.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u8).range(1..))]
    at_most: u8,
    /// The exit code if another client holds the lock
    #[arg(short = 'E', long, value_name = "N", default_value_t = Code::Held as u8)]
    pub(crate) busy_code: u8,
    /// For how long the lock blocks others if this machine crashes [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) ttl: Option<Duration>,
    /// End the command when it has held the lock for this time
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) max_hold: Option<Duration>,
    /// Keep others from the lock for this time, even if the command ends earlier
    ///
    /// For a short job that several machines start, each a second after the other: the first one
    /// runs it. What has failed has not been done, so if the command ends with another exit code
    /// than zero, the others are kept out for 3 seconds only: the next one that is started tries it
    /// again. If the command could not be started at all, they may do so at once.
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with_all = ["once", "once_since"])]
    pub(crate) hold_at_least: Option<Duration>,
    /// Also obtain a fencing token, for a store that refuses writes with an older one
    #[arg(long)]
    pub(crate) fenced: bool,
    /// Keep the lock until everything that the command has started has ended, daemons too
    #[arg(long)]
    pub(crate) wait_for_group: bool,
    /// The names to lock, together or not at all
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// The command and its arguments
    #[arg(required = true, last = true, value_name = "COMMAND")]
    #[serde(skip)]
    pub(crate) command: Vec<OsString>,
}

impl RunArgs {
    /// Refuses what cannot be had together.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.at_most > 1 && self.once.label().is_some() {
            return Err("--at-most lets several machines run the command, and a job that has to succeed once needs one: leave out either"
                .to_owned());
        }
        Ok(())
    }

    /// The locks of which one is enough, each with all of its names.
    pub(crate) fn locks(&self) -> Vec<Vec<String>> {
        let name = |name: &String, number| match number {
            1 => name.clone(),
            _ => format!("{name}#{number}"),
        };
        let lock = |number| self.names.iter().map(|it| name(it, number)).collect();
        (1..=self.at_most).map(lock).collect()
    }

    /// Notes which of the locks is held: from now on, its names are meant.
    pub(crate) fn note_held(&mut self, held: &Resources) {
        let is_held = |names: &Vec<String>| Resources::from(names.as_slice()) == *held;
        if let Some(names) = self.locks().into_iter().find(is_held) {
            self.names = names;
        }
    }

    /// How long to wait for enough nodes, if that was set.
    pub(crate) fn wait_for_nodes(&self) -> Option<Duration> {
        self.wait_for_nodes.or_else(|| self.once.label().map(|_| PATIENCE_OF_ONCE))
    }

    /// The names in the middle of a message.
    pub(crate) fn quoted_names(&self) -> String {
        format!("`{}`", self.names.join("`, `"))
    }
}

#[cfg(unix)]
pub(crate) fn run(cluster: &ClusterArgs, args: &RunArgs) -> ExitCode {
    crate::config::warn_about_names(&args.names);
    match args.check().and_then(|()| cluster.resolve()) {
        Ok(resolved) => front::run(&resolved, args, &resolved.withheld()),
        Err(error) => {
            say(error);
            Code::Misuse.into()
        }
    }
}

#[cfg(not(unix))]
pub(crate) fn run(_: &ClusterArgs, _: &RunArgs) -> ExitCode {
    say(
        "`quorlock run` needs Linux or macOS, whose signals end a command before its lock ends: use it in WSL, or lock with `quorlock hold` and `quorlock release`",
    );
    Code::Misuse.into()
}

/// Does the work of the keeper, or becomes the command, if this process was started for that: by
/// the name in the place of the program's own.
#[cfg(unix)]
pub(crate) fn run_internal_role() -> Option<ExitCode> {
    let mut args = std::env::args_os();
    match args.next()?.to_str()? {
        keeper::NAME => Some(keeper::run(args.collect()).into()),
        command::NAME => Some(command::become_command(args).into()),
        _ => None,
    }
}

/// Windows has no such processes.
#[cfg(not(unix))]
pub(crate) fn run_internal_role() -> Option<ExitCode> {
    None
}
