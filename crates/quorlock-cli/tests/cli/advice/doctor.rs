//! Runs the commands that `quorlock doctor` suggests on servers that hold application data, and
//! checks that they do no harm.

use std::fs;

use serde_json::Value;

use super::server::{Server, finding, quorlock, report, wait_until};

/// Returns the Redis commands in a finding's fix, including conditional ones.
fn commands(finding: &Value) -> Vec<Vec<&str>> {
    let fix = finding["fix"].as_str().unwrap();
    let from_first_command = |line| {
        let names = ["CONFIG ", "ACL SETUSER ", "REPLICAOF ", "SCRIPT ", "CLUSTER ", "BGSAVE"];
        let start = names.iter().filter_map(|name| str::find(line, name)).min()?;
        Some(str::split(&line[start..], ' ').map(|word| word.trim_matches('\'')).collect())
    };
    fix.lines().filter_map(|line: &str| from_first_command(line)).collect()
}

/// Asserts that the report has a finding for `rule`, and runs the commands of every fix on the
/// server that they are meant for.
#[track_caller]
fn apply(report: &Value, rule: &str, node: &Server, replica: &Server) {
    assert!(finding(report, rule).is_some(), "{rule} is missing: {report}");
    for finding in report["findings"].as_array().unwrap() {
        let is_for_replica = finding["fix"].as_str().unwrap().starts_with("on each replica");
        for command in commands(finding) {
            if is_for_replica { replica } else { node }.run(&command);
        }
    }
}

fn doctor(server: &Server) -> Value {
    report(&mut quorlock(&server.url(), &[]))
}

/// Starts a primary with application data, and a replica of it.
fn shared(config: &str, set_options: &[&str]) -> Option<(Server, Server)> {
    let server = Server::start(config)?;
    server.fill(set_options);
    let replica = server.replica();
    Some((server, replica))
}

/// Returns a closure that runs `doctor` with a short `max_ttl`. First waits for the quarantine to
/// end, because `doctor` would otherwise report that instead of the reason why writes are rejected.
fn short_quarantine(server: &Server) -> impl Fn() -> Value + use<> {
    let url = server.url();
    let ttls = [("QUORLOCK_MAX_TTL", "1s"), ("QUORLOCK_TTL", "1s")];
    let doctor = move || report(quorlock(&url, &[]).envs(ttls));
    wait_until("the quarantine ends", || finding(&doctor(), "quarantine").is_none());
    doctor
}

#[test]
fn a_cache_keeps_its_settings_and_its_replica() {
    let config = "maxmemory 100mb\nmaxmemory-policy allkeys-lru\ntimeout 300";
    let Some((server, replica)) = shared(config, &["EX", "3600"]) else { return };
    let settings = || {
        let names = ["maxmemory", "maxmemory-policy", "timeout", "appendonly", "appendfsync"];
        names.map(|name| server.query::<[String; 2]>(&["CONFIG", "GET", name]).unwrap())
    };
    let before = settings();
    let report = report(quorlock(&server.url(), &[]).env("QUORLOCK_DURABLE_NODES", "true"));
    apply(&report, "eviction", &server, &replica);
    assert_eq!(settings(), before);
    server.assert_unharmed(&replica);
}

#[test]
fn the_fix_is_conditional_for_a_user_that_cannot_sample_keys() {
    let Some(server) = Server::start("maxmemory 100mb\nmaxmemory-policy allkeys-lru") else {
        return;
    };
    let user = format!("ACL SETUSER locks on >secret {} -scan", quorlock_testkit::rights());
    server.run(&user.split(' ').collect::<Vec<_>>());
    let fix = || {
        let report = report(&mut quorlock(&server.url().replace("//", "//locks:secret@"), &[]));
        finding(&report, "eviction").unwrap()["fix"].as_str().unwrap().to_owned()
    };
    assert_eq!(fix(), "CONFIG SET maxmemory-policy noeviction");
    server.fill(&["EX", "3600"]);
    assert!(fix().starts_with("only on a dedicated lock server"), "{}", fix());
}

