//! Keeps a client waiting for one lock at all times, so that `progress.rs` can check that the lock
//! is taken whenever it is free.

use std::time::Duration;

use quorlock::Redlock;
use tokio::time::sleep;

use crate::options::Plant;
use crate::store::Store;
use crate::{TURN_LENGTH, TURNS_RESOURCE};

/// The pause after a call has given up because there was no quorum.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The pause between turns with [`Plant::StopsWaiting`].
const PLANTED_PAUSE: Duration = Duration::from_mins(1);

/// Acquires the lock, holds it briefly, and immediately requests it again. Never returns.
pub(super) async fn take_turns(redlock: &Redlock, store: &Store, plant: Option<Plant>) {
    loop {
        match redlock.lock(TURNS_RESOURCE).await {
            Ok(_guard) => {
                store.count("turn taken");
                sleep(TURN_LENGTH).await;
            }
            Err(_) => {
                store.count("turn not taken");
                sleep(RETRY_DELAY).await;
            }
        }
        if plant == Some(Plant::StopsWaiting) {
            sleep(PLANTED_PAUSE).await;
        }
    }
}
