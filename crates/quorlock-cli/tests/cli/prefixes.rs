//! Tests what the commands that inspect locks do and say if the prefix has been forgotten.

use quorlock_testkit::group::Group;
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::advice::server::{Server, wait_until};
use crate::environment::cli;
use crate::support::{Nodes, Started, messages, text};

const RECORD: &str = "quorlock:marker:";

#[test]
fn looking_with_an_unused_prefix_names_the_used_one_and_leaves_no_record() {
    for count in [1, 3] {
        let nodes = Nodes::with(count, "app:");
        for (args, code) in [("status a", 0), ("locks", 0), ("status --json --once 1 a", 1)] {
            let output = nodes.quorlock(args.split(' ')).output().unwrap();
            assert_eq!(output.status.code(), Some(code), "{output:?}");
            assert!(messages(&output).contains(r#"clients have used "app:";"#), "{output:?}");
            let mut correct = nodes.quorlock(args.split(' '));
            let output = correct.env("QUORLOCK_PREFIX", "app:").output().unwrap();
            assert!(!text(&output).contains("prefix"), "{output:?}");
        }
        assert_eq!(nodes.keys(RECORD), 0);
    }
}

#[test]
fn a_record_on_one_node_shows_that_the_prefix_is_used() {
    let nodes = Nodes::with(3, "app:");
    let record = nodes.first_value(&format!("{RECORD}app:")).unwrap();
    nodes.send_to_first(1, &["SET", RECORD, &record]);
    assert_eq!(messages(&nodes.quorlock(["status", "a"]).output().unwrap()), "");
}

#[test]
fn the_search_spans_many_pages_and_names_ten_prefixes() {
    let nodes = Nodes::with(1, "app:");
    let fill = "for i = 1, 3000 do redis.call('SET', 'key' .. i, '') end \
                for i = 10, 19 do redis.call('SET', 'quorlock:marker:\\n' .. i, '') end";
    nodes.query(&["EVAL", fill, "0"]);
    let printed = messages(&nodes.quorlock(["status", "a"]).output().unwrap());
    assert!(printed.contains(r#""\n19" and 1 more;"#), "{printed}");
}

#[test]
fn doctor_lists_the_other_prefixes_in_a_note() {
    let nodes = Nodes::with(1, "app:");
    let note = |prefix| {
        let mut doctor = nodes.quorlock(["doctor", "--json"]);
        let output = doctor.env("QUORLOCK_PREFIX", prefix).output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let findings = report["findings"].as_array().unwrap();
        findings.iter().find(|finding| finding["rule"] == "other-prefixes").cloned()
    };
    assert_eq!(note("app:"), None);
    let note = note("").unwrap();
    assert_eq!(note["weight"], "note");
    assert_eq!(note["nodes"][0]["detail"], r#""app:""#);
}

#[test]
fn a_copy_proves_a_success_after_the_membership_record_has_been_evicted() {
    let nodes = Nodes::with(1, "");
    nodes.enable_eviction();
    assert!(nodes.run(["--once", "1", "a", "--", "true"]).output().unwrap().status.success());
    nodes.evict_all();
    nodes.query(&["DEL", RECORD]);
    assert_eq!(nodes.keys("quorlock:done:a 1"), 0);
    let output = nodes.quorlock(["status", "--once", "1", "a"]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_cache_that_may_have_evicted_everything_does_not_deny_a_success() {
    let nodes = Nodes::with(1, "app:");
    nodes.enable_eviction();
    let output = nodes.quorlock(["status", "--once", "1", "a"]).output().unwrap();
    assert!(text(&output).contains("unless its record was evicted"), "{output:?}");
    assert_eq!(nodes.keys(RECORD), 0);
}

#[test]
fn a_minority_without_the_record_does_not_put_the_prefix_in_doubt() {
    let nodes = Nodes::with(3, "app:");
    nodes.crash(1);
    nodes.crash(2);
    let output = nodes.quorlock(["status", "a"]).output().unwrap();
    assert_eq!(output.status.code(), Some(69));
    assert!(!text(&output).contains("app:"), "{output:?}");
}

#[test]
fn a_replica_without_the_record_is_refused() {
    let Some(primary) = Server::start("") else { return };
    let replica = primary.replica();
    let output = cli().args(["status", "a"]).env("QUORLOCK_NODES", replica.url()).output().unwrap();
    assert_eq!(output.status.code(), Some(69), "{output:?}");
}

#[test]
fn a_cluster_of_one_server_answers_without_a_record() {
    let Some(server) = Server::cluster_member("") else { return };
    server.take_all_slots();
    wait_until("the cluster is up", || server.query::<u8>(&["EXISTS", "a"]).is_ok());
    let mut status = cli();
    status.args(["status", "a"]).env("QUORLOCK_NODES", server.url()).env("QUORLOCK_PREFIX", "{a}");
    assert_eq!(text(&status.output().unwrap()), "`a`: held by nobody\n");
    assert!(server.query::<Vec<String>>(&["KEYS", "*"]).unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn watching_a_group_without_a_record_sees_its_first_holder() {
    let Some(group) = Group::sentinel().start_or_skip().await.unwrap() else { return };
    let url = format!("{}?quarantine=off", group.url());
    let quorlock = move |args: &str| {
        let mut command = cli();
        command.args(args.split(' ')).env("QUORLOCK_NODES", &url).env("QUORLOCK_LABEL", "web-1");
        command
    };
    let watch = Started::new(&mut quorlock("status --watch a"));
    let (watch, first) = spawn_blocking(move || {
        let line = watch.line();
        (watch, line)
    })
    .await
    .unwrap();
    assert!(first.contains("nobody"), "{first}");
    let primary = group.primary().await.unwrap();
    assert_eq!(primary.query::<u8>(&["EXISTS", RECORD]).await.unwrap(), 0);
    let second = spawn_blocking(move || {
        assert!(quorlock("hold --ttl 1m --wait 30s a").output().unwrap().status.success());
        watch.line()
    });
    let second = second.await.unwrap();
    assert!(second.contains("web-1"), "{second}");
}
