//! Tests the CLI with a real Sentinel group and a real cluster.

use std::process::{Output, Stdio};

use quorlock_testkit::group::{Failover, Group, GroupBuilder, PREFIX};
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::environment::cli;
use crate::support::text;

async fn quorlock(url: String, args: &'static str) -> Output {
    let mut command = cli();
    command.args(args.split(' ')).stdin(Stdio::null());
    command.env("QUORLOCK_NODES", url).env("QUORLOCK_PREFIX", PREFIX);
    command
        .env("QUORLOCK_TTL", "3s")
        .env("QUORLOCK_MAX_TTL", "3s")
        .env("QUORLOCK_TIME_LIMIT", "1s");
    spawn_blocking(move || command.output().unwrap()).await.unwrap()
}

async fn succeeds(url: String, args: &'static str) -> String {
    let output = quorlock(url, args).await;
    assert!(output.status.success(), "{args}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the errors that `doctor` reports, as `RULE: FIX`, and the primary.
async fn doctor(url: String) -> (Vec<String>, Value) {
    let report: Value =
        serde_json::from_slice(&quorlock(url, "doctor --json").await.stdout).unwrap();
    let errors = report["findings"].as_array().unwrap().iter().filter(|it| it["weight"] == "error");
    // `advice/groups.rs` checks this rule, which depends on the server's version.
    let errors = errors.filter(|it| it["rule"] != "old-members");
    let errors = errors.map(|it| format!("{}: {}", it["rule"], it["fix"])).collect();
    (errors, report["nodes"][0]["primary"].clone())
}

async fn a_job_succeeds_once_across_a_failover(group: GroupBuilder) {
    let Some(group) = group.least_rights().start_or_skip().await.unwrap() else { return };
    let today = "run --once today backup -- echo ran";
    assert_eq!(succeeds(group.url(), today).await, "ran\n");
    let old = group.primary().await.unwrap();
    assert_eq!(doctor(group.url()).await, (Vec::new(), old.addr().to_string().into()));

    let new = group.fail_over(Failover::Planned).await.unwrap();
    assert_eq!(succeeds(group.url(), "run --once tomorrow backup -- echo ran").await, "ran\n");
    assert_eq!(succeeds(group.url(), today).await, "");
    assert_eq!(doctor(group.url()).await, (Vec::new(), new.addr().to_string().into()));
    assert!(succeeds(group.url(), "jobs").await.contains("backup"));
    succeeds(group.url(), "locks").await;
}

#[tokio::test]
async fn a_job_succeeds_once_across_a_sentinel_failover() {
    a_job_succeeds_once_across_a_failover(Group::sentinel()).await;
}

#[tokio::test]
async fn a_job_succeeds_once_across_a_cluster_failover() {
    a_job_succeeds_once_across_a_failover(Group::cluster()).await;
}

#[tokio::test]
async fn a_plain_job_waits_for_the_quarantine_of_a_group_unless_told_otherwise() {
    let Some(group) = Group::sentinel().least_rights().start_or_skip().await.unwrap() else {
        return;
    };
    let (url, password) = group
        .url()
        .split_once("&sentinel_password=")
        .map(|(url, password)| (url.to_owned(), password.to_owned()))
        .unwrap();
    let run = async |args: &str| {
        let mut command = cli();
        command.args(args.split(' ')).env("QUORLOCK_NODES", &url);
        // This quarantine outlasts the default timeout for the nodes.
        command.env("QUORLOCK_SENTINEL_PASSWORD", &password).env("QUORLOCK_MAX_TTL", "22s");
        spawn_blocking(move || command.output().unwrap()).await.unwrap()
    };
    let impatient = run("run --wait-for-nodes 5s a -- true").await;
    assert_eq!(impatient.status.code(), Some(69), "{impatient:?}");
    assert!(String::from_utf8_lossy(&impatient.stderr).contains("nodes are in quarantine"));
    let jobs = ["run a -- true", "run --no-wait b -- true", "run --wait 3s c -- true"];
    for output in futures::future::join_all(jobs.map(run)).await {
        assert!(output.status.success(), "{output:?}");
    }
}

#[tokio::test]
async fn doctor_shows_the_url_of_a_sentinel_and_reports_dead_sentinels() {
    let Some(group) = Group::sentinel().start_or_skip().await.unwrap() else { return };
    let [first, second, third] = group.sentinels() else { panic!("there are three sentinels") };
    let (errors, _) = doctor(group.url_of(first)).await;
    let url = format!("`redis+sentinel://{}/locks`", first.addr());
    assert!(errors.len() == 1 && errors[0].contains(&url), "{errors:?}");

    for (sentinel, expected) in [(second, "that do not answer"), (third, "no confirmed primary")] {
        sentinel.crash().await.unwrap();
        let report = String::from_utf8(quorlock(group.url(), "doctor").await.stdout).unwrap();
        assert!(
            report.contains(expected) && report.contains(&sentinel.addr().to_string()),
            "{report}"
        );
    }
}

#[tokio::test]
async fn a_group_with_one_sentinel_is_explained_without_waiting_for_others() {
    let Some(group) = Group::sentinel().sentinels(1).start_or_skip().await.unwrap() else { return };
    for args in
        ["doctor", "status", "locks", "export -", "run --wait-for-nodes 3s --once 1 a -- true"]
    {
        let output = quorlock(group.url(), args).await;
        let message = text(&output).split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(!output.status.success(), "{args}: {message}");
        assert!(message.contains("sentinels, but this one has 1"), "{args}: {message}");
    }
    let (errors, _) = doctor(group.url()).await;
    assert!(errors.concat().contains("add sentinels"), "{errors:?}");
}
