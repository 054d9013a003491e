//! Compares the host's clock with the nodes' clocks, so that a wrong clock cannot choose a run.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use jiff::{SignedDuration, Timestamp};
use quorlock::Redlock;
use tokio::time::timeout;

/// The largest accepted difference between the host's clock and a node's clock.
const MAX_DIFFERENCE: SignedDuration = SignedDuration::from_mins(5);
/// How long to wait for a node while the other nodes' replies are not conclusive.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if the host's clock is far from the clocks of a majority of the nodes. Nodes that are not
/// connected or do not reply count as neither agreeing nor disagreeing.
pub(crate) async fn check(redlock: &Redlock) -> Result<(), String> {
    let nodes = redlock.nodes();
    let read = async |node: &str| {
        let reply = timeout(REPLY_TIMEOUT, redlock.raw_command(node, &["TIME"])).await;
        let remote = Timestamp::from_second(reply.ok()?.ok()?.first()?.parse().ok()?).ok()?;
        Some((Timestamp::now(), remote))
    };
    let mut readings: FuturesUnordered<_> = nodes.iter().map(|(node, _)| read(node)).collect();
    let quorum = nodes.len() / 2 + 1;
    let mut wrong = 0;
    // Stop as soon as the outcome is certain, so that a frozen node causes no delay.
    while wrong + readings.len() >= quorum
        && let Some(reading) = readings.next().await
    {
        let Some((local, remote)) = reading else { continue };
        wrong += usize::from(local.duration_since(remote).abs() > MAX_DIFFERENCE);
        if wrong >= quorum {
            return Err(format!(
                "cannot tell which run is due: this host's clock shows {local:.0}, which is more than five minutes from the clocks of most nodes ({remote}); correct the clock, or pass --no-clock-check if the nodes are wrong"
            ));
        }
    }
    Ok(())
}
