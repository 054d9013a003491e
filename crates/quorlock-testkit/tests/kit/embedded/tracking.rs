//! Tests client tracking: which connections receive invalidation messages, and how those are
//! ordered relative to replies.
//!
//! The first tests use only the embedded node. The rest compare each connection's bytes with those
//! from a real server.

use std::time::Duration;

use quorlock_testkit::embedded::{ClockJump, EmbeddedNode, Role};
use quorlock_testkit::scaled;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis::{Value, cmd};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, advance, timeout};

use super::differential::RealServer;
use super::scripts::{ACQUIRE, EXTEND, RELEASE, RELEASE_TOGETHER, REPAIR};
use crate::raw::{Raw, TIMEOUT, eventually};

const INVALIDATE_K: &str = ">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\nk\r\n";
const INVALIDATE_ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// Switches to RESP3 and discards the `HELLO` reply, whose fields may be in any order.
pub(crate) async fn switch_to_resp3<S: AsyncRead + AsyncWrite + Unpin>(client: &mut Raw<S>) {
    client.send("HELLO 3").await;
    client.send("ECHO hello").await;
    read_through(client, "$5\r\nhello\r\n").await;
}

/// Reads until the received data ends with `end`, and returns all of it.
async fn read_through<S: AsyncRead + Unpin>(client: &mut Raw<S>, end: &str) -> String {
    let mut read = Vec::new();
    while !read.ends_with(end.as_bytes()) {
        let result = timeout(TIMEOUT, client.0.read_buf(&mut read)).await;
        let so_far = String::from_utf8_lossy(&read);
        assert!(matches!(result, Ok(Ok(1..))), "expected {end:?}, got {result:?} after {so_far:?}");
    }
    String::from_utf8_lossy(&read).into_owned()
}

/// Switches to RESP3 and enables opt-in tracking.
async fn enable_tracking<S: AsyncRead + AsyncWrite + Unpin>(client: &mut Raw<S>) {
    switch_to_resp3(client).await;
    client.ask("CLIENT TRACKING ON OPTIN", "+OK\r\n").await;
}

/// Opens a connection that tracks the key `k`, which must not exist.
async fn tracker(node: &EmbeddedNode) -> Raw<DuplexStream> {
    let mut client = Raw(node.connect().expect("the node should be up"));
    enable_tracking(&mut client).await;
    read(&mut client, "_\r\n").await;
    client
}

async fn read<S: AsyncRead + AsyncWrite + Unpin>(client: &mut Raw<S>, value: &str) {
    client.ask("CLIENT CACHING YES", "+OK\r\n").await;
    client.ask("GET k", value).await;
}

#[tokio::test(start_paused = true)]
async fn a_change_sends_one_invalidation_before_the_next_reply() {
    let node = EmbeddedNode::pipe("node");
    let mut client = tracker(&node).await;
    let mut other = Raw(node.connect().unwrap());
    other.ask("SET k v", "+OK\r\n").await;
    client.ask("PING", &format!("{INVALIDATE_K}+PONG\r\n")).await;
    node.run(&["SET", "k", "w"]);
    client.ask("PING", "+PONG\r\n").await;
    read(&mut client, "$1\r\nw\r\n").await;
    node.run(&["DEL", "k"]);
    client.expect(INVALIDATE_K).await;
    client.expect_silence().await;
}

#[tokio::test]
async fn tracking_works_over_tcp() {
    let node = EmbeddedNode::tcp().await.unwrap();
    let addr = node.url().replace("redis://", "");
    let mut client = Raw(TcpStream::connect(addr).await.unwrap());
    enable_tracking(&mut client).await;
    read(&mut client, "_\r\n").await;
    node.run(&["SET", "k", "v"]);
    client.ask("GET k", &format!("{INVALIDATE_K}$1\r\nv\r\n")).await;
}

