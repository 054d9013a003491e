//! Tests that each command returns exactly the same reply as a real server, including on nodes with
//! non-default settings.

use quorlock_testkit::embedded::{EmbeddedNode, Mode, Reply, Role};

use super::tracking::switch_to_resp3;
use crate::raw::Raw;

/// Formats a reply compactly, with a prefix that indicates its type.
fn show(reply: &Reply) -> String {
    match reply {
        Reply::Nil => "nil".to_owned(),
        Reply::Status(text) => format!("+{text}"),
        Reply::Error(line) => format!("-{line}"),
        Reply::Int(number) => format!(":{number}"),
        Reply::Verbatim(text) => format!("={text}"),
        Reply::Bulk(bytes) => format!("${}", String::from_utf8_lossy(bytes)),
        Reply::Array(items) => {
            format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(" "))
        }
        Reply::Map(pairs) => format!("{} pairs", pairs.len()),
    }
}

/// Runs the commands in order on a new node and asserts each reply.
#[track_caller]
pub(crate) fn check(cases: &[(&str, &str)]) {
    let node = EmbeddedNode::pipe("node");
    for (command, expected) in cases {
        let words: Vec<&str> = command.split(' ').collect();
        assert_eq!(show(&node.run(&words)), *expected, "{command}");
    }
}

pub(crate) const WRONG_TYPE: &str =
    "-WRONGTYPE Operation against a key holding the wrong kind of value";
const NOT_AN_INTEGER: &str = "-ERR value is not an integer or out of range";

#[tokio::test(start_paused = true)]
async fn values_can_be_set_read_and_incremented() {
    check(&[
        ("GET k", "nil"),
        ("SET k v", "+OK"),
        ("get k", "$v"),
        ("SET k w NX", "nil"),
        ("SET k w XX", "+OK"),
        ("SET k x GET", "$w"),
        ("SET new x GET", "nil"),
        ("SET k y NX GET", "$x"),
        ("GET k", "$x"),
        ("SET absent x XX", "nil"),
        ("SET k a NX XX", "-ERR syntax error"),
        ("SET k a PX", "-ERR syntax error"),
        ("SET k a KEEPTTL PX 1", "-ERR syntax error"),
        ("SET k a PX 1 EX 1", "-ERR syntax error"),
        ("SET k a PX 0", "-ERR invalid expire time in 'set' command"),
        ("SET k a EX 9223372036854775807", "-ERR invalid expire time in 'set' command"),
        ("SET k a PX ten", NOT_AN_INTEGER),
        ("INCR n", ":1"),
        ("INCR n", ":2"),
        ("INCR k", NOT_AN_INTEGER),
        ("SET n 9223372036854775807", "+OK"),
        ("INCR n", "-ERR increment or decrement would overflow"),
    ]);
}

#[tokio::test(start_paused = true)]
async fn a_list_is_the_wrong_type_for_a_lock() {
    check(&[
        ("LPUSH l a b", ":2"),
        ("TYPE l", "+list"),
        ("GET l", WRONG_TYPE),
        ("INCR l", WRONG_TYPE),
        ("SET l x GET", WRONG_TYPE),
        ("SET k v", "+OK"),
        ("LPUSH k a", WRONG_TYPE),
        ("TYPE k", "+string"),
        ("TYPE absent", "+none"),
        ("SET l x", "+OK"),
        ("GET l", "$x"),
    ]);
}

#[tokio::test(start_paused = true)]
async fn keys_can_be_counted_listed_and_deleted() {
    check(&[
        ("SET lock:a 1", "+OK"),
        ("SET lock:b 1", "+OK"),
        ("SET other 1", "+OK"),
        ("EXISTS lock:a lock:a absent", ":2"),
        ("KEYS *", "[$lock:a $lock:b $other]"),
        ("KEYS lock:*", "[$lock:a $lock:b]"),
        ("KEYS other", "[$other]"),
        ("SCAN 0 MATCH lock:* COUNT 5", "[$0 [$lock:a $lock:b]]"),
        ("SCAN x", "-ERR invalid cursor"),
        ("DBSIZE", ":3"),
        ("DEL lock:a lock:a absent", ":1"),
        ("DBSIZE", ":2"),
        ("FLUSHDB", "+OK"),
        ("DBSIZE", ":0"),
        ("FLUSHALL ASYNC", "+OK"),
        ("FLUSHALL NOW", "-ERR syntax error"),
        ("SELECT 15", "+OK"),
        ("SELECT 16", "-ERR DB index is out of range"),
        ("SELECT one", NOT_AN_INTEGER),
    ]);
}

