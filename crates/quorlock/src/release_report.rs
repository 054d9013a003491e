//! The per-node results of releasing a lock.

use std::fmt;
use std::sync::Arc;

use crate::error::NodeError;
use crate::quorum::verdict::quorum;

/// The result of releasing a lock on one node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NodeRelease {
    /// The node held the lock and deleted all of its keys.
    Deleted,
    /// The node held the lock, and will let it expire when the
    /// [`hold_at_least`](crate::LockRequest::hold_at_least) time is up.
    Expires,
    /// At least one key was missing, because it had expired, was lost in a restart, or was never
    /// set. Any remaining keys were released.
    AlreadyGone,
    /// At least one key belongs to another client and was left unchanged.
    HeldByAnother,
    /// The node never held the lock, so no release was sent to it.
    NotHeld,
    /// The lock was not released, because other tasks on this handle share the same [read
    /// lock](crate::Redlock::read). It is released with the last of their guards.
    Shared,
    /// The node was unreachable, timed out or rejected the release, as described by the error.
    ///
    /// The release is retried when the node reconnects. Otherwise, the keys expire on their own.
    Unreachable(NodeError),
    /// The node had not replied when the report was created. The release is still in progress.
    Pending,
}

/// The result of releasing a lock, for each node.
///
/// The report is created as soon as a majority of the nodes has replied, or once that has become
/// impossible. Releases on the remaining nodes continue in the background.
#[derive(Clone, Debug)]
pub struct ReleaseReport {
    /// The node names, shared by all of a handle's reports.
    names: Arc<[Arc<str>]>,
    releases: Vec<NodeRelease>,
}

impl ReleaseReport {
    /// Creates a report. `names` and `releases` must both be in node order.
    pub(crate) fn new(names: &Arc<[Arc<str>]>, releases: Vec<NodeRelease>) -> Self {
        Self { names: Arc::clone(names), releases }
    }

    /// Returns an iterator over each node's name and result, in the order of the URLs.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = (&str, &NodeRelease)> {
        self.names.iter().map(|name| &**name).zip(&self.releases)
    }

    /// Returns `true` if a majority of the nodes has confirmed the release.
    ///
    /// A node also counts if it keeps the lock only until the
    /// [`hold_at_least`](crate::LockRequest::hold_at_least) time is up, or only for other readers
    /// on this handle.
    ///
    /// If this returns `false`, other clients may have to wait until the nodes reconnect and
    /// receive the release, or until the keys expire.
    pub fn is_confirmed(&self) -> bool {
        use NodeRelease::{Pending, Unreachable};
        let confirmed = self.releases.iter().filter(|it| !matches!(it, Unreachable(_) | Pending));
        confirmed.count() >= quorum(self.releases.len())
    }

    /// Returns the number of nodes that deleted all of the lock's keys.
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
                NodeRelease::Shared => {
                    write!(f, "{node}: still held by other readers on this handle")
                }
                NodeRelease::Unreachable(error) => write!(f, "{error:?}"),
                NodeRelease::Pending => write!(f, "{node}: no reply yet"),
            }?;
        }
        Ok(())
    }
}