#[tokio::test(start_paused = true)]
async fn a_clients_own_change_is_invalidated_after_the_reply() {
    let node = EmbeddedNode::pipe("node");
    let mut client = tracker(&node).await;
    for command in ["PING", "SET k v", "PING", "FLUSHALL", "PING"] {
        client.send(command).await;
    }
    client
        .expect(&format!("+PONG\r\n+OK\r\n{INVALIDATE_K}+PONG\r\n+OK\r\n{INVALIDATE_ALL}+PONG\r\n"))
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_flush_notifies_every_resp3_client_that_enabled_tracking() {
    let node = EmbeddedNode::pipe("node");
    let (mut first, mut second) = (tracker(&node).await, Raw(node.connect().unwrap()));
    enable_tracking(&mut second).await;
    let mut third = Raw(node.connect().unwrap());
    third.ask("CLIENT TRACKING ON OPTIN", "+OK\r\n").await;
    node.wipe();
    node.run(&["SET", "k", "v"]);
    for client in [&mut first, &mut second] {
        client.ask("PING", &format!("{INVALIDATE_ALL}+PONG\r\n")).await;
    }
    third.ask("PING", "+PONG\r\n").await;
    for flush in [&["FLUSHDB"][..], &["FLUSHALL"], &["EVAL", "redis.call('FLUSHALL')", "0"]] {
        node.run(flush);
        second.expect(INVALIDATE_ALL).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_key_is_invalidated_when_the_node_deletes_it() {
    let node = EmbeddedNode::pipe("node");
    let mut client = Raw(node.connect().unwrap());
    enable_tracking(&mut client).await;
    for notice in
        [(|node| drop(node.run(&["GET", "k"]))) as fn(&EmbeddedNode), EmbeddedNode::notice_expired]
    {
        node.run(&["SET", "k", "v", "PX", "100"]);
        client.ask("PING", "+PONG\r\n").await;
        read(&mut client, "$1\r\nv\r\n").await;
        advance(Duration::from_millis(101)).await;
        client.ask("PING", "+PONG\r\n").await;
        notice(&node);
        client.ask("PING", &format!("{INVALIDATE_K}+PONG\r\n")).await;
    }
    node.run(&["SET", "k", "v", "PX", "100"]);
    read(&mut client, "$1\r\nv\r\n").await;
    node.jump_clock(Duration::from_secs(1), ClockJump::Forward);
    client.ask("GET k", &format!("_\r\n{INVALIDATE_K}")).await;
}

#[tokio::test(start_paused = true)]
async fn a_resumed_node_sends_invalidations_before_running_buffered_commands() {
    let node = EmbeddedNode::pipe("node");
    let mut client = tracker(&node).await;
    node.pause();
    client.send("PING").await;
    eventually("the command has arrived", || node.log().last().is_some_and(|line| line == "PING"))
        .await;
    node.wipe();
    client.expect_silence().await;
    node.resume();
    client.expect(&format!("{INVALIDATE_ALL}+PONG\r\n")).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_delays_invalidations_like_replies() {
    let node = EmbeddedNode::pipe("node");
    let mut client = tracker(&node).await;
    let start = Instant::now();
    node.slow(Duration::from_millis(30));
    node.run(&["SET", "k", "v"]);
    node.slow(Duration::ZERO);
    client.send("PING").await;
    client.expect(INVALIDATE_K).await;
    assert_eq!(start.elapsed(), Duration::from_millis(30));
    client.expect("+PONG\r\n").await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_clears_the_tracked_keys() {
    let node = EmbeddedNode::pipe("node");
    tracker(&node).await;
    node.bounce().unwrap();
    let mut client = Raw(node.connect().unwrap());
    enable_tracking(&mut client).await;
    node.run(&["SET", "k", "v"]);
    client.ask("PING", "+PONG\r\n").await;
}

/// Matching connections to a real server and an embedded node, with a log of the commands sent.
pub(crate) struct Pair<'a> {
    server: &'a RealServer,
    node: EmbeddedNode,
    connections: Vec<(Raw<UnixStream>, Raw<TcpStream>)>,
    time_us: i64,
    /// The number of invalidation messages received so far.
    pub(crate) pushes: usize,
    transcript: Vec<String>,
}

/// A command whose reply marks the end of the output to compare. It is a `CLIENT` subcommand
/// because those do not consume a preceding `CLIENT CACHING YES`.
const MARK: [&str; 2] = ["CLIENT", "GETNAME"];
const MARK_REPLY: &str = "$4\r\nmark\r\n";

impl<'a> Pair<'a> {
    /// Opens one pair of connections for each RESP version in `protocols`.
    pub(crate) async fn new(server: &'a RealServer, protocols: &[u8]) -> Self {
        let mut real = server.try_connect("").await.expect("the server should be up");
        assert_eq!(cmd("FLUSHALL").query_async(&mut real).await, Ok(Value::Okay));
        let node = EmbeddedNode::tcp().await.expect("failed to bind a loopback port");
        node.set_clock_rate(0.0);
        let mut pair = Self {
            server,
            node,
            connections: Vec::new(),
            time_us: 0,
            pushes: 0,
            transcript: Vec::new(),
        };
        pair.time_us = pair.node_time_us();
        server.set_time(pair.time_us);
        for protocol in protocols {
            pair.connect(*protocol).await;
        }
        pair
    }

    fn node_time_us(&self) -> i64 {
        let script = "local t = redis.call('TIME') return t[1] * 1000000 + t[2]";
        self.node.run(&["EVAL", script, "0"]).int().expect("expected an integer")
    }

    async fn connect(&mut self, protocol: u8) {
        let addr = self.node.url().replace("redis://", "");
        let mut real =
            Raw(UnixStream::connect(self.server.socket()).await.expect("the server should be up"));
        let mut embedded = Raw(TcpStream::connect(addr).await.expect("the node should be up"));
        if protocol == 3 {
            switch_to_resp3(&mut real).await;
            switch_to_resp3(&mut embedded).await;
        }
        self.connections.push((real, embedded));
        self.compare(self.connections.len() - 1, &["CLIENT", "SETNAME", "mark"]).await;
    }

    /// Advances both clocks by `by_ms` milliseconds.
    pub(crate) fn step(&mut self, by_ms: u64) {
        self.transcript.push(format!("(clock +{by_ms} ms)"));
        self.node.jump_clock(Duration::from_millis(by_ms), ClockJump::Forward);
        self.time_us += 1000 * i64::try_from(by_ms).expect("the step should fit in an i64");
        self.server.set_time(self.time_us);
    }

    /// Sends a command on the connection with index `sender`. Then sends [`MARK`] on every
    /// connection, and asserts that both servers produced the same bytes up to its reply.
    pub(crate) async fn compare(&mut self, sender: usize, words: &[&str]) {
        self.transcript.push(format!("{sender}: {}", words.join(" ")));
        send(&mut self.connections[sender], words).await;
        let order = (sender..self.connections.len()).chain(0..sender);
        for connection in order {
            send(&mut self.connections[connection], &MARK).await;
            let (real, embedded) = &mut self.connections[connection];
            let mut real = read_through(real, MARK_REPLY).await;
            let mut embedded = read_through(embedded, MARK_REPLY).await;
            if self.server.is_newer {
                [real, embedded] = [real, embedded].map(|bytes| normalized(&bytes));
            }
            let transcript = self.transcript.join("\n");
            assert_eq!(
                embedded, real,
                "connection {connection} differs from the server after:\n{transcript}"
            );
            self.pushes += real.matches("\r\ninvalidate\r\n").count();
        }
    }

    /// Like [`compare`](Self::compare), but for a command that may be an arbitrary script.
    ///
    /// Redis 7.0 tracks the keys that a script declares, while newer servers track the keys that it
    /// reads. With a newer server, a script is therefore only tracked if the two sets are the same.
    async fn compare_random(&mut self, sender: usize, words: &[&str]) {
        if self.server.is_newer && words[0] == "EVAL" && !words.starts_with(&READS_ITS_KEY) {
            // This consumes any preceding `CLIENT CACHING YES`.
            self.compare(sender, &["PING"]).await;
        }
        self.compare(sender, words).await;
    }
}

const READS_ITS_KEY: [&str; 3] = ["EVAL", "return redis.call('GET', KEYS[1])", "1"];

/// Hides two differences between Redis 7.0 and newer servers. Newer servers word the error for an
/// unknown command differently, and they notify the flushing client before the reply instead
/// of after it. The library never flushes.
fn normalized(bytes: &str) -> String {
    let rest =
        bytes.replace(INVALIDATE_ALL, "").replace(", with args beginning with: \r\n", "\r\n");
    INVALIDATE_ALL.repeat(bytes.matches(INVALIDATE_ALL).count()) + &rest
}

async fn send(connection: &mut (Raw<UnixStream>, Raw<TcpStream>), words: &[&str]) {
    send_words(&mut connection.0, words).await;
    send_words(&mut connection.1, words).await;
}

async fn send_words<S: AsyncRead + AsyncWrite + Unpin>(client: &mut Raw<S>, words: &[&str]) {
    let bytes = cmd(words[0]).arg(&words[1..]).get_packed_command();
    client.0.write_all(&bytes).await.expect("the connection should be open");
}

pub(crate) fn pick<'a>(rng: &mut StdRng, from: &[&'a str]) -> &'a str {
    from[rng.random_range(0..from.len())]
}

/// Generates a random command. It uses only two keys, so that commands often interact.
fn random_command(rng: &mut StdRng) -> Vec<&'static str> {
    let (key, other) = (pick(rng, &["a", "b"]), pick(rng, &["a", "b"]));
    let (lock_value, ttl) = (pick(rng, &["t1", "t2"]), pick(rng, &["1000", "1001", "5000"]));
    match rng.random_range(0..20) {
        0 | 1 => vec!["SET", key, lock_value, "NX", "PX", ttl],
        2 => vec!["SET", key, lock_value, pick(rng, &["XX", "GET", "KEEPTTL", "NX"])],
        3 => vec!["DEL", key, other],
        4 => vec!["PEXPIRE", key, ttl, pick(rng, &["NX", "XX", "GT", "LT"])],
        5 => vec![pick(rng, &["INCR", "PERSIST"]), key],
        6 => vec!["LPUSH", key, "x"],
        7 => vec!["PEXPIRE", key, pick(rng, &["-1", "0", "1", "x"])],
        8 => vec![pick(rng, &["FLUSHALL", "FLUSHDB"])],
        9 => vec!["SELECT", pick(rng, &["0", "0", "0", "1"])],
        10 => vec!["CLIENT", "TRACKING", pick(rng, &["OFF", "OFF", "MAYBE"])],
        11 | 12 => vec!["CLIENT", "TRACKING", "ON", "OPTIN"],
        13 => vec!["CLIENT", "CACHING", pick(rng, &["NO", "MAYBE"])],
        14 => vec![pick(rng, &["PING", "NOPE", "TIME", "GET"])],
        15 => ["CLIENT NOPE", "CLIENT SETNAME mark"][rng.random_range(0..2)].split(' ').collect(),
        16 => vec!["EVAL", "return redis.call('DEL', KEYS[1])", "1", key],
        17 => vec![
            "EVAL",
            "redis.call('SET', KEYS[2], 1) redis.call('FLUSHALL') redis.call('SET', KEYS[1], 2)",
            "2",
            key,
            other,
        ],
        _ => random_script(rng, key, other, lock_value, ttl),
    }
}