#[tokio::test(start_paused = true)]
async fn expiry_can_be_set_read_and_removed() {
    check(&[
        ("SET k v PX 1500", "+OK"),
        ("PTTL k", ":1500"),
        ("TTL k", ":2"),
        ("SET k w KEEPTTL", "+OK"),
        ("PTTL k", ":1500"),
        ("INCR n", ":1"),
        ("PTTL n", ":-1"),
        ("TTL absent", ":-2"),
        ("PEXPIRE k 2000 GT", ":1"),
        ("PEXPIRE k 1000 GT", ":0"),
        ("PEXPIRE k 1000 LT", ":1"),
        ("PEXPIRE k 1000 NX", ":0"),
        ("PEXPIRE n 1000 XX", ":0"),
        ("PEXPIRE k 1 XX BOGUS", "-ERR Unsupported option BOGUS"),
        ("PEXPIRE k ten", NOT_AN_INTEGER),
        ("PEXPIRE k 9223372036854775807", "-ERR invalid expire time in 'pexpire' command"),
        ("EXPIRE k 3", ":1"),
        ("PTTL k", ":3000"),
        ("PERSIST k", ":1"),
        ("PERSIST k", ":0"),
        ("TTL k", ":-1"),
        ("EXPIRE k 0", ":1"),
        ("EXISTS k", ":0"),
        ("EXPIRE k 1", ":0"),
        ("SET k v PXAT 1700000000250", "+OK"),
        ("PTTL k", ":250"),
        ("SET k v", "+OK"),
        ("PTTL k", ":-1"),
        ("TIME", "[$1700000000 $0]"),
    ]);
}

#[tokio::test(start_paused = true)]
async fn invalid_commands_return_the_same_errors_as_redis() {
    check(&[
        ("PING", "+PONG"),
        ("PING hello", "$hello"),
        ("PING a b", "-ERR wrong number of arguments for 'ping' command"),
        ("ECHO hello", "$hello"),
        ("COMMAND", "[]"),
        ("FOO a b", "-ERR unknown command 'FOO', with args beginning with: 'a' 'b' "),
        ("FOO", "-ERR unknown command 'FOO', with args beginning with: "),
        ("GET", "-ERR wrong number of arguments for 'get' command"),
        ("SET k", "-ERR wrong number of arguments for 'set' command"),
        ("CLIENT bogus", "-ERR unknown subcommand 'bogus'. Try CLIENT HELP."),
    ]);
}

#[tokio::test(start_paused = true)]
async fn info_contains_the_fields_that_the_library_reads() {
    let node = EmbeddedNode::pipe("node");
    let info = node.run(&["INFO"]);
    let info = info.text().expect("INFO should return a string");
    for line in [
        "redis_version:7.0.15",
        "tcp_port:6379",
        "role:master",
        "maxmemory_policy:noeviction",
        "cluster_enabled:0",
        "# Keyspace",
        &format!("run_id:{}", node.run_id()),
    ] {
        assert!(info.lines().any(|found| found == line), "{line} in {info}");
    }
    assert_eq!(node.run_id().len(), 40);
    let server = node.run(&["INFO", "server"]);
    assert!(server.text().is_some_and(|text| text.contains("run_id:") && !text.contains("role:")));
}

#[tokio::test(start_paused = true)]
async fn info_reports_keyspace_statistics_and_works_in_scripts() {
    check(&[
        ("INFO keyspace", "=# Keyspace\r\n"),
        ("SET a v", "+OK"),
        ("SET b v PX 2000", "+OK"),
        ("SET c v PX 4000", "+OK"),
        ("INFO keyspace", "=# Keyspace\r\ndb0:keys=3,expires=2,avg_ttl=3000\r\n"),
        (
            "INFO keyspace cluster",
            "=# Cluster\r\ncluster_enabled:0\r\n\r\n# Keyspace\r\ndb0:keys=3,expires=2,avg_ttl=3000\r\n",
        ),
        ("INFO bogus", "="),
        ("EVAL return(redis.call('INFO','cluster')) 0", "$# Cluster\r\ncluster_enabled:0\r\n"),
        ("EVAL return(redis.call('TIME')) 0", "[$1700000000 $0]"),
    ]);
}

