//! Determines which fixes suit a server that other applications use, or that a provider manages.

use crate::commands::doctor::facts::{Node, Server};
use crate::commands::doctor::findings::Problem;

/// The fix for a server whose settings must not be changed. It refers to the manual because mutual
/// exclusion is lost if clients switch servers without following the procedure there.
pub(crate) const MOVE_LOCKS: &str =
    "move the locks to dedicated servers\n(\"Stop all clients\" in docs/maintenance.md)";

/// The number of keys without an expiry above which a server is assumed to hold application data.
/// quorlock stores only four such keys per prefix.
const MAX_OWN_PERSISTENT_KEYS: u64 = 100;

/// What a server is used for, as far as the clients' ACL user can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    /// Every key belongs to quorlock, and there are no replicas.
    Dedicated,
    /// The server has replicas, has keys that could not be identified, or could not be queried.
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

/// Returns the number of keys without an expiry if there are too many to belong to quorlock.
pub(crate) fn persistent_data(server: &Server) -> Option<u64> {
    let keys = server.count("keys").saturating_sub(server.count("expires"));
    (keys > MAX_OWN_PERSISTENT_KEYS).then_some(keys)
}

impl Problem {
    /// Marks the fix as one that can harm other users of the server. `risk` is a sentence that
    /// describes the harm, and `otherwise` is an alternative that is safe on any server.
    ///
    /// For a shared server, the alternative replaces the fix. If the usage is unknown, both are
    /// shown. `risk` is always shown, because an empty cache looks like a dedicated server.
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

const WHERE: &str = "in the provider's console or the server's configuration";

/// Replaces the parts of the fix that need `CONFIG`, if the node lacks that command.
pub(crate) fn without_config(problem: Problem, node: &Node) -> Problem {
    if !node.lacks_config() {
        return problem;
    }
    // The first three cases refer to procedures in the manual that use `CONFIG`.
    let fix = match problem.rule {
        "persistence" => "turn on append-only persistence in the provider's console\n\
                          do not just add it to redis.conf, because the server would start empty"
            .to_owned(),
        "open" => format!("set a password {WHERE}"),
        "plain" => format!("turn on TLS {WHERE},\nand use a `rediss://` URL"),
        _ => problem.fix.lines().map(reword).collect::<Vec<_>>().join("\n"),
    };
    Problem { fix: fix.into(), ..problem }
}

fn reword(line: &str) -> String {
    let Some((bullet, setting)) = line.split_once("CONFIG SET ") else { return line.to_owned() };
    format!("{bullet}set `{setting}`\n{}{WHERE}", " ".repeat(bullet.len()))
}
