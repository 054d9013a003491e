//! Each rule on facts that it must report, and on those of a good cluster.

use std::time::Duration;

use quorlock::NodeErrorKind;
use quorlock::tools::{Address, parse_addresses};

use crate::config::Access;
use crate::doctor::facts::{ClockReading, Facts, KeySample, Node, Server, Status};
use crate::doctor::findings::Weight::{Error, Note, Warning};
use crate::doctor::findings::{Finding, Weight};
use crate::doctor::rules::judge;

fn address(url: String) -> Address {
    parse_addresses(&[url]).expect("the URL is right").remove(0)
}

fn node(number: usize) -> Node {
    let address = address(format!("rediss://10.0.0.{number}"));
    let clock = ClockReading { ahead: 0.0, uncertainty: 0.001 };
    Node {
        name: format!("10.0.0.{number}:6379/0"),
        access: Access { address, user: "app".to_owned(), has_password: true },
        status: Status::Grants,
        server: Some(Server { clock: Some(clock), ..Server::default() }),
    }
}

/// A good cluster.
fn cluster(nodes: usize) -> Facts {
    Facts {
        nodes: (1..=nodes).map(node).collect(),
        are_new: false,
        prefix: "app:".to_owned(),
        has_durable_nodes: false,
        time_limit: Duration::from_millis(500),
    }
}

/// The findings after a change of the first of three good nodes.
fn found(change: impl FnOnce(&mut Node)) -> Vec<Finding> {
    let mut facts = cluster(3);
    change(&mut facts.nodes[0]);
    let findings = judge(&facts);
    for line in findings.iter().flat_map(|finding| finding.problem.fix.lines()) {
        assert!(line.len() <= 73 || line.starts_with("ACL"), "too long for a terminal: {line}");
    }
    findings
}

fn names(findings: &[Finding]) -> Vec<(Weight, &str)> {
    findings.iter().map(|finding| (finding.problem.weight, finding.problem.rule)).collect()
}

fn info(fields: &[(&str, &str)]) -> impl FnOnce(&mut Node) {
    let info = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let info = info.collect();
    move |node| node.server = Some(Server { info, ..Server::default() })
}

/// A server whose only key is the membership record, with these additional fields in `INFO`.
fn dedicated(fields: &[(&str, &str)]) -> Server {
    let all = [("db0", "keys=1,expires=0"), ("connected_slaves", "0")].iter().chain(fields);
    let info = all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    Server { info, sample: KeySample { own: 1, foreign: 0 }, ..Server::default() }
}

fn refused(kind: NodeErrorKind, said: &str) -> impl FnOnce(&mut Node) {
    let said = said.to_owned();
    move |node| node.status = Status::Refused { kind, said }
}

#[test]
fn a_good_cluster_has_no_findings() {
    for nodes in [3, 5, 7] {
        assert_eq!(names(&judge(&cluster(nodes))), []);
    }
}

#[test]
fn the_number_of_nodes_matters() {
    for (nodes, weight) in [(1, Note), (2, Warning), (4, Note)] {
        assert_eq!(names(&judge(&cluster(nodes))), [(weight, "number")]);
    }
}

#[test]
fn what_a_server_says_of_itself_is_judged() {
    for (fields, expected) in [
        (&[("redis_version", "6.0.16")][..], Some((Warning, "version"))),
        (&[("redis_version", "6.2.0")], None),
        (&[("redis_version", "7.2.4"), ("valkey_version", "9.1.2")], None),
        (&[("maxmemory", "0"), ("maxmemory_policy", "allkeys-lru")], None),
        (&[("maxmemory", "9"), ("maxmemory_policy", "allkeys-lru")], Some((Error, "eviction"))),
        (&[("maxmemory", "100"), ("maxmemory_policy", "noeviction"), ("used_memory", "89")], None),
        (
            &[("maxmemory", "100"), ("maxmemory_policy", "noeviction"), ("used_memory", "90")],
            Some((Warning, "memory")),
        ),
        (&[("maxclients", "100"), ("connected_clients", "90")], Some((Warning, "clients"))),
        (&[("connected_slaves", "1")], Some((Note, "replicas"))),
        (&[("db0", "keys=900,expires=890,avg_ttl=1"), ("db1", "keys=9,expires=0")], None),
        (&[("db0", "keys=900,expires=0,avg_ttl=1")], Some((Note, "other-data"))),
    ] {
        assert_eq!(names(&found(info(fields))), Vec::from_iter(expected), "{fields:?}");
    }
}

