//! Checks that an import takes nothing back, and keeps histories and lists within their limits.

use quorlock_testkit::scaled;
use serde_json::{Value, json};

use super::site::{FAR, Site, file, set, string};

const HISTORY: &str = "quorlock:history:lock:job";
const LIST: &str = "quorlock:jobs:lock:";
const PLAN: &str = "\tschedule=12:00\tzone=UTC\tdue=43200\tnext=129600";
const OK: &str = "\tend=ok\tms=1";

fn attempt(at: i64, fields: &str) -> (String, i64) {
    (format!("1\tat={at}\tclient=a\tpid=1{fields}"), at)
}

fn success(at: i64, plan: &str) -> (String, i64) {
    (format!("={}{OK}", attempt(at, plan).0), -at)
}

#[test]
fn the_newer_value_and_the_later_expiry_win_in_either_order() {
    const MONDAY: &str = "2026-01-05,1767571200,1767657600";
    const TUESDAY: &str = "2026-01-06,1767657600,1767744000";
    let latest = |run, state: &str| format!("1;run={run};attempts={state}");
    let succeeded = latest(MONDAY, &format!("1;deaths=0;success={MONDAY}"));
    let cases = [
        ("fence:lock:N", "9".to_owned(), "10".to_owned()),
        ("fence:lock:N", "9007199254740990".to_owned(), "9007199254740991".to_owned()),
        ("done:lock:N 1", "1 999 b".to_owned(), "1 1000 a".to_owned()),
        ("done:lock:N 1", String::new(), "1 1000 a".to_owned()),
        ("done:lock:N latest ", latest(MONDAY, "9;deaths=0"), latest(TUESDAY, "1;deaths=1")),
        ("done:lock:N latest ", latest(MONDAY, "9;deaths=0"), latest(MONDAY, "10;deaths=1")),
        ("done:lock:N latest ", latest(MONDAY, "1;deaths=1"), latest(MONDAY, "1;deaths=0")),
        ("done:lock:N latest ", latest(MONDAY, "3;deaths=0"), succeeded.clone()),
    ];
    let mut records = Vec::new();
    let mut expected = Vec::new();
    for (key, older, newer) in &cases {
        for is_reversed in [false, true] {
            let key = format!("quorlock:{}", key.replace('N', &records.len().to_string()));
            let mut pair = [string(&key, older), string(&key, newer)];
            pair[0]["expires_at_ms"] = json!(2 * FAR);
            if is_reversed {
                pair.reverse();
            }
            records.extend(pair);
            expected.push((key, newer));
        }
    }
    let combined = ["quorlock:done:lock:forward latest ", "quorlock:done:lock:backward latest "];
    let failed = latest(TUESDAY, "1;deaths=0");
    records.extend([string(combined[0], &succeeded), string(combined[0], &failed)]);
    records.extend([string(combined[1], &failed), string(combined[1], &succeeded)]);

    let site = Site::new(1);
    assert_eq!(site.import(file(&records), 0), "");
    for (key, value) in expected {
        assert_eq!(site.query::<String>(&["GET", &key]), *value, "{key}");
        assert!(site.query::<i64>(&["PTTL", &key]) > FAR, "{key}");
    }
    for key in combined {
        let value: String = site.query(&["GET", key]);
        assert!(value.contains(&format!("run={TUESDAY}")) && value.ends_with(MONDAY), "{value}");
    }
}

#[test]
fn a_key_keeps_a_huge_counter_a_later_expiry_or_the_lack_of_one() {
    let site = Site::new(1);
    let counter = "quorlock:fence:lock:a";
    site.nodes.query(&["SET", counter, "9007199254740993"]);
    site.nodes.query(&["ZADD", HISTORY, "1", &attempt(1, "").0]);
    site.nodes.query(&["ZADD", LIST, &(2 * FAR).to_string(), "job"]);
    site.nodes.query(&["PEXPIRE", LIST, &(2 * FAR).to_string()]);
    let list = set(LIST, &[("job".to_owned(), FAR), ("expired".to_owned(), 1)]);
    site.import(
        file(&[string(counter, "9007199254740991"), set(HISTORY, &[attempt(2, "")]), list]),
        0,
    );

    assert_eq!(site.query::<String>(&["GET", counter]), "9007199254740993");
    assert_eq!([counter, HISTORY].map(|key| site.query::<i64>(&["PTTL", key])), [-1, -1]);
    assert!(site.query::<i64>(&["PTTL", LIST]) > FAR);
    assert!(site.query::<f64>(&["ZSCORE", LIST, "job"]) > FAR as f64);
    assert_eq!(site.members(LIST), ["job"]);
}

