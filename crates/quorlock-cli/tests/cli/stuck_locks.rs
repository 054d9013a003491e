//! Tests the ages and queues that tell a stuck lock from a healthy one, and the check before a restart.

use std::process::{Command, Stdio};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use quorlock::seam::cli::queue_keys;
use serde_json::{Value, json};

use crate::support::{Nodes, Started, messages, text, until};

/// The ID of a client of 0.4.0, whose secrets are entirely random.
const OLD: &str = "aaaaaaaa-aaaa-4aaa-8aaa-aaaaaaaaaaaa";
/// The ID of a client whose secrets begin with the time.
const NEW: &str = "bbbbbbbb-bbbb-8bbb-8bbb-bbbbbbbbbbbb";

fn lock_value(client: &str, at: Timestamp) -> String {
    format!("{client}:{:012x}{}", at.as_millisecond(), "c".repeat(20))
}

fn minutes_ago(minutes: i64) -> Timestamp {
    Timestamp::now() - SignedDuration::from_mins(minutes)
}

fn hold(nodes: &Nodes, name: &str, value: &str) {
    nodes.query(&["SET", name, value, "PX", "60000"]);
}

/// Adds an entry to the queue of `name` on the first `count` nodes. It is a minute from its expiry.
fn enqueue(nodes: &Nodes, count: usize, name: &str, entry: &str, minutes: i64, is_alive: bool) {
    let [entries, expiries] = queue_keys("", name).unwrap();
    let began = minutes_ago(minutes).as_microsecond().to_string();
    let expiry = minutes_ago(if is_alive { -1 } else { 1 }).as_millisecond().to_string();
    nodes.send_to_first(count, &["ZADD", &entries, &began, entry]);
    nodes.send_to_first(count, &["ZADD", &expiries, &expiry, entry]);
}

#[track_caller]
fn printed(mut command: Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success() && messages(&output).is_empty(), "{output:?}");
    text(&output)
}

fn object(command: Command) -> Value {
    serde_json::from_str(&printed(command)).unwrap()
}

#[test]
fn a_real_holder_has_an_age_and_a_real_waiter_is_queued() {
    let nodes = Nodes::with(3, "");
    let before = Timestamp::now() - Duration::from_millis(1);
    let lease = nodes.quorlock(["hold", "--ttl", "1m", "a"]).output().unwrap();
    assert!(lease.status.success(), "{lease:?}");
    let after = Timestamp::now();
    let _waiter = Started::new(nodes.run(["a", "--", "true"]).stderr(Stdio::null()));
    let lock = until("the waiter is queued", || {
        Some(object(nodes.quorlock(["locks", "--json"]))).filter(|it| it["queued"] != json!([]))
    });
    let acquired_at: Timestamp = lock["acquired_at"].as_str().unwrap().parse().unwrap();
    assert!((before..=after).contains(&acquired_at), "{lock}");
    assert_eq!(lock["queued"].as_array().unwrap().len(), 1, "{lock}");
    assert_ne!(lock["queued"][0]["client"], lock["client"]);
}

#[test]
fn an_old_or_foreign_secret_gets_no_age_and_a_wrong_clock_shows() {
    let nodes = Nodes::with(1, "");
    let at = minutes_ago(6);
    hold(&nodes, "old", &lock_value(OLD, at));
    hold(&nodes, "new", &lock_value(NEW, at));
    hold(&nodes, "future", &lock_value(NEW, minutes_ago(-10)));
    hold(&nodes, "foreign", &lock_value(NEW, at)[..60]);
    let table = printed(nodes.quorlock(["locks"]));
    let ends = table.lines().skip(1).map(|line| line.split_once("1 of 1").unwrap().1);
    let ends = Vec::from_iter(ends.map(|end| end.split_whitespace().collect::<Vec<_>>().join(" ")));
    assert_eq!(ends, ["in 9m -", "6m ago -", "- -"], "{table}");
    for (name, expected) in
        [("old", Value::Null), ("foreign", Value::Null), ("new", format!("{at:.3}").into())]
    {
        let status = object(nodes.quorlock(["status", "--json", name]));
        assert_eq!(status["holder"]["acquired_at"], expected, "{name}");
    }
    assert!(printed(nodes.quorlock(["status", "new"])).ends_with("(6m ago)\n"));
}

