//! Removes the servers of a test process after it exits, even if it was killed.
//!
//! Rust does not drop statics when a process exits, and runs no destructors at all when it is
//! killed. Cleanup is therefore left to the reaper, a shell script (`reaper.sh`) that reads from a
//! pipe. The pipe closes when this process exits, and the script then removes everything that is
//! left.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::error::Error;
use crate::platform;

const DIRECTORY_PREFIX: &str = "quorlock-testkit-";

/// The unique ID of this test process and the directory for its servers.
#[derive(Debug)]
pub(crate) struct Run {
    id: RunId,
    directory: PathBuf,
    serial: AtomicUsize,
    // The child's standard input is the pipe that the reaper waits on. Holding the `Child` keeps
    // the pipe open.
    _reaper: Child,
}

impl Run {
    /// Returns the run for this process. The first call starts the reaper and cleans up after
    /// earlier runs that were killed.
    pub(crate) fn current() -> Result<&'static Self, Error> {
        static RUN: OnceLock<Run> = OnceLock::new();
        static STARTING: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let _one_at_a_time = STARTING.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some(run) = RUN.get() {
            return Ok(run);
        }
        sweep_directories();
        let run = Self::start()?;
        Ok(RUN.get_or_init(|| run))
    }

    /// Returns the ID of this run, which is the value of the `quorlock-testkit.run` label on its
    /// containers and networks.
    pub(crate) fn id(&self) -> String {
        self.id.to_string()
    }

    /// Creates a directory for one server.
    pub(crate) fn new_directory(&self) -> Result<PathBuf, Error> {
        let directory = self.directory.join(self.next_serial().to_string());
        fs::create_dir(&directory).map_err(Error::io(&directory))?;
        Ok(directory)
    }

    /// Returns a number that is unique within this run.
    pub(crate) fn next_serial(&self) -> usize {
        self.serial.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that this run uses the container engine, so that the reaper looks for containers.
    pub(crate) fn uses_containers(&self) -> Result<(), Error> {
        let note = self.directory.join("containers");
        fs::write(&note, "").map_err(Error::io(note))
    }

    fn start() -> Result<Self, Error> {
        let id = RunId::of_this_process();
        let temp =
            fs::canonicalize(std::env::temp_dir()).map_err(Error::io(std::env::temp_dir()))?;
        let directory = temp.join(format!("{DIRECTORY_PREFIX}{id}"));
        fs::create_dir(&directory).map_err(Error::io(&directory))?;
        let reaper = reap(&directory, &id, Stdio::piped()).map_err(Error::io("sh"))?;
        Ok(Self { id, directory, serial: AtomicUsize::new(0), _reaper: reaper })
    }
}

/// Creates a temporary directory that is removed after this process exits, even if it is killed.
///
/// To have a child process cleaned up as well, make this directory its working directory and write
/// its PID to a file named `pid` there. The child is then killed before the directory is removed.
///
/// # Errors
///
/// Returns [`Error::Io`] if the directory cannot be created.
pub fn scratch_folder() -> Result<PathBuf, Error> {
    Run::current()?.new_directory()
}

/// What this machine knows about the process of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Liveness {
    Alive,
    Exited,
    /// The run belongs to another machine or container.
    Unknown,
}

/// Looks for the process of the run with this ID.
pub(crate) fn liveness(id: &str) -> Liveness {
    RunId::parse(id).map_or(Liveness::Unknown, |id| id.liveness())
}

/// Tries once to remove the containers and networks of a dead run.
pub(crate) async fn remove_containers(id: &str) {
    let mut command = tokio::process::Command::from(container_removal(id));
    let _ = command.kill_on_drop(true).status().await;
}

/// Like [`remove_containers`], but does not wait for the removal.
pub(crate) fn remove_containers_in_background(id: &str) {
    finish(platform::apart(&mut container_removal(id)).spawn());
}

fn container_removal(id: &str) -> std::process::Command {
    let mut command = platform::reaper(Path::new(""), id, "containers");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

fn sweep_directories() {
    let Ok(temp) = fs::canonicalize(std::env::temp_dir()) else { return };
    for entry in fs::read_dir(temp).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let id = name
            .to_str()
            .and_then(|name| name.strip_prefix(DIRECTORY_PREFIX))
            .and_then(RunId::parse);
        if let Some(id) = id.filter(RunId::has_exited) {
            finish(reap(&entry.path(), &id, Stdio::null()));
        }
    }
}

