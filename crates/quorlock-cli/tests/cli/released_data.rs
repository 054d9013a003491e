//! Reads data exactly as earlier releases of the CLI stored it on Redis 8.8.
//!
//! Never edit these fixtures: a change that breaks one also breaks the data on users' servers.

use std::time::UNIX_EPOCH;

use serde_json::{Value, json};

use crate::support::{Nodes, text};

// From 0b9621f.
const COMPLETION_1: &str = "1 1799148738585 web-1\techo";
const LEASE_FILE: &str = r#"{"version":1,"resources":["deploy"],"token":"489ac17c-c270-4764-b54a-60ada9c1dc11:f5e3c7dc28bbd1335647150b210ae484:web-1","ttl_ms":30000,"lasts_ms":30000,"until_ms":1799148768371,"hold_until_ms":null,"without_keeper":true}"#;
/// From 3e243015. The members of the sorted set each follow their score.
const HISTORY_1: [&str; 6] = [
    "-1799148749470",
    "=1\tat=1799148749469463\tclient=9ca98287-6038-41df-a4c0-a1475df9e290\tpid=22302\tlabel=web-1\trun=2027-01-05\tschedule=02:00\tzone=UTC\tdue=1799114400\tnext=1799200800\tend=ok:0\tms=3",
    "1799148749436",
    "1\tat=1799148749435337\tclient=c3144d88-bbd6-4d6d-b52a-c0f7aa83c5a1\tpid=22298\tlabel=web-1\trun=2027-01-05\tschedule=02:00\tzone=UTC\tdue=1799114400\tnext=1799200800\tend=failed:3\tms=3",
    "1799148749470",
    "1\tat=1799148749469463\tclient=9ca98287-6038-41df-a4c0-a1475df9e290\tpid=22302\tlabel=web-1\trun=2027-01-05\tschedule=02:00\tzone=UTC\tdue=1799114400\tnext=1799200800\tend=ok:0\tms=3",
];

#[test]
fn a_completion_record_of_version_1_skips_only_its_own_program() {
    let nodes = Nodes::with(1, "");
    nodes.query(&["SET", "quorlock:done:migrate v1", COMPLETION_1]);
    let same = nodes.run("--once v1 migrate -- echo again".split(' ')).output().unwrap();
    assert_eq!((same.status.code(), &*text(&same)), (Some(0), ""));
    let other = nodes.run("--once v1 migrate -- date".split(' ')).output().unwrap();
    assert_eq!(other.status.code(), Some(125), "{}", text(&other));
}

#[test]
fn a_history_of_version_1_shows_every_field() {
    let nodes = Nodes::with(1, "");
    nodes.query(&[&["ZADD", "quorlock:history:nightly"][..], &HISTORY_1].concat());
    let output = nodes.quorlock(["history", "--json", "nightly"]).output().unwrap();
    let printed = text(&output);
    let rows = printed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    // Every later run is listed as missed.
    let attempts: Vec<Value> = rows.filter(|row| !row["client"].is_null()).collect();
    let attempt = |client: &str, pid: u32, outcome: &str, exit_code: u8, millis: u32| {
        json!({
            "name": "nightly", "run": "2027-01-05", "scheduled_at": "2027-01-05T02:00:00Z",
            "client": client, "host": "web-1", "pid": pid,
            "started_at": format!("2027-01-05T11:32:29.{millis}Z"), "duration_ms": 3,
            "finished_at": format!("2027-01-05T11:32:29.{}Z", millis + 3),
            "outcome": outcome, "exit_code": exit_code, "signal": null, "reason": null,
        })
    };
    let expected = [
        attempt("9ca98287-6038-41df-a4c0-a1475df9e290", 22302, "succeeded", 0, 469),
        attempt("c3144d88-bbd6-4d6d-b52a-c0f7aa83c5a1", 22298, "failed", 3, 435),
    ];
    assert_eq!(attempts, expected, "{printed}");
}

#[test]
fn a_lease_file_without_an_origin_is_extended_and_released() {
    let nodes = Nodes::with(1, "");
    let lease: Value = serde_json::from_str(LEASE_FILE).unwrap();
    nodes.query(&["SET", "deploy", lease["token"].as_str().unwrap(), "PX", "30000"]);
    // The stored deadline has long passed.
    let until = UNIX_EPOCH.elapsed().unwrap().as_millis() + 29_000;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, LEASE_FILE.replace("1799148768371", &until.to_string())).unwrap();
    for (command, keys) in [("extend", 1), ("release", 0)] {
        let output = nodes.quorlock([command, "--lease"]).arg(file.path()).output().unwrap();
        assert_eq!((output.status.code(), &*text(&output)), (Some(0), ""), "{command}");
        assert_eq!(nodes.keys("deploy"), keys, "{command}");
    }
}
