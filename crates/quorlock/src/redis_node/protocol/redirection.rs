//! Recognizes the errors with which a cluster redirects commands.

use crate::error::{Failure, NodeErrorKind};

/// The reason why a cluster member has not run a command. The client never follows a redirection,
/// because only the witnesses decide where requests go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Redirection {
    /// Another member owns the slot.
    Moved,
    /// The slot is being migrated, or the cluster is down.
    Temporary,
}

impl Redirection {
    pub(crate) fn of(failure: &Failure) -> Option<Self> {
        if failure.kind() != NodeErrorKind::Misconfigured {
            return None;
        }
        match failure.reason().split(' ').next()? {
            "MOVED" => Some(Self::Moved),
            "ASK" | "CLUSTERDOWN" => Some(Self::Temporary),
            _ => None,
        }
    }
}
