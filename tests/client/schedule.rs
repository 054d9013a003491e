//! The `schedule` mode: a replica of a service that runs a shell command on a schedule.

use std::future::pending;
use std::io;
use std::time::{Duration, UNIX_EPOCH};

use quorlock::JobRun;
use tokio::process::Command;

use crate::options::Options;

/// Runs until the process is killed. The command receives the run ID in `QUORLOCK_ONCE`, and the due
/// time, in seconds since the Unix epoch, in `DUE`.
pub(crate) async fn run(options: &Options) -> Result<(), quorlock::Error> {
    let job = options.redlock()?.lock(&options.resource).schedule(&options.schedule)?;
    let work = |run| run_command(&options.command, run);
    job.catch_up(options.catch_up)
        .run_until(pending::<()>(), work, |error| println!("error {error}"))
        .await;
    Ok(())
}

async fn run_command(script: &str, run: JobRun) -> io::Result<()> {
    let due: Duration = run.scheduled_at().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut command = Command::new("sh");
    command.args(["-c", script]).kill_on_drop(true);
    command.env("QUORLOCK_ONCE", run.run_id()).env("DUE", due.as_secs().to_string());
    let status = command.status().await?;
    if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) }
}