#[test]
fn the_manuals_command_finds_the_stuck_lock_and_its_queue_among_many() {
    let nodes = Nodes::with(3, "");
    // These fill more than one batch of queues.
    let healthy = "for i = 1, 250 do redis.call('SET', 'healthy:' .. i, ARGV[1], 'PX', 60000) end";
    nodes.query(&["EVAL", healthy, "0", &lock_value(NEW, Timestamp::now())]);
    hold(&nodes, "stuck", &format!("{}:cp-2", lock_value(NEW, minutes_ago(6))));
    enqueue(&nodes, 1, "stuck", &format!("{OLD}:1"), 5, true);
    enqueue(&nodes, 3, "stuck", &format!("{OLD}:2"), 3, true);
    enqueue(&nodes, 1, "stuck", &format!("{NEW}:1"), 1, true);
    enqueue(&nodes, 1, "stuck", "dead:1", 9, false);

    let command =
        crate::advice::listings::code("maintenance.md", "Free a stuck lock", "quorlock locks");
    let table = printed(nodes.shell(command));
    let [_, row] = Vec::from_iter(table.lines())[..] else { panic!("{table}") };
    assert!(["stuck", "cp-2", "6m ago", "2, for 5m"].iter().all(|it| row.contains(it)), "{row}");
    let status = printed(nodes.quorlock(["status", "stuck"]));
    let line = "`stuck`: 2 clients are queued, including the holder; the longest wait is 5m";
    assert!(status.contains(line), "{status}");
    let queued = &object(nodes.quorlock(["status", "--json", "stuck"]))["queued"];
    assert_eq!([&queued[0]["client"], &queued[1]["client"]], [OLD, NEW]);
}

#[test]
fn a_queue_that_cannot_be_read_changes_no_exit_status() {
    let nodes = Nodes::with(1, "");
    assert_eq!(printed(nodes.run(["--once", "1", "a", "--", "true"])), "");
    hold(&nodes, "a", &lock_value(NEW, minutes_ago(6)));
    let [entries, _] = queue_keys("", "a").unwrap();
    nodes.query(&["SET", &entries, "not a sorted set"]);
    assert!(printed(nodes.quorlock(["locks"])).ends_with("?\n"));
    assert_eq!(object(nodes.quorlock(["locks", "--json"]))["queued"], Value::Null);
    let status = printed(nodes.quorlock(["status", "--once", "1", "a"]));
    assert!(status.starts_with("`a`: succeeded for 1"), "{status}");
    assert!(status.ends_with("`a`: the queue could not be read\n"), "{status}");
}

#[test]
fn a_queue_on_a_frozen_node_is_missing() {
    let nodes = Nodes::start();
    hold(&nodes, "a", &lock_value(NEW, minutes_ago(6)));
    enqueue(&nodes, 1, "a", &format!("{OLD}:1"), 5, true);
    nodes.freeze_only(&[0]);
    let mut status = nodes.quorlock(["status", "--json", "a"]);
    status.env("QUORLOCK_TIME_LIMIT", "1s");
    assert_eq!(object(status)["queued"], json!([]));
}

#[test]
fn the_age_survives_an_eviction_on_a_full_cache() {
    let nodes = Nodes::with(1, "");
    nodes.enable_eviction();
    nodes.evict_all();
    nodes.quorlock(["status"]).output().unwrap();
    nodes.query(&["ZADD", "quorlock:queue::copies", "XX", "-1", ""]);
    assert!(nodes.quorlock(["hold", "--ttl", "1m", "a"]).output().unwrap().status.success());
    let age = || object(nodes.quorlock(["locks", "--json"]))["acquired_at"].clone();
    let before = age();
    nodes.evict_all();
    assert!(before.is_string());
    assert_eq!(age(), before);
}

#[test]
fn all_voting_fails_while_one_node_is_down_or_in_quarantine() {
    let nodes = Nodes::with(3, "");
    let codes = |query: &str| {
        let urls = nodes.urls().replace(',', &format!("{query},")) + query;
        let code = |args: &str| {
            let mut command = nodes.quorlock(args.split(' '));
            command.env("QUORLOCK_NODES", &urls).output().unwrap().status.code().unwrap()
        };
        (code("status"), code("status --all-voting"))
    };
    assert_eq!(codes(""), (0, 0));
    nodes.send_to_first(1, &["FLUSHALL"]);
    assert_eq!([codes(""), codes("?quarantine=off")], [(0, 69); 2]);
    nodes.crash(0);
    assert_eq!(codes(""), (0, 69));
}
