//! Reports the checks that could not be made, so that the report does not imply that they passed.

use crate::commands::doctor::facts::{Facts, Node, Server};
use crate::commands::doctor::failovers::detection_time;
use crate::commands::doctor::findings::{Problem, Severity};
use crate::commands::doctor::groups::views;

/// Lists what the other rules lacked. This is only a note, because it can be permanent in a healthy
/// setup: providers hide settings, and sentinels keep listing replicas that were removed.
pub(crate) fn checks(node: &Node, facts: &Facts) -> Option<Problem> {
    let server = node.server.as_ref().filter(|_| !node.is_unusable())?;
    let mut missing: Vec<_> = on_server(server, facts).into_iter().map(str::to_owned).collect();
    missing.extend(in_group(node, facts));
    let why = "The checks that need these were skipped. A server may be down, or its settings, the \
               user's permissions, a proxy or a managed service may block a command.";
    let fix = "check the server's settings manually against docs/servers.md";
    let fix = if node.access.address.is_group() {
        format!("{fix},\nand the group against docs/sentinel-and-cluster.md")
    } else {
        fix.to_owned()
    };
    (!missing.is_empty()).then(|| {
        Problem::new("hidden", Severity::Note, "could not be fully checked", why, fix)
            .with_detail(format!("{} unavailable", missing.join(", ")))
    })
}

fn on_server(server: &Server, facts: &Facts) -> Vec<&'static str> {
    let mut missing = server.unavailable_commands.clone();
    // If all of `INFO` is unavailable, it is in the list already.
    let lacks = |field| !server.info.is_empty() && server.text(field).is_empty();
    if server.eviction_policy().may_evict() && (lacks("maxmemory") || lacks("maxmemory_policy")) {
        missing.push("eviction settings");
    }
    let needs_persistence = server.has_completion_records || facts.has_durable_nodes;
    if needs_persistence && lacks("aof_enabled") {
        missing.push("`appendonly`");
    }
    if server.skipped_test_locks {
        missing.push("test locks with this `prefix`");
    }
    missing
}

fn in_group(node: &Node, facts: &Facts) -> Vec<String> {
    let mut missing = Vec::new();
    // Other rules report a survey that has found no primary.
    let Some(survey) = node.survey.as_ref().filter(|survey| survey.primary.is_some()) else {
        return missing;
    };
    if facts.needs_every_node() && detection_time(node).is_none() {
        let is_cluster = node.access.address.is_cluster();
        let setting = if is_cluster { "cluster-node-timeout" } else { "down-after-milliseconds" };
        missing.push(format!("`{setting}`"));
    }
    for (member, _) in views(survey).filter(|(_, view)| view.hides_version) {
        missing.push(format!("version of {member}"));
    }
    for replica in &survey.unchecked_replicas {
        missing.push(format!("replica {replica}"));
    }
    missing
}
