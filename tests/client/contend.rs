//! The `contend` mode, which acquires and releases a lock `--rounds` times.
//!
//! Each holder creates a marker file, which fails if the file already exists. This detects two
//! simultaneous holders without relying on any clock.

use std::fs;
use std::time::Duration;

use quorlock::Error;

use crate::console::{Console, say};
use crate::hold::close;
use crate::options::Options;

pub(crate) async fn run(options: &Options, console: &mut Console) {
    let contending = contend(options);
    tokio::select! {
        biased;
        _ = console.next() => {}
        result = contending => match result {
            Ok(()) => say("done"),
            Err(error) => say(format_args!("error {error:?}")),
        },
    }
}

async fn contend(options: &Options) -> Result<(), Error> {
    let redlock = options.redlock()?;
    for round in 0..options.rounds {
        let guard = redlock.lock(options.resource.as_str()).await?;
        let entered = fs::File::create_new(&options.inside);
        say(if entered.is_ok() { "acquired" } else { "violation" });
        tokio::time::sleep(Duration::from_millis(u64::from(round % 3))).await;
        // If the lock was lost, the marker file may belong to a legitimate new holder.
        if entered.is_ok() && guard.is_valid() {
            fs::remove_file(&options.inside).ok();
        }
        guard.release().await?;
    }
    close(&redlock).await;
    Ok(())
}
