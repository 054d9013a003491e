//! Runs a server as a child process, and stops it when it is dropped.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorlock_testkit::platform;

use crate::Outcome;

/// How often a starting server is checked for readiness.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The unit of the CPU times in `/proc` on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// A running server. If the benchmark is killed, the test kit's reaper stops the server.
pub(super) struct Process {
    child: Child,
    directory: PathBuf,
    stop_signal: Signal,
}

impl Process {
    /// Starts `command`, whose working directory must come from
    /// [`quorlock_testkit::scratch_folder`].
    pub(super) fn start(command: &mut Command, stop_signal: Signal) -> Outcome<Self> {
        let directory = command.get_current_dir().ok_or("the server has no directory")?.to_owned();
        let log = File::create(directory.join("output"))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let process = Self { child: platform::apart(command).spawn()?, directory, stop_signal };
        fs::write(process.directory.join("pid"), process.child.id().to_string())?;
        Ok(process)
    }

    /// Fails with the last line of the server's output if the server has exited.
    pub(super) fn check_running(&mut self) -> Outcome {
        let Some(status) = self.child.try_wait()? else { return Ok(()) };
        let output = fs::read_to_string(self.directory.join("output"))?;
        let line = output.lines().next_back().unwrap_or_default();
        Err(format!("the server stopped ({status}): {line}").into())
    }

    /// Sends `signal` to the server and its child processes.
    pub(super) fn signal(&self, signal: Signal) -> Outcome {
        let server = self.pid();
        kill(server, signal)?;
        for (child, _) in family(server).filter(|(pid, _)| *pid != server) {
            // The child may have exited since it was listed.
            let _ = kill(child, signal);
        }
        Ok(())
    }

    /// Returns the CPU seconds that the server and its child processes have used.
    pub(super) fn cpu(&self) -> f64 {
        family(self.pid()).map(|(_, ticks)| ticks).sum::<u64>() as f64 / TICKS_PER_SECOND
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id().cast_signed())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // If a step fails, the reaper cleans up when the benchmark exits.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = self.signal(Signal::SIGCONT);
            let _ = kill(self.pid(), self.stop_signal).map(|()| self.child.wait());
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

/// Returns a command that runs `program` in `directory`. The environment is empty apart from
/// `PATH`, because both servers read settings from it.
pub(super) fn command(program: impl AsRef<OsStr>, directory: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(directory).env_clear();
    command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command
}

/// Returns `count` different loopback ports that are currently free.
pub(super) fn free_ports(count: usize) -> Outcome<Vec<u16>> {
    let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0"));
    let listeners: Vec<_> = listeners.collect::<Result<_, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Returns the PID and CPU ticks of `server` and of each of its children.
fn family(server: Pid) -> impl Iterator<Item = (Pid, u64)> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(move |entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?);
        let (parent, ticks) = parse_stat(&fs::read_to_string(entry.path().join("stat")).ok()?)?;
        (pid == server || parent == server).then_some((pid, ticks))
    })
}

/// Parses the parent and the CPU ticks, including those of exited children, from `/proc/PID/stat`.
fn parse_stat(stat: &str) -> Option<(Pid, u64)> {
    // The process name may contain spaces and parentheses.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = fields.get(11..15)?.iter().map(|field| field.parse::<u64>().ok());
    Some((Pid::from_raw(fields.get(1)?.parse().ok()?), ticks.sum::<Option<u64>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_includes_system_time_and_exited_children() {
        let stat = "7 (a) b) S 5 7 7 0 -1 4194304 90 91 92 93 1 20 300 4000 20 0 1 0 99";
        assert_eq!(parse_stat(stat), Some((Pid::from_raw(5), 4321)));
        assert_eq!(parse_stat("7 (a) S 5"), None);
    }
}
