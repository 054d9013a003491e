//! Restores records on other nodes, and checks that the jobs continue where they were.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use jiff::Timestamp;
use quorlock::{Error, Event, Observer, Redlock, Resources};
use quorlock_testkit::group::{self, Group, GroupBuilder};
use quorlock_testkit::{Backend, Cluster, scaled, seed};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::timeout;

use super::site::{PREFIX, Site, VERSION_1, contents};
use crate::support::{Started, text, until};
use crate::tls_proxy::TlsProxy;

const SHOW: &str = "quorlock jobs --json; for job in once cron broken service; do quorlock history --json $job; done";

/// Sends whether a job has run or was skipped.
struct Outcomes(UnboundedSender<bool>);

impl Observer for Outcomes {
    fn observe(&self, event: &Event) {
        if matches!(event, Event::JobSucceeded { .. } | Event::JobSkipped { .. }) {
            let _ = self.0.send(matches!(event, Event::JobSucceeded { .. }));
        }
    }
}

/// Starts a Rust service with a scheduled job, and returns whether the job ran.
fn service_runs(urls: &str, prefix: &str, schedule: &str) -> bool {
    Runtime::new().unwrap().block_on(async {
        let limit = Duration::from_secs(30);
        let (sender, mut outcomes) = unbounded_channel();
        let builder = Redlock::builder([urls]).prefix(prefix).time_limit(limit);
        let redlock = builder.observer(Outcomes(sender)).build().unwrap();
        let job = redlock.lock("service").schedule(schedule).unwrap().catch_up(Duration::MAX);
        let mut has_run = None;
        let stop = async { has_run = timeout(limit, outcomes.recv()).await.unwrap() };
        job.run_until(stop, async |_| Ok::<_, Error>(()), drop).await;
        redlock.close(limit).await.unwrap();
        has_run.unwrap()
    })
}

/// Runs jobs on one node, moves their records to the empty nodes at `urls`, and runs them there.
pub(super) fn assert_restores(urls: &str, prefix: &str) {
    let old = Site::new(1);
    let schedule = format!("0 {} * * *", (Timestamp::now().as_second() / 3_600 + 12) % 24);
    let jobs = format!(
        "quorlock run --once v1 once -- echo ran && quorlock run --schedule '{schedule}' cron -- echo ran"
    );
    assert_eq!(old.run(&jobs, 0).matches("ran\n").count(), 2);
    old.run("quorlock run broken -- false", 1);
    assert!(service_runs(&old.urls, PREFIX, &schedule));
    // The clock cannot account for a token above this counter.
    old.nodes.query(&["SET", "quorlock:fence:lock:once", "9000000000000000", "PX", "3600000"]);
    let before = old.run(SHOW, 0);
    assert_eq!(before.lines().count(), 8, "{before}");
    assert_eq!(old.run("quorlock export backup", 0), "");
    old.nodes.crash(0);

    let new = |script: &str| {
        old.run(&format!("export QUORLOCK_NODES='{urls}' QUORLOCK_PREFIX='{prefix}'; {script}"), 0)
    };
    assert_eq!(new("quorlock import --from-prefix lock: backup"), "");
    assert_eq!(new(SHOW), before);
    assert!(new("quorlock export -").contains(&format!("quorlock:done:{prefix}service latest ")));
    assert!(!new(&jobs).contains("ran\n"));
    assert!(!service_runs(urls, prefix, &schedule));
    let token = new("quorlock run --fenced --once v2 once -- printenv QUORLOCK_FENCING_TOKEN");
    assert!(token.trim().parse::<u64>().unwrap() > 9_000_000_000_000_000);
}

fn assert_restores_into(group: GroupBuilder) {
    let runtime = Runtime::new().unwrap();
    let Some(group) = runtime.block_on(group.least_rights().start_or_skip()).unwrap() else {
        return;
    };
    let separator = if group.url().contains('?') { '&' } else { '?' };
    assert_restores(&format!("{}{separator}quarantine=off", group.url()), group::PREFIX);
}

#[test]
fn jobs_continue_on_three_new_nodes() {
    assert_restores(&Site::new(3).urls, PREFIX);
}

#[test]
fn jobs_continue_in_a_cluster_with_another_prefix() {
    assert_restores_into(Group::cluster());
}

#[test]
fn jobs_continue_in_a_sentinel_group() {
    assert_restores_into(Group::sentinel());
}

#[test]
fn both_commands_work_with_mutual_tls() {
    let site = Site::new(1);
    let runtime = Runtime::new().unwrap();
    let node = runtime.block_on(Cluster::builder(1).backend(Backend::Embedded).start()).unwrap();
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(site.path("cert"), identity.cert.pem()).unwrap();
    fs::write(site.path("key"), identity.signing_key.serialize_pem()).unwrap();
    let proxy = TlsProxy::new(&identity.cert, &identity.signing_key, Some(&identity.cert));
    let address = runtime.block_on(proxy.in_front_of(node.node(0).addr()));

    site.import(VERSION_1, 0);
    let script = format!(
        "export QUORLOCK_NODES=rediss://{address} QUORLOCK_TLS_ROOTS=cert QUORLOCK_TLS_CERTIFICATE=cert
         export QUORLOCK_TLS_KEY=key; quorlock import input && quorlock export -"
    );
    assert_eq!(contents(&site.run(&script, 0)), contents(&site.run("quorlock export -", 0)));
}

