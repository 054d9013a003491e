//! Tests that `Debug` and `Display` output identifies a value, and never contains a lock value or a
//! password.

use quorlock::seam::{guard_of, lock_value_of};
use quorlock::{InMemory, Lease, Redlock};
use quorlock_testkit::embedded::EmbeddedNode;

use crate::support::{BOUND, MINUTE, MS, pipes};

/// Asserts that `output` contains each of `expected`, but not the secret part of the lock value.
#[track_caller]
fn assert_shows(output: &str, expected: &[&str], lock_value: &str) {
    let secret = lock_value.split(':').nth(1).expect("a lock value has a secret");
    assert!(!output.contains(secret), "{output}");
    assert!(expected.iter().all(|part| output.contains(part)), "{output} lacks {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn guards_and_leases_show_their_resource_but_not_their_lock_value() {
    let store = InMemory::new();
    let redlock = store.redlock();
    let reading = redlock.read("report").await.unwrap();
    let output = format!("{reading:?}");
    assert_shows(
        &output,
        &["ReadGuard", "report", "valid_for"],
        &lock_value_of(&guard_of(reading)),
    );

    let guard = redlock.lock("invoice").fenced().await.unwrap();
    let (value, token) = (lock_value_of(&guard), format!("{:?}", guard.fencing_token()));
    assert_shows(&format!("{guard:?}"), &["Fenced", "invoice", &token], &value);
    assert_shows(&format!("{store:?} {redlock:?}"), &["is_down: false", "Redlock"], &value);
    let lease = Lease::from(guard.into_lease().unwrap());
    assert_shows(&format!("{lease:?}"), &["invoice"], &value);
    assert_eq!(lock_value_of(&redlock.resume_lease(&lease).await.unwrap()), value);
}

#[test]
fn a_blocking_guard_shows_its_resource_but_not_its_lock_value() {
    let redlock = InMemory::new().builder().build_blocking().unwrap();
    let guard = redlock.lock("invoice").acquire().unwrap();
    assert_shows(&format!("{guard:?}"), &["Guard", "invoice"], &lock_value_of(&guard));
}

#[tokio::test(start_paused = true)]
async fn a_release_report_names_each_node_with_its_outcome() {
    let (nodes, _net, builder) = pipes(5);
    let redlock = builder.build().unwrap();
    nodes[0].crash();
    nodes[2].slow(5 * MS);
    redlock.connect().await.unwrap();
    let report = redlock.lock("a").await.unwrap().release().await.unwrap();
    let expected = "node-0:6379/0: not held; node-1:6379/0: deleted; node-2:6379/0: no reply yet; \
                    node-3:6379/0: deleted; node-4:6379/0: deleted";
    assert_eq!(report.to_string(), expected);

    let (first, _second) = (redlock.read("b").await.unwrap(), redlock.read("b").await.unwrap());
    let report = first.release().await.unwrap().to_string();
    assert!(
        report.starts_with("node-0:6379/0: still held by other readers on this handle"),
        "{report}"
    );
}

#[tokio::test]
async fn a_builder_from_redis_clients_uses_their_addresses_and_hides_their_passwords() {
    let node = EmbeddedNode::tcp().await.unwrap();
    node.set_password(Some("hunter2"));
    let client = redis::Client::open(node.url().replace("//", "//:hunter2@")).unwrap();
    let builder = Redlock::builder_from_clients([client]).without_quarantine();
    let output = format!("{builder:?}");
    let redlock = builder.ttl(MINUTE).build().unwrap();
    let _guard = redlock.lock("a").wait_for(BOUND).await.unwrap();
    assert_eq!(node.keys(), ["a"]);
    let output = format!("{output} {redlock:?}");
    assert!(!output.contains("hunter2"), "{output}");
}

#[test]
fn an_invalid_url_is_reported_with_its_cause() {
    let cases = [
        (format!("redis://{}", "a.".repeat(127) + "a"), "longer than 253 characters"),
        ("redis://[::1]6379".to_owned(), "`:6379`"),
        ("redis://localhost?sentinel=1".to_owned(), "Sentinel"),
    ];
    for (url, cause) in cases {
        let error = quorlock::tools::parse_addresses(&[url]).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}
