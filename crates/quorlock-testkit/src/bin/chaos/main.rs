//! Chaos-tests quorlock against real servers.
//!
//! Client processes exercise the library's features while nodes, networks and clients fail at
//! random, for up to several hours. At the end, several independent checks look for violations of
//! the guarantees.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `run` | Drives a run from start to finish. |
//! | `report` | Performs the final checks and reports the results. |
//! | `progress` | Decides whether a lock has stayed free for too long. |
//! | `sampler` | Reads that lock's key from the nodes during the run. |
//! | `client` | Implements the client processes. |
//! | `other_version` | Runs clients built from another version of the library. |
//! | `store` | Simulates the resource that the locks protect, and detects overlapping holders. |
//! | `nemesis` | Plans and injects the faults. |
//! | `testbed` | Manages the nodes, proxies and client processes. |

mod client;
mod nemesis;
mod options;
mod other_version;
mod progress;
mod report;
mod run;
mod sampler;
mod store;
mod testbed;

use std::process::ExitCode;
use std::time::Duration;

use tokio::runtime::Builder;

use self::options::Mode;

pub(crate) type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) type Result<T> = std::result::Result<T, Error>;

// The following constants are shared by all processes in a run.

/// The maximum TTL. It is short because a restarted node stays in quarantine for this long.
pub(crate) const MAX_TTL: Duration = Duration::from_secs(3);
/// The resources that most operations compete for.
pub(crate) const RESOURCES: [&str; 3] = ["r0", "r1", "r2"];
/// The resource that is locked with `hold_at_least`. Its keys may outlive the release.
pub(crate) const MIN_HOLD_RESOURCE: &str = "kept";
/// The longest time that a client passes to `hold_at_least`.
pub(crate) const LONGEST_MIN_HOLD: Duration = Duration::from_secs(2);
/// The resource whose lease is handed from one process to another. If no process resumes the lease,
/// its keys expire.
pub(crate) const HANDOVER_RESOURCE: &str = "passed";
/// The resource that is used for leader election.
pub(crate) const LEADER_RESOURCE: &str = "led";
/// The resource for which every client waits whenever it does not hold it.
pub(crate) const TURNS_RESOURCE: &str = "turns";
/// How long a client holds that resource.
pub(crate) const TURN_LENGTH: Duration = Duration::from_millis(400);
/// The number of worker tasks in each client process.
pub(crate) const TASKS: usize = 3;

/// The exit status for a run that could not be carried out, for example because the nodes did not
/// start or the report directory is unusable.
const EXIT_ERROR: u8 = 2;

fn main() -> ExitCode {
    let mode = Mode::from_arguments();
    let result = match mode {
        // These use a single thread, so that a stall delays the library's timers and the timers
        // that check them by the same amount.
        Mode::Client => run_single_threaded(client::work()),
        Mode::Store => run_single_threaded(store::serve()),
        Mode::Run(options) => run_multi_threaded(run::run(&options)),
    };
    result.unwrap_or_else(|error| {
        eprintln!("chaos: {error}");
        ExitCode::from(EXIT_ERROR)
    })
}

fn run_single_threaded(work: impl Future<Output = Result<()>>) -> Result<ExitCode> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(work).map(|()| ExitCode::SUCCESS)
}

fn run_multi_threaded(run: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    Builder::new_multi_thread().enable_all().build()?.block_on(run)
}
