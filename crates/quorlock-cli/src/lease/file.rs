//! Reads and writes leases: in regular files, in pipes, and on standard input and output.

use std::fs::{File, TryLockError};
use std::io::{self, IsTerminal, Seek, Write, stdin, stdout};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use quorlock::Lease;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use crate::failure::Failure;
use crate::lease::origin::Origin;
use crate::one_shot::{is_descriptor, is_one_shot, is_stream, wait_for};
use crate::text_file::{read, read_from};

/// The contents of a lease file. The library and older releases ignore `origin`, so they can still
/// read the file as a plain [`Lease`].
#[derive(Deserialize, Serialize)]
pub(super) struct Record {
    #[serde(flatten)]
    pub(super) lease: Lease,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) origin: Option<Origin>,
}

impl Record {
    pub(super) fn has_expired(&self) -> bool {
        self.lease.valid_until() <= SystemTime::now()
    }

    fn line(&self) -> Result<String, String> {
        Ok(serde_json::to_string(self).map_err(|error| error.to_string())? + "\n")
    }
}

/// Where a new lease will be written. Dropping it leaves no file behind.
pub(super) enum Destination {
    Stdout,
    /// A pipe, a device or an inherited descriptor, which must be written to and not replaced.
    Stream(File),
    /// A temporary file that will replace the file at the path.
    Draft(NamedTempFile, PathBuf),
}

impl Destination {
    /// Prepares to write to `path`, or to standard output.
    ///
    /// # Errors
    ///
    /// The file cannot be written, or has a lease that is needed to release its lock.
    pub(super) fn open(path: Option<PathBuf>) -> Result<Self, String> {
        let Some(path) = path.filter(|path| path != Path::new("/dev/stdout")) else {
            return Ok(Self::Stdout);
        };
        let shown = path.display().to_string();
        let unwritable = |error| format!("{shown} cannot be written: {error}");
        if is_one_shot(&path) {
            let file = wait_for(&shown, || File::options().append(true).open(&path));
            return file.map(Self::Stream).map_err(unwritable);
        }
        if let Ok(Stored { record, .. }) = Stored::read(Some(path.clone()))
            && !record.has_expired()
        {
            return Err(format!(
                "{shown} has the lease of a lock that is still held: release it, or name another file"
            ));
        }
        // In the same folder, since a file cannot be moved to another disk. A name alone has the
        // parent "".
        let folder = Path::new(".").join(path.parent().unwrap_or(&path));
        Ok(Self::Draft(NamedTempFile::new_in(folder).map_err(unwritable)?, path))
    }

    /// Writes the lease. A regular file is replaced by one that only its owner can read.
    pub(super) fn save(self, record: &Record) -> Result<(), Failure> {
        let line = record.line()?;
        match self {
            Self::Stdout => {
                let mut out = stdout().lock();
                out.write_all(line.as_bytes())?;
                out.flush()?;
            }
            Self::Stream(mut file) => file.write_all(line.as_bytes())?,
            Self::Draft(mut file, path) => {
                file.write_all(line.as_bytes())?;
                file.persist(path).map_err(|error| error.error)?;
            }
        }
        Ok(())
    }
}

/// A lease as the script has passed it on.
pub(super) struct Stored {
    /// Other commands that use the file wait until it is closed. `None` if the lease came from
    /// standard input or a pipe.
    file: Option<(File, PathBuf)>,
    pub(super) record: Record,
}

impl Stored {
    /// Reads the lease from this file, or from standard input.
    pub(super) fn read(path: Option<PathBuf>) -> Result<Self, String> {
        let Some(path) = path else {
            const STDIN: &str = "standard input";
            if stdin().is_terminal() {
                let why = "no lease: name its file with --lease, or pass it on standard input";
                return Err(why.to_owned());
            }
            return Self::parse(&wait_for(STDIN, || read_from(stdin(), STDIN))?, STDIN, None);
        };
        let shown = path.display().to_string();
        // A descriptor can be updated only if a named file is behind it, unlike a here-document.
        if is_stream(&path)
            || (is_descriptor(&path) && !path.canonicalize().is_ok_and(|it| it.is_file()))
        {
            return Self::parse(&read(&path)?, &shown, None);
        }
        let file =
            open_locked(&path).map_err(|error| format!("{shown} cannot be opened: {error}"))?;
        Self::parse(&read_from(&file, &shown)?, &shown, Some((file, path)))
    }

    /// Reads a lease, and shows nothing of the text in an error.
    fn parse(text: &str, shown: &str, file: Option<(File, PathBuf)>) -> Result<Self, String> {
        let record = serde_json::from_str(text.trim()).map_err(|_| {
            format!("{shown} has no lease: pass on what `quorlock hold` has printed")
        })?;
        Ok(Self { file, record })
    }

    /// Writes to the same file, so that one that was removed meanwhile stays removed, or to
    /// standard output.
    pub(super) fn replace(&mut self, record: &Record) -> Result<(), Failure> {
        let Some((file, _)) = &mut self.file else { return Destination::Stdout.save(record) };
        let line = record.line()?;
        file.rewind()?;
        file.write_all(line.as_bytes())?;
        // Last, so that there is a lease in the file at any time.
        file.set_len(line.len() as u64)?;
        Ok(())
    }

    /// Removes the file, if the lease was read from a regular file by its name.
    pub(super) fn remove(self) -> Result<(), Failure> {
        let file = self.file.filter(|(_, path)| !is_descriptor(path));
        Ok(file.map_or(Ok(()), |(_, path)| std::fs::remove_file(path))?)
    }
}

fn open_locked(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).open(path)?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => wait_for(path.display(), || file.lock())?,
        locked => locked?,
    }
    Ok(file)
}
