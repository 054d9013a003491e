//! Runs work under a lock, and shows that a second request is denied while the lock is held.
//!
//! This is the simplest example. The following command starts five nodes and runs it on them:
//!
//! ```sh
//! cargo run -p quorlock-testkit --bin nodes -- 5 \
//!     cargo run -p quorlock --features config --example hello
//! ```
//!
//! To use your own nodes, set `QUORLOCK_NODES=redis://a,redis://b,redis://c` and run
//! `cargo run -p quorlock --features config --example hello`.

use std::error::Error;

use quorlock::Builder;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = Builder::from_env()?.build()?;

    // `run` waits for the lock, renews it while the work runs, and then releases it.
    let second = redlock.lock("hello").run(async {
        println!("acquired the lock and started the work");
        // `try_lock` does not wait. Locks are not reentrant, so even the holder is denied.
        redlock.try_lock("hello").run(async { "acquired the lock twice" }).await
    });
    assert_eq!(second.await??, None, "the second request should be denied");
    println!("a second request was denied while the lock was held");

    let next = redlock.try_lock("hello").run(async { "the lock is free again" }).await?;
    println!("{}", next.ok_or("the lock is still held after its release")?);
    Ok(())
}
