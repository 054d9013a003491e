//! Finds out whether other quorlock clients are connected to a node, from their connection names.

use std::time::Duration;

use crate::error::{Cause, Failure};
use crate::redis_node::core::peers::{OtherClients, Peer};
use crate::redis_node::protocol::reply::{fail_if_temporary, failure};
use crate::redis_node::protocol::values::{info_number, read, words};
use crate::redis_node::wire::in_flight::NodePipeline;
use crate::redis_node::wire::transport::MAX_ALLOWANCE;

/// How many bytes of `CLIENT LIST` a waiting client may request per second. A list of thousands of
/// connections keeps a shared server busy for many milliseconds.
const LIST_BYTES_PER_SECOND: usize = 64 << 10;

/// The result of looking for other clients.
pub(crate) struct ClientSearch {
    pub(crate) found: OtherClients,
    /// How many bytes of the list were read.
    list_bytes: usize,
}

impl ClientSearch {
    /// Returns how long to wait before searching again. A short list needs no pause.
    pub(crate) fn pause(&self) -> Duration {
        Duration::from_secs((self.list_bytes / LIST_BYTES_PER_SECOND) as u64)
    }
}

/// Returns whether another connected client may hold a lock.
pub(crate) async fn clients_that_may_hold(
    pipeline: &NodePipeline,
    own: &str,
) -> Result<OtherClients, Failure> {
    let search = other_clients(pipeline, own, |peer| peer.may_hold).await?;
    Ok(search.found)
}

/// Looks for a connected quorlock client other than `own` that satisfies `counts`.
///
/// If `CLIENT LIST` is unavailable, the result is `Unknown` unless `INFO` shows that this is the
/// only connection. A list that is too long closes the connection.
pub(crate) async fn other_clients(
    pipeline: &NodePipeline,
    own: &str,
    counts: impl Fn(Peer<'_>) -> bool,
) -> Result<ClientSearch, Failure> {
    let clients = pipeline.ask(words(&["CLIENT", "LIST"])).await;
    fail_if_temporary(&clients)?;
    if let Err(error) = &clients
        && failure(error.clone()).is_caused_by(&Cause::ReplyTooLong)
    {
        return Ok(ClientSearch { found: OtherClients::ListTooLong, list_bytes: MAX_ALLOWANCE });
    }
    let Some(clients) = read::<String>(&clients) else {
        let reply = pipeline.ask(words(&["INFO", "clients"])).await;
        fail_if_temporary(&reply)?;
        let info: Option<String> = read(&reply);
        let found = match info.and_then(|info| info_number(&info, "connected_clients")) {
            Some(1) => OtherClients::None,
            _ => OtherClients::Unknown,
        };
        return Ok(ClientSearch { found, list_bytes: 0 });
    };
    let names = clients.split_whitespace().filter_map(|fact| fact.strip_prefix("name="));
    let mut peers = names.filter(|name| !name.starts_with(own)).filter_map(Peer::parse);
    let found = if peers.any(counts) { OtherClients::Connected } else { OtherClients::None };
    Ok(ClientSearch { found, list_bytes: clients.len() })
}
