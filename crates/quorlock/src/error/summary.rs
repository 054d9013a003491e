//! Finds the configuration problem or the delay behind a list of node failures, so that an error
//! message can start with it. The list itself is too long to skim.

use crate::error::cause::Cause;
use crate::error::{NodeError, NodeErrorKind};
use crate::resources::Resources;

/// Returns the message of [`Error::NoQuorum`](crate::Error::NoQuorum), without the failures.
pub(super) fn describe_no_quorum(
    resources: &Resources,
    needed: usize,
    total: usize,
    failures: &[NodeError],
) -> String {
    let causes = leading_causes(failures);
    let other_failures = failures.iter().filter(|failure| cause(failure).is_none()).count();
    // A misconfigured node is not the cause if fixing it would still leave no quorum.
    if !causes.is_empty() && other_failures + needed <= total {
        format!("{causes}no quorum for {resources}")
    } else if let Some(delay) = describe_delay(failures, total.saturating_sub(needed)) {
        format!("no quorum for {resources}: {delay}")
    } else if total == 1 {
        format!("no quorum for {resources}: the only node is unavailable. Check it, then try again")
    } else {
        format!(
            "no quorum for {resources}: fewer than {needed} of {total} nodes are available. Check the nodes, then try again"
        )
    }
}

/// Says what is slow and what to do about it, if at most `spare` nodes have failed for other reasons.
fn describe_delay(failures: &[NodeError], spare: usize) -> Option<&'static str> {
    let other_failures = failures.iter().filter(|failure| delay(failure).is_none()).count();
    failures.iter().find_map(delay).filter(|_| other_failures <= spare)
}

fn delay(error: &NodeError) -> Option<&'static str> {
    match error.failure().cause()? {
        Cause::SlowCredentials => Some("the credentials are slow to arrive. Allow a longer wait"),
        Cause::SlowHandshake => Some("connecting is slow. Allow a longer wait"),
        Cause::SlowReplies => Some(
            "replies are slow. Raise `time_limit` above the round-trip time, and make sure that every \
             client's TTL is at least three times as long, or six times for a fenced lock \
             (assumption A6 in docs/guarantees.md)",
        ),
        _ => None,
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

/// Describes the configuration problem that `error` shows, if it shows one.
fn cause(error: &NodeError) -> Option<&'static str> {
    if error.kind() == NodeErrorKind::ConfigMismatch {
        return Some("the nodes have recorded a different node list or `max_ttl`");
    }
    let description = match error.failure().cause() {
        Some(Cause::PasswordRequired | Cause::WrongPassword) => "authentication failed",
        Some(Cause::TlsFile | Cause::NoTrustedRoots) => "the TLS certificates cannot be loaded",
        Some(Cause::KeyDenied | Cause::CommandDenied(_) | Cause::Denied | Cause::DeniedByOs) => {
            "permission denied"
        }
        Some(Cause::TlsAlert | Cause::BadCertificate { .. }) => "the TLS handshake failed",
        Some(Cause::WrongScheme) => "the URL scheme may not match the server's TLS setting",
        Some(Cause::RuntimeBlocked) => "the handle's runtime was blocked",
        Some(Cause::RuntimeEnded) => "the handle's runtime has shut down",
        // This is normal for a moment during a failover.
        _ if error.kind() == NodeErrorKind::Replica => "a node is not a primary",
        _ if error.kind().is_config_problem() => "a node is misconfigured",
        _ => return None,
    };
    Some(description)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Failure;

    #[test]
    fn a_cause_comes_first_only_if_fixing_it_could_restore_the_quorum() {
        let failure = |kind, reason| NodeError::new(&"n".into(), Failure::from_reply(kind, reason));
        let wrong = || failure(NodeErrorKind::Misconfigured, "WRONGPASS invalid password");
        let down = || failure(NodeErrorKind::Down, "Connection refused");
        let describe = |failures: &[NodeError]| describe_no_quorum(&"a".into(), 2, 3, failures);
        for failures in [[wrong(), wrong()], [down(), wrong()]] {
            assert_eq!(describe(&failures), "authentication failed: no quorum for `a`");
        }
        assert_eq!(
            describe(&[wrong(), down(), down()]),
            "no quorum for `a`: fewer than 2 of 3 nodes are available. Check the nodes, then try again"
        );
    }
}
