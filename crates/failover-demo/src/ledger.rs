//! Implements the ledger, the shared file that the lock protects.
//!
//! Each worker appends one line when it enters its critical section and one when it leaves. The
//! order of the lines is enough to verify mutual exclusion, without relying on any clock.

use std::{
    collections::BTreeSet,
    fmt,
    fs::{File, OpenOptions},
    io::{self, Read, Seek, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use tempfile::{NamedTempFile, TempPath};

/// A worker's handle for appending to the ledger.
#[derive(Debug)]
pub(crate) struct LedgerWriter {
    file: File,
    worker: String,
}

impl LedgerWriter {
    /// Opens the ledger that the demo has created.
    pub(crate) fn new(path: &Path, worker: &str) -> io::Result<Self> {
        let file = OpenOptions::new().append(true).open(path)?;
        Ok(Self { file, worker: worker.to_owned() })
    }

    /// Records that the worker has entered its critical section.
    pub(crate) fn enter(&mut self, attempt: u64, now: Duration) -> io::Result<()> {
        self.append("enter", attempt, now)
    }

    /// Records that the worker has left its critical section.
    pub(crate) fn exit(&mut self, attempt: u64, now: Duration) -> io::Result<()> {
        self.append("exit", attempt, now)
    }

    /// Appends a line with a single write, so that lines from different processes do not
    /// interleave.
    fn append(&mut self, verb: &str, attempt: u64, now: Duration) -> io::Result<()> {
        let line = format!("{verb} {} {attempt} {}\n", self.worker, now.as_nanos());
        self.file.write_all(line.as_bytes())
    }
}

/// The temporary file that stores the ledger.
#[derive(Debug)]
pub(crate) struct Ledger {
    file: File,
    path: Option<TempPath>,
}

impl Ledger {
    /// Creates an empty ledger.
    pub(crate) fn new() -> io::Result<Self> {
        let (file, path) = NamedTempFile::new()?.into_parts();
        Ok(Self { file, path: Some(path) })
    }

    /// Returns the path for workers to open. The path is empty after [`unlink`](Self::unlink).
    pub(crate) fn path(&self) -> PathBuf {
        self.path.as_deref().map_or_default(Path::to_owned)
    }

    /// Unlinks the file. Call this once every worker has opened it. The operating system then frees
    /// the file when the last process exits, even after a crash.
    pub(crate) fn unlink(&mut self) {
        self.path = None;
    }

    /// Checks the whole ledger, ignoring lines from the workers in `paused`.
    ///
    /// A worker that is paused inside its critical section may leave it long after its lease has
    /// expired. No lock can prevent that.
    pub(crate) fn audit(&mut self, paused: &BTreeSet<String>) -> io::Result<Audit> {
        let mut text = String::new();
        self.file.rewind()?;
        self.file.read_to_string(&mut text)?;
        let is_judged =
            |line: &&str| line.split(' ').nth(1).is_none_or(|name| !paused.contains(name));
        Ok(Audit::of(text.lines().filter(is_judged)))
    }
}

/// The result of checking the ledger.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Audit {
    /// The number of times that a worker entered its critical section.
    pub(crate) entries: usize,
    /// The lines that are out of order or malformed.
    pub(crate) anomalies: Vec<Anomaly>,
}

/// A line that shows either overlapping critical sections or a corrupted ledger.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Anomaly {
    line: usize,
    text: String,
    inside: Option<String>,
}

impl Audit {
    fn of<'a>(lines: impl Iterator<Item = &'a str>) -> Self {
        let mut audit = Self::default();
        let mut inside: Option<String> = None;
        for (number, line) in lines.enumerate() {
            let mut words = line.split(' ');
            let verb = words.next().unwrap_or_default();
            let who = words.take(2).collect::<Vec<_>>().join("#");
            let fits = match verb {
                "enter" => inside.is_none(),
                "exit" => inside.as_ref() == Some(&who),
                _ => false,
            };
            if !fits {
                let inside = inside.clone();
                audit.anomalies.push(Anomaly { line: number + 1, text: line.to_owned(), inside });
            }
            audit.entries += usize::from(verb == "enter");
            inside = (verb == "enter").then_some(who);
        }
        audit
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inside = self.inside.as_deref().unwrap_or("no worker");
        write!(f, "ledger line {}: \"{}\" while {inside} held the lock", self.line, self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: Duration = Duration::from_secs(1);

    #[test]
    fn a_ledger_of_two_workers_in_turn_is_accepted() {
        let mut ledger = Ledger::new().unwrap();
        let mut a = LedgerWriter::new(&ledger.path(), "a").unwrap();
        let mut b = LedgerWriter::new(&ledger.path(), "b").unwrap();
        ledger.unlink();
        for attempt in 1..=3 {
            for writer in [&mut a, &mut b] {
                writer.enter(attempt, TIME).unwrap();
                writer.exit(attempt, TIME).unwrap();
            }
        }
        let audit = ledger.audit(&BTreeSet::new()).unwrap();
        assert_eq!(audit, Audit { entries: 6, anomalies: Vec::new() });
    }

    #[test]
    fn overlapping_critical_sections_are_detected() {
        let audit = Audit::of("enter a 1 5\nenter b 1 6\nexit a 1 7\nexit b 1 8\n".lines());
        assert_eq!(audit.entries, 2);
        assert_eq!(
            audit.anomalies[0].to_string(),
            "ledger line 2: \"enter b 1 6\" while a#1 held the lock"
        );
    }

    #[test]
    fn a_worker_paused_in_its_critical_section_is_ignored() {
        let ledger = || {
            let ledger = Ledger::new().unwrap();
            let mut writers =
                ["a", "b"].map(|name| LedgerWriter::new(&ledger.path(), name).unwrap());
            writers[0].enter(1, TIME).unwrap();
            writers[1].enter(1, TIME).unwrap();
            writers[0].exit(1, TIME).unwrap();
            writers[1].exit(1, TIME).unwrap();
            ledger
        };
        assert_eq!(ledger().audit(&BTreeSet::new()).unwrap().anomalies.len(), 3);
        assert_eq!(ledger().audit(&["a".to_owned()].into()).unwrap().anomalies, []);
    }

    #[test]
    fn an_exit_without_an_entry_is_found() {
        assert_eq!(Audit::of("exit a 1 5".lines()).anomalies.len(), 1);
        assert_eq!(Audit::of("enter a 1 5\nexit a 2 6".lines()).anomalies.len(), 1);
    }

    #[test]
    fn an_unlinked_ledger_leaves_no_file() {
        let mut ledger = Ledger::new().unwrap();
        let path = ledger.path();
        assert!(path.exists());
        ledger.unlink();
        assert!(!path.exists());
    }
}
