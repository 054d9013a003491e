//! The rules: from what is known of a node to what is wrong with it.

use std::time::Duration;

use crate::doctor::facts::{Facts, Node, Server};
use crate::doctor::findings::{Finding, Problem, Weight, findings};
use crate::doctor::refusals::{self, is_loopback, more_memory};
use crate::doctor::usage::{MOVE_LOCKS, Usage, persistent_data};

/// Looks at one node, and at the others where they matter for it.
type Rule = fn(&Node, &Facts) -> Option<Problem>;

/// Findings of the same weight are printed in this order.
const RULES: [Rule; 18] = [
    refusals::blocked,
    refusals::missing_rights,
    evicts,
    not_durable,
    nearly_full,
    nearly_too_many_clients,
    slow,
    clock_apart,
    old_version,
    on_one_host,
    bad_number,
    has_replicas,
    has_other_data,
    closes_idle_connections,
    refusals::without_password,
    refusals::readable,
    hides_persistence,
    hides_commands,
];

/// Applies every rule to every node.
pub(crate) fn judge(facts: &Facts) -> Vec<Finding> {
    let each = |rule: Rule| {
        facts.nodes.iter().filter_map(move |node| Some((node.name.clone(), rule(node, facts)?)))
    };
    findings(RULES.into_iter().flat_map(each))
}

/// So many nodes on one machine that no quorum is left without it.
fn on_one_host(node: &Node, facts: &Facts) -> Option<Problem> {
    let own = node.access.address.host()?;
    let is_there = |node: &&Node| node.access.address.host() == Some(own);
    let together = facts.nodes.iter().filter(is_there).count();
    let is_vital = facts.nodes.len() - together < facts.quorum();
    (together > 1 && is_vital).then(|| {
        // On the machine of a developer that is as it should be.
        let weight = if is_loopback(own) { Weight::Note } else { Weight::Warning };
        let why = "They fail together, and without them no client gets a lock.";
        let fix = "in production, give each node a machine of its own";
        Problem::new("one-host", weight, "shares a machine with other nodes", why, fix)
    })
}

fn bad_number(_: &Node, facts: &Facts) -> Option<Problem> {
    let nodes = facts.nodes.len();
    let (weight, what, why) = match nodes {
        1 => (
            Weight::Note,
            "is the only node",
            "While it is down or has just restarted, no client gets a lock.",
        ),
        2 => (
            Weight::Warning,
            "is one of two nodes",
            "If either fails, no client gets a lock: one node would be better.",
        ),
        _ if nodes.is_multiple_of(2) => (
            Weight::Note,
            "is one of an even number",
            "One node less would survive as many failures.",
        ),
        _ => return None,
    };
    let fix = "use three or five nodes: docs/maintenance.md says how to change the list";
    Some(Problem::new("number", weight, what, why, fix))
}

/// What is left of a limit below this share is soon used up.
const NEARLY: f64 = 0.9;
/// Clocks that are kept in step differ by far less.
const CLOCKS_APART: f64 = 1.0;
/// The oldest version that is supported.
const OLDEST: (u32, u32) = (6, 2);

fn evicts(node: &Node, _: &Facts) -> Option<Problem> {
    let server = node.server.as_ref()?;
    let policy = server.text("maxmemory_policy");
    let evicts = server.number("maxmemory") > 0 && !["", "noeviction"].contains(&policy);
    let why = "It deletes locks to make room, and another client gets them.";
    let fix = "CONFIG SET maxmemory-policy noeviction";
    let risk = "With `noeviction`, a full cache rejects all writes.";
    evicts.then(|| {
        Problem::new("eviction", Weight::Error, "may evict locks", why, fix)
            .if_dedicated(Usage::of(node), risk, MOVE_LOCKS)
            .with_detail(policy.to_owned())
    })
}

fn nearly_full(node: &Node, _: &Facts) -> Option<Problem> {
    let server = node.server.as_ref().filter(|server| server.refusal.is_none())?;
    let share = share(server.number("used_memory"), server.number("maxmemory"))?;
    // One that evicts has another problem.
    (server.text("maxmemory_policy") == "noeviction").then(|| {
        let why = "A full server grants no locks, and all nodes fill alike.";
        let detail = format!("{share:.0}% of {} MB", server.number("maxmemory") >> 20);
        let problem = Problem::new("memory", Weight::Warning, "is nearly full", why, "");
        more_memory(problem, node).with_detail(detail)
    })
}

