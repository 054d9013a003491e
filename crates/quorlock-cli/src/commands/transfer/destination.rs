//! Writes an export to a stream, or to a file that is replaced only once the export is complete.

use std::fs::File;
use std::io::{self, ErrorKind, Write, stdout};
#[cfg(unix)]
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tempfile::TempPath;

use crate::one_shot::{is_one_shot, wait_for};
use crate::threads::run_blocking;

/// Where an export goes. Dropping it before [`finish`](Self::finish) leaves no file behind.
pub(super) enum Destination {
    Stdout,
    /// A pipe, a device or an inherited descriptor, which must be written to and not replaced.
    Stream(Arc<File>),
    Replacement {
        file: Arc<File>,
        temporary: TempPath,
        target: PathBuf,
    },
}

impl Destination {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        if path == Path::new("-") || path == Path::new("/dev/stdout") {
            return Ok(Self::Stdout);
        }
        let open = || File::options().append(true).open(path);
        if is_one_shot(path) {
            return Ok(Self::Stream(wait_for(path.display(), open)??.into()));
        }
        // This also rejects a directory, a write-protected file and a loop of symlinks.
        let existing = match open() {
            Ok(existing) => Some(existing.metadata()?),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        // Unlike `canonicalize`, this follows a symlink whose target does not exist yet.
        let mut target = std::path::absolute(path)?;
        while let Ok(next) = target.read_link() {
            target = directory_of(&target).join(next);
        }
        let temporary =
            tempfile::NamedTempFile::with_prefix_in(".quorlock-", directory_of(&target));
        let (file, temporary) = temporary?.into_parts();
        if let Some(existing) = existing {
            // An export under sudo must not take the file from its owner. Only root may do this.
            #[cfg(unix)]
            let _ = fchown(&file, Some(existing.uid()), Some(existing.gid()));
            file.set_permissions(existing.permissions())?;
        }
        Ok(Self::Replacement { file: file.into(), temporary, target })
    }

    /// Writes whole lines on another thread, so that a full pipe blocks neither signals nor the
    /// connections.
    pub(super) async fn write(&self, lines: String) -> io::Result<()> {
        let mut output: Box<dyn Write + Send> = match self {
            Self::Stdout => Box::new(stdout()),
            Self::Stream(file) | Self::Replacement { file, .. } => Box::new(Arc::clone(file)),
        };
        run_blocking(move || {
            output.write_all(lines.as_bytes())?;
            output.flush()
        })
        .await?
    }

    pub(super) fn finish(self) -> io::Result<()> {
        if let Self::Replacement { file, temporary, target } = self {
            file.sync_all()?;
            temporary.persist(&target)?;
            // Some platforms cannot sync a directory, and the file has already been replaced.
            let _ = File::open(directory_of(&target)).and_then(|directory| directory.sync_all());
        }
        Ok(())
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}