#[test]
fn a_primary_and_its_replica_stay_attached() {
    let Some((server, replica)) = shared("", &[]) else { return };
    apply(&doctor(&server), "replicas", &server, &replica);
    server.assert_unharmed(&replica);
    apply(&doctor(&replica), "replica", &replica, &replica);
    server.assert_unharmed(&replica);
}

#[test]
fn members_of_a_cluster_are_left_alone() {
    let config = "maxmemory 100mb\nmaxmemory-policy allkeys-lru";
    let Some(primary) = Server::cluster_member(config) else { return };
    let replica = Server::cluster_member(config).unwrap();
    primary.take_all_slots();
    replica.run(&["CLUSTER", "MEET", "127.0.0.1", &primary.port.to_string()]);
    let id: String = primary.query(&["CLUSTER", "MYID"]).unwrap();
    wait_until("the members know each other", || {
        replica.query::<()>(&["CLUSTER", "REPLICATE", &id]).is_ok()
    });
    wait_until("the replica is in sync", || replica.has_info("master_link_status:up"));
    wait_until("the cluster is up", || primary.query::<()>(&["GET", "a"]).is_ok());
    for member in [&primary, &replica] {
        let report = doctor(member);
        assert!(finding(&report, "eviction").is_some(), "{report}");
        let findings = report["findings"].as_array().unwrap();
        assert!(findings.iter().all(|finding| commands(finding).is_empty()), "{report}");
    }

    // Two members are too few for a cluster's URL, so the advice must be a plain one.
    let doctor = |url: &str| report(quorlock(url, &[]).env("QUORLOCK_PREFIX", "{locks}:"));
    let report = doctor(&primary.url().replace("redis:", "redis+cluster:"));
    assert!(report["findings"][0]["fix"].to_string().contains("a plain `redis://`"), "{report}");
    let plain_url = primary.url() + "?quarantine=off";
    let report = doctor(&plain_url);
    assert!(report["granting"] == 1 && finding(&report, "cluster").is_none(), "{report}");

    let third = Server::cluster_member(config).unwrap();
    third.run(&["CLUSTER", "MEET", "127.0.0.1", &primary.port.to_string()]);
    let members = || primary.query::<String>(&["CLUSTER", "NODES"]).unwrap().lines().count();
    wait_until("the third member has joined", || members() == 3);
    let report = doctor(&plain_url);
    assert!(report["granting"] == 1 && finding(&report, "cluster").is_some(), "{report}");
}

#[test]
fn a_server_that_could_not_save_keeps_its_data_across_a_restart() {
    let Some(mut server) = Server::start("save 3600 1") else { return };
    let replica = server.replica();
    let doctor = short_quarantine(&server);
    server.fill(&[]);
    // Put a directory in place of the snapshot file, so that `BGSAVE` fails.
    let snapshot = server.path().join("dump.rdb");
    let _ = fs::remove_file(&snapshot);
    fs::create_dir_all(snapshot.join("obstacle")).unwrap();
    server.run(&["BGSAVE"]);
    wait_until("the snapshot fails", || server.has_info("rdb_last_bgsave_status:err"));

    let report = doctor();
    fs::remove_dir_all(&snapshot).unwrap();
    apply(&report, "cannot-save", &server, &replica);
    wait_until("the server accepts writes", || server.query::<()>(&["SET", "a", "b"]).is_ok());
    server.restart();
    server.assert_unharmed(&replica);
}

#[test]
fn a_primary_that_lacks_a_replica_keeps_its_protection_against_data_loss() {
    let Some((server, replica)) = shared("", &[]) else { return };
    let doctor = short_quarantine(&server);
    server.run(&["CONFIG", "SET", "min-replicas-to-write", "2"]);
    apply(&doctor(), "needs-replicas", &server, &replica);
    let [_, value]: [String; 2] =
        server.query(&["CONFIG", "GET", "min-replicas-to-write"]).unwrap();
    assert_eq!(value, "2");
}