fn nearly_too_many_clients(node: &Node, _: &Facts) -> Option<Problem> {
    let server = node.server.as_ref()?;
    let limit = server.number("maxclients");
    let share = share(server.number("connected_clients"), limit)?;
    let why =
        "At the limit, clients that connect again are refused. CLIENT LIST shows who has many.";
    let fix = format!("CONFIG SET maxclients {}", 2 * limit);
    let problem = Problem::new("clients", Weight::Warning, "has nearly too many clients", why, fix);
    Some(problem.with_detail(format!("{share:.0}% of {limit}")))
}

/// How much of a limit is used, in percent. `None` if there is no limit, or enough is left.
fn share(used: u64, limit: u64) -> Option<f64> {
    let share = used as f64 / limit as f64;
    (limit > 0 && share >= NEARLY).then_some(share * 100.0)
}

/// What `durable_nodes` rests on: each setting with its value.
const DURABLE: [(&str, &str); 3] =
    [("appendonly", "yes"), ("appendfsync", "always"), ("no-appendfsync-on-rewrite", "no")];

fn not_durable(node: &Node, facts: &Facts) -> Option<Problem> {
    let server = node.server.as_ref().filter(|_| facts.has_durable_nodes)?;
    let is_wrong = |(name, right): &&(&str, &str)| match server.setting(name) {
        Some(value) => value != *right,
        None => *name == "appendonly" && server.text("aof_enabled") == "0",
    };
    let wrong: Vec<_> = DURABLE.iter().filter(is_wrong).collect();
    let (first, _) = wrong.first()?;
    let commands = wrong.iter().map(|(name, right)| format!("CONFIG SET {name} {right}"));
    // A server that keeps nothing at all is noticed.
    let forgets_all = *first == "appendonly" && server.setting("save") == Some("");
    let (weight, why) = if forgets_all {
        let why = "The clients have `durable_nodes`, but after each restart it refuses new locks for a time.";
        (Weight::Warning, why)
    } else {
        let why =
            "The clients have `durable_nodes`: after a power failure two could hold the same lock.";
        (Weight::Error, why)
    };
    let what = "may lose what it has confirmed";
    let fix = commands.collect::<Vec<_>>().join("\n");
    let mut risk = "`appendfsync always` makes every write wait for the disk.".to_owned();
    if *first == "appendonly" {
        risk += " A server that starts with `appendonly yes` and no append-only file loses all its \
                 data, so wait for the first rewrite before you run CONFIG REWRITE or edit \
                 redis.conf (docs/servers.md).";
    }
    let otherwise = "turn `durable_nodes` off in all clients (docs/servers.md)";
    let problem = Problem::new("durability", weight, what, why, fix);
    Some(problem.if_dedicated(Usage::of(node), &risk, otherwise))
}

fn hides_persistence(node: &Node, facts: &Facts) -> Option<Problem> {
    let server = node.server.as_ref().filter(|_| facts.has_durable_nodes)?;
    let is_hidden = server.setting("appendfsync").is_none() && server.text("aof_enabled") == "1";
    let why = "The clients have `durable_nodes`, which needs `appendfsync always`.";
    let fix = "look for `appendfsync always` in its redis.conf";
    let what = "does not show how it writes to disk";
    is_hidden.then(|| Problem::new("durability-unknown", Weight::Note, what, why, fix))
}

fn hides_commands(node: &Node, _: &Facts) -> Option<Problem> {
    let hidden = &node.server.as_ref().filter(|_| !node.is_refused())?.hidden;
    let why = "These commands are disabled, or quorlock cannot see through a proxy or managed \
               service, so the checks that need them were skipped. Locks work without them.";
    let fix = "compare the server's own settings with docs/servers.md";
    (!hidden.is_empty()).then(|| {
        Problem::new("hidden", Weight::Note, "could not be fully checked", why, fix)
            .with_detail(format!("{} unavailable", hidden.join(", ")))
    })
}

