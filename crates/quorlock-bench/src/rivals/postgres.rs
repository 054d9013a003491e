//! Starts one PostgreSQL server with a new database cluster.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use nix::unistd::{Uid, User};
use quorlock_testkit::scratch_folder;
use tokio::time::sleep;

use super::process::{POLL_INTERVAL, Process, command, free_ports};
use crate::Outcome;

const USER: &str = "bench";
/// The number of connections that are allowed in addition to one for each client.
const SPARE_CONNECTIONS: usize = 20;

/// Starts a server for this many clients, and returns it with its port.
pub(super) async fn start(clients: usize) -> Outcome<(Process, u16)> {
    // The server changes to its data directory, and the reaper recognizes it by that directory.
    let directory = scratch_folder()?;
    let mut initdb = tokio::process::Command::from(unprivileged("initdb", &directory)?);
    initdb.args(["--pgdata", ".", "--auth", "trust", "--username", USER, "--no-sync"]);
    let output = initdb.kill_on_drop(true).output().await;
    let output = output.map_err(|error| format!("cannot run initdb: {error}"))?;
    if !output.status.success() {
        return Err(format!("initdb failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let port = free_ports(1)?[0];
    let mut postgres = unprivileged("postgres", &directory)?;
    postgres.args(["-D", ".", "-h", "127.0.0.1", "-p", &port.to_string(), "-k", ""]);
    // A client that reconnects leaves its old session behind for a moment.
    postgres.args(["-N", &(2 * clients + SPARE_CONNECTIONS).to_string()]);
    // Use files in the data directory, which are removed even if the server is killed.
    postgres.args(["-c", "dynamic_shared_memory_type=mmap"]);
    // Unlike SIGKILL, SIGQUIT lets the server remove its shared memory.
    let mut server = Process::start(&mut postgres, Signal::SIGQUIT)?;
    loop {
        server.check_running()?;
        let status = std::fs::read_to_string(directory.join("postmaster.pid")).unwrap_or_default();
        if status.lines().any(|line| line.trim() == "ready") {
            return Ok((server, port));
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn url(port: u16) -> String {
    format!("postgresql://{USER}@127.0.0.1:{port}/postgres")
}

/// Returns a command that runs `program` in `directory`. PostgreSQL refuses to run as root, so root
/// gives the directory to the user `nobody` and runs the command as that user.
fn unprivileged(program: &str, directory: &Path) -> Outcome<Command> {
    let mut command = command(program, directory);
    if Uid::effective().is_root() {
        let user = User::from_name("nobody")?;
        let user = user.ok_or("PostgreSQL cannot run as root, and there is no user `nobody`")?;
        std::os::unix::fs::chown(directory, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
    }
    Ok(command)
}
