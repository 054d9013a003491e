//! Finds the configuration problem behind a list of node failures, so that an error message can
//! start with it. Retrying does not fix these problems, and the list is too long to skim.

use crate::error::{NodeError, NodeErrorKind};
use crate::resources::Resources;

/// Phrases that may appear in the reason for a failure, and the cause that they indicate. The first
/// match is used.
const PHRASES: [(&[&str], &str); 5] = [
    (&["WRONGPASS", "NOAUTH"], "authentication failed"),
    (&["cannot load TLS file", "the system trusts no"], "the TLS certificates cannot be loaded"),
    (
        &["NOPERM", "ACL failure in script", "can't run this command", "Permission denied"],
        "permission denied",
    ),
    (&["invalid peer certificate", "received fatal alert"], "the TLS handshake failed"),
    (&["`redis://`", "`rediss://`"], "the URL scheme may not match the server's TLS setting"),
];

/// Returns the message of [`Error::NoQuorum`](crate::Error::NoQuorum), without the failures.
pub(super) fn describe_no_quorum(
    resources: &Resources,
    needed: usize,
    total: usize,
    failures: &[NodeError],
) -> String {
    let summary = format!(
        "no quorum for {resources}: the request must succeed on at least {needed} of {total} nodes"
    );
    let other_failures = failures.iter().filter(|failure| cause(failure).is_none()).count();
    // A misconfigured node is not the cause if fixing it would still leave no quorum.
    match leading_causes(failures) {
        causes if !causes.is_empty() && other_failures + needed <= total => causes + &summary,
        _ => summary + ". Check the nodes, then try again",
    }
}

/// Returns the distinct causes of `failures` followed by a colon, or an empty string if none is a
/// configuration problem.
pub(super) fn leading_causes(failures: &[NodeError]) -> String {
    let mut causes: Vec<_> = failures.iter().filter_map(cause).collect();
    causes.sort_unstable();
    causes.dedup();
    if causes.is_empty() { String::new() } else { causes.join(", ") + ": " }
}

fn cause(error: &NodeError) -> Option<&'static str> {
    let reason = error.failure().reason();
    let is_match = |phrases: &[&str]| phrases.iter().any(|phrase| reason.contains(phrase));
    match error.kind() {
        NodeErrorKind::ConfigMismatch => {
            Some("other clients use a different node list or `max_ttl`")
        }
        kind => match PHRASES.iter().find(|(phrases, _)| is_match(phrases)) {
            Some((_, cause)) => Some(cause),
            None => kind.is_config_problem().then_some("a node is misconfigured"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Failure;

    #[test]
    fn a_cause_comes_first_only_if_fixing_it_could_restore_the_quorum() {
        let failure =
            |kind, reason| NodeError::new(&"n".into(), Failure::with_source(kind, reason));
        let wrong = || failure(NodeErrorKind::Misconfigured, "WRONGPASS invalid password");
        let down = || failure(NodeErrorKind::Down, "Connection refused");
        let describe = |failures: &[NodeError]| describe_no_quorum(&"a".into(), 2, 3, failures);
        let summary = "no quorum for `a`: the request must succeed on at least 2 of 3 nodes";
        for failures in [[wrong(), wrong()], [down(), wrong()]] {
            assert_eq!(describe(&failures), format!("authentication failed: {summary}"));
        }
        let outage = describe(&[wrong(), down(), down()]);
        assert_eq!(outage, format!("{summary}. Check the nodes, then try again"));
    }
}
