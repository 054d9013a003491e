//! Runs a leader election among three processes.
//!
//! The first leader is killed and the second one resigns. Each time, another process takes over.
//! Every leadership term has a fencing token, which a data store can use to reject late writes from
//! a former leader. The `payment` example shows how to check a token.
//!
//! ```sh
//! cargo run -p quorlock-testkit --bin nodes -- 5 cargo run -p quorlock --example leader
//! ```

use std::error::Error;
use std::io::{self, BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use quorlock::Redlock;
use tokio::sync::Notify;

fn main() -> Result<(), Box<dyn Error>> {
    std::env::args().nth(1).map_or_else(run_election, |name| run_candidate(&name))
}

/// Runs one candidate, which waits to be elected and then leads until its standard input is closed.
#[tokio::main]
async fn run_candidate(name: &str) -> Result<(), Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    // If the leader dies, there is no leader for up to one TTL.
    let redlock = Redlock::builder([&nodes]).ttl(Duration::from_secs(1)).build()?;
    let resigned = Arc::new(Notify::new());
    let resign = Arc::clone(&resigned);
    // Read on a plain thread, because the runtime would wait for its own blocking read at shutdown.
    std::thread::spawn(move || {
        drop(io::read_to_string(io::stdin()));
        resign.notify_one();
    });
    let lead = async |_| {
        println!("{name} leads");
        resigned.notified().await;
        println!("{name} resigns");
    };
    Ok(redlock.lead("leader", lead).await?)
}

/// Starts the candidates, and checks from their output that they lead one at a time.
fn run_election() -> Result<(), Box<dyn Error>> {
    let (reader, writer) = io::pipe()?;
    let mut candidates = Vec::new();
    for name in 0..3 {
        let mut candidate = Command::new(std::env::current_exe()?);
        candidate.arg(name.to_string()).stdin(Stdio::piped()).stdout(writer.try_clone()?);
        candidates.push(candidate.spawn()?);
    }
    // Close this copy of the write end, so that reading stops when the last candidate exits.
    drop(writer);
    let mut lines = BufReader::new(reader).lines();
    let mut next = |suffix| -> Result<usize, Box<dyn Error>> {
        let line = lines.next().ok_or("all candidates have exited")??;
        println!("candidate {line}");
        let name = line.strip_suffix(suffix).ok_or_else(|| format!("expected `{suffix}`"))?;
        Ok(name.parse()?)
    };
    let first = next(" leads")?;
    candidates[first].kill()?;
    candidates[first].wait()?;
    println!("candidate {first} was killed; its lock stays on the nodes until it expires");
    for _ in 0..2 {
        let leader = next(" leads")?;
        // Give a second leader time to announce itself, in case the lock failed to exclude it.
        std::thread::sleep(Duration::from_millis(200));
        drop(candidates[leader].stdin.take());
        next(" resigns")?;
        assert!(candidates[leader].wait()?.success(), "the leader should exit cleanly");
    }
    Ok(())
}
