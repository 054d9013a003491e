//! Resolves a node to the server that one connection attempt should reach.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::TryFutureExt;

use crate::error::{Cause, Failure, NodeErrorKind};
use crate::redis_node::address::Server;
use crate::redis_node::address::group::{Endpoint, GroupKind, join};
use crate::redis_node::group::Group;
use crate::redis_node::group::gate::Gate;
use crate::redis_node::protocol::reply::failure;
use crate::redis_node::protocol::values::{read, run_id, words};
use crate::redis_node::wire::in_flight::NodePipeline;
use crate::redis_node::wire::transport::{Abort, Connector, Wire, first_success};
use crate::runtime::lock;

/// How long connection attempts share the outcome of a roll call. Attempts are frequent while a
/// primary is down, which is just when its witnesses have other work to do.
const ROLL_CALL_REUSE: Duration = Duration::from_millis(250);

/// The server of an independent node, or the confirmed primary of a group.
pub(crate) struct Route {
    pub(crate) server: Server,
    /// `None` for an independent node.
    pub(crate) gate: Option<Arc<Gate>>,
    /// The address of a group's primary at which a stream was opened.
    reached: OnceLock<Endpoint>,
    /// The server's address, if a cluster member has redirected the attempt to it.
    redirected_to: Option<Endpoint>,
}

impl Route {
    /// Returns the route to an independent server.
    pub(crate) fn direct(server: Server) -> Self {
        Self { server, gate: None, reached: OnceLock::new(), redirected_to: None }
    }

    /// Returns the route to the cluster member that `failure` names, if it is a `MOVED` reply.
    /// `ASK` is never followed, because two members would then serve the locks' slot.
    /// A group follows no redirection, because only its witnesses decide where requests go.
    ///
    /// The member's certificate must match the URL's name. Managed services announce IP addresses
    /// that their certificates lack.
    pub(crate) fn follow(&self, failure: &Failure) -> Option<Self> {
        if self.gate.is_some() {
            return None;
        }
        let mut server = self.server.clone();
        let (Server::Tcp { host, port } | Server::Tls { host, port, .. }) = &mut server else {
            return None;
        };
        let target = moved_to(&failure.reason(), host)?;
        host.clone_from(&target.host);
        *port = target.port;
        Some(Self { redirected_to: Some(target), ..Self::direct(server) })
    }

    /// Asks a group's witnesses for its primary.
    ///
    /// # Errors
    ///
    /// Fails if the witnesses do not confirm a primary.
    pub(crate) async fn to_primary(group: &Arc<Group>) -> Result<Self, Failure> {
        let primary = group.confirm(ROLL_CALL_REUSE).await?;
        let server = group.server(&primary.endpoint);
        let gate = Some(Arc::new(Gate::new(Arc::clone(group), primary)));
        Ok(Self { server, gate, reached: OnceLock::new(), redirected_to: None })
    }

    /// Opens a stream to the server.
    pub(crate) async fn open(
        &self,
        connector: &dyn Connector,
        abort: Abort,
    ) -> Result<Box<dyn Wire>, Failure> {
        let wire = match &self.gate {
            Some(gate) => self.open_primary(gate, connector, abort).await,
            None => connector.connect(self.server.clone(), abort).await,
        };
        wire.map_err(|error| Failure::with_source(NodeErrorKind::Down, error))
    }

    /// Opens a stream to the first of the primary's addresses that accepts one.
    async fn open_primary(
        &self,
        gate: &Arc<Gate>,
        connector: &dyn Connector,
        abort: Abort,
    ) -> io::Result<Box<dyn Wire>> {
        let group = &gate.group;
        let unusable = lock(&group.state).unusable_address.clone();
        let mut endpoints: Vec<Endpoint> = gate.primary.endpoints().cloned().collect();
        endpoints.sort_by_key(|endpoint| Some(endpoint) == unusable.as_ref());
        let connect = move |endpoint: Endpoint| {
            connector
                .connect(group.server(&endpoint), abort.clone())
                .map_ok(|wire| (endpoint, wire))
        };
        match first_success(&*group.clock, endpoints.into_iter().map(connect)).await {
            Ok((endpoint, wire)) => {
                drop(self.reached.set(endpoint));
                Ok(gate.guard(wire))
            }
            Err(errors) => {
                Err(errors.into_iter().next().unwrap_or_else(|| io::ErrorKind::NotFound.into()))
            }
        }
    }

