//! Runs a leader election among three processes.
//!
//! The first leader is killed and the second one resigns. Each time, another process takes over.
//! Every leadership term has a fencing token, which a data store can use to reject late writes from
//! a former leader. The `payment` example shows how to check a token.
//!
//! ```sh
//! cargo run -p quorlock-testkit --bin nodes -- 5 \
//!     cargo run -p quorlock --features config --example leader
//! ```

use std::error::Error;
use std::io::{self, BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use quorlock::{Builder, Term};
use tokio::sync::oneshot;

fn main() -> Result<(), Box<dyn Error>> {
    std::env::args().nth(1).map_or_else(run_election, |name| run_candidate(&name))
}

/// Runs one candidate, which waits to be elected and then leads until its standard input is closed.
#[tokio::main]
async fn run_candidate(name: &str) -> Result<(), Box<dyn Error>> {
    // If the leader dies, there is no leader for up to one TTL.
    let redlock = Builder::from_env()?.ttl(Duration::from_secs(1)).build()?;
    let (close, closed) = oneshot::channel();
    // Read on a plain thread, because the runtime would wait for its own blocking read at shutdown.
    std::thread::spawn(move || close.send(io::read_to_string(io::stdin())));
    let work = async |term: Term| {
        println!("{name} leads");
        term.stopping().await;
        println!("{name} resigns");
        Ok::<_, io::Error>(())
    };
    redlock.lock("leader").lead_until(closed, work, |error| eprintln!("{error}")).await;
    Ok(())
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
