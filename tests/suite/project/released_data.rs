//! Reads data exactly as the commit that introduced each format stored it on Redis 8.8.
//!
//! Never edit these fixtures: a change that breaks one also breaks the data on users' servers.
//! The CLI's `released_data` tests have the history and the lease file, its `transfer` tests the
//! export, and `latest_run.rs` in the library the record of a job's latest run.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorlock::{Builder, Error, Fenced, JobOutcome, Lease, NodeStatus, Redlock};
use quorlock_testkit::embedded::{ClockJump, EmbeddedNode, PipeNet, Reply};
use tokio::time::Instant;

use crate::groups::scripted::World;
use crate::support::MS;
use crate::support::embedded::{PausedClock, START_OF_NODE_CLOCKS};

// From d34096c.
const MEMBERSHIP_1: &str = "1 fe34d3d476abac010ca9d6c4457423cb52e79727:7c8b2b6a298004288e79c8cbac5901284dbee611 0 60000 127.0.0.1:7401/0";
const FENCING_COUNTER: &str = "1799148735410434";
const LEASE: &str = r#"{"version":1,"resources":["a","b"],"token":"b82a208b-fc73-42b8-bacb-3a3af6a56156:a059089562f41139b316a08a8da93863","ttl_ms":5000,"lasts_ms":5000,"until_ms":1799148740357,"hold_until_ms":1799152335410}"#;
const FENCED_LEASE: &str = r#"{"version":1,"resources":["report"],"token":"b82a208b-fc73-42b8-bacb-3a3af6a56156:1dafddcbccd450de073d980abbda4449","ttl_ms":10000,"lasts_ms":10000,"until_ms":1799148745308,"hold_until_ms":null,"fencing":1799148735410434}"#;
// From 0b9621f.
const COMPLETION_1: &str = "1 1799148738585 web-1\techo";
// From 3e243015.
const MEMBERSHIP_2: &str = "2 8f3d1e2d9b0e716415b76482e6a2f3782524e0c8:4442e0d16cd835799654dc67a7500fa38bc5ebe5 1799148745080 3000 sentinel/main/0 0";

const MEMBERSHIP_KEY: &str = "quorlock:marker:";

fn unix_millis(millis: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis)
}

/// Gives `node` the membership record `record`, the identity that it names, and the time `now`.
fn restore(node: &EmbeddedNode, record: &'static str, now: SystemTime) {
    let (run_id, replication_id) = record
        .split(' ')
        .nth(1)
        .expect("the fixture is valid")
        .split_once(':')
        .expect("the fixture is valid");
    node.override_info("run_id", Some(run_id));
    node.override_info("master_replid", Some(replication_id));
    let ahead =
        now.duration_since(UNIX_EPOCH + START_OF_NODE_CLOCKS).expect("the time is after the start");
    node.jump_clock(ahead, ClockJump::Forward);
    node.run(&["SET", MEMBERSHIP_KEY, record]);
}

/// Returns the server of [`MEMBERSHIP_1`], and a builder whose clock reads `now`.
fn server_at(now: SystemTime) -> (EmbeddedNode, Builder) {
    let node = EmbeddedNode::pipe("node");
    restore(&node, MEMBERSHIP_1, now);
    let builder = Redlock::builder([node.url()]).node_names(["127.0.0.1:7401/0"]);
    let builder = builder.connector(Arc::new(PipeNet::new([node.clone()])));
    (node, builder.clock(Arc::new(PausedClock(Instant::now(), now))))
}

