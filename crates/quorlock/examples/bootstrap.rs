//! Lets new nodes grant locks at once, and prints the status of each node. Run it once, after
//! installing the nodes.
//!
//! `QUORLOCK_NODES=redis://a,redis://b,redis://c cargo run -p quorlock --example bootstrap`

use std::error::Error;

use quorlock::Redlock;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    let redlock = Redlock::builder([&nodes]).build()?;
    let bootstrapped = redlock.bootstrap().await;
    for (node, status) in redlock.nodes() {
        println!("{node}: {status}");
    }
    Ok(bootstrapped?)
}
