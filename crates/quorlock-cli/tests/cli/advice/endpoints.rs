//! Runs the CLI on endpoints that pass the node check, but fail some requests.

use std::thread;

use quorlock_testkit::command_proxy::{Action, CommandProxy, Rule};

use super::server::{Server, finding, quorlock, report, text};

/// Starts a proxy, and returns it with its URL.
fn proxy(server: &Server, rule: impl Rule) -> (CommandProxy, String) {
    let proxy = CommandProxy::start(([127, 0, 0, 1], server.port).into(), rule);
    let url = format!("redis://{}?quarantine=off", proxy.addr());
    (proxy, url)
}

#[test]
fn repeated_failures_to_read_a_completion_record_are_reported_and_end_a_limited_wait() {
    let Some(server) = Server::start("") else { return };
    let (_proxy, url) = proxy(&server, Action::reject("LOADING this shard").on("quorlock:done:"));
    for option in ["--no-wait", "--wait=2s"] {
        let output =
            quorlock(&url, &["run", option, "--once", "1", "a", "--", "true"]).output().unwrap();
        let printed = text(&output);
        assert_eq!(output.status.code(), Some(69), "{printed}");
        assert_eq!(
            printed.matches("completion record, and will try again").count(),
            1,
            "{printed}"
        );
        assert!(printed.contains("LOADING this shard"), "{printed}");
    }
}

/// Runs `doctor`, and returns its exit status and output.
fn doctor(url: &str, prefix: &str) -> (Option<i32>, String) {
    let output = quorlock(url, &["doctor"]).env("QUORLOCK_PREFIX", prefix).output();
    let output = output.expect("quorlock should start");
    (output.status.code(), text(&output))
}

#[test]
fn doctor_fails_on_a_sharded_endpoint_until_the_prefix_has_a_hash_tag() {
    let Some(server) = Server::start("") else { return };
    let rule = Action::reject("CROSSSLOT Keys in request").when(|words| {
        let has_several_keys = words[0].starts_with("EVAL") && !["0", "1"].contains(&&*words[2]);
        has_several_keys && !words[3].contains('{')
    });
    let (_proxy, url) = proxy(&server, rule);
    // With tracking, a plain lock has only one key.
    for (url, expected) in [(url.clone(), 1), (url + "&protocol=resp2", 2)] {
        let (code, printed) = doctor(&url, "");
        assert!(code == Some(expected) && printed.contains("hash tag"), "{printed}");
        assert_eq!(printed.contains("CROSSSLOT"), expected == 2, "{printed}");
        assert_eq!(doctor(&url, "{locks}:").0, Some(0));
    }
}

#[test]
fn doctor_fails_if_only_some_names_can_be_locked() {
    let Some(server) = Server::start("") else { return };
    let (_proxy, url) = proxy(&server, Action::reject("LOADING this shard").on("doctor-9-"));
    let (code, printed) = doctor(&url, "");
    assert!(code == Some(2) && printed.contains("LOADING this shard"), "{printed}");
    assert!(printed.contains("Locks cannot be acquired"), "{printed}");
}

#[test]
fn concurrent_doctors_need_only_the_documented_keys_and_leave_no_locks() {
    let keys = quorlock::tools::key_patterns("app:").join(" ");
    let rights = quorlock_testkit::rights().replace("~*", &keys);
    let Some(server) = Server::start(&format!("user app on >pw {rights}")) else { return };
    let url = server.url().replace("//", "//app:pw@") + "?quarantine=off";
    thread::scope(|scope| {
        for run in [(); 3].map(|()| scope.spawn(|| doctor(&url, "app:"))) {
            let (code, printed) = run.join().unwrap();
            assert_eq!(code, Some(0), "{printed}");
        }
    });
    assert_eq!(server.query::<Vec<String>>(&["KEYS", "*"]).unwrap(), ["quorlock:marker:app:"]);

    // Without a prefix, the user can still lock names such as `app:report`.
    server.run(&["ACL", "SETUSER", "app", "~quorlock:*"]);
    let (code, printed) = doctor(&url, "");
    assert!(code == Some(1) && printed.contains("`~quorlock-doctor-*`"), "{printed}");
    server.run(&["ACL", "SETUSER", "app", "~quorlock-doctor-*"]);
    assert_eq!(doctor(&url, "").0, Some(0));
}

#[test]
fn doctor_reports_a_server_without_the_commands_of_redis_6_2() {
    let Some(server) = Server::start("") else { return };
    let rule = Action::reject("ERR syntax error")
        .when(|words| words[0] == "EVAL" && words[1].contains("BYSCORE"));
    let (_proxy, url) = proxy(&server, rule);
    let report = report(&mut quorlock(&url, &[]));
    assert!(finding(&report, "version").is_some(), "{report}");
}

#[test]
fn doctor_does_not_recommend_config_to_a_server_without_it() {
    let config = "maxmemory 64mb\nmaxmemory-policy allkeys-lru\nrename-command CONFIG \"\"";
    let Some(server) = Server::start(config) else { return };
    server.run(&["SET", "quorlock:done:a 1", "1"]);
    let output =
        quorlock(&server.url(), &["doctor"]).env("QUORLOCK_DURABLE_NODES", "true").output();
    let printed = text(&output.unwrap()).replace("CONFIG unavailable", "");
    assert!(!printed.contains("CONFIG"), "{printed}");
    for advice in ["`maxmemory-policy noeviction`", "`appendonly yes`", "turn on append-only"] {
        assert!(printed.contains(advice), "{printed}");
    }
}