#[test]
fn an_ended_attempt_and_the_latest_success_win_in_either_order() {
    let site = Site::new(1);
    for (older, newer) in [
        (attempt(1, ""), attempt(1, OK)),
        (success(9, ""), success(10, "")),
        (success(2, ""), success(1, PLAN)),
    ] {
        for order in [[older.clone(), newer.clone()], [newer.clone(), older]] {
            site.nodes.query(&["DEL", HISTORY]);
            site.import(file(&order.map(|entry| set(HISTORY, &[entry]))), 0);
            assert_eq!(site.members(HISTORY), [newer.0.as_str()]);
        }
    }
}

#[test]
fn one_fast_clock_does_not_make_an_old_success_the_latest() {
    let site = Site::new(1);
    let fast_node = (success(4, "").0, -9);
    let fast_host = (success(9, "").0, -4);
    site.import(file(&[set(HISTORY, &[success(5, ""), fast_node, fast_host])]), 0);
    assert_eq!(site.members(HISTORY), [success(5, "").0]);
}

#[test]
fn a_history_keeps_the_newest_attempts_and_the_reserved_scheduled_ones() {
    let site = Site::new(1);
    let all: Vec<_> = (1..=200).map(|at| attempt(at, if at <= 30 { PLAN } else { "" })).collect();
    site.import(file(&[set(HISTORY, &all[100..]), set(HISTORY, &all[..100])]), 0);
    let kept = all[10..30].iter().chain(&all[120..]).map(|entry| entry.0.as_str());
    assert_eq!(site.members(HISTORY), kept.collect::<Vec<_>>());
}

#[test]
fn a_list_keeps_its_limits_and_its_places_for_scheduled_jobs() {
    let lines = |start: &str, count: usize, scheduled: bool| -> Vec<Value> {
        let jobs: Vec<_> = (0..count).map(|job| (format!("{start}{job}"), FAR)).collect();
        let line = |jobs| json!({ "key": LIST, "expires_at_ms": FAR, "entries": jobs, "scheduled": scheduled });
        jobs.chunks(250).map(line).collect()
    };
    let [old, new] = [1, 1].map(Site::new);
    assert!(old.import(file(&lines("plain", 2_001, false)), 0).contains(LIST));
    assert_eq!(old.members(LIST).len(), 2_000);
    let mut job = lines("a", 1, true);
    job.push(set("quorlock:history:lock:a0", &[attempt(1, PLAN)]));
    assert_eq!(old.import(file(&job), 0), "");

    assert_eq!(new.import(old.run("quorlock export -", 0), 0), "");
    assert_eq!(new.members(LIST), old.members(LIST));
    assert!(new.import(file(&lines("scheduled", 500, true)), 0).contains(LIST));
    assert_eq!(new.members(LIST).len(), 2_500);
}

#[test]
fn histories_of_the_largest_size_are_copied_completely() {
    let padding = format!("\tlater={}", "x".repeat(980));
    let entries: Vec<_> = (1..=100).map(|at| attempt(at, &padding)).collect();
    // At full scale, the replies exceed what a connection accepts without further requests.
    let keys: Vec<_> = (0..scaled(2, 200)).map(|job| format!("{HISTORY}{job}")).collect();
    let [old, new] = [1, 1].map(Site::new);
    old.import(file(&keys.iter().map(|key| set(key, &entries)).collect::<Vec<_>>()), 0);
    new.import(old.run("quorlock export -", 0), 0);
    for key in keys {
        assert_eq!(new.members(&key).len(), 100, "{key}");
    }
}
