//! The outcome of a release on each node.

use std::fmt;
use std::sync::Arc;

use crate::error::NodeError;
use crate::quorum::verdict::quorum;

/// The outcome of a release on one node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NodeRelease {
    /// It held the lock, and has deleted all of its keys.
    Deleted,
    /// It held the lock, and keeps it until the end of
    /// [`hold_at_least`](crate::LockRequest::hold_at_least).
    Expires,
    /// At least one key did not exist any more: it had expired, was lost in a restart, or was never
    /// set. The others are released.
    AlreadyGone,
    /// At least one key belongs to another client, and was not touched.
    HeldByAnother,
    /// It never held the lock, so no release was sent.
    NotHeld,
    /// Other tasks of this handle still [read](crate::Redlock::read) with the same lock. The last
    /// of them releases it.
    Shared,
    /// It could not be reached, did not answer in time, or refused; the error says which. The
    /// release is sent again when it is back, or the keys expire.
    Unreachable(NodeError),
    /// It had not answered when a quorum had. The release is on its way.
    Pending,
}

/// The outcome of a release on each node, when a quorum had answered or could not. Releases to the
/// other nodes continue in the background.
#[derive(Clone, Debug)]
pub struct ReleaseReport {
    /// Shared by all reports of a handle.
    names: Arc<[Arc<str>]>,
    releases: Vec<NodeRelease>,
}

impl ReleaseReport {
    /// Both lists are in the order of the nodes.
    pub(crate) fn new(names: &Arc<[Arc<str>]>, releases: Vec<NodeRelease>) -> Self {
        Self { names: Arc::clone(names), releases }
    }

    /// The name of each node, in the order of the URLs, with its outcome.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = (&str, &NodeRelease)> {
        self.names.iter().map(|name| &**name).zip(&self.releases)
    }

    /// Whether a quorum has confirmed the release: it does not hold the lock any more, or only
    /// until the end of [`hold_at_least`](crate::LockRequest::hold_at_least), or for other tasks of
    /// this handle.
    ///
    /// If not, other clients may have to wait until the nodes are back and have received the
    /// release, or the keys have expired.
    pub fn is_confirmed(&self) -> bool {
        use NodeRelease::{Pending, Unreachable};
        let confirmed = self.releases.iter().filter(|it| !matches!(it, Unreachable(_) | Pending));
        confirmed.count() >= quorum(self.releases.len())
    }

    /// How many nodes have deleted all keys.
    pub fn deleted(&self) -> usize {
        self.releases.iter().filter(|release| matches!(release, NodeRelease::Deleted)).count()
    }
}

impl fmt::Display for ReleaseReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (node, release)) in self.nodes().enumerate() {
            f.write_str(if i == 0 { "" } else { "; " })?;
            match release {
                NodeRelease::Deleted => write!(f, "{node}: deleted"),
                NodeRelease::Expires => write!(f, "{node}: expires after `hold_at_least`"),
                NodeRelease::AlreadyGone => write!(f, "{node}: already gone"),
                NodeRelease::HeldByAnother => write!(f, "{node}: held by another client"),
                NodeRelease::NotHeld => write!(f, "{node}: not held"),
                NodeRelease::Shared => write!(f, "{node}: other tasks of this handle still read"),
                NodeRelease::Unreachable(error) => write!(f, "{error}"),
                NodeRelease::Pending => write!(f, "{node}: not answered yet"),
            }?;
        }
        Ok(())
    }
}
