//! Shows how workers recover when one of them crashes while holding a lock.
//!
//! Three workers take turns processing nine jobs. One of them stops without releasing the lock. The
//! others wait until the lock expires, and then finish the remaining jobs.
//!
//! ```sh
//! cargo run -p quorlock-testkit --bin nodes -- 5 \
//!     cargo run -p quorlock --features config --example workers
//! ```

use std::error::Error;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use quorlock::{Builder, Redlock};
use tokio::time::sleep;

const JOBS: u32 = 9;

/// A stand-in for a data store. Workers read and write it in separate steps, so two concurrent
/// workers would corrupt it.
#[derive(Default)]
struct Work {
    done: AtomicU32,
    one_has_crashed: AtomicBool,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let work = Work::default();
    let worker = |number: u32| -> Result<_, quorlock::Error> {
        // The other workers wait for at most one TTL after a worker has crashed.
        let redlock = Builder::from_env()?.ttl(Duration::from_secs(1)).build()?;
        Ok(take_turns(number, redlock, &work))
    };
    let (a, b, c) = tokio::try_join!(worker(1)?, worker(2)?, worker(3)?)?;
    println!("jobs per worker: {a}, {b} and {c}");
    assert_eq!(a + b + c, JOBS, "each job should be done exactly once");
    assert!(work.one_has_crashed.load(Relaxed), "one worker should have crashed");
    Ok(())
}

/// Processes jobs until none are left or this worker crashes, and returns how many it completed.
async fn take_turns(number: u32, redlock: Redlock, work: &Work) -> Result<u32, quorlock::Error> {
    let mut turns = 0;
    loop {
        // Give the other workers a chance to acquire the lock.
        sleep(Duration::from_millis(100)).await;
        let guard = redlock.lock("jobs").wait_for(Duration::from_secs(10)).await?;
        let done = work.done.load(Relaxed);
        if done == JOBS {
            guard.release().await?;
            return Ok(turns);
        }
        if done == 3 && !work.one_has_crashed.swap(true, Relaxed) {
            println!("worker {number} crashes while holding the lock");
            // Simulate a killed process by leaving the keys on the nodes with nothing to renew
            // them. Aborting the task or panicking would not do that, because either one drops the
            // guard and so releases the lock.
            let _left_behind = guard.into_lease()?;
            return Ok(turns);
        }
        let job = async {
            sleep(Duration::from_millis(50)).await;
            work.done.store(done + 1, Relaxed);
        };
        guard.run(job).await?;
        turns += 1;
        println!("worker {number} completed job {}", done + 1);
        guard.release().await?;
    }
}
