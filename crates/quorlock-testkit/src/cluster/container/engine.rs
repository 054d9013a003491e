//! Runs the `docker` command, which may be Podman installed under that name.

use std::process::{Output, Stdio};
use std::time::Duration;

use crate::error::Error;

pub(super) const PROGRAM: &str = "docker";
/// The timeout for every command except an image pull. It is generous even on a slow machine.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);

/// Runs a command and returns its output.
pub(super) async fn run(args: &[&str]) -> Result<String, Error> {
    run_within(args, COMMAND_TIMEOUT).await
}

/// Runs a command, and kills it if it takes longer than `limit`.
pub(super) async fn run_within(args: &[&str], limit: Duration) -> Result<String, Error> {
    let mut command = tokio::process::Command::new(PROGRAM);
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    match tokio::time::timeout(limit, command.output()).await {
        Ok(output) => read(args, output),
        Err(_) => Err(failed(args, format!("timed out after {limit:?}"))),
    }
}

/// Runs a command synchronously, for callers that cannot await.
pub(super) fn run_blocking(args: &[&str]) -> Result<String, Error> {
    read(args, std::process::Command::new(PROGRAM).args(args).stdin(Stdio::null()).output())
}

fn read(args: &[&str], output: std::io::Result<Output>) -> Result<String, Error> {
    let output = output.map_err(Error::io(PROGRAM))?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if !output.status.success() {
        return Err(failed(args, stderr));
    }
    // `docker logs` forwards the server's errors to standard error. Other commands only print
    // warnings there.
    if args.first() == Some(&"logs") {
        Ok(printed + &stderr)
    } else {
        Ok(printed.trim().to_owned())
    }
}

fn failed(args: &[&str], output: String) -> Error {
    Error::Engine { command: args.join(" "), output }
}

pub(super) fn last_line(output: &str) -> &str {
    output.lines().last().unwrap_or("no error output")
}

/// Returns whether the engine's error message contains one of these lowercase phrases.
pub(super) fn mentions(error: &Error, phrases: &[&str]) -> bool {
    let Error::Engine { output, .. } = error else { return false };
    let output = output.to_lowercase();
    phrases.iter().any(|phrase| output.contains(phrase))
}