#[test]
fn a_clock_is_compared_with_those_of_the_others() {
    let clocks = |ahead: &[f64], uncertainty| {
        let mut facts = cluster(ahead.len());
        for (node, &ahead) in facts.nodes.iter_mut().zip(ahead) {
            let clock = Some(ClockReading { ahead, uncertainty });
            node.server = Some(Server { clock, ..Server::default() });
        }
        let findings = judge(&facts);
        let nodes = findings.into_iter().flat_map(|finding| finding.nodes);
        nodes.map(|node| format!("{}: {}", node.node, node.detail)).collect::<Vec<_>>()
    };
    // That of this machine may be the wrong one.
    assert_eq!(clocks(&[60.0, 60.1, 60.9], 0.001), [""; 0]);
    assert_eq!(clocks(&[0.0, 0.1, -3.0], 0.001), ["10.0.0.3:6379/0: 3.0s behind, ±2ms"]);
    assert_eq!(clocks(&[0.0, 0.1, -3.0], 1.0), [""; 0], "the answers took too long to tell");
}

#[test]
fn a_slow_answer_is_one_that_may_come_too_late_for_an_acquire() {
    let with = |latency| {
        let latency = Duration::from_millis(latency);
        found(move |node| node.server = Some(Server { latency, ..Server::default() }))
    };
    assert_eq!(names(&with(250)), []);
    assert_eq!(names(&with(251)), [(Warning, "slow")]);
}

#[test]
fn durable_nodes_need_a_server_that_writes_before_it_answers() {
    let judged = |config: &[(&str, &str)], aof: &str| {
        let mut facts = cluster(3);
        facts.has_durable_nodes = true;
        let config = config.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let server = dedicated(&[("aof_enabled", aof)]);
        facts.nodes[0].server = Some(Server { config: config.collect(), ..server });
        judge(&facts)
            .into_iter()
            .map(|it| (it.problem.weight, it.problem.fix.into_owned()))
            .collect::<Vec<_>>()
    };
    let always = ("appendfsync", "always");
    assert_eq!(judged(&[("appendonly", "yes"), always], "1"), []);
    let fix = |text: &str| text.to_owned();
    assert_eq!(
        judged(&[("appendonly", "yes"), ("appendfsync", "everysec")], "1"),
        [(Error, fix("CONFIG SET appendfsync always"))]
    );
    assert_eq!(
        judged(&[("appendonly", "no"), always, ("save", "3600 1")], "0"),
        [(Error, fix("CONFIG SET appendonly yes"))]
    );
    assert_eq!(
        judged(&[("appendonly", "no"), always, ("save", "")], "0"),
        [(Warning, fix("CONFIG SET appendonly yes"))]
    );
    assert_eq!(judged(&[], "0"), [(Error, fix("CONFIG SET appendonly yes"))]);
    assert_eq!(judged(&[], "1")[0].0, Note, "it does not show more to this user");
}

#[test]
fn a_node_that_grants_no_locks_is_an_error_once_no_quorum_is_left() {
    let mut facts = cluster(3);
    for weight in [Warning, Error] {
        let away = facts.nodes.iter_mut().find(|node| node.grants()).unwrap();
        refused(NodeErrorKind::Down, "not connected (Connection refused (os error 111))")(away);
        let findings = judge(&facts);
        assert_eq!(names(&findings), [(weight, "unreachable")]);
        assert_eq!(findings[0].nodes[0].detail, "Connection refused");
    }
}

#[test]
fn every_node_that_grants_no_locks_has_a_finding_that_says_what_to_do() {
    use NodeErrorKind::{
        Cluster, ConfigMismatch, Disconnected, Down, Misconfigured, NoAnswer, Refused, Replica,
        SameServer, Unclear,
    };
    for (kind, said, rule, fix) in [
        (Replica, "a replica", "replica", "an independent server"),
        (Cluster, "part of a cluster", "cluster", "an independent server"),
        (SameServer, "the same server", "same-server", "another server"),
        (ConfigMismatch, "its other clients (x)", "mismatch", "DEL 'quorlock:marker:app:'"),
        (Down, "not connected (NOAUTH Authentication required.)", "password", "`password_file`"),
        (
            Misconfigured,
            "misconfigured (NOPERM User app has no permissions to run the 'info' command)",
            "rights",
            "ACL SETUSER app +info",
        ),
        (
            Misconfigured,
            "misconfigured (ERR The user executing the script can't run this command)",
            "rights",
            "ACL LOG",
        ),
        (
            Misconfigured,
            "misconfigured (NOPERM No permissions to access a key)",
            "rights",
            "ACL SETUSER app ~app:* ~quorlock:fence:app:* ~quorlock:bar:app:* ~quorlock:queue:app:* ~quorlock:done:app:* \
             ~quorlock:marker:app:",
        ),
        (
            Down,
            "not connected (ERR max number of clients reached)",
            "too-many-clients",
            "raise `maxclients`",
        ),
        (
            Down,
            "not connected (DENIED Redis is running in protected mode)",
            "protected",
            "Require a password",
        ),
        (
            Refused,
            "refused (MISCONF Errors writing to the AOF file: No space)",
            "cannot-write",
            "disk",
        ),
        (Refused, "refused (LOADING Redis is loading)", "loading", "wait"),
        (Refused, "refused (BUSY Redis is busy)", "busy", "ask its owner"),
        (Refused, "refused (OOM command not allowed)", "full", "raise `maxmemory`"),
        (NoAnswer, "no answer within 5s", "unreachable", "start the server"),
        (Disconnected, "disconnected before it answered", "unreachable", "start the server"),
        (Unclear, "an unexpected answer", "refused", "docs/errors.md"),
    ] {
        let findings = found(refused(kind, said));
        assert_eq!(names(&findings), [(Warning, rule)], "{said}");
        assert!(findings[0].problem.fix.contains(fix), "{said}: {}", findings[0].problem.fix);
    }
}

