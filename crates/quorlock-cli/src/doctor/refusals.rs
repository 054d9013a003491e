//! What a node refuses to its clients, and whom it lets in.

use std::net::IpAddr;

use quorlock::NodeErrorKind;
use quorlock::tools::{Address, MEMBERSHIP_KEY_PREFIX, key_patterns};

use crate::doctor::facts::{Facts, Node, Server, Status, is_for_keys};
use crate::doctor::findings::{Problem, Weight};
use crate::doctor::usage::{MOVE_LOCKS, Usage};

/// Every node that grants no locks has exactly this finding.
pub(crate) fn blocked(node: &Node, facts: &Facts) -> Option<Problem> {
    if let Some(left) = node.status.quarantine_secs() {
        return Some(quarantined(facts).with_detail(format!("for another {left}s")));
    }
    let problem = match &node.status {
        // A member may also be refused as a replica, or redirect the check to another member.
        Status::Refused { .. } if node.server.as_ref().is_some_and(Server::is_cluster_member) => {
            cluster()
        }
        Status::Grants | Status::Quarantined { .. } => by_reply(node.refusal()?, node, facts),
        Status::Refused { kind: NodeErrorKind::Replica, .. } => replica(node),
        Status::Refused { kind: NodeErrorKind::Cluster, .. } => cluster(),
        Status::Refused { kind: NodeErrorKind::SameServer, .. } => same_server(node, facts),
        Status::Refused { kind: NodeErrorKind::ConfigMismatch, said } => mismatch(said, facts),
        Status::Refused { said, .. } => by_reply(said, node, facts),
    };
    let weight = if facts.has_quorum() { Weight::Warning } else { Weight::Error };
    Some(Problem { weight, ..problem })
}

/// The weight depends on the other nodes.
fn problem(
    rule: &'static str,
    what: &'static str,
    why: &'static str,
    fix: &'static str,
) -> Problem {
    Problem::new(rule, Weight::Error, what, why, fix)
}

fn quarantined(facts: &Facts) -> Problem {
    let weight = if facts.has_quorum() { Weight::Note } else { Weight::Error };
    let fix = match weight {
        Weight::Note => "wait, and restart no other node until then",
        _ if facts.are_new => {
            "wait\nor, only for nodes that have never held a lock: quorlock bootstrap"
        }
        _ => "wait",
    };
    let what = "grants no new locks yet";
    let why = "It is new, or has restarted, lost its data or was a replica, so it may have forgotten locks that are held. Or it takes over \
               another `max_ttl`.";
    Problem::new("quarantine", weight, what, why, fix)
}

fn replica(node: &Node) -> Problem {
    let server = node.server.as_ref();
    let primary = server.map(|server| (server.text("master_host"), server.text("master_port")));
    let detail = match primary {
        Some((host, port)) if !host.is_empty() => format!("of {host}:{port}"),
        _ => String::new(),
    };
    let why = "It loses locks when it follows its primary. Do not promote it: a Sentinel group or \
               a managed service may need it for failover.";
    problem("replica", "is a replica", why, REPLACE_NODE).with_detail(detail)
}

const REPLACE_NODE: &str = "replace this node with an independent server (docs/maintenance.md)";

fn cluster() -> Problem {
    let why = "A failover of the cluster can lose locks. Do not reconfigure this server: the \
               cluster needs it.";
    problem("cluster", "is part of a cluster", why, REPLACE_NODE)
}

fn same_server(node: &Node, facts: &Facts) -> Problem {
    let run_id = |node: &Node| node.server.as_ref().map(|server| server.text("run_id").to_owned());
    let own = run_id(node);
    let is_twin = |other: &&Node| other.name != node.name && own.is_some() && run_id(other) == own;
    let twin = facts.nodes.iter().find(is_twin);
    problem(
        "same-server",
        "is the same server as another node",
        "It would count twice: one failure would take two votes.",
        "give the URL of another server in the setting `nodes`",
    )
    .with_detail(twin.map(|twin| format!("the same as {}", twin.name)).unwrap_or_default())
}

fn mismatch(said: &str, facts: &Facts) -> Problem {
    let fix = format!(
        "give all clients the same `nodes` and `max_ttl`\n\
         or stop all clients, wait for the longest `max_ttl` that any of them has,\n\
         and run this in the database of every node (redis-cli -n DB):\n\
         DEL '{MEMBERSHIP_KEY_PREFIX}{}'",
        facts.prefix
    );
    // The part in parentheses says what differs, and then what to do.
    let differs = said.split_once(" (").map_or(said, |(_, differs)| differs);
    let differs = differs.split(": give all clients").next().unwrap_or_default().to_owned();
    let what = "is used by clients with other settings";
    let why = "Clients with different settings could hold the same lock.";
    Problem::new("mismatch", Weight::Error, what, why, fix).with_detail(differs)
}

