//! Counts what the history costs, through a proxy in front of a single node.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use quorlock_testkit::command_proxy::{Action, CommandProxy};
use quorlock_testkit::{poll, scaled, skip};
use tokio::sync::SetOnce;

use crate::support::{Nodes, Started, text, until};

const HISTORY: &str = "quorlock:history:";

/// Returns `quorlock ARGS` with a proxy for its only node.
fn proxied(nodes: &Nodes, proxy: &CommandProxy, line: &str) -> Command {
    let node = nodes.first_address();
    let url = nodes.urls().replace(&node.to_string(), &proxy.addr().to_string());
    let mut command = nodes.quorlock(line.split(' '));
    command.env("QUORLOCK_NODES", url).env("QUORLOCK_NODE_NAMES", format!("{node}/0"));
    command
}

#[test]
fn the_command_starts_before_any_history_request_has_reached_a_node() {
    let (nodes, directory) = (Nodes::with(1, ""), tempfile::tempdir().unwrap());
    if nodes.urls().starts_with("rediss") {
        skip("the proxy cannot read encrypted requests");
        return;
    }
    let file = directory.path().join("started");
    let started = Arc::new(SetOnce::new());
    let rule = Action::HoldUntil(Arc::clone(&started)).on(HISTORY);
    let proxy = CommandProxy::start(nodes.first_address(), rule);
    let mut run = proxied(&nodes, &proxy, "run --ttl 58s --once 1 a -- touch");
    let mut run = Started::new(run.arg(&file).env("QUORLOCK_TIME_LIMIT", "19s"));
    until("a history request is sent", || proxy.received().concat().find(HISTORY));
    // This gives up well before the request timeout, so a client that waits for a reply is caught.
    poll::until(Duration::from_secs(10), "the command starts", || file.exists().then_some(()));
    started.set(()).unwrap();
    assert!(run.wait().success());
}

#[test]
fn ten_times_as_many_jobs_with_full_histories_take_at_most_ten_times_the_traffic() {
    let nodes = Nodes::with(1, "");
    let entry = |index| format!("1\tat={index}\tclient=c\tpid=1\trun={index}\tend=ok:0\tms=5");
    let entries: Vec<_> = (0..100).map(entry).collect();
    let traffic = |added: std::ops::Range<usize>| {
        added.clone().for_each(|job| nodes.add_history(&format!("job-{job:03}"), &entries));
        let proxy = CommandProxy::start(nodes.first_address(), |_| Action::Forward);
        let output = proxied(&nodes, &proxy, "jobs").output().unwrap();
        assert_eq!(text(&output).matches(" succeeded ").count(), added.end, "{}", text(&output));
        [proxy.reply_bytes(), proxy.received().concat().len()]
    };
    let jobs = scaled(6, 100);
    let (few, many) = (traffic(0..jobs), traffic(jobs..10 * jobs));
    assert!(many[0] <= 10 * few[0] && many[1] <= 10 * few[1], "{few:?} {many:?}");
    assert!(many[0] < 10 * jobs * entries.concat().len() / 2, "only the latest attempts are read");
}

#[test]
fn no_metrics_are_printed_if_the_quorum_is_lost_after_the_jobs_are_listed() {
    let nodes = Nodes::with(1, "");
    if nodes.urls().starts_with("rediss") {
        skip("the proxy cannot read encrypted requests");
        return;
    }
    nodes.script("a", "false").output().unwrap();
    let rule = Action::reject("LOADING the dataset").on("quorlock:history:a");
    let proxy = CommandProxy::start(nodes.first_address(), rule);
    let output = proxied(&nodes, &proxy, "jobs --prometheus").output().unwrap();
    assert!(output.status.code() == Some(69) && output.stdout.is_empty(), "{}", text(&output));
}

#[test]
fn a_missing_job_is_explained_with_a_warning_if_the_list_of_jobs_cannot_be_read() {
    let nodes = Nodes::with(1, "");
    if nodes.urls().starts_with("rediss") {
        skip("the proxy cannot read encrypted requests");
        return;
    }
    let rule = Action::reject("LOADING the dataset").on("quorlock:jobs:");
    let proxy = CommandProxy::start(nodes.first_address(), rule);
    for line in ["history new", "status --once 1 new"] {
        let output = proxied(&nodes, &proxy, line).output().unwrap();
        let printed = text(&output);
        assert_eq!(output.status.code(), Some(1), "{printed}");
        assert!(printed.contains("cannot read the list of jobs"), "{printed}");
    }
}