#[test]
fn a_fault_of_tls_names_the_setting_that_mends_it() {
    for (said, setting) in [
        ("invalid peer certificate: UnknownIssuer", "`tls_roots`"),
        ("the system trusts no certificate that can be read", "`tls_roots`"),
        ("received fatal alert: CertificateRequired", "`tls_certificate` and `tls_key`"),
        ("invalid peer certificate: certificate expired: verification time 9", "renew"),
        ("/ca.crt: there is no certificate in it", "`tls_roots`, `tls_certificate` or `tls_key`"),
        ("Connection refused", "start the server"),
    ] {
        let findings = found(refused(NodeErrorKind::Down, &format!("not connected ({said})")));
        assert_eq!(names(&findings), [(Warning, "unreachable")], "{said}");
        assert!(findings[0].problem.fix.contains(setting), "{said}: {}", findings[0].problem.fix);
    }
}

#[test]
fn a_quarantine_ends_by_itself_and_new_servers_need_not_wait() {
    let mut facts = cluster(3);
    let all = [(Note, "restart no other"), (Error, "wait"), (Error, "quorlock bootstrap")];
    for (index, (weight, fix)) in all.into_iter().enumerate() {
        facts.nodes[index].status = Status::Quarantined { ends_in: Duration::from_secs(59) };
        facts.are_new = index == 2;
        let findings = judge(&facts);
        assert_eq!(names(&findings), [(weight, "quarantine")]);
        assert!(findings[0].problem.fix.contains(fix), "{}", findings[0].problem.fix);
    }
}

#[test]
fn nodes_on_one_machine_matter_if_no_quorum_is_left_without_it() {
    let on = |hosts: [&str; 5], password| {
        let mut facts = cluster(5);
        for (node, host) in facts.nodes.iter_mut().zip(hosts) {
            node.access.address = address(format!("redis://{host}"));
            node.access.has_password = password;
        }
        judge(&facts)
            .into_iter()
            .map(|it| (it.problem.weight, it.problem.rule, it.nodes.len()))
            .collect::<Vec<_>>()
    };
    let local = ["localhost", "127.0.0.1", "[::1]", "127.0.0.2", "127.0.0.3"];
    assert_eq!(on(local, false), []);
    assert_eq!(on(["localhost"; 5], false), [(Note, "one-host", 5)]);
    assert_eq!(on(["a", "a", "b", "c", "d"], true), [(Note, "plain", 5)]);
    assert_eq!(on(["a", "a", "a", "b", "c"], false), [(Warning, "one-host", 3), (Note, "open", 5)]);
}

#[test]
fn a_missing_right_weighs_as_much_as_what_fails_without_it() {
    for (missing, weight, fix) in [
        (vec!["+pexpire", "+del"], Error, "ACL SETUSER app +pexpire +del"),
        (vec!["+del"], Warning, "ACL SETUSER app +del"),
        (vec!["+eval"], Warning, "ACL SETUSER app +eval"),
        (vec!["~quorlock:bar:app:*"], Warning, "ACL SETUSER app ~quorlock:bar:app:*"),
    ] {
        let missing_rights = missing.into_iter().map(str::to_owned).collect();
        let server = Server { missing_rights, ..Server::default() };
        let findings = found(|node| node.server = Some(server));
        assert_eq!(names(&findings), [(weight, "rights")]);
        assert_eq!(findings[0].problem.fix, fix);
    }
}

