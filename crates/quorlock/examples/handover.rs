//! Transfers a lock from one process to another without releasing it. The first process begins the
//! job, turns the lock into a lease, and passes that on. The second process resumes the lease, does
//! the rest, and releases the lock.
//!
//! `cargo run -p quorlock-testkit --bin nodes -- 5 cargo run -p quorlock --features serde --example
//! handover`

use std::error::Error;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorlock::{Lease, Redlock};

fn main() -> Result<(), Box<dyn Error>> {
    if std::env::args().nth(1).is_some_and(|word| word == "finish") {
        return finish(&io::read_to_string(io::stdin())?);
    }
    let lease = begin()?;
    // No process extends the lock now: the second one has to resume the lease before the TTL ends.
    let mut finisher = Command::new(std::env::current_exe()?);
    let mut finisher = finisher.arg("finish").stdin(Stdio::piped()).spawn()?;
    // Through a pipe, which no other process can read: a process that has the lease can hold or
    // release the lock.
    finisher.stdin.take().ok_or("it is piped")?.write_all(lease.as_bytes())?;
    let status = finisher.wait()?;
    if status.success() { Ok(()) } else { Err(format!("the other process: {status}").into()) }
}

/// The first process. Returns the lease as JSON.
#[tokio::main]
async fn begin() -> Result<String, Box<dyn Error>> {
    let redlock = connect()?;
    let guard = redlock.lock("migration").await?;
    guard.run(async { println!("process {}: first half", std::process::id()) }).await?;
    let lease = guard.into_lease()?;
    println!("passed on {}: {:?} to resume it", lease.resources(), lease.ttl());
    // Waits until the nodes have received what this process has sent. An error here only means that
    // a node is down.
    if let Err(undrained) = redlock.close(Duration::from_secs(1)).await {
        eprintln!("{undrained}");
    }
    Ok(serde_json::to_string(&lease)?)
}

/// The second process.
#[tokio::main]
async fn finish(lease: &str) -> Result<(), Box<dyn Error>> {
    let redlock = connect()?;
    let lease: Lease = serde_json::from_str(lease)?;
    let another_request = redlock.try_lock("migration").await?;
    assert!(another_request.is_none(), "the lock is held during the transfer");
    // Fails if the TTL has ended: then another client may hold the lock.
    let guard = redlock.resume_lease(&lease).await?;
    guard.run(async { println!("process {}: second half", std::process::id()) }).await?;
    guard.release().await?;
    let free = redlock.try_lock("migration").run(async { "released: the lock is free" }).await?;
    println!("{}", free.ok_or("the lock is still held")?);
    Ok(())
}

fn connect() -> Result<Redlock, Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    Ok(Redlock::builder([&nodes]).ttl(Duration::from_secs(10)).build()?)
}
