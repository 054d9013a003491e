//! A lock client that runs as a separate process, so that tests can pause it, kill it or let it
//! exit.
//!
//! The first argument selects a mode, and is followed by the URLs of the nodes and by options. The
//! client reads commands from standard input and reports results on standard output, one per line.
//! It exits when its work is done or standard input is closed.
//!
//! | Mode | Behavior | Output | Commands |
//! |---|---|---|---|
//! | `hold` | Acquires the lock at startup and holds it. | `acquired TOKEN`, `lost REASON`, `write TOKEN` | `extend`, `write`, `release` |
//! | `acquire` | Connects, and makes one attempt per `try`. | `ready`, `acquired`, `denied` | `try`, `release` |
//! | `read` | Connects `--rounds` readers, each of which makes one attempt per `try`. | `ready`, `acquired COUNT` | `try`, `extend`, `release` |
//! | `bootstrap` | Lets new nodes grant locks immediately. | `done` | |
//! | `contend` | Acquires and releases the lock `--rounds` times. | `acquired` or `violation` each time, `done` | |
//! | `compete` | Acquires and releases the lock until all programs together have written `--rounds` lines to `--log`. | `violation: ...`, `done` | |
//! | `schedule` | Runs the shell command `--command` on the `--schedule`, until it is killed. | | |
//! | `fork` | Acquires the lock at startup, and forks once per `fork`. The child tries to use the inherited handle and guard. | `acquired`, `child ...` | `fork`, `again`, `extend`, `release` |
//! | `blocked` | Acquires the lock at startup, and then blocks its runtime and its logger. | `acquired`, `child ...`, `the watchdog logged ...` | `fork and drop`, `fork and drive`, `release` |
//!
//! Failures are reported as `error ...`. Tests and scripts parse all of this output.

mod acquire;
mod blocked;
mod bootstrap;
mod compete;
mod console;
mod contend;
mod forked;
mod hold;
mod options;
mod read;
mod schedule;

use std::process::ExitCode;

use self::console::Console;
use self::options::Options;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let options = match Options::parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(problem) => {
            eprintln!("quorlock-test-client: {problem}");
            return ExitCode::FAILURE;
        }
    };
    let mut console = Console::open();
    match options.mode.as_str() {
        "hold" => hold::run(&options, &mut console).await,
        "acquire" => acquire::run(&options, &mut console).await,
        "read" => read::run(&options, &mut console).await,
        "bootstrap" => bootstrap::run(&options).await,
        "compete" => compete::run(&options, &mut console).await,
        "fork" => forked::run(&options, &mut console).await,
        "blocked" => blocked::run(&options, &mut console),
        "contend" => contend::run(&options, &mut console).await,
        "schedule" => {
            if let Err(error) = schedule::run(&options).await {
                eprintln!("quorlock-test-client: {error}");
                return ExitCode::FAILURE;
            }
        }
        other => {
            eprintln!("quorlock-test-client: unknown mode `{other}`");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