/// Stores the keys of the lock that `lease` describes.
fn store_lock(node: &EmbeddedNode, lease: &str) {
    let lease: serde_json::Value = serde_json::from_str(lease).expect("the fixture is valid");
    for name in lease["resources"].as_array().expect("the fixture is valid") {
        node.run(&[
            "SET",
            name.as_str().expect("the fixture is valid"),
            lease["token"].as_str().expect("the fixture is valid"),
            "PX",
            "4000",
        ]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_membership_record_of_version_1_is_used_unchanged() {
    let (node, builder) = server_at(unix_millis(1_799_148_736_000));
    let redlock = builder.build().unwrap();
    // This would fail if the server, the start of the quarantine, `max_ttl` or the name were misread.
    let _guard = redlock.lock("a").wait_for(Duration::ZERO).await.unwrap();
    assert_eq!(node.run(&["GET", MEMBERSHIP_KEY]), Reply::Bulk(MEMBERSHIP_1.into()));
}

#[tokio::test(start_paused = true)]
async fn a_membership_record_of_version_2_is_used_unchanged() {
    let world = World::new(3);
    restore(&world.servers[0], MEMBERSHIP_2, unix_millis(1_799_148_745_080 + 2_000));
    world.change(0..3, |witness| witness.run_id = MEMBERSHIP_2[2..42].to_owned());
    let redlock = world.builder().ttl(3_000 * MS).max_ttl(3_000 * MS).build().unwrap();
    redlock.connect().await.unwrap();
    // The quarantine lasts for the pause of 1.2 s and `max_ttl`, of which two seconds have passed.
    let [(_, NodeStatus::Quarantined { ends_in: left, .. })] = redlock.nodes()[..] else {
        panic!("{:?}", redlock.nodes())
    };
    assert!((2_100 * MS..2_300 * MS).contains(&left), "{left:?}");
    let _guard = redlock.lock("a").await.unwrap();
    assert_eq!(world.get(0, MEMBERSHIP_KEY), MEMBERSHIP_2);
}

#[tokio::test(start_paused = true)]
async fn a_fencing_counter_is_continued() {
    // With a clock behind the counter, only the counter can determine the token.
    let (node, builder) = server_at(unix_millis(1_799_148_000_000));
    node.run(&["SET", "quorlock:fence:report", FENCING_COUNTER]);
    let guard = builder.build().unwrap().lock("report").fenced().await.unwrap();
    assert_eq!(guard.fencing_token().get(), 1_799_148_735_410_435);
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_resumed_with_its_names_and_limits() {
    let (node, builder) = server_at(unix_millis(1_799_148_736_000));
    store_lock(&node, LEASE);
    let lease: Lease = serde_json::from_str(LEASE).unwrap();
    assert!(lease.resources().names().eq(["a", "b"]));
    assert_eq!((lease.ttl(), lease.valid_until()), (5_000 * MS, unix_millis(1_799_148_740_357)));
    let written = serde_json::to_string(&lease).unwrap();
    assert!(written.starts_with(LEASE.trim_end_matches('}')), "{written}");

    let guard = builder.build().unwrap().resume_lease(&lease).await.unwrap();
    guard.release().await.unwrap();
    assert_eq!(node.run(&["EXISTS", "a", "b"]), Reply::Int(0));
}

#[tokio::test(start_paused = true)]
async fn a_fenced_lease_is_resumed_with_its_token() {
    let (node, builder) = server_at(unix_millis(1_799_148_736_000));
    store_lock(&node, FENCED_LEASE);
    let lease: Fenced<Lease> = serde_json::from_str(FENCED_LEASE).unwrap();
    let guard = builder.build().unwrap().fenced().resume_lease(&lease).await.unwrap();
    assert_eq!(guard.fencing_token().to_string(), FENCING_COUNTER);
}

#[tokio::test(start_paused = true)]
async fn a_completion_record_of_version_1_skips_its_run() {
    let (node, builder) = server_at(unix_millis(1_799_148_739_000));
    node.run(&["SET", "quorlock:done:migrate v1", COMPLETION_1]);
    let redlock = builder.program("echo").build().unwrap();
    let [success] = &redlock.successes("migrate", ["v1"]).await.unwrap()[..] else { panic!() };
    assert_eq!((success.run_id(), success.at), ("v1", Some(unix_millis(1_799_148_738_585))));
    assert_eq!((success.by.as_deref(), success.program.as_deref()), (Some("web-1"), Some("echo")));
    let outcome = redlock.lock("migrate").run_job("v1", async { Ok::<_, Error>(()) }).await;
    assert!(matches!(outcome, Ok(JobOutcome::AlreadyDone)), "{outcome:?}");
}