/// What a server says when it refuses: a part of the text, the name of the rule, what is wrong, why
/// it matters, what mends it.
const REPLIES: [[&str; 5]; 7] = [
    [
        "MISCONF Errors writing to the AOF",
        "cannot-write",
        "refuses writes, since it cannot write to its disk",
        "It can neither grant nor release locks. Its log says why, perhaps the disk is full.",
        "make room on its disk",
    ],
    [
        "MISCONF ",
        "cannot-save",
        "refuses writes, since it could not save its data",
        "It can neither grant nor release locks. Its log says why; the disk may be full. Turning \
         snapshots off would lose any other data at the next restart.",
        "free disk space or make its `dir` writable, then run BGSAVE",
    ],
    [
        "NOREPLICAS ",
        "needs-replicas",
        "refuses writes, since it lacks replicas",
        "It can neither grant nor release locks. `min-replicas-to-write` limits how much data a \
         failover can lose, so set it to 0 only on a dedicated lock server without failover.",
        "reconnect its replicas",
    ],
    ["LOADING ", "loading", "is loading its data", "It has just restarted.", "wait"],
    [
        "BUSY ",
        "busy",
        "runs a script that does not end",
        "It answers nothing else until then. SCRIPT KILL aborts a script that has not written yet. \
         SHUTDOWN NOSAVE, which the server suggests otherwise, loses all unsaved data.",
        "wait for the script, or ask its owner whether it can be aborted",
    ],
    [
        "max number of clients",
        "too-many-clients",
        "lets no more clients in",
        "Clients that lose their connection lose this node. CLIENT LIST shows who has many.",
        "stop the program that leaks connections, or raise `maxclients`",
    ],
    [
        "DENIED ",
        "protected",
        "lets only its own machine in",
        "It is in protected mode, because it has no password. Setting one locks out every \
         application and replica that does not have it yet.",
        REQUIRE_PASSWORD,
    ],
];

const REQUIRE_PASSWORD: &str = "follow \"Require a password\" in docs/servers.md";

/// What follows from the words of a server, or of the library.
fn by_reply(said: &str, node: &Node, facts: &Facts) -> Problem {
    if let Some(problem) = refused(said, node, facts) {
        return problem;
    }
    if said.contains("OOM ") {
        let why = "It has no memory left for locks.";
        return more_memory(Problem::new("full", Weight::Error, "is full", why, ""), node);
    }
    let known = REPLIES.iter().find(|[reply, ..]| said.contains(reply));
    if let Some(&[_, rule, what, why, fix]) = known {
        return problem(rule, what, why, fix);
    }
    let (NodeErrorKind::Down | NodeErrorKind::NoAnswer | NodeErrorKind::Disconnected) = kind(node)
    else {
        let why = "No client can lock there.";
        let fix = "look for these words in docs/errors.md";
        return problem("refused", "cannot be used", why, fix).with_detail(said.to_owned());
    };
    let why = if facts.has_quorum() {
        "Locks still work, but fewer other nodes may fail."
    } else {
        "Too few nodes are left for a lock."
    };
    let said = without_number(said);
    let detail = said.strip_prefix("not connected (").and_then(|said| said.strip_suffix(')'));
    let problem = problem("unreachable", "cannot be reached", why, way_to(node, &said));
    problem.with_detail(detail.unwrap_or(&said).to_owned())
}

/// Adds the fix for a server that is running out of memory. It suggests a new limit only if the
/// current one is known, and the machine has room for the new one and for a forked copy of it.
pub(crate) fn more_memory(problem: Problem, node: &Node) -> Problem {
    let megabytes = |field| node.server.as_ref().map_or(0, |server| server.number(field) >> 20);
    let limit = 2 * megabytes("maxmemory").max(megabytes("used_memory")).max(64);
    let otherwise = "raise `maxmemory` if its machine and replicas have the RAM,\nor ";
    let otherwise = format!("{otherwise}{MOVE_LOCKS}");
    if 2 * limit > megabytes("total_system_memory") {
        return Problem { fix: otherwise.into(), ..problem };
    }
    let risk = "A server that outgrows its machine or container is killed.";
    let fix = format!("CONFIG SET maxmemory {limit}mb").into();
    Problem { fix, ..problem }.if_dedicated(Usage::of(node), risk, &otherwise)
}

/// Faults of TLS: a part of the text, and what mends it. The first one that fits counts.
const TLS: [(&str, &str); 6] = [
    ("?tls_server_name=", "write the name in its certificate into `nodes`, as it says"),
    ("fatal alert", "set `tls_certificate` and `tls_key` to a certificate that it accepts"),
    ("xpired", "renew its certificate (docs/servers.md), or set this machine's clock"),
    ("peer certificate", "set `tls_roots` to the certificate that signs those of the nodes"),
    ("the system trusts no", "set `tls_roots` to the certificate that signs those of the nodes"),
    // What cannot be read is named by its path.
    ("(/", "correct the file: `tls_roots`, `tls_certificate` or `tls_key` names it"),
];

