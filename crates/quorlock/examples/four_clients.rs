//! Four clients request the same lock at the same time, and give up after half a second. In each
//! round one client gets the lock, and three get `Error::Held`.
//!
//! `cargo run -p quorlock-testkit --bin nodes -- 5 cargo run -p quorlock --example four_clients`

use std::error::Error;
use std::time::Duration;

use futures::future::join_all;
use quorlock::{Error as LockError, Redlock};
use tokio::time::sleep;

/// How long each client waits: long enough for one of four that compete to get the lock.
const PATIENCE: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    // Each client has its own connections, like a separate process.
    let client = |_| Redlock::builder([&nodes]).ttl(Duration::from_secs(10)).build();
    let clients: Vec<Redlock> = (0..4).map(client).collect::<Result<_, _>>()?;

    for round in 1..=4 {
        let requests = clients.iter().map(|client| client.lock("test").wait_for(PATIENCE));
        let results = join_all(requests.map(IntoFuture::into_future)).await;

        // `results` has the guard of the client that got the lock, which holds it until the others
        // have given up.
        let mut winners = 0;
        for (number, result) in results.iter().enumerate() {
            match result {
                Ok(guard) => {
                    winners += 1;
                    println!("round {round}: client {number} holds it for {:?}", guard.valid_for());
                }
                Err(LockError::Held { waited, .. }) => {
                    println!("round {round}: client {number} gave up after {waited:?}");
                }
                // For example `NoQuorum`: that does not mean that another client holds the lock.
                Err(error) => return Err(error.clone().into()),
            }
        }
        assert_eq!(winners, 1, "exactly one client holds the lock");
        // Releases the lock.
        drop(results);
        sleep(Duration::from_millis(100)).await;
    }
    for client in clients {
        // A dropped guard releases its lock in the background, so wait for that. An error here only
        // means that a node has not confirmed a release yet. Its key expires.
        if let Err(undrained) = client.close(Duration::from_secs(1)).await {
            eprintln!("{undrained}");
        }
    }
    Ok(())
}
