//! Keeps one container, the *marker*, that shows other users of the engine that this run is alive.
//!
//! A CI job's container takes the reaper with it when it ends, and a PID means nothing outside that
//! container. The marker reads from a pipe that only this process holds. It therefore exits when
//! this process does, and the engine then removes it.

use std::process::Stdio;

use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::engine::{self, COMMAND_TIMEOUT, last_line};
use crate::cluster::reaper::Run;
use crate::{notice, platform};

/// The label on every container and network that the test kit creates. Like the other labels, it has
/// the ID of the run as its value.
pub(super) const RUN_LABEL: &str = "quorlock-testkit.run";
/// The label on a marker.
pub(super) const MARKER_LABEL: &str = "quorlock-testkit.marker";
/// The label on a container or network that was created while its run had a marker.
pub(super) const MARKED_LABEL: &str = "quorlock-testkit.marked";

enum State {
    NotStarted,
    /// The `docker run` command, whose standard input is the pipe.
    Started(Box<Child>),
    Unavailable,
}

/// Starts this run's marker unless it is running. Returns the options that label a new container or
/// network of the run.
///
/// If the marker cannot start, the run continues without one, and other runs leave it alone.
pub(super) async fn start_and_label(run: &Run, image: &str) -> Vec<String> {
    static STATE: Mutex<State> = Mutex::const_new(State::NotStarted);
    let mut state = STATE.lock().await;
    let needs_start = match &mut *state {
        State::NotStarted => true,
        // The marker also exits if the connection to the engine breaks.
        State::Started(client) => !matches!(client.try_wait(), Ok(None)),
        State::Unavailable => false,
    };
    if needs_start {
        *state = match start(run, image).await {
            Ok(client) => State::Started(Box::new(client)),
            Err(reason) => {
                notice(&format!(
                    "cannot start the container that marks this run as alive ({reason}); if this \
                     job ends before its nodes are removed, later jobs will not remove them"
                ));
                State::Unavailable
            }
        };
    }
    let mut options = vec![label(RUN_LABEL, run)];
    if matches!(*state, State::Started(_)) {
        options.push(label(MARKED_LABEL, run));
    }
    options
}

/// Returns the ID of the run that the marker with this name belongs to.
pub(super) fn run_of(name: &str) -> Option<&str> {
    let (id, _serial) = name.strip_prefix("quorlock-")?.split_once("-marker-")?;
    Some(id)
}

/// Starts a marker, and waits until it is running.
async fn start(run: &Run, image: &str) -> Result<Child, String> {
    let name = format!("quorlock-{}-marker-{}", run.id(), run.next_serial());
    let mut command = std::process::Command::new(engine::PROGRAM);
    command.args(["run", "--interactive", "--rm", "--pull", "never", "--network", "none"]);
    command.args(["--name", &name, &label(RUN_LABEL, run), &label(MARKER_LABEL, run)]);
    // The server is the only program that every image has. It logs a line, reads its configuration
    // from standard input to the end, and then exits because of the unknown option. The image's own
    // entrypoint might not pass standard input on.
    command.args(["--entrypoint", "redis-server", image, "-", "--no-such-option"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // A program that handles Ctrl-C is still alive afterward.
    platform::apart(&mut command);
    let client = Command::from(command).kill_on_drop(true).spawn();
    let client = client.map_err(|error| error.to_string())?;
    match timeout(COMMAND_TIMEOUT, wait_for_output(client)).await {
        Ok(result) => result,
        Err(_) => Err(format!("timed out after {COMMAND_TIMEOUT:?}")),
    }
}

/// Returns `client` as soon as the server prints something, or its error if it exits instead.
async fn wait_for_output(mut client: Child) -> Result<Child, String> {
    let stdout = client.stdout.as_mut().expect("standard output is piped");
    if stdout.read_u8().await.is_ok() {
        return Ok(client);
    }
    let output = client.wait_with_output().await.map_err(|error| error.to_string())?;
    Err(last_line(&String::from_utf8_lossy(&output.stderr)).to_owned())
}

fn label(key: &str, run: &Run) -> String {
    format!("--label={key}={}", run.id())
}
