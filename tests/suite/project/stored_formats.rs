//! Checks the exact formats of the data that quorlock stores on a node.
//!
//! Clients of other versions read this data. If a format changes, they may be unable to share the
//! nodes or, worse, may fail to exclude each other. The format of a serialized lease is tested in
//! the library, with `Lease`.

use std::time::Duration;

use crate::support::{BOUND, MAX_TTL, MINUTE, cluster, connected, node_names, patient};

/// Returns the value of a field in the output of `INFO`.
fn info_field<'a>(info: &'a str, name: &str) -> &'a str {
    let line = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("INFO has no field {name}")).trim_end()
}

#[tokio::test]
async fn stored_data_has_the_released_formats() {
    let cluster = cluster(3).await;
    // Each prefix has its own membership record, so it must be bootstrapped separately.
    cluster.bootstrap("app/", MAX_TTL).await.unwrap();
    let (redlock, _) = connected(patient(&cluster).prefix("app/"), 3).await;
    let guard = redlock.lock("a").fenced().await.unwrap();
    let counter = guard.fencing_token().get().to_string();
    let node = cluster.node(0);
    let get = async |key: &str| node.get(key).await.unwrap().expect("the key should exist");

    let value = get("app/a").await;
    let (client, secret) = value.split_at(36);
    assert_eq!(client, redlock.id());
    let (colon, hex) = secret.split_at(1);
    assert_eq!((colon, hex.len()), (":", 32));
    assert!(
        hex.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte)),
        "{hex}"
    );

    assert_eq!(get("quorlock:fence:app/a").await, counter);
    let left = node.command(&["PTTL", "quorlock:fence:app/a"]).await.unwrap();
    let left = Duration::from_millis(redis::from_redis_value(left).unwrap());
    assert!((23 * 60 * MINUTE..=24 * 60 * MINUTE).contains(&left), "{left:?}");

    let info: String = redis::from_redis_value(node.command(&["INFO"]).await.unwrap()).unwrap();
    let mut names = node_names(&cluster);
    names.sort();
    let (run_id, replication_id) =
        (info_field(&info, "run_id"), info_field(&info, "master_replid"));
    let record = get("quorlock:marker:app/").await;
    let words: Vec<_> = record.split(' ').collect();
    let [version, identity, since, max_ttl, nodes] = words[..] else { panic!("{record}") };
    assert_eq!((version, identity), ("1", &*format!("{run_id}:{replication_id}")));
    assert_eq!(since, "0", "bootstrapping should set the start of the quarantine to 0");
    assert_eq!(max_ttl, MAX_TTL.as_millis().to_string());
    assert_eq!(nodes, names.join(","));
    guard.release().await.unwrap();
    redlock.close(BOUND).await.unwrap();
}
