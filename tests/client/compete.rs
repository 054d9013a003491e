//! The `compete` mode, which repeatedly acquires and releases a lock that other programs also use.
//!
//! Each holder appends its name to a shared log, and the mode stops when the log has `--rounds`
//! lines. Mutual exclusion is checked with a marker file, as in [`crate::contend`].

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::time::Duration;

use quorlock::{Guard, Redlock};
use tokio::time::sleep;

use crate::console::{Console, say};
use crate::options::Options;

/// The name that this program writes to the log and the marker file. `tests/compat/run` edits the
/// next line when it builds a released version.
const NAME: &str = "quorlock";

pub(crate) async fn run(options: &Options, console: &mut Console) {
    let competing = compete(options);
    tokio::select! {
        biased;
        _ = console.next() => {}
        result = competing => match result {
            Ok(()) => say("done"),
            Err(error) => say(format_args!("error {error:?}")),
        },
    }
}

async fn compete(options: &Options) -> Result<(), Box<dyn std::error::Error>> {
    let redlock = options.redlock()?;
    while count_holds(options)? < options.rounds as usize {
        hold_once(&redlock, options).await?;
        // Without this delay, the program that polls most often would starve the others.
        sleep(up_to(10)).await;
    }
    // The timeout is longer than any node outage in the test, so a release that is still pending
    // afterwards is a real failure.
    Ok(redlock.close(Duration::from_secs(5)).await?)
}

async fn hold_once(redlock: &Redlock, options: &Options) -> Result<(), Box<dyn std::error::Error>> {
    // Cover both paths: a lock on several resources uses a script, and a lock on one resource uses
    // the same `SET` command as other libraries.
    let second = format!("{}:beside", options.resource);
    let guard = if one_in(2) {
        redlock.lock([options.resource.as_str(), second.as_str()]).await?
    } else {
        redlock.lock(options.resource.as_str()).await?
    };
    match File::create_new(&options.inside) {
        Ok(mut file) => writeln!(file, "{NAME}")?,
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let other = fs::read_to_string(&options.inside).unwrap_or_default();
            say(format_args!("violation: {NAME} met {}", other.trim()));
            return release(guard).await;
        }
        Err(error) => return Err(error.into()),
    }
    writeln!(OpenOptions::new().append(true).create(true).open(&options.log)?, "{NAME}")?;
    sleep(up_to(3)).await;
    if one_in(3) {
        // If the renewal reaches no quorum, the lock stays valid until its existing deadline.
        guard.extend().await.ok();
    }
    if !guard.is_valid() {
        return Err("the lock was lost while held, so mutual exclusion could not be checked".into());
    }
    fs::remove_file(&options.inside)?;
    release(guard).await
}

async fn release(guard: Guard) -> Result<(), Box<dyn std::error::Error>> {
    match guard.release().await {
        Ok(report) => {
            // Nodes that did not reply in time still need the release. `close` waits for them.
            if !report.is_confirmed() {
                say("released where a quorum did not answer in time");
            }
            Ok(())
        }
        Err(error) => Err(format!("while releasing: {error:?}").into()),
    }
}

fn count_holds(options: &Options) -> io::Result<usize> {
    match fs::read_to_string(&options.log) {
        Ok(log) => Ok(log.lines().count()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

fn one_in(times: u64) -> bool {
    random().is_multiple_of(times)
}

fn up_to(milliseconds: u64) -> Duration {
    Duration::from_micros(random() % (1_000 * milliseconds))
}

fn random() -> u64 {
    RandomState::new().hash_one(0)
}
