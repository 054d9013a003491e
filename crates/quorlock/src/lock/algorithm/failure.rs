//! Describes why a round did not acquire the lock.

use std::time::Duration;

use crate::error::{NodeError, NodeErrorKind, any_quarantined, rules_out_quorum};
use crate::quorum::repeat::MissedQuorum;
use crate::quorum::verdict::NodeSet;
use crate::quorum::{Broadcast, Nodes};

/// The reason why an attempt did not acquire the lock.
#[derive(Debug)]
pub(crate) enum AcquireFailure {
    /// Another client holds the lock or is competing for it.
    Denied {
        basis: Basis,
        /// The rollback (step 5) in progress. Its replies reveal whose keys are on each node.
        undo: Option<Broadcast>,
        /// The index of the first node that denied the lock.
        by: Option<usize>,
        /// Whether a call that does not wait has to resolve a split vote before it may give up. This
        /// is usually so after a writer's round (see `repeated_denial.rs`), and rarely after a
        /// reader's (`shared_read.rs`).
        may_be_split: bool,
    },
    /// Too few nodes were able to vote.
    NoQuorum(Vec<NodeError>),
    /// So many nodes have a *foreign key* under the lock's name that no client can acquire the
    /// lock. A foreign key has no expiry, so it is not a lock and waiting for it is pointless.
    ForeignKey(Vec<NodeError>),
    /// A quorum granted the lock, but not within the time that step 3 allows.
    TooLate { took: Duration },
}

/// What a denial is based on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Basis {
    /// The replies decided a round, which took this long.
    Decided(Duration),
    /// A quorum replied but did not grant the lock, and the round stopped waiting for the other nodes.
    TimedOut,
    /// A probe found a holder, so no attempt was made.
    Probed,
    /// The call has sent no request.
    NothingSent,
}

impl Basis {
    /// Returns how long the round took, if its replies decided it.
    pub(crate) fn round_trip(self) -> Option<Duration> {
        match self {
            Self::Decided(took) => Some(took),
            Self::TimedOut | Self::Probed | Self::NothingSent => None,
        }
    }
}

impl AcquireFailure {
    /// The initial state of a call that has not sent a request yet because other calls on its
    /// handle were already waiting.
    pub(crate) const UNKNOWN_HOLDER: Self =
        Self::Denied { basis: Basis::NothingSent, undo: None, by: None, may_be_split: false };

    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Self::Denied { .. })
    }

    /// Returns `true` for a denial that the replies decided, and if no node has denied the request, as
    /// with [`Self::UNKNOWN_HOLDER`].
    pub(crate) fn is_prompt_denial(&self) -> bool {
        matches!(
            self,
            Self::Denied { basis: Basis::Decided(_), .. } | Self::Denied { by: None, .. }
        )
    }

    /// Returns `true` if there was no quorum and at least one node was in quarantine.
    pub(crate) fn involves_quarantine(&self) -> bool {
        matches!(self, Self::NoQuorum(failures) if any_quarantined(failures))
    }

    /// Returns `true` if there was no quorum and at least one node was not connected.
    pub(crate) fn involves_disconnect(&self) -> bool {
        matches!(self, Self::NoQuorum(failures) if failures.iter().any(is_connection_error))
    }

    /// Returns the nodes that may grant the lock once connections are restored. Only nodes that
    /// failed with something other than a connection error are left out.
    pub(crate) fn granted_or_disconnected(&self, nodes: &Nodes) -> NodeSet {
        let Self::NoQuorum(failures) = self else { return nodes.all() };
        let others = failures.iter().filter(|failure| !is_connection_error(failure));
        let index = |failure: &NodeError| {
            nodes.list.iter().position(|node| **node.name() == *failure.node())
        };
        others.filter_map(index).fold(nodes.all(), NodeSet::without)
    }

    /// Returns `true` if so many nodes failed permanently that fewer than `needed` remain.
    pub(crate) fn is_final(&self, needed: usize, nodes: &Nodes) -> bool {
        matches!(self, Self::NoQuorum(failures) if rules_out_quorum(failures, needed, nodes.len()))
    }
}

impl MissedQuorum for AcquireFailure {
    fn node_failures(&self) -> &[NodeError] {
        match self {
            Self::NoQuorum(failures) => failures,
            _ => &[],
        }
    }
}

fn is_connection_error(failure: &NodeError) -> bool {
    matches!(failure.kind(), NodeErrorKind::Down | NodeErrorKind::Disconnected)
}