fn random_script(
    rng: &mut StdRng,
    key: &'static str,
    other: &'static str,
    lock_value: &'static str,
    ttl: &'static str,
) -> Vec<&'static str> {
    let script = pick(rng, &[ACQUIRE, EXTEND, RELEASE, REPAIR, RELEASE_TOGETHER]);
    let second = if script == RELEASE_TOGETHER { lock_value } else { ttl };
    vec!["EVAL", script, "2", key, other, lock_value, second]
}

/// Generates a random command that may read keys.
fn random_read(rng: &mut StdRng) -> Vec<&'static str> {
    let (key, other) = (pick(rng, &["a", "b"]), pick(rng, &["a", "b"]));
    let scripts = [
        "return redis.call('GET', KEYS[1])",
        "return redis.call('GET', 'b')",
        "return redis.pcall('GET', 'a') and 1",
        "return redis.call('EXISTS', KEYS[1]) + redis.call('DEL', KEYS[1], KEYS[2])",
        "redis.call('SET', KEYS[1], 1) return redis.call('EXISTS', KEYS[1])",
        "redis.call('TIME') redis.call('PING') return 1",
        "return redis.call('DBSIZE') and 1",
        "return redis.pcall('GET').err",
    ];
    match rng.random_range(0..10) {
        0..3 => vec!["GET", key],
        3 => vec!["EXISTS", key, other],
        4 => vec![pick(rng, &["PTTL", "TTL", "TYPE"]), key],
        8 => vec!["GETRANGE", key, "0", "35"],
        9 => [&READS_ITS_KEY[..], &[key]].concat(),
        5 => vec!["SET", key, "v", "GET"],
        6 => random_script(rng, key, other, "t1", "1000"),
        _ => vec!["EVAL", pick(rng, &scripts), "2", key, other],
    }
}

