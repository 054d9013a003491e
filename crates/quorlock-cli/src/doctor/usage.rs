//! Whether other applications depend on a server, and which fixes are therefore safe to suggest.

use crate::doctor::facts::{Node, Server};
use crate::doctor::findings::Problem;

/// The fix for a server whose settings must stay as they are. Clients that switch servers without
/// following that page do not exclude each other.
pub(crate) const MOVE_LOCKS: &str = "move the locks to dedicated servers (docs/maintenance.md)";

/// quorlock keeps one key without expiry per prefix, so more than this is application data.
const MAX_OWN_PERSISTENT_KEYS: u64 = 100;

/// What a server is used for, as far as quorlock's user can see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    /// Every key belongs to quorlock, and there are no replicas.
    Dedicated,
    /// The server has replicas or keys that could not be identified, or it did not answer.
    Unknown,
    /// The server holds application data, is a replica, or is a member of a cluster.
    Shared,
}

impl Usage {
    pub(crate) fn of(node: &Node) -> Self {
        let Some(server) = &node.server else { return Self::Unknown };
        let has_data = server.sample.foreign > 0 || persistent_data(server).is_some();
        if has_data || server.is_cluster_member() || server.text("role") == "slave" {
            return Self::Shared;
        }
        let owns_every_key = server.sample.own > 0 && server.sample.own >= server.count("keys");
        if owns_every_key && server.text("connected_slaves") == "0" {
            Self::Dedicated
        } else {
            Self::Unknown
        }
    }
}

/// The number of keys without expiry, if there are too many to be quorlock's.
pub(crate) fn persistent_data(server: &Server) -> Option<u64> {
    let keys = server.count("keys").saturating_sub(server.count("expires"));
    (keys > MAX_OWN_PERSISTENT_KEYS).then_some(keys)
}

impl Problem {
    /// Marks the fix as one that can harm other users of the server. `risk` is a sentence that says
    /// how, and `otherwise` is a fix that is safe on any server.
    ///
    /// The original fix is withheld from a shared server, and made conditional if the usage is
    /// unknown. `risk` is always shown, because an empty cache looks like a dedicated server.
    pub(crate) fn if_dedicated(self, usage: Usage, risk: &str, otherwise: &str) -> Self {
        let (context, fix) = match usage {
            Usage::Dedicated => ("This fix is only for a dedicated lock server.", self.fix),
            Usage::Unknown => {
                let steps: Vec<_> = self.fix.lines().map(|step| format!("- {step}")).collect();
                let steps = steps.join("\n");
                let fix =
                    format!("only on a dedicated lock server:\n{steps}\notherwise, {otherwise}");
                ("Other applications may use this server.", fix.into())
            }
            Usage::Shared => {
                ("This server is not dedicated to locks.", otherwise.to_owned().into())
            }
        };
        Self { why: format!("{} {context} {risk}", self.why).into(), fix, ..self }
    }
}
