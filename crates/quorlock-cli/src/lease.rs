//! `quorlock hold`, `extend` and `release`: a lock that spans several commands of a script, as a
//! lease that the script keeps.

use std::fs::File;
use std::io::{IsTerminal, Seek, Write, stdin, stdout};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use quorlock::{Error, Lease, LockRequest};
use tempfile::NamedTempFile;
use tokio::time::timeout;

use crate::config::{ClusterArgs, duration, set_some};
use crate::confirmed::{ConfirmArgs, force};
use crate::failure::{Code, Failure};
use crate::nodes::{WaitArgs, on_nodes, told};
use crate::text_file::read_from;
#[cfg(unix)]
use crate::unix::lock_info::{callers, check_not_nested};

/// Lock names for several commands of a script
///
/// Prints a lease, with which `quorlock extend` and `quorlock release` find the lock. The lock ends
/// after its TTL unless it is extended before, so prefer `quorlock run`, which does that by itself.
///
/// The lease is a secret: who reads it can release the lock.
#[derive(Args, Debug)]
pub(crate) struct HoldArgs {
    #[command(flatten)]
    wait: WaitArgs,
    /// For how long the lock is held without `quorlock extend` [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    ttl: Option<Duration>,
    /// Write the lease to this file, which only you can read, instead of standard output
    #[arg(short, long, value_name = "FILE")]
    lease: Option<PathBuf>,
    /// The names to lock, together or not at all
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

/// Extend a lock of `quorlock hold` by its TTL, from now on
///
/// Without --lease, reads the lease from standard input and prints the new one, which replaces it.
#[derive(Args, Debug)]
pub(crate) struct ExtendArgs {
    /// The file with the lease. It is updated
    #[arg(short, long, value_name = "FILE")]
    lease: Option<PathBuf>,
}

/// Release a lock of `quorlock hold`, or with --force that of another client
///
/// Without --lease, reads the lease from standard input.
#[derive(Args, Debug)]
#[command(
    override_usage = "quorlock release --lease FILE\n       quorlock release <LEASE\n       quorlock release --force NAME"
)]
pub(crate) struct ReleaseArgs {
    /// The file with the lease. It is removed
    #[arg(short, long, value_name = "FILE", conflicts_with = "force")]
    lease: Option<PathBuf>,
    /// Delete the lock on this name, whoever holds it
    #[arg(long, value_name = "NAME")]
    force: Option<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// How long a lock waits for nodes that are not needed for it.
const OTHER_NODES: Duration = Duration::from_millis(500);

pub(crate) fn hold(cluster: &ClusterArgs, args: HoldArgs) -> Result<(), Failure> {
    let HoldArgs { wait, ttl, lease, names } = args;
    let cluster = cluster.resolve()?;
    // Before the lock, since a folder may refuse new files.
    let draft = lease.map(Draft::new).transpose()?;
    on_nodes(&cluster, async |redlock| {
        #[cfg(unix)]
        check_not_nested(redlock, &names, &callers()).await?;
        // All nodes that answer get the lock, not only the first ones: the next command may reach
        // others first.
        let begun = Instant::now();
        let _ = timeout(OTHER_NODES, redlock.connect()).await;
        let request = redlock.lock(names.clone()).without_keeper();
        let request = set_some(request, ttl, LockRequest::ttl);
        let limit = wait.limit().map(|limit| limit.saturating_sub(begun.elapsed()));
        let request = set_some(request, limit, LockRequest::wait_for);
        let lease = match told(redlock, &names, request.into_future()).await {
            Err(Error::Held { .. }) if wait.no_wait => return Err(Failure::new(Code::Held, "")),
            guard => guard?.into_lease()?,
        };
        let written = match draft {
            Some(draft) => draft.save(&lease),
            None => to_stdout(&lease),
        };
        if written.is_err() {
            redlock.give_back(&lease).await?;
        }
        written
    })
}

pub(crate) fn extend(cluster: &ClusterArgs, args: ExtendArgs) -> Result<(), Failure> {
    let cluster = cluster.resolve()?;
    let mut stored = Stored::read(args.lease)?;
    on_nodes(&cluster, async |redlock| {
        let guard = redlock.take_up(&stored.lease).await?;
        guard.extend().await?;
        stored.replace(&guard.into_lease()?)
    })
}

pub(crate) fn release(cluster: &ClusterArgs, args: ReleaseArgs) -> Result<(), Failure> {
    let cluster = cluster.resolve()?;
    if let Some(name) = &args.force {
        return force(&cluster, name, &args.confirm);
    }
    let stored = Stored::read(args.lease)?;
    let released = on_nodes(&cluster, async |redlock| {
        match redlock.take_up(&stored.lease).await {
            Ok(guard) => guard.release().await?,
            // The lock was lost before, so the script was not alone.
            Err(error) => {
                // Where a node can be reached, the key need not last until it expires.
                redlock.give_back(&stored.lease).await?;
                return Err(error.into());
            }
        };
        Ok(())
    });
    // With any other error, it may be worth a second attempt.
    if released.as_ref().err().is_none_or(|failure| failure.is(Code::Lost)) {
        stored.remove()?;
    }
    released
}

/// A file for a lease that is not there yet. Nothing stays behind if it is dropped.
struct Draft {
    file: NamedTempFile,
    path: PathBuf,
}

impl Draft {
    /// # Errors
    ///
    /// The file cannot be written, or has a lease that is needed to release its lock.
    fn new(path: PathBuf) -> Result<Self, String> {
        if let Ok(Stored { lease, .. }) = Stored::read(Some(path.clone()))
            && lease.valid_until() > SystemTime::now()
        {
            return Err(format!(
                "{} has the lease of a lock that is still held: release it, or name another file",
                path.display()
            ));
        }
        // In the same folder, since a file cannot be moved to another disk. A name alone has the
        // parent "".
        let folder = Path::new(".").join(path.parent().unwrap_or(&path));
        match NamedTempFile::new_in(folder) {
            Ok(file) => Ok(Self { file, path }),
            Err(error) => Err(format!("{} cannot be written: {error}", path.display())),
        }
    }

