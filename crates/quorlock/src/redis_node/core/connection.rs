//! Describes a connection to a node, as its handshake has set it up.

use std::sync::Arc;

use redis::ProtocolVersion;

use crate::error::Failure;
use crate::redis_node::core::eligibility::NodeCheck;
use crate::redis_node::group::gate::Gate;
use crate::redis_node::protocol::command::NativeDelete;
use crate::redis_node::wire::in_flight::NodePipeline;
use crate::redis_node::wire::login::Handshake;
use crate::redis_node::wire::pending_steps::PendingSteps;
use crate::redis_node::wire::tracking::Invalidations;

/// A connection that has logged in.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) pipeline: Arc<NodePipeline>,
    pub(crate) invalidations: Arc<Invalidations>,
    pub(crate) protocol: ProtocolVersion,
    pub(crate) handshake: Handshake,
    /// Whether the connection receives the handle's notices about wait queues, or will once its
    /// `pending_steps` have succeeded.
    pub(crate) is_subscribed: bool,
    pub(crate) pending_steps: Arc<PendingSteps>,
    /// The tenure that this connection belongs to, if the node is a group.
    pub(crate) gate: Option<Arc<Gate>>,
}

impl Connection {
    /// Returns whether this connection can receive invalidation messages. With RESP2, a server
    /// accepts `CLIENT TRACKING` and stores the entries, but never sends anything.
    pub(crate) fn can_track(&self) -> bool {
        self.protocol != ProtocolVersion::RESP2
    }

    /// Returns what the server's error means on this connection. For a group, a redirection is a
    /// temporary failure instead of a sign of a wrong URL.
    pub(crate) fn reinterpret(&self, failure: Failure) -> Failure {
        match &self.gate {
            Some(gate) => gate.reinterpret(failure),
            None => failure,
        }
    }

    /// Returns why no new lock may be acquired on this connection now, if a sentinel objects.
    #[inline]
    pub(super) fn objection(&self) -> Option<Failure> {
        self.gate.as_ref()?.objection()
    }

    /// Returns whether both values describe the same connection.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.pipeline, &other.pipeline)
    }

    /// Sets the connection name, unless the server might hang up on that command.
    pub(super) fn rename(&self, name: &str) {
        if self.handshake != Handshake::Minimal {
            self.pending_steps.rename(&self.pipeline, name);
        }
    }
}

/// A connection that has finished its handshake and is about to become the node's current
/// connection.
pub(crate) struct Opened {
    pub(crate) connection: Connection,
    pub(crate) identity: Identity,
    /// Whether the previous connection could not be killed, and so may still deliver commands.
    pub(crate) overlaps: bool,
    /// The server's native compare-and-delete command, if it has one.
    pub(crate) native: Option<NativeDelete>,
    /// The result of the node check, which decides whether the node may grant new locks.
    pub(crate) check: NodeCheck,
}

/// The details of a connection that the next connection needs in order to kill it on the server and
/// to use the same handshake.
#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) handshake: Handshake,
    /// The server's `run_id`, which changes when the server restarts.
    pub(crate) run_id: Option<String>,
    /// The connection's `CLIENT ID` on that server.
    pub(crate) client_id: Option<i64>,
    /// Whether a cluster's redirection has led to that server.
    pub(crate) is_redirected: bool,
}
