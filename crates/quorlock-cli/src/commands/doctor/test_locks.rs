//! Acquires real locks, because an endpoint can pass every other check and still reject them.

use std::time::Duration;

use futures::future::join_all;
use quorlock::seam::cli::EXAMPLE_PREFIX;
use quorlock::{Error, NodeErrorKind, Redlock};

use crate::commands::doctor::facts::{Facts, Fault, Node, Server, TEST_NAME_PREFIX};
use crate::commands::doctor::findings::{Problem, Severity};
use crate::failure::describe;

/// The number of names to lock. Behind a sharding proxy, those that are on the same shard as the
/// membership record work.
const NAMES: usize = 16;
/// How long a lock that has failed is retried, so that one late reply is not reported as an error.
const RETRY_TIME: Duration = Duration::from_secs(2);

/// Locks names that no other client uses, and records any error on the nodes that caused it. Does
/// nothing if other findings already explain why that would fail.
pub(crate) async fn acquire(redlock: &Redlock, facts: &mut Facts) {
    let is_restricted = |server: &Server| {
        server.denies_test_key || server.missing_permissions.iter().any(|it| it.starts_with('+'))
    };
    let granting = facts.nodes.iter().filter(|node| node.grants());
    if !facts.has_quorum() || granting.flat_map(|node| &node.server).any(is_restricted) {
        return;
    }
    let error = match lock_all(redlock).await {
        Ok(()) => return,
        // A very long prefix can leave no room for these names.
        Err(Error::InvalidInput(_)) => {
            for server in facts.nodes.iter_mut().flat_map(|node| &mut node.server) {
                server.skipped_test_locks = true;
            }
            return;
        }
        Err(error) => error,
    };
    let failures = match &error {
        Error::NoQuorum { failures, .. } | Error::Quarantined { failures, .. } => &failures[..],
        _ => &[],
    };
    let failure_on = |node: &Node| failures.iter().find(|failure| failure.node() == node.name);
    let names_a_node = facts.nodes.iter().any(|node| node.grants() && failure_on(node).is_some());
    for node in facts.nodes.iter_mut().filter(|node| node.grants()) {
        node.lock_error = if names_a_node {
            failure_on(node).map(Fault::from)
        } else {
            Some(Fault::no_answer(describe(&error)))
        };
    }
}

async fn lock_all(redlock: &Redlock) -> Result<(), Error> {
    let lock = async |number: usize, wait: Duration| {
        // The number is not last, because some proxies put such similar names on the same shard.
        let name = format!("{TEST_NAME_PREFIX}{number}-{}", redlock.id());
        let guard = redlock.lock(name).wait_for(wait).await?;
        guard.extend().await?;
        guard.release().await.map(drop)
    };
    let outcomes = join_all((0..NAMES).map(|number| lock(number, Duration::ZERO))).await;
    for (number, outcome) in outcomes.iter().enumerate() {
        if outcome.is_err() {
            lock(number, RETRY_TIME).await?;
        }
    }
    Ok(())
}

pub(crate) fn failed(node: &Node, _: &Facts) -> Option<Problem> {
    let fault = node.lock_error.as_ref()?;
    // A proxy that sends a script to the shard of its first key makes the record appear to be lost.
    let (why, fix) = if fault.kind == NodeErrorKind::Forgot || rejects_several_slots(node) {
        let why = "The endpoint appears to spread its keys over several shards, but a lock needs \
                   all of quorlock's keys on one.";
        (why, hash_tag_fix() + "\nwith twemproxy, also set `hash_tag: \"{}\"` for its pool")
    } else {
        let why = "The node accepts this client, but a lock could not be acquired, renewed and \
                   released.";
        (why, "look up this message in docs/errors.md".to_owned())
    };
    let problem = Problem::new("lock", Severity::Error, "failed a test lock", why, fix);
    Some(problem.with_detail(fault.message.clone()))
}

/// Reports a missing hash tag that has not made the test locks fail.
pub(crate) fn needs_hash_tag(node: &Node, _: &Facts) -> Option<Problem> {
    let what = "rejects requests for keys in several slots";
    let why =
        "Fencing tokens, read locks, locks on several names and the history need such requests.";
    (rejects_several_slots(node) && node.lock_error.is_none() && !node.is_unusable())
        .then(|| Problem::new("hash-tag", Severity::Warning, what, why, hash_tag_fix()))
}

fn rejects_several_slots(node: &Node) -> bool {
    node.server.as_ref().is_some_and(|server| server.rejects_several_slots)
}

pub(super) fn hash_tag_fix() -> String {
    format!("stop all clients, and set a `prefix` with a hash tag, such as `{EXAMPLE_PREFIX}`")
}

pub(crate) fn denied(node: &Node, _: &Facts) -> Option<Problem> {
    let server = node.server.as_ref().filter(|_| !node.is_unusable())?;
    let what = "denies access to the keys of the test locks";
    let why = "The user may lock only certain names, so it is unknown whether locks work.";
    let fix = format!("allow `~{TEST_NAME_PREFIX}*` for the user, or set the clients' `prefix`");
    server.denies_test_key.then(|| Problem::new("rights", Severity::Warning, what, why, fix))
}
