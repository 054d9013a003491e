//! Defines the rules that predict whether locks will last through a node's next failover.

use std::time::Duration;

use crate::commands::doctor::facts::{Facts, Node};
use crate::commands::doctor::findings::{Problem, Severity};
use crate::commands::doctor::groups::{MAINTENANCE_TTL, views};

/// The time that a failover needs after the failure has been detected, including reconnecting and
/// the pause before the new primary is used.
const FAILOVER_TIME: Duration = Duration::from_secs(5);

/// Reports a TTL that a failover outlasts, unless the other nodes can renew the lock meanwhile.
pub(crate) fn short_ttl(node: &Node, facts: &Facts) -> Option<Problem> {
    let detection = detection_time(node).filter(|_| facts.needs_every_node())?;
    let needed = detection.saturating_add(FAILOVER_TIME).saturating_mul(3);
    (facts.ttl < needed).then(|| {
        let what = "takes too long to fail over for held locks to survive";
        let why = "If the primary crashes, commands that hold a lock may be terminated. Locks \
                   remain exclusive.";
        let fix = format!(
            "shorten `down-after-milliseconds` or `cluster-node-timeout`,\n\
             or {}",
            raise_ttl(needed, facts)
        );
        Problem::new("failover-ttl", Severity::Warning, what, why, fix).with_detail(format!(
            "a crash is detected after {detection:?}, and `ttl` is {:?}",
            facts.ttl
        ))
    })
}

/// Returns how long a group takes to detect a crash of its primary, if that is known.
pub(crate) fn detection_time(node: &Node) -> Option<Duration> {
    let node_timeout = || {
        let server = node.server.as_ref().filter(|server| server.is_cluster_member())?;
        server.setting("cluster-node-timeout")?.parse().ok().map(Duration::from_millis)
    };
    views(node.survey.as_ref()?).filter_map(|(_, it)| it.detection).max().or_else(node_timeout)
}

/// Reports `min-replicas-to-write`, unless the TTL is long enough or the other nodes can renew the
/// lock meanwhile.
pub(crate) fn waits_for_replicas(node: &Node, facts: &Facts) -> Option<Problem> {
    let server = node.server.as_ref().filter(|_| node.access.address.is_group())?;
    // `INFO` has this field only if the setting is in effect, and needs no permission for `CONFIG`.
    let is_set = server.info.contains_key("min_slaves_good_slaves");
    (is_set && facts.needs_every_node() && facts.ttl < MAINTENANCE_TTL).then(|| {
        let what = "has `min-replicas-to-write` set";
        let why = "A new primary rejects renewals until enough replicas have synchronized with it, \
                   so even a planned failover can terminate commands that hold a lock.";
        let fix = format!(
            "{}\nuse an even longer TTL if a replica needs over ten seconds to synchronize",
            raise_ttl(MAINTENANCE_TTL, facts)
        );
        Problem::new("min-replicas", Severity::Warning, what, why, fix)
            .with_detail(format!("`ttl` is {:?}", facts.ttl))
    })
}

/// Says how to raise the TTL. It leaves `max_ttl` alone if possible, because a client that changes
/// that setting by itself gets no locks.
fn raise_ttl(ttl: Duration, facts: &Facts) -> String {
    if ttl <= facts.max_ttl {
        return format!("set `ttl` to {ttl:?}");
    }
    format!(
        "set `ttl` and `max_ttl` to {ttl:?}, which lengthens the quarantine\n\
         (\"Change only `max_ttl`\" in docs/maintenance.md)"
    )
}

/// Reports a plain URL that works only because its membership record predates the cluster's growth.
pub(crate) fn outgrown_url(node: &Node, _: &Facts) -> Option<Problem> {
    let address = &node.access.address;
    let server = node.server.as_ref().filter(|_| !node.is_unusable() && !address.is_group())?;
    let what = "is part of a cluster that has outgrown its plain URL";
    let why = "If the membership record is lost, all clients with this URL are refused. The \
               cluster's URL also keeps locks exclusive during a network partition.";
    let fix = format!(
        "unless the new members are temporary, use the URL\n`{}`\n\
         (\"Switch to a group's URL\" in docs/sentinel-and-cluster.md)",
        address.group_url("cluster")
    );
    server.can_be_group.then(|| Problem::new("cluster", Severity::Warning, what, why, fix))
}

