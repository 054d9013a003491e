//! Prints the status of each node, and the holders of the locks named on the command line.
//!
//! The program exits with status 1 if too few nodes can grant new locks. This is useful during an
//! incident, or as a check after a deployment.
//!
//! ```sh
//! export QUORLOCK_NODES=redis://a,redis://b,redis://c
//! cargo run -p quorlock --features config --example status [NAME ...]
//! ```
//!
//! Although it acquires no lock, the program needs the same configuration as your service.
//! Otherwise, existing nodes may reject it, and new nodes would record the wrong settings.

use std::error::Error;
use std::process::ExitCode;

use quorlock::Builder;

#[tokio::main]
async fn main() -> Result<ExitCode, Box<dyn Error>> {
    let redlock = Builder::from_env()?.build()?;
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
