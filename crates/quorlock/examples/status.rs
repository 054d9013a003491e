//! Prints the status of each node, and who holds the locks that are named. The exit code is 1 if no
//! client can get a lock now. For the on-call engineer, and for checks after a deployment.
//!
//! It takes no lock, but it needs the settings of the service: `node_names`, `prefix`, `max_ttl`,
//! `durable_nodes` and TLS. With others, nodes refuse it, or new nodes record the wrong settings.
//! If your service sets more than the variables below, copy this code into a command of the
//! service.
//!
//! `QUORLOCK_NODES=redis://a,redis://b,redis://c cargo run -p quorlock --example status [NAME ...]`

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
    if let Ok(names) = std::env::var("QUORLOCK_NAMES") {
        builder = builder.node_names(names.split(','));
    }
    if std::env::var("QUORLOCK_DURABLE").is_ok() {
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
        println!("a quorum grants new locks");
        ExitCode::SUCCESS
    } else {
        println!("no quorum grants new locks");
        ExitCode::FAILURE
    })
}
