//! Measures how much memory and how many tasks locks use, and whether those are freed again
//! (guarantee G7).
//!
//! The output has one `name value` line per figure. `quorlock-footprint --help` lists the options,
//! and `QUORLOCK_BACKEND` selects the kind of nodes. This process runs the nodes. The locks are
//! acquired in a child process, whose allocator counts every byte.
//!
//! | Scenario | What it measures |
//! |---|---|
//! | `held` | Many locks that are held together, as they are acquired, renewed, released and acquired again. |
//! | `waiters` | Many tasks that wait for one lock. |
//! | `frozen` | Full load while one node is frozen, and after it has resumed. |
//! | `slope` | The memory that remains allocated after each of many batches of locks. |
//! | `jobs` | Many scheduled jobs that are due together on three replicas. |
//! | `crowd` | The commands and CPU time per lock handover among many waiting processes. |

mod console;
mod crowd;
mod fit;
mod frozen;
mod held;
mod host;
mod jobs;
mod load;
mod memory;
mod plan;
mod slope;
mod waiters;

use std::error::Error;
use std::process::ExitCode;

use self::console::{Console, report};
use self::memory::Reading;
use self::plan::Plan;

/// The result type of this program. Any error is printed and makes the program exit.
type Outcome<T = ()> = Result<T, Box<dyn Error>>;

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("quorlock-footprint: {error}");
            ExitCode::FAILURE
        }
    }
}

const HELP: &str = "\
Measures the memory and tasks that a client uses for locks, and whether they are freed again.
Prints one figure per line.

  quorlock-footprint [SCENARIO ...] [--OPTION NUMBER ...]

Scenarios, with their options and defaults:
  held      many locks held together          --locks 10000  --ttl 60  --hold 45
  waiters   tasks waiting for one lock        --waiters 1000  --hold 45
  frozen    load while one node is frozen     --cycles 5000  --frozen 60
  slope     memory growth over many locks     --slope 300  --batches 40
  jobs      scheduled jobs due together       --jobs 10000  --work 1
  crowd     processes waiting for one lock    --processes 500

--ttl, --hold, --frozen, --slope and --work are in seconds. By default all scenarios run, which takes about
nine minutes. The program starts five nodes, or as many as --nodes says, of the kind that
QUORLOCK_BACKEND selects.

Locks are acquired in a child process, whose allocator counts every byte. A reading is taken once no
operation is in progress and the count has been stable for 150 ms.";

async fn run() -> Outcome {
    let mut args = std::env::args().skip(1).peekable();
    if args.next_if(|first| matches!(first.as_str(), "--help" | "-h")).is_some() {
        println!("{HELP}");
        return Ok(());
    }
    // The parent starts this same program with one of the following two arguments.
    if args.next_if(|first| first == host::MEASURE).is_some() {
        return measure(&Plan::parse(args)?).await;
    }
    if args.next_if(|first| first == crowd::WAIT).is_some() {
        return crowd::wait(&Plan::parse(args)?).await;
    }
    host::run(&Plan::parse(args)?).await
}

async fn measure(plan: &Plan) -> Outcome {
    let mut console = Console::open();
    let begin = Reading::quiet(0).await?;
    scenario(plan, &mut console).await?;
    // The scenario has dropped its handle, which also closes the connections.
    let end = Reading::quiet(0).await?;
    report("bytes_closed", end.bytes - begin.bytes);
    Ok(())
}

async fn scenario(plan: &Plan, console: &mut Console) -> Outcome {
    match plan.scenarios.first().map(String::as_str) {
        Some("held") => held::run(plan).await,
        Some("waiters") => waiters::run(plan).await,
        Some("frozen") => frozen::run(plan, console).await,
        Some("jobs") => jobs::run(plan).await,
        Some("slope") => slope::run(plan).await,
        other => Err(format!("unknown scenario {other:?}").into()),
    }
}
