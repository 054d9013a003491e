//! Finds out whether other quorlock clients are connected to a node, from their connection names.

use crate::error::Failure;
use crate::redis_node::core::peers::Peer;
use crate::redis_node::protocol::reply::fail_if_temporary;
use crate::redis_node::protocol::values::{info_number, read, words};
use crate::redis_node::wire::in_flight::NodePipeline;

/// Whether other relevant clients are connected to a node, judging by their connection names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OtherClients {
    None,
    Connected,
    /// The server does not reveal which clients are connected.
    Unknown,
}

impl OtherClients {
    /// Returns advice on how to make the node accept a different `max_ttl`, for error messages.
    pub(crate) fn remedy(self) -> Option<&'static str> {
        match self {
            Self::None => None,
            Self::Connected => Some(
                "stop the other clients and wait for their locks to expire (\"Change only `max_ttl`\" in docs/maintenance.md)",
            ),
            Self::Unknown => Some(
                "follow \"Stop all clients\" in docs/maintenance.md, because this client cannot see the others with `CLIENT LIST`",
            ),
        }
    }
}

/// Returns whether another connected client may hold a lock.
pub(crate) async fn clients_that_may_hold(
    pipeline: &NodePipeline,
    own: &str,
) -> Result<OtherClients, Failure> {
    other_clients(pipeline, own, |peer| peer.may_hold).await
}

/// Returns whether any connected quorlock client other than `own` satisfies `counts`.
///
/// If `CLIENT LIST` is unavailable, the result is `Unknown` unless `INFO` shows that this is the
/// only connection.
pub(crate) async fn other_clients(
    pipeline: &NodePipeline,
    own: &str,
    counts: impl Fn(Peer<'_>) -> bool,
) -> Result<OtherClients, Failure> {
    let clients = pipeline.ask(words(&["CLIENT", "LIST"])).await;
    fail_if_temporary(&clients)?;
    let Some(clients) = read::<String>(&clients) else {
        let reply = pipeline.ask(words(&["INFO", "clients"])).await;
        fail_if_temporary(&reply)?;
        let info: Option<String> = read(&reply);
        return match info.and_then(|info| info_number(&info, "connected_clients")) {
            Some(1) => Ok(OtherClients::None),
            _ => Ok(OtherClients::Unknown),
        };
    };
    let names = clients.split_whitespace().filter_map(|fact| fact.strip_prefix("name="));
    let mut peers = names.filter(|name| !name.starts_with(own)).filter_map(Peer::parse);
    Ok(if peers.any(counts) { OtherClients::Connected } else { OtherClients::None })
}
