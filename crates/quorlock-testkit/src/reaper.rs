//! Removes the servers of a test process after it has ended, also if it was killed.
//!
//! Rust drops no statics at the end of a process, and nothing at all if it is killed. So a shell
//! (`reaper.sh`) waits on a pipe from this process. The pipe breaks when this process ends, and the
//! shell cleans up.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::Error;
use crate::platform;

const FOLDER: &str = "quorlock-testkit-";

/// This test process: an id that no other process has, and a folder for its servers.
#[derive(Debug)]
pub(crate) struct Run {
    id: RunId,
    folder: PathBuf,
    serial: AtomicUsize,
    // Its standard input is the pipe that the shell waits on. It stays open because nothing uses
    // it.
    _reaper: Child,
}

impl Run {
    /// Returns the run of this process. The first call starts the reaper, and removes what is left
    /// of killed runs.
    pub(crate) fn current() -> Result<&'static Self, Error> {
        static RUN: OnceLock<Run> = OnceLock::new();
        static STARTING: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _one_at_a_time = STARTING.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some(run) = RUN.get() {
            return Ok(run);
        }
        sweep_folders();
        let run = Self::start()?;
        Ok(RUN.get_or_init(|| run))
    }

    /// The id of this run: containers and networks have it as the value of the label
    /// `quorlock-testkit.run`.
    pub(crate) fn id(&self) -> String {
        self.id.to_string()
    }

    /// Makes a new folder for one server.
    pub(crate) fn new_folder(&self) -> Result<PathBuf, Error> {
        let folder = self.folder.join(self.next_serial().to_string());
        fs::create_dir(&folder).map_err(Error::io(&folder))?;
        Ok(folder)
    }

    /// A number that this run has not used yet.
    pub(crate) fn next_serial(&self) -> usize {
        self.serial.fetch_add(1, Ordering::Relaxed)
    }

    /// Writes down for the reaper that this run uses the container engine.
    pub(crate) fn uses_containers(&self) -> Result<(), Error> {
        let note = self.folder.join("containers");
        fs::write(&note, "").map_err(Error::io(note))
    }

    fn start() -> Result<Self, Error> {
        let id = RunId::of_this_process();
        let temp =
            fs::canonicalize(std::env::temp_dir()).map_err(Error::io(std::env::temp_dir()))?;
        let folder = temp.join(format!("{FOLDER}{id}"));
        fs::create_dir(&folder).map_err(Error::io(&folder))?;
        let reaper = reap(&folder, &id, Stdio::piped(), "").map_err(Error::io("sh"))?;
        Ok(Self { id, folder, serial: AtomicUsize::new(0), _reaper: reaper })
    }
}

/// Makes a new folder that is removed after the end of this process, even if it is killed. A
/// process that works in it, and has written its number to the file `pid` there, is killed before.
///
/// # Errors
///
/// [`Error::Io`] if the folder cannot be made.
pub fn scratch_folder() -> Result<PathBuf, Error> {
    Run::current()?.new_folder()
}

/// Removes what is left of ended runs of this machine whose reaper was killed, too. `seen` are the
/// ids on existing containers.
pub(crate) fn sweep_containers<'a>(seen: impl Iterator<Item = &'a str>) {
    for id in seen.filter_map(RunId::parse).filter(RunId::is_over) {
        let folder = std::env::temp_dir().join(format!("{FOLDER}{id}"));
        finish(reap(&folder, &id, Stdio::null(), "containers"));
    }
}

fn sweep_folders() {
    let Ok(temp) = fs::canonicalize(std::env::temp_dir()) else { return };
    for entry in fs::read_dir(temp).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let id = name.to_str().and_then(|name| name.strip_prefix(FOLDER)).and_then(RunId::parse);
        if let Some(id) = id.filter(RunId::is_over) {
            finish(reap(&entry.path(), &id, Stdio::null(), ""));
        }
    }
}

fn reap(folder: &Path, id: &RunId, until: Stdio, more: &str) -> std::io::Result<Child> {
    // Ctrl-C in a terminal ends the tests, but not the reaper.
    platform::apart(&mut platform::reaper(folder, &id.to_string(), more))
        .stdin(until)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
}

/// Waits for a cleaning shell in the background, so that it does not stay as a zombie process.
fn finish(sweeper: std::io::Result<Child>) {
    if let Ok(mut sweeper) = sweeper {
        std::thread::spawn(move || sweeper.wait());
    }
}

/// Identifies a process forever: by its machine, its number and its start time.
#[derive(Debug, Clone, PartialEq, Eq)]
struct RunId {
    machine: String,
    pid: u32,
    started: u64,
}

impl RunId {
    fn of_this_process() -> Self {
        let pid = std::process::id();
        Self { machine: machine(), pid, started: start_time(pid).unwrap_or(0) }
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let id = Self {
            machine: parts.next()?.to_owned(),
            pid: parts.next()?.parse().ok()?,
            started: parts.next()?.parse().ok()?,
        };
        parts.next().is_none().then_some(id)
    }

    /// Whether the process is known to have ended. Of processes on other machines nothing is known.
    fn is_over(&self) -> bool {
        self.machine == machine() && !self.lives()
    }

    fn lives(&self) -> bool {
        match start_time(self.pid) {
            Some(started) => started == self.started,
            None => platform::lives(self.pid),
        }
    }
}

impl std::fmt::Display for RunId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}-{}", self.machine, self.pid, self.started)
    }
}

/// Identifies this machine, since several may share a container engine or a folder, and use the
/// same process numbers.
fn machine() -> String {
    let boot = fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let processes = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    let mut hasher = DefaultHasher::new();
    (boot, processes).hash(&mut hasher);
    format!("{:08x}", hasher.finish() as u32)
}

/// When a process started, in ticks since boot: field 22 of its `stat`, which is the 20th behind
/// the name. The name may contain spaces and brackets.
fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_id_survives_being_written_and_read() {
        let id = RunId::of_this_process();
        assert_eq!(RunId::parse(&id.to_string()), Some(id));
        for not_an_id in ["", "a-1", "a-1-x", "failed-1-2-3"] {
            assert_eq!(RunId::parse(not_an_id), None, "{not_an_id}");
        }
    }

    #[test]
    fn only_a_process_of_this_machine_that_has_ended_is_over() {
        let this = RunId::of_this_process();
        assert!(!this.is_over());

        let mut child = std::process::Command::new("true").spawn().expect("`true` is everywhere");
        let ended = RunId { pid: child.id(), started: start_time(child.id()).unwrap_or(0), ..this };
        child.wait().expect("the child was not waited for before");
        assert!(ended.is_over());
        assert!(!RunId { machine: "elsewhere".to_owned(), ..ended }.is_over());
    }

    #[test]
    fn a_number_that_was_given_to_another_process_is_over() {
        let this = RunId::of_this_process();
        if start_time(this.pid).is_none() {
            eprintln!("skipped: no /proc here, start times are not known");
            return;
        }
        assert!(RunId { started: this.started + 1, ..this }.is_over());
    }
}
