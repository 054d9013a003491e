//! Elects a leader among three processes. The first leader is killed, the second one resigns, and
//! each time another process takes over. Each term has a fencing token, by which a store can refuse
//! late writes of a former leader: see `payment`.
//!
//! `cargo run -p quorlock-testkit --bin nodes -- 5 cargo run -p quorlock --example leader`

use std::error::Error;
use std::io::{self, BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use quorlock::Redlock;
use tokio::sync::Notify;

fn main() -> Result<(), Box<dyn Error>> {
    std::env::args().nth(1).map_or_else(watch, |name| run_candidate(&name))
}

/// One candidate: waits until it is the leader, and leads until its standard input ends.
#[tokio::main]
async fn run_candidate(name: &str) -> Result<(), Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    // The TTL is the longest time without a leader after one has died.
    let redlock = Redlock::builder([&nodes]).ttl(Duration::from_secs(1)).build()?;
    let resigned = Arc::new(Notify::new());
    let resign = Arc::clone(&resigned);
    // A thread outside of the runtime, since the runtime would wait for a blocking read when it
    // ends.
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

/// Starts the candidates and reads their output. Fails if two lead at the same time, or none.
fn watch() -> Result<(), Box<dyn Error>> {
    let (output, input) = io::pipe()?;
    let mut candidates = Vec::new();
    for name in 0..3 {
        let mut candidate = Command::new(std::env::current_exe()?);
        candidate.arg(name.to_string()).stdin(Stdio::piped()).stdout(input.try_clone()?);
        candidates.push(candidate.spawn()?);
    }
    // Only the candidates have the other end now, so the output ends with the last of them.
    drop(input);
    let mut lines = BufReader::new(output).lines();
    let mut next = |what| -> Result<usize, Box<dyn Error>> {
        let line = lines.next().ok_or("no candidate is left")??;
        println!("candidate {line}");
        let name = line.strip_suffix(what).ok_or_else(|| format!("expected `{what}`"))?;
        Ok(name.parse()?)
    };
    let first = next(" leads")?;
    candidates[first].kill()?;
    candidates[first].wait()?;
    println!("candidate {first} is killed; its lock stays on the nodes until the TTL ends");
    for _ in 0..2 {
        let leader = next(" leads")?;
        // Long enough for a second leader to report itself, if there were one.
        std::thread::sleep(Duration::from_millis(200));
        drop(candidates[leader].stdin.take());
        next(" resigns")?;
        assert!(candidates[leader].wait()?.success(), "it has released the lock");
    }
    Ok(())
}
