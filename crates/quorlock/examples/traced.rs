//! Logs what happens to locks: acquired, denied, released, lost.
//!
//! `cargo run -p quorlock-testkit --bin nodes -- 5 cargo run -p quorlock --features tracing
//! --example traced`

use std::error::Error;
use std::future::pending;
use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorlock::{Redlock, TracingObserver};
use tracing_subscriber::filter::LevelFilter;

// One thread, so that the lines are in order.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    // At the level INFO the log has only changes of nodes, and locks that are lost.
    tracing_subscriber::fmt().with_max_level(LevelFilter::DEBUG).with_writer(|| Log).init();
    let redlock = Redlock::builder([&nodes])
        .ttl(Duration::from_secs(10))
        .observer(TracingObserver::new())
        .build()?;

    let guard = redlock.lock("invoice:42").await?;
    let denied = redlock.try_lock("invoice:42").await?;
    assert!(denied.is_none(), "it is held");
    guard.release().await?;
    // This work never ends, so `max_hold` ends the lock.
    let guard = redlock.lock("invoice:43").max_hold(Duration::from_millis(200)).await?;
    let lost = guard.run(pending::<()>()).await.err().ok_or("the work has ended")?;
    println!("the holder gets: {lost}");
    drop(guard);
    // An error here only means that a node has not confirmed a release yet. Its key expires.
    if let Err(undrained) = redlock.close(Duration::from_secs(1)).await {
        eprintln!("{undrained}");
    }

    let log = String::from_utf8_lossy(&WRITTEN.lock()?).into_owned();
    for what in ["node connected", "acquired", "denied", "released", "lost"] {
        let is_logged = log.lines().any(|line| line.contains(&format!(" quorlock: {what}")));
        assert!(is_logged, "the log has `{what}`");
    }
    Ok(())
}

/// Prints the log, and keeps it for the check at the end. A service does not need this.
struct Log;

static WRITTEN: Mutex<Vec<u8>> = Mutex::new(Vec::new());

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        WRITTEN.lock().unwrap_or_else(PoisonError::into_inner).extend(bytes);
        io::stdout().write_all(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}
