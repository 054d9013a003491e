//! Applies `--hold-at-least`, whose length depends on how the command ends.
//!
//! The lock is left to expire on the nodes. This process cannot stay behind to release it later: in
//! a container the launcher may be PID 1, and all other processes are killed when it exits.

use std::time::Duration;

use quorlock::{Error, Guard, Redlock};
use tokio::time::{Instant, sleep};

/// The maximum `--hold-at-least` time for a command that failed or was terminated.
///
/// Hosts with synchronized clocks start a scheduled job within this time of each other. They find
/// the lock still held, and so do not repeat the failed run. A host that starts later retries it.
const HOLD_AFTER_FAILURE: Duration = Duration::from_secs(3);

/// The delay before another try to lengthen a hold.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the hold with which the lock is acquired, and which therefore outlasts a crash. A hold above
/// `max_ttl` would block the retry for too long, so it needs a success.
pub(crate) fn at_acquisition(hold: Duration, max_ttl: Duration) -> Duration {
    if hold > max_ttl { after_failure(hold) } else { hold }
}

/// Returns the hold that remains if the command fails.
pub(crate) fn after_failure(hold: Duration) -> Duration {
    hold.min(HOLD_AFTER_FAILURE)
}

/// Releases the lock so that it expires at `until`, which is within the hold that it was acquired with.
/// If `until` has passed, the lock is released immediately.
pub(crate) async fn shorten(redlock: &Redlock, guard: Guard, until: Instant) {
    // A lost lock cannot become a lease, and dropping its guard would leave its keys.
    if !guard.is_valid() || Instant::now() >= until {
        let _ = guard.release_now().await;
    } else if let Ok(mut lease) = guard.into_lease() {
        lease.set_hold_at_least(until - Instant::now());
        let _ = redlock.release_lease(&lease).await;
    }
}

/// Releases the lock so that it expires at `until`, which is beyond the hold that it was acquired with.
///
/// # Errors
///
/// Fails if no quorum has confirmed the longer hold before the lock expired.
pub(crate) async fn lengthen(redlock: &Redlock, guard: Guard, until: Instant) -> Result<(), Error> {
    let deadline = Instant::now() + guard.valid_for();
    let mut lease = guard.into_lease()?;
    loop {
        lease.set_hold_at_least(until - Instant::now());
        match redlock.resume_lease(&lease).await {
            Ok(guard) => return guard.release().await.map(drop),
            Err(error)
                if !error.is_worth_retrying() || Instant::now() + RETRY_INTERVAL >= deadline =>
            {
                // This removes the lock's copy from a node that has lengthened its key.
                let _ = redlock.release_lease(&lease).await;
                return Err(error);
            }
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_hold_above_max_ttl_waits_for_a_success() {
        let max_ttl = Duration::from_mins(1);
        assert_eq!(at_acquisition(max_ttl, max_ttl), max_ttl);
        assert_eq!(at_acquisition(max_ttl + Duration::from_millis(1), max_ttl), HOLD_AFTER_FAILURE);
    }
}