fn reap(directory: &Path, id: &RunId, stdin: Stdio) -> std::io::Result<Child> {
    // The reaper has to survive a Ctrl-C that stops the tests.
    platform::apart(&mut platform::reaper(directory, &id.to_string(), ""))
        .stdin(stdin)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
}

/// Waits for a cleanup script on a background thread, so that it does not become a zombie.
fn finish(sweeper: std::io::Result<Child>) {
    if let Ok(mut sweeper) = sweeper {
        std::thread::spawn(move || sweeper.wait());
    }
}

/// Identifies a process by its machine, PID and start time, which stays unique even if the PID is
/// reused.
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

    /// Returns whether the process is known to have exited. This is always `false` for a process on
    /// another machine.
    fn has_exited(&self) -> bool {
        self.liveness() == Liveness::Exited
    }

    fn liveness(&self) -> Liveness {
        if self.machine != machine() {
            return Liveness::Unknown;
        }
        let is_alive = match start_time(self.pid) {
            Some(started) => started == self.started && !is_zombie(self.pid),
            None => platform::is_alive(self.pid),
        };
        if is_alive { Liveness::Alive } else { Liveness::Exited }
    }
}

impl std::fmt::Display for RunId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}-{}", self.machine, self.pid, self.started)
    }
}

/// Returns an identifier for this machine. Several machines may share a container engine or a
/// directory, and their PIDs can collide.
fn machine() -> String {
    let boot = fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let processes = fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    let mut hasher = DefaultHasher::new();
    (boot, processes).hash(&mut hasher);
    format!("{:08x}", hasher.finish() as u32)
}

/// Returns the start time of a process, in clock ticks since boot.
fn start_time(pid: u32) -> Option<u64> {
    stat_field(pid, 22)?.parse().ok()
}

/// Returns whether a process has exited, but its parent has not waited for it. The first process of
/// a CI job's container often never does.
fn is_zombie(pid: u32) -> bool {
    stat_field(pid, 3).is_some_and(|state| state == "Z")
}

/// Returns the field of `/proc/PID/stat` with this number, counting from 1.
///
/// Field 2 is the process name. It may contain spaces and parentheses, so the later fields are
/// counted from the last `)`.
fn stat_field(pid: u32, number: usize) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, later_fields) = stat.rsplit_once(')')?;
    later_fields.split_whitespace().nth(number - 3).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_id_round_trips_through_a_string() {
        let id = RunId::of_this_process();
        assert_eq!(RunId::parse(&id.to_string()), Some(id));
        for not_an_id in ["", "a-1", "a-1-x", "failed-1-2-3"] {
            assert_eq!(RunId::parse(not_an_id), None, "{not_an_id}");
        }
    }

    #[test]
    fn only_a_finished_local_process_counts_as_exited() {
        let this = RunId::of_this_process();
        assert!(!this.has_exited());

        let mut child =
            std::process::Command::new("true").spawn().expect("`true` should be on PATH");
        let ended = RunId { pid: child.id(), started: start_time(child.id()).unwrap_or(0), ..this };
        child.wait().expect("waiting for the child should succeed");
        assert!(ended.has_exited());
        assert!(!RunId { machine: "elsewhere".to_owned(), ..ended }.has_exited());
    }

    #[test]
    fn a_run_whose_pid_was_reused_counts_as_exited() {
        let this = RunId::of_this_process();
        if start_time(this.pid).is_none() {
            crate::skip("start times are unavailable without /proc");
            return;
        }
        assert!(RunId { started: this.started + 1, ..this }.has_exited());
    }

    #[test]
    fn a_zombie_counts_as_exited() {
        let this = RunId::of_this_process();
        if start_time(this.pid).is_none() {
            crate::skip("process states are unavailable without /proc");
            return;
        }
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let zombie = RunId { pid: child.id(), started: start_time(child.id()).unwrap(), ..this };
        let timeout = std::time::Duration::from_mins(1);
        crate::poll::until(timeout, "the child has exited", || zombie.has_exited().then_some(()));
        child.wait().unwrap();
    }
}