/// What makes a server reachable.
fn way_to(node: &Node, said: &str) -> &'static str {
    let has_tls = node.access.address.has_tls();
    let known = TLS.iter().find(|(part, _)| has_tls && said.contains(part));
    known.map_or("start the server, or correct its URL in the setting `nodes`", |(_, fix)| fix)
}

/// Leaves out the number of an error of the operating system.
fn without_number(said: &str) -> String {
    let split = said.split_once(" (os error ").and_then(|(text, number)| {
        let (_, rest) = number.split_once(')')?;
        Some([text, rest].concat())
    });
    split.unwrap_or_else(|| said.to_owned())
}

fn kind(node: &Node) -> NodeErrorKind {
    match node.status {
        Status::Refused { kind, .. } => kind,
        _ => NodeErrorKind::Refused,
    }
}

/// A login, a command or a key that the server refuses to the clients. `None` if `said` is about
/// something else.
pub(crate) fn refused(said: &str, node: &Node, facts: &Facts) -> Option<Problem> {
    let says = |parts: &[&str]| parts.iter().any(|part| said.contains(part));
    if says(&["WRONGPASS", "NOAUTH"]) {
        let has_password = node.access.has_password;
        let what = if has_password { "refuses the password" } else { "needs a password" };
        let why = "It does nothing for a client that has not logged in.";
        let fix = "correct `username` and `password_file` in the settings, or the URL";
        return Some(Problem::new("password", Weight::Error, what, why, fix));
    }
    let why = "Its clients cannot lock there.";
    if is_for_keys(said) {
        let problem = Problem::new("rights", Weight::Error, "refuses the keys of locks", why, "");
        return Some(grant(problem, node, &key_patterns(&facts.prefix)));
    }
    says(&["NOPERM", "ACL failure in script", "can't run this command"]).then(|| {
        // Redis 6 does not name a command that a script may not call.
        let fix = "give the user the right that ACL LOG names";
        let what = "refuses a command that locks need";
        let problem = Problem::new("rights", Weight::Error, what, why, fix);
        match said.split_once("run the '").and_then(|(_, rest)| rest.split_once('\'')) {
            Some((command, _)) => grant(problem, node, &[format!("+{command}")]),
            None => problem,
        }
    })
}

/// Adds the fix that grants ACL permissions to the clients' user.
fn grant(problem: Problem, node: &Node, permissions: &[String]) -> Problem {
    let user = &node.access.user;
    let fix = format!("ACL SETUSER {user} {}", permissions.join(" ")).into();
    let problem = Problem { fix, ..problem };
    let (risk, otherwise) = if user == "default" {
        (
            "Every client of the default user would get these permissions.",
            "create a user for quorlock (docs/servers.md, \"Rights\")",
        )
    } else if permissions.iter().any(|permission| permission == "~*") {
        (
            "`~*` lets the user read and delete every key.",
            "set a `prefix`, and allow only its keys (docs/servers.md)",
        )
    } else {
        return problem;
    };
    problem.if_dedicated(Usage::of(node), risk, otherwise)
}

/// Rights that show to be missing only when a lock is held or released. The worst comes first.
pub(crate) fn missing_rights(node: &Node, _: &Facts) -> Option<Problem> {
    let missing = &node.server.as_ref()?.missing_rights;
    let (weight, why) = match missing.first()?.as_str() {
        "+set" => (Weight::Error, "No client gets a lock there."),
        "+pexpire" | "+pttl" => {
            (Weight::Error, "Locks cannot be extended there: they end after their TTL.")
        }
        "+del" => (Weight::Warning, "A released lock blocks other clients until its TTL is over."),
        "+exists" => (Weight::Warning, "Several names cannot be locked together."),
        keys if keys.starts_with('~') => {
            (Weight::Warning, "Readers, fencing tokens, or jobs that succeed once need these keys.")
        }
        _ => (Weight::Warning, "After a SCRIPT FLUSH, locks cannot be extended there."),
    };
    let problem = Problem::new("rights", weight, "refuses a command that locks need", why, "");
    Some(grant(problem, node, missing))
}

pub(crate) fn without_password(node: &Node, _: &Facts) -> Option<Problem> {
    let is_open = node.server.is_some() && !node.access.has_password;
    (is_open && is_remote(&node.access.address)).then(|| {
        let why = "Every program that can reach it can delete locks. Setting a password locks out \
                   every application and replica that does not have it yet.";
        Problem::new("open", Weight::Note, "has no password", why, REQUIRE_PASSWORD)
    })
}

pub(crate) fn readable(node: &Node, _: &Facts) -> Option<Problem> {
    (!node.access.address.has_tls() && node.access.has_password && is_remote(&node.access.address))
        .then(|| {
            let what = "gets the password without encryption";
            let why = "Who can listen on the way can log in, and delete locks.";
            let fix = "follow \"From plain connections to TLS\" in docs/servers.md";
            Problem::new("plain", Weight::Note, what, why, fix)
        })
}

/// Whether the server is on another machine, as far as its address shows.
fn is_remote(address: &Address) -> bool {
    address.host().is_some_and(|host| !is_loopback(host))
}

pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}