/// The fixes for a server with `fields` in its `INFO` and every problem that a setting could fix.
fn fixes_with(fields: &[(&str, &str)], sample: KeySample) -> Vec<(&'static str, String)> {
    let mut facts = cluster(3);
    facts.has_durable_nodes = true;
    let memory =
        [("maxmemory", "100"), ("used_memory", "99"), ("total_system_memory", "8000000000")];
    let mut all = Vec::new();
    for policy in ["allkeys-lru", "noeviction"] {
        let problems = [("maxmemory_policy", policy), ("aof_enabled", "0")];
        facts.nodes[0].access.user = "default".to_owned();
        facts.nodes[0].server = Some(Server {
            config: [("timeout".to_owned(), "60".to_owned())].into(),
            clock: Some(ClockReading { ahead: 9.0, uncertainty: 0.001 }),
            missing_rights: vec!["+del".to_owned()],
            sample,
            ..dedicated(&[&memory[..], &problems, fields].concat())
        });
        all.extend(judge(&facts).into_iter().map(|it| (it.problem.rule, it.problem.fix.into())));
    }
    all.retain(|(rule, _)| !["other-data", "replicas"].contains(rule));
    all.sort();
    all.dedup();
    let rules: Vec<_> = all.iter().map(|(rule, _)| *rule).collect();
    assert_eq!(rules, ["clock", "durability", "eviction", "memory", "rights", "timeout"]);
    all
}

fn changes_the_server(fix: &str) -> bool {
    ["CONFIG SET", "ACL SETUSER", "stop the server"].iter().any(|change| fix.contains(change))
}

const ONLY_THE_RECORD: KeySample = KeySample { own: 1, foreign: 0 };

#[test]
fn a_dedicated_server_gets_the_direct_fix() {
    for (rule, fix) in fixes_with(&[], ONLY_THE_RECORD) {
        assert!(changes_the_server(&fix) && !fix.contains("otherwise"), "{rule}: {fix}");
    }
}

#[test]
fn no_fix_changes_a_shared_server() {
    for (fields, sample) in [
        (&[("db0", "keys=2,expires=1")][..], KeySample { own: 1, foreign: 1 }),
        (&[("db3", "keys=500,expires=0")], ONLY_THE_RECORD),
        (&[("role", "slave")], ONLY_THE_RECORD),
        (&[("cluster_enabled", "1")], ONLY_THE_RECORD),
    ] {
        for (rule, fix) in fixes_with(fields, sample) {
            assert!(!changes_the_server(&fix), "{fields:?}, {rule}: {fix}");
        }
    }
}

#[test]
fn the_fix_is_conditional_if_the_server_may_be_shared() {
    for (fields, sample) in [
        (&[("db0", "keys=9000,expires=8999")][..], ONLY_THE_RECORD),
        (&[("db3", "keys=1,expires=0")], ONLY_THE_RECORD),
        (&[("connected_slaves", "1")], ONLY_THE_RECORD),
        (&[], KeySample::default()),
    ] {
        for (rule, fix) in fixes_with(fields, sample) {
            let is_conditional = fix.starts_with("only on a dedicated lock server:\n");
            assert!(is_conditional && fix.contains("\notherwise, "), "{fields:?}, {rule}: {fix}");
        }
    }
}

#[test]
fn a_new_memory_limit_exceeds_the_current_usage_and_fits_the_machine() {
    let fix = |limit: u64, used: u64, machine: u64| {
        let [limit, used, machine] = [limit, used, machine].map(|mb| (mb << 20).to_string());
        let memory =
            [("maxmemory", &*limit), ("used_memory", &used), ("total_system_memory", &machine)];
        let server = Server { refusal: Some("OOM command".to_owned()), ..dedicated(&memory) };
        found(|node| node.server = Some(server)).remove(0).problem.fix
    };
    assert_eq!(fix(256, 256, 4096), "CONFIG SET maxmemory 512mb");
    assert_eq!(fix(10, 900, 4096), "CONFIG SET maxmemory 1800mb");
    assert!(!changes_the_server(&fix(3000, 3000, 4096)));
    assert!(!changes_the_server(&fix(0, 0, 0)), "the current limit is unknown");
}

#[test]
fn a_cluster_member_is_reported_as_one_whatever_it_replies() {
    for (kind, said) in
        [(NodeErrorKind::Replica, "a replica"), (NodeErrorKind::Misconfigured, "MOVED 7 a:1")]
    {
        let findings = found(|node| {
            refused(kind, said)(node);
            node.server = Some(dedicated(&[("cluster_enabled", "1"), ("connected_slaves", "1")]));
        });
        assert_eq!(names(&findings), [(Warning, "cluster")], "{said}");
    }
}

#[test]
fn commands_that_a_proxy_hides_are_a_note() {
    let server = Server { hidden: vec!["INFO", "CONFIG"], ..Server::default() };
    let findings = found(|node| node.server = Some(server));
    assert_eq!(names(&findings), [(Note, "hidden")]);
    assert_eq!(findings[0].nodes[0].detail, "INFO, CONFIG unavailable");
}