    /// Checks that a group's server is the one that the witnesses mean. One address can lead to two
    /// running servers, for example while a container is being replaced.
    pub(crate) async fn verify(&self, pipeline: &NodePipeline) -> Result<(), Failure> {
        let Some(gate) = &self.gate else { return Ok(()) };
        let is_cluster = matches!(gate.group.address.kind, GroupKind::Cluster);
        let command = if is_cluster { ["CLUSTER", "MYID"] } else { ["INFO", "server"] };
        let reply = pipeline.ask(words(&command)).await;
        let text: Option<String> = read(&reply);
        let id = if is_cluster { text } else { text.as_deref().and_then(run_id) };
        reply.map_err(failure)?;
        if id.as_ref() == Some(&gate.primary.tenure.id) {
            return Ok(());
        }
        let why = format!(
            "its ID is not the one that the {} name; it has just restarted, or this address leads \
             to another server",
            gate.group.address.kind.witnesses()
        );
        Err(Failure::with_source(NodeErrorKind::Unconfirmed, why))
    }

    /// Completes the result of a connection attempt. For a group, the attempt fails if its tenure
    /// has ended, and a failure of the server includes the server's address.
    pub(crate) fn conclude<T>(&self, result: Result<T, Failure>) -> Result<T, Failure> {
        let Some(gate) = &self.gate else { return result.map_err(|it| self.blame_target(it)) };
        if let Some(failure) = gate.closed() {
            return Err(failure);
        }
        result.map_err(|failure| self.blame_primary(gate, failure))
    }

    /// Like [`conclude`](Self::conclude), for an attempt that is overdue.
    pub(crate) fn explain(&self, failure: Failure) -> Failure {
        let Some(gate) = &self.gate else { return self.blame_target(failure) };
        gate.closed().unwrap_or_else(|| self.blame_primary(gate, failure))
    }

    /// Adds the target of the redirection, if there was one. The node's own address is healthy then.
    fn blame_target(&self, failure: Failure) -> Failure {
        let Some(target) = &self.redirected_to else { return failure };
        let mut details = format!("redirected to {target}: {}", failure.reason());
        if failure.is_caused_by(&Cause::SlotMoved) {
            details += "; that member redirects again, so if this persists, check \
                        `cluster-announce-ip` and `cluster-announce-port`";
        }
        failure.with_details(details)
    }

    fn blame_primary(&self, gate: &Gate, failure: Failure) -> Failure {
        let reason = failure.reason();
        if let Some(endpoint) = self.reached.get() {
            // The next attempt prefers another address, in case this one leads to another server.
            lock(&gate.group.state).unusable_address = Some(endpoint.clone());
            return failure.with_details(format!("primary {endpoint}: {reason}"));
        }
        let mut details = format!("primary {}: {reason}", join(gate.primary.endpoints(), " or "));
        if failure.kind() == NodeErrorKind::NoAnswer {
            let setting = match gate.group.address.kind {
                GroupKind::Sentinel { .. } => "replica-announce-ip",
                GroupKind::Cluster => "cluster-announce-ip",
            };
            details += &format!("; if clients cannot reach the announced address, see `{setting}`");
        }
        failure.with_details(details)
    }
}

/// Parses `MOVED SLOT HOST:PORT`. An empty host stands for the `current_host`.
fn moved_to(reply: &str, current_host: &str) -> Option<Endpoint> {
    let (_slot, target) = reply.strip_prefix("MOVED ")?.split_once(' ')?;
    let (host, port) = target.rsplit_once(':')?;
    Endpoint::announced(if host.is_empty() { current_host } else { host }, port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirection_changes_the_address_but_not_the_name_in_the_certificate() {
        let tls = |host: &str, port| Server::Tls {
            host: host.to_owned(),
            port,
            name: "endpoint".to_owned(),
            skips_verification: false,
        };
        for (reply, expected) in [
            ("MOVED 1 10.0.0.9:8500", Some(tls("10.0.0.9", 8500))),
            ("MOVED 1 fd00::9:8500", Some(tls("fd00::9", 8500))),
            ("MOVED 1 :8500", Some(tls("endpoint", 8500))),
            ("MOVED 1 ?:8500", None),
            ("MOVED 1", None),
            ("ASK 1 10.0.0.9:8500", None),
        ] {
            let failure = Failure::from_reply(NodeErrorKind::Refused, reply);
            let route = Route::direct(tls("endpoint", 6379)).follow(&failure);
            assert_eq!(route.map(|route| route.server), expected, "{reply}");
        }
    }
}
