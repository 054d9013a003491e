//! What other processes learn about the lock of a `quorlock run`.
//!
//! The front and the command read when it ends, at any time. A message would not do: a process that
//! was stopped would read old ones when it goes on.
//!
//! A `quorlock` below the command asks the keeper which client holds the lock, and for the settings
//! with a password, which the command does not inherit.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use quorlock::{Holder, Redlock};
use rustix::process::getuid;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::config::Withheld;
use crate::failure::{Code, Failure};
use crate::unix::system::{Contact, keepers_above, unnamed_file};

/// How long an answer may take. Only a process that is stopped takes longer.
const LIMIT: Duration = Duration::from_secs(1);

#[derive(Deserialize, Serialize)]
struct Answer {
    /// The id of the client that holds the lock.
    client: String,
    /// The ids of the clients that this keeper itself runs under. A process that cannot see the
    /// keeper in `/proc` cannot find the keeper's ancestors either.
    #[serde(default)]
    callers: Vec<String>,
    /// Without passwords for other users.
    withheld: Withheld,
}

/// What the nearest `quorlock run` above this process has withheld from it.
pub(crate) fn withheld() -> Option<Withheld> {
    answers().next().map(|answer| answer.withheld)
}

/// Returns the client id of every `quorlock run` that this process runs under.
pub(crate) fn callers() -> Vec<String> {
    let ids = answers().flat_map(|answer| answer.callers.into_iter().chain([answer.client]));
    ids.collect::<BTreeSet<_>>().into_iter().collect()
}

/// Checks that none of `names` is locked by one of the [`callers`]. A caller releases its lock only
/// after this process has exited, so waiting for that lock would deadlock.
///
/// # Errors
///
/// A caller holds one of the names.
pub(crate) async fn check_not_nested(
    redlock: &Redlock,
    names: &[String],
    callers: &[String],
) -> Result<(), Failure> {
    if callers.is_empty() {
        return Ok(());
    }
    // Without a quorum, there is no lock to wait for.
    let Ok(holders) = redlock.holders(names.to_vec()).await else { return Ok(()) };
    let is_above =
        |holder: &&Holder| holder.client.as_ref().is_some_and(|client| callers.contains(client));
    let Some(holder) = holders.by_quorum.iter().chain(&holders.by_fewer).find(is_above) else {
        return Ok(());
    };
    let why = format!("this command already runs under `{}`", holder.resource);
    Err(Failure::new(Code::Nested, why))
}

/// Answers the processes below this one as long as it lives. Needs a runtime.
pub(crate) fn answer(
    contact: &Contact,
    redlock: &Redlock,
    callers: &[String],
    withheld: &Withheld,
) -> io::Result<()> {
    let listener = contact.listen()?;
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener)?;
    let answer = |withheld| {
        serde_json::to_string(&Answer { client: redlock.id(), callers: callers.to_vec(), withheld })
    };
    let (all, for_others) = (answer(withheld.clone())?, answer(withheld.clone().without_logins())?);
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let uid = socket.peer_cred().map(|peer| peer.uid());
            let is_own = uid.is_ok_and(|uid| [0, getuid().as_raw()].contains(&uid));
            let line = format!("{}\n", if is_own { &all } else { &for_others });
            // An answer with certificates can exceed the socket's buffer, and a slow reader must
            // not delay the others.
            tokio::spawn(async move { timeout(LIMIT, socket.write_all(line.as_bytes())).await });
        }
    });
    Ok(())
}

/// The answers of the keepers above this process, the nearest one first.
fn answers() -> impl Iterator<Item = Answer> {
    keepers_above().filter_map(|socket| {
        // macOS refuses this if the keeper has answered and closed already.
        let _ = socket.set_read_timeout(Some(LIMIT));
        let mut line = String::new();
        BufReader::new(socket).read_line(&mut line).ok()?;
        serde_json::from_str(&line).ok()
    })
}

/// With the line end. The name of a thread has no room for more.
const BYTES: usize = 16;

/// The end of the lock, written for the front and for the command.
pub(crate) struct Published {
    front: ValidUntil,
    pub(crate) command: Contact,
}

impl Published {
    /// Has to come before this process is closed to others of its user, itself included.
    pub(crate) fn new(front: OwnedFd) -> io::Result<Self> {
        Ok(Self { front: ValidUntil(front.into()), command: Contact::new()? })
    }

    pub(crate) fn write(&self, end: Duration) -> io::Result<()> {
        self.front.write(end)?;
        self.command.publish(&line(end))
    }
}

/// The end of the lock for the front, also when the keeper is gone: a file that goes with the last
/// process that has it open.
pub(crate) struct ValidUntil(File);

impl ValidUntil {
    pub(crate) fn new() -> io::Result<Self> {
        unnamed_file().map(Self)
    }

    pub(crate) fn file(&self) -> &File {
        &self.0
    }

    fn write(&self, end: Duration) -> io::Result<()> {
        self.0.write_all_at(&line(end), 0)
    }

    /// `None` before the lock is held.
    pub(crate) fn read(&self) -> Option<Duration> {
        let mut text = [0; BYTES];
        self.0.read_exact_at(&mut text, 0).ok()?;
        let (seconds, ms) = std::str::from_utf8(&text).ok()?.trim().split_once('.')?;
        Some(Duration::from_secs(seconds.parse().ok()?) + Duration::from_millis(ms.parse().ok()?))
    }
}

/// Seconds on the [clock](crate::unix::signals::boot_time), as `/proc/uptime` has them: a shell
/// script can compare the two. Always of one length, so that nothing of a longer text stays behind.
fn line(end: Duration) -> Vec<u8> {
    let text = format!("{}.{:03}", end.as_secs(), end.subsec_millis());
    format!("{text:<width$}\n", width = BYTES - 1).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_is_read_as_it_was_written_last() {
        let until = ValidUntil::new().unwrap();
        assert_eq!(until.read(), None);
        for ms in [123_456_789_012, 1_500] {
            until.write(Duration::from_millis(ms)).unwrap();
            assert_eq!(until.read(), Some(Duration::from_millis(ms)));
        }
    }

    #[test]
    #[cfg(linux)]
    fn the_command_reads_what_the_front_reads() {
        let front = ValidUntil::new().unwrap();
        let file = front.file().try_clone().unwrap().into();
        let published = Published::new(file).unwrap();
        for ms in [123_456_789_012, 1_500, 0] {
            published.write(Duration::from_millis(ms)).unwrap();
            let command = ValidUntil(File::open(&published.command.variables()[0].1).unwrap());
            assert_eq!(command.read(), front.read());
            assert_eq!(front.read(), Some(Duration::from_millis(ms)));
        }
    }
}