#[tokio::test]
async fn invalidations_for_random_commands_match_a_real_server() {
    let Some(server) = RealServer::start().await else { return };
    let mut pushes = 0;
    let seeds = scaled(50, 200);
    for seed in 0..seeds {
        let protocols: &[u8] = if seed % 5 == 0 { &[3, 2] } else { &[3, 3] };
        let mut pair = Pair::new(&server, protocols).await;
        pair.transcript.push(format!("seed {seed}"));
        let mut rng = StdRng::seed_from_u64(seed);
        for connection in 0..2 {
            pair.compare(connection, &["CLIENT", "TRACKING", "ON", "OPTIN"]).await;
        }
        for _ in 0..40 {
            let sender = rng.random_range(0..2);
            if rng.random_ratio(1, 5) {
                pair.step([1, 999, 1000, 1001, 5000][rng.random_range(0..5)]);
            }
            if rng.random_ratio(1, 2) {
                pair.compare(sender, &["CLIENT", "CACHING", "YES"]).await;
                if rng.random_ratio(1, 4) {
                    pair.compare_random(sender, &random_command(&mut rng)).await;
                }
                pair.compare_random(sender, &random_read(&mut rng)).await;
            } else {
                pair.compare_random(sender, &random_command(&mut rng)).await;
            }
        }
        pushes += pair.pushes;
    }
    assert!(pushes as u64 > 5 * seeds, "only {pushes} invalidation messages");
}