pub(crate) fn unreachable_replicas(node: &Node, _: &Facts) -> Option<Problem> {
    let replicas = node.survey.as_ref()?.unreachable_replicas.iter();
    let replicas: Vec<_> = replicas.map(|(address, why)| format!("{address}: {why}")).collect();
    let what = "has replicas that this client cannot reach";
    let why = "The sentinels can reach them. If they promote one, no lock is granted or renewed.";
    let fix = "let clients connect to these addresses, or set `replica-announce-ip`\n\
               to an address that both clients and sentinels can reach";
    let problem = Problem::new("replica-unreachable", Severity::Warning, what, why, fix);
    (!replicas.is_empty()).then(|| problem.with_detail(replicas.join("; ")))
}

pub(crate) fn rejecting_replicas(node: &Node, _: &Facts) -> Option<Problem> {
    // If the primary is unusable too, the client's own password may be the wrong one.
    let survey = node.survey.as_ref().filter(|_| !node.is_unusable())?;
    let replicas = survey.rejecting_replicas.iter();
    let replicas: Vec<_> = replicas.map(|(address, why)| format!("{address}: {why}")).collect();
    let what = "has replicas that reject the client's login";
    let why = "Users and passwords are not replicated. If the sentinels promote one of these \
               replicas, no lock is granted or renewed.";
    let fix = "give each of them the same user and password as the primary\n\
               (\"ACL permissions\" in docs/servers.md)";
    let problem = Problem::new("replica-login", Severity::Warning, what, why, fix);
    (!replicas.is_empty()).then(|| problem.with_detail(replicas.join("; ")))
}

pub(crate) fn restarted_replicas(node: &Node, _: &Facts) -> Option<Problem> {
    let replicas = &node.survey.as_ref()?.misidentified_replicas;
    let what = "has replicas whose restart the sentinels have not noticed";
    let why = "Clients refuse a primary that the sentinels list with its previous ID, so a \
               failover to such a replica can end all held locks.";
    let fix = "wait 30 seconds, and run `quorlock doctor` again before a failover";
    let problem = Problem::new("replica-restarted", Severity::Warning, what, why, fix);
    (!replicas.is_empty()).then(|| problem.with_detail(replicas.join(", ")))
}

/// Reports `cluster-require-full-coverage`. If the setting cannot be read, this is at most a note,
/// because managed services differ in their defaults.
pub(crate) fn depends_on_other_shards(node: &Node, _: &Facts) -> Option<Problem> {
    let server = node.server.as_ref().filter(|_| node.access.address.is_cluster())?;
    let setting = server.setting("cluster-require-full-coverage");
    let shards = views(node.survey.as_ref()?).map(|(_, view)| view.unreplicated_shards).max()?;
    if setting == Some("no") || setting.is_none() && shards == 0 {
        return None;
    }
    let what = "stops granting and renewing locks if any shard is down";
    let why = "That is the effect of `cluster-require-full-coverage yes`, the default. With `no`, \
               other applications get errors only for the keys of the shard that is down.";
    let fix = "if that suits the other applications, do this on every member:\n\
               CONFIG SET cluster-require-full-coverage no";
    if shards == 0 {
        return Some(Problem::new("full-coverage", Severity::Note, what, why, fix));
    }
    let fix = format!(
        "once every member is reachable or has stopped for good,\n\
         give every shard a working replica, or,\n{fix}"
    );
    let problem = if setting.is_some() {
        Problem::new("full-coverage", Severity::Warning, what, why, fix)
    } else {
        let what = "may stop granting and renewing locks if another shard is down";
        let why = "That happens unless `cluster-require-full-coverage` is `no`. The setting could \
                   not be read.";
        Problem::new("full-coverage", Severity::Note, what, why, fix)
    };
    Some(problem.with_detail(format!("other shards without a working replica: {shards}")))
}
