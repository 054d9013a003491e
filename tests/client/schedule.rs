//! The `schedule` mode: a replica of a service that runs a shell command on a schedule.

use std::time::{Duration, UNIX_EPOCH};

use tokio::process::Command;

use crate::options::Options;

/// Runs until the process is killed. The command receives the run ID in `QUORLOCK_ONCE`, and the due
/// time, in seconds since the Unix epoch, in `DUE`.
pub(crate) async fn run(options: &Options) -> Result<(), quorlock::Error> {
    let job = options.redlock()?.lock(&options.resource).schedule(&options.schedule)?;
    let mut job = job.catch_up(options.catch_up);
    loop {
        let attempt = match job.next().await {
            Ok(attempt) => attempt,
            Err(error) => {
                println!("error {error}");
                continue;
            }
        };
        let due: Duration = attempt.scheduled_at().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut command = Command::new("sh");
        command.args(["-c", &options.command]).kill_on_drop(true);
        command.env("QUORLOCK_ONCE", attempt.run_id()).env("DUE", due.as_secs().to_string());
        let work = async {
            let status = command.status().await;
            if status.is_ok_and(|status| status.success()) { Ok(()) } else { Err(()) }
        };
        if let Err(error) = attempt.run(work).await {
            println!("error {error}");
        }
    }
}
