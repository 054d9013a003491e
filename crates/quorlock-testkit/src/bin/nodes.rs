//! Runs a command against a temporary set of nodes.
//!
//! The command receives the nodes' URLs in `QUORLOCK_NODES`. Run `nodes --help` for details.

use std::error::Error;
use std::process::{ExitCode, ExitStatus};

use quorlock::seam::DEFAULT_MAX_TTL;
use quorlock_testkit::Cluster;
use tokio::process::Command;

const USAGE: &str = "usage: nodes COUNT COMMAND [ARGUMENT ...]";

const HELP: &str = "\
Start COUNT temporary nodes, run COMMAND, then stop the nodes and exit with COMMAND's status.

Usage: nodes COUNT COMMAND [ARGUMENT ...]

COMMAND receives a comma-separated list of the nodes' URLs in QUORLOCK_NODES. The nodes are
already bootstrapped, so they grant locks immediately.

Set QUORLOCK_BACKEND to containers, processes or embedded to choose how the nodes run. The
default, auto, uses the first of these that works.

Examples:
  nodes 5 bash         Open a shell with five nodes
  nodes 3 cargo run    Run your own program against three nodes";

#[tokio::main]
async fn main() -> ExitCode {
    match run().await {
        Ok(status) => status
            .code()
            .and_then(|code| u8::try_from(code).ok())
            .map_or(ExitCode::FAILURE, ExitCode::from),
        Err(error) => {
            eprintln!("nodes: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<ExitStatus, Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1).peekable();
    if arguments.next_if(|word| matches!(word.as_str(), "help" | "--help" | "-h")).is_some() {
        println!("{HELP}");
        return Ok(ExitStatus::default());
    }
    let count = arguments.next().ok_or(USAGE)?.parse().map_err(|_| USAGE)?;
    let command = arguments.next().ok_or(USAGE)?;
    let cluster = Cluster::builder(count).unpooled().start().await?;
    cluster.bootstrap("", DEFAULT_MAX_TTL).await?;
    let mut child = Command::new(command);
    child.args(arguments).env("QUORLOCK_NODES", cluster.urls().join(","));
    Ok(child.status().await?)
}
