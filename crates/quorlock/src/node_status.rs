//! The status of a node: whether it grants new locks, and what follows for a quorum.

use std::fmt;
use std::time::Duration;

use crate::error::NodeError;

/// The status of a node, as a handle knows it at this moment; see
/// [`Redlock::nodes`](crate::Redlock::nodes).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NodeStatus {
    /// Not connected yet. [`Redlock::connect`](crate::Redlock::connect), the first lock, `resume_lease`,
    /// `release_lease` and `bootstrap` connect the nodes.
    Connecting,
    /// Not connected, for this reason. The library keeps trying in the background.
    Down(NodeError),
    /// The node grants new locks.
    Voting,
    /// The node may have forgotten locks that are still held, so it refuses new locks for a while.
    /// It still extends, repairs and releases locks.
    #[non_exhaustive]
    Quarantined {
        /// How long until the node grants new locks.
        ends_in: Duration,
    },
    /// The node refuses new locks until a setting is changed, its own or one of this client, or
    /// until a replica is a primary. The error says why.
    Refused(NodeError),
}

/// In a few words, for logs and operators; the node's name is not among them.
impl fmt::Display for NodeStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connecting => f.write_str("connecting"),
            Self::Voting => f.write_str("voting"),
            Self::Quarantined { ends_in } => write!(f, "in quarantine for another {ends_in:.1?}"),
            Self::Down(error) | Self::Refused(error) => error.failure().fmt(f),
        }
    }
}

impl NodeStatus {
    /// How long until the node grants new locks; `None` where it is not a matter of time.
    fn votes_in(&self) -> Option<Duration> {
        match self {
            Self::Voting => Some(Duration::ZERO),
            Self::Quarantined { ends_in } => Some(*ends_in),
            Self::Connecting | Self::Down(_) | Self::Refused(_) => None,
        }
    }
}

/// Whether so many nodes are in quarantine that the others are no quorum: then no client can get a
/// lock, and none has got one since the quarantines began.
///
/// Only then may a quarantine be counted from the start of the server process. The process may have
/// run for long under another address: if the other nodes can still grant locks, the server that
/// had this address before may have granted one of them.
pub(crate) fn nobody_can_lock(nodes: &[NodeStatus], quorum: usize) -> bool {
    let quarantined = nodes.iter().filter(|node| matches!(node, NodeStatus::Quarantined { .. }));
    quarantined.count() + quorum > nodes.len()
}

/// Whether `needed` nodes may grant new locks before any quarantine ends: those that grant them
/// now, and those that may come back.
pub(crate) fn may_vote_sooner(nodes: &[NodeStatus], needed: usize) -> bool {
    let is_away = |node: &&NodeStatus| match node {
        NodeStatus::Voting | NodeStatus::Connecting => true,
        NodeStatus::Down(error) | NodeStatus::Refused(error) => !error.failure().is_final(),
        NodeStatus::Quarantined { .. } => false,
    };
    nodes.iter().filter(is_away).count() >= needed
}

/// How long until `needed` nodes grant new locks, if nothing but quarantines stands in the way.
pub(crate) fn quarantine_left(nodes: &[NodeStatus], needed: usize) -> Option<Duration> {
    let mut times: Vec<_> = nodes.iter().filter_map(NodeStatus::votes_in).collect();
    times.sort_unstable();
    let left = *times.get(needed.checked_sub(1)?)?;
    (!left.is_zero()).then_some(left)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::NodeErrorKind;

    fn for_secs(secs: u64) -> NodeStatus {
        NodeStatus::Quarantined { ends_in: Duration::from_secs(secs) }
    }

    #[test]
    fn enough_nodes_grant_locks_when_the_quarantine_of_the_last_one_needed_ends() {
        use NodeStatus::{Connecting, Voting};
        let left = |nodes: &[NodeStatus]| quarantine_left(nodes, 2).map(|left| left.as_secs());
        assert_eq!(left(&[for_secs(9), for_secs(5), for_secs(7)]), Some(7));
        assert_eq!(left(&[for_secs(9), Voting, for_secs(7)]), Some(7));
        assert_eq!(left(&[for_secs(9), Voting, Voting]), None, "enough nodes grant locks");
        assert_eq!(left(&[for_secs(9), Connecting, Connecting]), None, "no quarantine helps");
        assert_eq!(quarantine_left(&[], 0), None);
    }

    #[test]
    fn a_standing_says_what_it_is_and_not_of_whom() {
        let of = |kind: NodeErrorKind| NodeError::new(&"a:1/0".into(), kind.into());
        let shown = [
            NodeStatus::Connecting,
            NodeStatus::Voting,
            NodeStatus::Quarantined { ends_in: Duration::from_millis(4_960) },
            NodeStatus::Down(of(NodeErrorKind::Down)),
            NodeStatus::Refused(of(NodeErrorKind::Replica)),
        ];
        let said = shown.map(|status| status.to_string());
        let expected = [
            "connecting",
            "voting",
            "in quarantine for another 5.0s",
            "not connected",
            "a replica: each node must be an independent server",
        ];
        assert_eq!(said, expected);
    }
}
