//! The smallest example: works under a lock, and shows that no other request gets the lock in the
//! meantime.
//!
//! `cargo run -p quorlock-testkit --bin nodes -- 5 cargo run -p quorlock --example hello`, or with
//! your own nodes in `QUORLOCK_NODES=redis://a,redis://b,redis://c`.

use std::error::Error;

use quorlock::Redlock;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let nodes = std::env::var("QUORLOCK_NODES").map_err(|_| "set QUORLOCK_NODES=URL,URL,...")?;
    let redlock = Redlock::builder([&nodes]).build()?;

    // Waits for the lock, renews it while the work runs, and releases it.
    let second = redlock.lock("hello").run(async {
        println!("held: the work runs");
        // `try_lock` does not wait. The lock is not re-entrant, so its own holder is refused too.
        redlock.try_lock("hello").run(async { "held twice" }).await
    });
    assert_eq!(second.await??, None, "it is held");
    println!("a second request: refused, the lock is held");

    let next = redlock.try_lock("hello").run(async { "released: it is free again" }).await?;
    println!("{}", next.ok_or("it was released, and is not free")?);
    Ok(())
}