/// Mirrors how the library tracks a membership record. The key is read, and is then modified,
/// expires or is flushed.
#[tokio::test]
async fn invalidations_for_a_membership_record_match_a_real_server() {
    let Some(server) = RealServer::start().await else { return };
    let mut pair = Pair::new(&server, &[3, 3, 2]).await;
    let all = 0..3;
    for connection in all.clone() {
        pair.compare(connection, &["CLIENT", "TRACKING", "ON", "OPTIN"]).await;
    }
    let flushing = "redis.call('FLUSHALL') return redis.call('SET', 'lock', 't')";
    let changes: &[&[&str]] = &[
        &["SET", "marker", "x"],
        &["DEL", "marker"],
        &["FLUSHALL"],
        &["FLUSHDB", "ASYNC"],
        &["PEXPIRE", "marker", "1"],
        &["PERSIST", "marker"],
        &["EVAL", flushing, "0"],
        &["GET", "marker"],
        &["SET", "marker", "x", "NX"],
    ];
    for (change, by) in changes.iter().flat_map(|change| all.clone().map(move |by| (change, by))) {
        pair.compare(by, &["SET", "marker", "m", "PX", "1000"]).await;
        for connection in all.clone() {
            pair.compare(connection, &["CLIENT", "CACHING", "YES"]).await;
            pair.compare(connection, &["GET", "marker"]).await;
        }
        if ["GET", "NX"].iter().any(|word| change.contains(word)) {
            pair.step(1001);
        }
        pair.compare(by, change).await;
        pair.compare(by, change).await;
    }
    assert!(pair.pushes > changes.len() * 3, "{}", pair.pushes);
}

#[tokio::test]
async fn a_replica_rejects_the_same_commands_as_a_real_one() {
    let Some(server) = RealServer::start().await else { return };
    let mut pair = Pair::new(&server, &[3, 2]).await;
    pair.compare(0, &["SET", "k", "v"]).await;
    pair.compare(1, &["SET", "n", "1"]).await;
    let mut real = server.try_connect("").await.expect("the server should be up");
    // Nothing listens on port 0, so the replica never syncs and keeps its data.
    let reply: Value =
        cmd("REPLICAOF").arg("127.0.0.1").arg(0).query_async(&mut real).await.unwrap();
    assert_eq!(reply, Value::Okay);
    pair.node.set_role(Role::Replica);
    for words in [
        &["SET", "k", "w"][..],
        &["SET", "k", "w", "PX", "abc"],
        &["SET", "k"],
        &["DEL", "absent"],
        &["INCR", "n"],
        &["PEXPIRE", "k", "1"],
        &["FLUSHALL"],
        &["GET", "k"],
        &["PTTL", "k"],
        &["EVAL", "return redis.call('GET', KEYS[1])", "1", "k"],
        &["EVAL", "return redis.call('DEL', KEYS[1])", "1", "k"],
        &["EVAL", "return redis.pcall('DEL', KEYS[1])", "1", "k"],
        &["EVAL", RELEASE, "1", "k", "v"],
        &["EVAL", ACQUIRE, "1", "k", "t", "1000"],
        &["EVAL", ACQUIRE, "1", "new", "t", "1000"],
    ] {
        pair.compare(0, words).await;
        pair.compare(1, words).await;
    }
}
