//! Resolves a node to the server that one connection attempt should reach.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::TryFutureExt;

use crate::error::{Failure, NodeErrorKind};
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
}

impl Route {
    /// Returns the route to an independent server.
    pub(crate) fn direct(server: Server) -> Self {
        Self { server, gate: None, reached: OnceLock::new() }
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
        Ok(Self { server, gate, reached: OnceLock::new() })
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
        let Some(gate) = &self.gate else { return result };
        if let Some(failure) = gate.closed() {
            return Err(failure);
        }
        result.map_err(|failure| self.blame_primary(gate, failure))
    }

    /// Like [`conclude`](Self::conclude), for an attempt that is overdue.
    pub(crate) fn explain(&self, failure: Failure) -> Failure {
        let Some(gate) = &self.gate else { return failure };
        gate.closed().unwrap_or_else(|| self.blame_primary(gate, failure))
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
