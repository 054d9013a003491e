//! Compares the host's clock with the nodes' clocks, so that a wrong clock cannot choose a run.

use std::time::{Duration, SystemTime};

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::error::Error;
use crate::handle::Redlock;
use crate::lock::client::Client;
use crate::quorum::membership::membership_key;
use crate::runtime::clock::saturating_add;

/// The largest accepted difference between the host's clock and a node's clock.
pub(super) const MAX_DIFFERENCE: Duration = Duration::from_mins(5);
/// How long to wait for a node while the other nodes' replies are not conclusive.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the host's clock against the nodes that `redlock` is connected to.
///
/// # Errors
///
/// Returns [`Error::WrongClock`] if it is far from the clocks of a majority of the nodes. Nodes that
/// are not connected or do not reply count as neither agreeing nor disagreeing.
pub async fn check_clock(redlock: &Redlock) -> Result<(), Error> {
    check(&redlock.client).await
}

pub(super) async fn check(client: &Client) -> Result<(), Error> {
    let nodes = &client.nodes;
    let end = saturating_add(nodes.clock.now(), REPLY_TIMEOUT);
    let key = membership_key(&client.settings.prefix);
    let mut replies = FuturesUnordered::new();
    for node in &nodes.list {
        replies.push(node.time(&key));
    }
    let mut wrong = 0;
    // Stop as soon as the outcome is certain, so that a frozen node causes no delay.
    while wrong + replies.len() >= nodes.quorum() {
        let reply = tokio::select! {
            biased;
            reply = replies.next() => reply,
            () = nodes.clock.sleep_until(end) => None,
        };
        let Some(reply) = reply else { break };
        let Some(remote) = reply.ok().and_then(|reply| time_in(&reply)) else { continue };
        let local = nodes.clock.wall();
        let difference = local.duration_since(remote).unwrap_or_else(|behind| behind.duration());
        wrong += usize::from(difference > MAX_DIFFERENCE);
        if wrong >= nodes.quorum() {
            return Err(Error::WrongClock { host: local, nodes: remote });
        }
    }
    Ok(())
}

fn time_in(reply: &[String]) -> Option<SystemTime> {
    let seconds = reply.first()?.parse().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
}
