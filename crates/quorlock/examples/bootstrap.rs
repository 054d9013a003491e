//! Bootstraps new servers so that they grant locks immediately, and prints the status of each one.
//!
//! Run this once after installing the servers. Do not run it after a restart or power failure,
//! because the servers may then have forgotten locks that are still held.
//!
//! ```sh
//! QUORLOCK_NODES=redis://a,redis://b,redis://c cargo run -p quorlock --features config --example bootstrap
//! ```

use std::error::Error;

use quorlock::Builder;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = Builder::from_env()?.build()?;
    let bootstrapped = redlock.bootstrap().await;
    for (node, status) in redlock.nodes() {
        println!("{node}: {status}");
    }
    Ok(bootstrapped?)
}
