//! Prints the status of each node, and the holders of the locks named on the command line.
//!
//! The program exits with status 1 if too few nodes can grant new locks. This is useful during an
//! incident, or as a check after a deployment.
//!
//! ```sh
//! export QUORLOCK_NODES=redis://a,redis://b,redis://c
//! cargo run -p quorlock --example status [NAME ...]
//! ```
//!
//! Although it acquires no lock, the program needs the same `node_names`, `prefix`, `max_ttl`,
//! `durable_nodes` and TLS settings as your service. Otherwise, existing nodes may reject it, and
//! new nodes would record the wrong settings. If the environment variables below do not cover your
//! service's settings, copy this code into a subcommand of the service.

use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;

use quorlock::Redlock;

#[tokio::main]
async fn main() -> Result<ExitCode, Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    let mut builder = Redlock::builder([&nodes]);
    if let Ok(prefix) = std::env::var("QUORLOCK_PREFIX") {
        builder = builder.prefix(prefix);
    }
    if let Ok(seconds) = std::env::var("QUORLOCK_MAX_TTL") {
        builder = builder.max_ttl(Duration::from_secs(seconds.parse()?));
    }
    if let Ok(names) = std::env::var("QUORLOCK_NODE_NAMES") {
        builder = builder.node_names(names.split(','));
    }
    if std::env::var("QUORLOCK_DURABLE_NODES").is_ok_and(|value| value == "true") {
        builder = builder.durable_nodes();
    }
    let redlock = builder.build()?;
    for (node, status) in redlock.connect().await? {
        println!("{node}: {status}");
    }
    let names: Vec<_> = std::env::args().skip(1).collect();
    if !names.is_empty() {
        println!("{}", redlock.holders(names).await?);
    }
    Ok(if redlock.has_quorum() {
        println!("a quorum of nodes can grant new locks");
        ExitCode::SUCCESS
    } else {
        println!("too few nodes can grant new locks");
        ExitCode::FAILURE
    })
}
