//! Helpers that find out which commands the nodes support, and how often they have run them.

use quorlock_testkit::{Cluster, Node};
use redis::{Value, from_redis_value};

pub(crate) const DELETES: [&str; 2] = ["delifeq", "delex"];

/// Returns how many times the nodes have executed `command` in total.
pub(crate) async fn runs(cluster: &Cluster, command: &str) -> u64 {
    let counts = cluster.nodes().iter().map(|node| runs_on(node, command));
    futures::future::join_all(counts).await.into_iter().sum()
}

async fn runs_on(node: &Node, command: &str) -> u64 {
    if let Some(embedded) = node.embedded() {
        return count(&embedded.log(), command);
    }
    let stats = node.command(&["INFO", "commandstats"]).await.expect("the node replies");
    let stats: String = from_redis_value(stats).expect("INFO returns a string");
    let prefix = format!("cmdstat_{command}:calls=");
    // The server counts a refused command under `rejected_calls`, not under `calls`.
    let calls = stats.lines().find_map(|line| line.strip_prefix(&prefix)?.split(',').next());
    calls.map_or(0, |calls| calls.parse().expect("the call count is a number"))
}

/// Returns how many lines in an embedded node's log start with `command`.
pub(crate) fn count(log: &[String], command: &str) -> u64 {
    let is_match = |line: &&String| {
        line.split(' ').next().is_some_and(|word| word.eq_ignore_ascii_case(command))
    };
    log.iter().filter(is_match).count() as u64
}

/// Returns the name of the server's native compare-and-delete command, if it reports one.
pub(crate) async fn native(cluster: &Cluster) -> Option<&'static str> {
    let command = [["COMMAND", "INFO"], DELETES].concat();
    let known = cluster.node(0).command(&command).await.expect("the node replies");
    let Value::Array(known) = known else { panic!("{known:?}") };
    let has = DELETES.into_iter().zip(known).find(|(_, known)| *known != Value::Nil);
    has.map(|(name, _)| name)
}