    /// Replaces the file if there is one, and its rights: only the owner can read the new one.
    fn save(mut self, lease: &Lease) -> Result<(), Failure> {
        writeln!(self.file, "{}", text(lease)?)?;
        self.file.persist(&self.path).map_err(|error| error.error)?;
        Ok(())
    }
}

/// A lease as the script has passed it on.
struct Stored {
    /// Other commands that use the file wait until it is closed. `None` for standard input.
    file: Option<(File, PathBuf)>,
    lease: Lease,
}

impl Stored {
    /// Reads the lease from this file, or from standard input.
    fn read(path: Option<PathBuf>) -> Result<Self, String> {
        let Some(path) = path else {
            if stdin().is_terminal() {
                let why = "no lease: name its file with --lease, or pass it on standard input";
                return Err(why.to_owned());
            }
            let lease = parse(&read_from(stdin(), "standard input")?, "standard input")?;
            return Ok(Self { file: None, lease });
        };
        let shown = path.display().to_string();
        let file = File::options().read(true).write(true).open(&path);
        let file = file.and_then(|file| file.lock().map(|()| file));
        let file = file.map_err(|error| format!("{shown} cannot be opened: {error}"))?;
        let lease = parse(&read_from(&file, &shown)?, &shown)?;
        Ok(Self { file: Some((file, path)), lease })
    }

    /// Writes to the same file, so that one that was removed meanwhile stays removed, or to
    /// standard output.
    fn replace(&mut self, lease: &Lease) -> Result<(), Failure> {
        let Some((file, _)) = &mut self.file else { return to_stdout(lease) };
        let text = text(lease)? + "\n";
        file.rewind()?;
        file.write_all(text.as_bytes())?;
        // Last, so that there is a lease in the file at any time.
        file.set_len(text.len() as u64)?;
        Ok(())
    }

    /// Removes the file, if there is one.
    fn remove(self) -> Result<(), Failure> {
        Ok(self.file.map_or(Ok(()), |(_, path)| std::fs::remove_file(path))?)
    }
}

fn to_stdout(lease: &Lease) -> Result<(), Failure> {
    let text = text(lease)?;
    let mut out = stdout().lock();
    writeln!(out, "{text}")?;
    Ok(out.flush()?)
}

fn text(lease: &Lease) -> Result<String, String> {
    serde_json::to_string(lease).map_err(|error| error.to_string())
}

/// Reads a lease, and shows nothing of the text in an error.
fn parse(text: &str, place: &str) -> Result<Lease, String> {
    serde_json::from_str(text.trim())
        .map_err(|_| format!("{place} has no lease: pass on what `quorlock hold` has printed"))
}