#[track_caller]
fn assert_info_contains(node: &EmbeddedNode, section: &str, line: &str) {
    for command in [
        &["INFO", section][..],
        &["INFO"],
        &["EVAL", "return redis.call('INFO', ARGV[1])", "0", section],
    ] {
        let reply = node.run(command);
        let text = reply.text().expect("INFO should return a string");
        assert!(text.lines().any(|found| found == line), "{line} in {text}");
    }
}

const READONLY: &str = "READONLY You can't write against a read only replica.";

#[tokio::test(start_paused = true)]
async fn a_replica_reports_its_role_and_rejects_writes_even_in_scripts() {
    let node = EmbeddedNode::pipe("node");
    let mut client = Raw(node.connect().unwrap());
    client.ask("SET k v", "+OK\r\n").await;
    node.set_role(Role::Replica);
    assert_info_contains(&node, "replication", "role:slave");
    for command in ["SET k w", "DEL absent", "PEXPIRE k 5", "FLUSHALL", "SET k v PX abc"] {
        client.ask(command, &format!("-{READONLY}\r\n")).await;
    }
    client.ask("SET k", "-ERR wrong number of arguments for 'set' command\r\n").await;
    client.ask("GET k", "$1\r\nv\r\n").await;
    client.ask("EVAL return(redis.call('GET',KEYS[1])) 1 k", "$1\r\nv\r\n").await;
    client
        .ask("EVAL return(redis.pcall('DEL','k').err) 0", &format!("$53\r\n{READONLY}\r\n"))
        .await;
    client.ask("EVAL redis.call('DEL','k') 0", &format!("-{READONLY} script: ")).await;
    assert_eq!(
        node.run(&["SET", "k", "w"]),
        Reply::Status("OK".to_owned()),
        "run() should bypass the read-only check"
    );
    node.set_role(Role::Master);
    assert_info_contains(&node, "replication", "role:master");
}

#[tokio::test(start_paused = true)]
async fn reported_settings_survive_a_restart() {
    let node = EmbeddedNode::pipe("node");
    node.set_mode(Mode::Cluster);
    node.set_eviction_policy("volatile-lru");
    node.set_max_memory(1 << 20);
    node.bounce().unwrap();
    assert_info_contains(&node, "cluster", "cluster_enabled:1");
    assert_info_contains(&node, "server", "redis_mode:cluster");
    assert_info_contains(&node, "memory", "maxmemory_policy:volatile-lru");
    assert_info_contains(&node, "memory", "maxmemory:1048576");
    let Reply::Map(hello) = node.run(&["HELLO"]) else { panic!("HELLO should return a map") };
    assert!(hello.contains(&("mode".to_owned(), Reply::Bulk(b"cluster".to_vec()))));
}

#[tokio::test(start_paused = true)]
async fn a_node_can_be_configured_to_reject_tracking() {
    let node = EmbeddedNode::pipe("node");
    let mut client = Raw(node.connect().unwrap());
    switch_to_resp3(&mut client).await;
    node.refuse_tracking();
    let refused = "-NOPERM this user has no permissions to run the 'client|tracking' command\r\n";
    client.ask("CLIENT TRACKING ON OPTIN", refused).await;
    client.send("CLIENT CACHING YES").await;
    client
        .expect("-ERR CLIENT CACHING can be called only when the client is in tracking mode")
        .await;
    client.expect(" with OPTIN or OPTOUT mode enabled\r\n").await;
    node.allow_tracking();
    client.ask("CLIENT TRACKING ON OPTIN", "+OK\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_node_can_be_limited_to_resp2() {
    let node = EmbeddedNode::pipe("node");
    node.know_resp2_only();
    let mut client = Raw(node.connect().unwrap());
    client.ask("HELLO 3", "-ERR unknown command 'HELLO', with args beginning with: '3' \r\n").await;
    let unknown = "-ERR unknown subcommand 'TRACKING'. Try CLIENT HELP.\r\n";
    client.ask("CLIENT TRACKING ON OPTIN", unknown).await;
    client.ask("GET k", "$-1\r\n").await;
}