fn slow(node: &Node, facts: &Facts) -> Option<Problem> {
    let Server { latency, .. } = node.server.as_ref()?;
    (*latency > facts.time_limit / 2).then(|| {
        let why = format!("What it grants after {:?} does not count.", facts.time_limit);
        let fix = "look at SLOWLOG GET; for a distant node, set a longer `ttl`";
        let problem = Problem::new("slow", Weight::Warning, "answers slowly", why, fix);
        let latency = Duration::from_millis(latency.as_millis().try_into().unwrap_or(u64::MAX));
        problem.with_detail(format!("after {latency:?}"))
    })
}

fn clock_apart(node: &Node, facts: &Facts) -> Option<Problem> {
    let clock = |node: &Node| node.server.as_ref()?.clock;
    let own = clock(node)?;
    let mut all: Vec<_> = facts.nodes.iter().filter_map(clock).collect();
    all.sort_by(|a, b| a.ahead.total_cmp(&b.ahead));
    let middle = all[all.len() / 2];
    let (ahead, uncertainty) = (own.ahead - middle.ahead, own.uncertainty + middle.uncertainty);
    (ahead.abs() > CLOCKS_APART + uncertainty).then(|| {
        let side = if ahead > 0.0 { "ahead" } else { "behind" };
        let why = "When it is set right in one step, locks end too early or too late.";
        let fix = "stop the server, set the clock, start the server";
        let what = "has another time than the others";
        let millis = (uncertainty * 1e3).ceil();
        let detail = format!("{:.1}s {side}, ±{millis}ms", ahead.abs());
        let risk =
            "A restart interrupts every client, loses unsaved data, and may cause a failover.";
        let otherwise = "let NTP slew the clock instead of stepping it";
        Problem::new("clock", Weight::Warning, what, why, fix)
            .if_dedicated(Usage::of(node), risk, otherwise)
            .with_detail(detail)
    })
}

fn old_version(node: &Node, _: &Facts) -> Option<Problem> {
    let server = node.server.as_ref()?;
    let why = "quorlock is not tested with it.";
    let fix = "upgrade to Redis 6.2 or later, or Valkey (docs/maintenance.md)";
    (server.version()? < OLDEST).then(|| {
        Problem::new("version", Weight::Warning, "has an old version", why, fix)
            .with_detail(server.text("redis_version").to_owned())
    })
}

/// The replicas may belong to a Sentinel group or a managed service, so the fix leaves them alone.
fn has_replicas(node: &Node, _: &Facts) -> Option<Problem> {
    let server = node.server.as_ref().filter(|_| !node.is_refused())?;
    let why = "If the node's address follows a failover, the old and the new primary can grant the \
               same lock. Sentinel and many managed services do not stop the old primary.";
    let fix = "keep the replicas, and use an address that always leads to this server\n\
               (docs/servers.md, \"Replicas and failover\")";
    (server.number("connected_slaves") > 0)
        .then(|| Problem::new("replicas", Weight::Note, "has replicas", why, fix))
}

fn has_other_data(node: &Node, _: &Facts) -> Option<Problem> {
    let keys = persistent_data(node.server.as_ref()?)?;
    let why = "A flush of that data deletes the locks as well, and it takes memory from them.";
    let problem = Problem::new("other-data", Weight::Note, "holds other data", why, MOVE_LOCKS);
    Some(problem.with_detail(format!("{keys} keys without expiry")))
}

fn closes_idle_connections(node: &Node, _: &Facts) -> Option<Problem> {
    let after = node.server.as_ref()?.setting("timeout").filter(|after| *after != "0")?;
    let why = "A lock that comes just then waits until its client is connected again.";
    let risk = "Without a timeout, leaked connections accumulate until `maxclients` is reached.";
    let otherwise = "keep the timeout; quorlock reconnects automatically";
    let what = "closes idle connections";
    let problem = Problem::new("timeout", Weight::Note, what, why, "CONFIG SET timeout 0");
    let problem = problem.if_dedicated(Usage::of(node), risk, otherwise);
    Some(problem.with_detail(format!("after {after}s")))
}

#[cfg(test)]
mod tests;
