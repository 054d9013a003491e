//! Shows what happens when four clients request the same lock at the same time.
//!
//! Each client waits for up to half a second. In every round, one client acquires the lock and the
//! other three time out with `Error::Held`.
//!
//! ```sh
//! cargo run -p quorlock-testkit --bin nodes -- 5 \
//!     cargo run -p quorlock --features config --example four_clients
//! ```

use std::error::Error;
use std::time::Duration;

use futures::future::join_all;
use quorlock::{Builder, Error as LockError, Redlock};
use tokio::time::sleep;

/// How long each client waits. This is long enough for one of the four to acquire the lock.
const WAIT_TIMEOUT: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Each handle has its own connections, so it behaves like a separate process.
    let client = |_| Builder::from_env()?.ttl(Duration::from_secs(10)).build();
    let clients: Vec<Redlock> = (0..4).map(client).collect::<Result<_, _>>()?;

    for round in 1..=4 {
        let requests = clients.iter().map(|client| client.lock("test").wait_for(WAIT_TIMEOUT));
        let results = join_all(requests.map(IntoFuture::into_future)).await;

        // `join_all` kept the winner's guard alive until the other clients had timed out.
        let mut winners = 0;
        for (number, result) in results.iter().enumerate() {
            match result {
                Ok(guard) => {
                    winners += 1;
                    println!(
                        "round {round}: client {number} acquired the lock, valid for {:?}",
                        guard.valid_for()
                    );
                }
                Err(LockError::Held { waited, .. }) => {
                    println!("round {round}: client {number} timed out after {waited:?}");
                }
                // Other errors, such as `NoQuorum`, do not mean that the lock is held.
                Err(error) => return Err(error.clone().into()),
            }
        }
        assert_eq!(winners, 1, "exactly one client should hold the lock");
        // Dropping the winner's guard releases the lock.
        drop(results);
        sleep(Duration::from_millis(100)).await;
    }
    for client in clients {
        // A dropped guard releases its lock in the background, and `close` waits for that. An error
        // only means that a node has not confirmed a release, and the key there will expire.
        if let Err(error) = client.close(Duration::from_secs(1)).await {
            eprintln!("{error}");
        }
    }
    Ok(())
}