#[test]
fn both_commands_work_during_a_quarantine_and_do_not_shorten_it() {
    let site = Site::new(1);
    // Other commands would count the quarantine from the start of a server that is this old.
    until("the server is old enough", || {
        (site.nodes.info("uptime_in_seconds")[0] >= 4).then_some(())
    });
    fs::write(site.path("input"), VERSION_1).unwrap();
    for script in ["quorlock import input", "quorlock export output"] {
        site.nodes.query(&["DEL", "quorlock:marker:lock:"]);
        let [seconds, _]: [u64; 2] = site.query(&["TIME"]);
        assert_eq!(site.run(script, 0), "");
        let record = site.nodes.first_value("quorlock:marker:lock:").unwrap();
        let since: u64 = record.split(' ').nth(2).unwrap().parse().unwrap();
        assert!(since >= seconds * 1_000, "{script}: {record}");
    }
}

#[test]
fn an_old_file_can_be_imported_repeatedly_while_fenced_jobs_run() {
    let site = Site::new(3);
    let job = "quorlock run --fenced --once $run job -- printenv QUORLOCK_FENCING_TOKEN";
    site.nodes.query(&["SET", "quorlock:fence:lock:job", "9000000000000000", "PX", "3600000"]);
    let mut tokens = site.run(&format!("run=0; {job}"), 0);
    let mut holder = Started::new(&mut site.shell(
        "exec quorlock run --fenced held -- sh -c 'echo; until [ -e stop ]; do sleep 0.1; done'",
    ));
    holder.line();
    site.run("quorlock export old", 0);
    let lock = site.nodes.query(&["GET", "lock:held"]);

    for run in 1..=scaled(2, 50) {
        let script =
            format!("quorlock import old & run={run}; {job} && wait $! && quorlock import old");
        tokens += &site.run(&script, 0);
        let status: Value =
            serde_json::from_str(&site.run("quorlock status --json job", 0)).unwrap();
        assert_eq!(status["last_success"]["run"], run.to_string(), "{status}");
        assert_eq!(site.run(&format!("run={run}; {job}"), 0), "");
    }
    assert!(tokens.lines().is_sorted_by(|earlier, later| earlier < later), "{tokens}");
    for (before, after) in lock.iter().zip(site.nodes.query(&["GET", "lock:held"])) {
        assert!(*before == redis::Value::Nil || *before == after);
    }
    fs::write(site.path("stop"), "").unwrap();
    assert!(holder.wait().success());
    let ended = site.run("quorlock history --json held", 0);
    assert_eq!(site.run("quorlock import old && quorlock history --json held", 0), ended);
}

#[test]
fn only_records_under_the_prefix_are_exported_even_if_one_node_has_them() {
    let site = Site::new(3);
    for key in [
        "lock:a",
        "lock:x quorlock:done:lock:a 1",
        "quorlock:done:lock: ",
        "quorlock:done:lock:longer: ",
        "quorlock:done:other:a 1",
        "quorlock:queue:lock:a",
        "quorlock:bar:lock:a",
    ] {
        site.nodes.query(&["SET", key, "1"]);
    }
    site.nodes.send_to_first(1, &["SET", "quorlock:done:lock:longer:a 1", "1"]);
    let keys = |export: &str| -> BTreeSet<String> {
        let lines = export.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines.filter_map(|line| line["key"].as_str().map(str::to_owned)).collect()
    };
    let mut expected = BTreeSet::from(["quorlock:done:lock:longer:a 1".to_owned()]);
    assert_eq!(keys(&site.run("quorlock export -", 0)), expected);
    expected.insert("quorlock:done:other:a 1".to_owned());
    assert_eq!(keys(&text(&site.nodes.quorlock(["export", "-"]).output().unwrap())), expected);
}

#[test]
fn random_odd_names_survive_a_round_trip() {
    const PIECES: [&str; 16] = [
        " ",
        "latest ",
        "\"",
        "\\",
        "\r\n",
        "\0",
        "\t",
        "%41",
        "*",
        "[",
        "é",
        "\u{feff}",
        "\u{202e}",
        "\u{fffd}",
        "{a}",
        "xquorlock:done:",
    ];
    let mut random = StdRng::seed_from_u64(seed());
    let mut names = BTreeSet::from([vec![0xff; 1_024 - PREFIX.len()]]);
    while names.len() < scaled(60, 400) {
        let mut name = Vec::new();
        for _ in 0..random.random_range(1..6) {
            if random.random_bool(0.2) {
                name.push(random.random());
            } else {
                name.extend(PIECES.choose(&mut random).unwrap().bytes());
            }
        }
        names.insert(name);
    }
    let [old, new] = [1, 1].map(Site::new);
    let limit = Duration::from_secs(30);
    let handle = |site: &Site| {
        Redlock::builder([&site.urls]).prefix(PREFIX).time_limit(limit).build().unwrap()
    };
    let runtime = Runtime::new().unwrap();
    runtime.block_on(async {
        let redlock = handle(&old);
        for name in &names {
            let guard = redlock.lock(Resources::from_bytes([name])).fenced().await.unwrap();
            guard.record_success("latest").await.unwrap();
            if redlock.history().check_name(name).is_ok() {
                redlock.history().begin(
                    str::from_utf8(name).unwrap(),
                    1,
                    None,
                    1,
                    Duration::ZERO,
                    None,
                );
            }
            guard.release().await.unwrap();
        }
    });

    assert_eq!(new.import(old.run("quorlock export -", 0), 0), "");
    assert_eq!(new.keys(), old.keys());
    assert_eq!(new.run("quorlock jobs --json", 0), old.run("quorlock jobs --json", 0));
    runtime.block_on(async {
        let handles = [&old, &new].map(handle);
        for name in &names {
            let [before, after] = handles
                .each_ref()
                .map(|it| it.successes(Resources::from_bytes([name]), ["latest"]));
            assert_eq!(after.await.unwrap(), before.await.unwrap(), "{}", name.escape_ascii());
        }
    });
}
