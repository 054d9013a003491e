//! Compares the embedded node with a real server by sending the same commands to both.
//!
//! Both clocks are frozen and only move when a test steps them, so times can be compared to the
//! millisecond.
//!
//! The embedded node models Redis 7.0 and must match that version exactly. Against newer servers,
//! the tests ignore a few known changes that the library does not depend on. The tests are skipped,
//! with a message, if there is no server, if it is older than 7.0, or if its clock cannot be
//! replaced.

use std::ffi::OsStr;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use quorlock_testkit::embedded::{ClockJump, EmbeddedNode};
use quorlock_testkit::skip;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis::aio::MultiplexedConnection;
use redis::{RedisResult, Value, cmd};
use tempfile::TempDir;

use super::connections::{long_timeouts, over_tcp};
use super::scripts::{
    ACQUIRE, ACQUIRE_FENCED, CERTIFY, EXPIRE, EXTEND, RELEASE, RELEASE_TOGETHER, REPAIR,
};

const MODELED_VERSION: (u32, u32) = (7, 0);

/// Pairs of equivalent strings in the replies of different versions. The first string in each pair
/// is replaced with the second.
const REWORDED: [(&str, &str); 3] = [
    ("'FOO', with args beginning with: \")", "'FOO'\")"),
    ("avg_ttl=0,subexpiry=0", "avg_ttl=0"),
    ("0.10000000000000001", "0.1"),
];

/// A real server, which is killed on drop. It listens only on a Unix socket in a private directory,
/// so a test cannot reach another server by mistake.
pub(crate) struct RealServer {
    child: Child,
    directory: TempDir,
    /// Whether the server is newer than the version that the embedded node models.
    pub(crate) is_newer: bool,
}

impl RealServer {
    /// Starts a server. Prints a skip message and returns `None` if no suitable server is installed
    /// or its clock cannot be replaced.
    pub(crate) async fn start() -> Option<Self> {
        let program = std::env::var_os("QUORLOCK_REDIS_SERVER").filter(|name| !name.is_empty());
        let program = program.unwrap_or_else(|| "redis-server".into());
        let Some(version) = version_of(&program) else {
            return skipped("no redis-server on PATH or in QUORLOCK_REDIS_SERVER");
        };
        if version < MODELED_VERSION {
            return skipped("the server is older than Redis 7.0, which the embedded node models");
        }
        let directory = TempDir::new().expect("failed to create a temporary directory");
        let clock = directory.path().join("clock");
        std::fs::write(&clock, START_US.to_ne_bytes()).expect("failed to create the clock file");
        let mut command = Command::new(program);
        command.args(["--port", "0", "--save", "", "--appendonly", "no"]);
        command.args(["--enable-debug-command", "local"]);
        command.arg("--unixsocket").arg(directory.path().join("socket"));
        command.env("QUORLOCK_CLOCK", &clock).env("LD_PRELOAD", build_clock_library(&directory)?);
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("failed to start the server");
        let server = Self { child, directory, is_newer: version > MODELED_VERSION };
        for _ in 0..1000 {
            if let Ok(mut connection) = server.try_connect("").await {
                if time_us(&mut connection).await != START_US {
                    return skipped("the server's clock cannot be replaced with LD_PRELOAD");
                }
                // Disable active expiry, so that the server only deletes an expired key on access,
                // as the embedded node does. A key deleted in the background would not reappear
                // when the clock is set back.
                let mut debug = cmd("DEBUG");
                debug.arg("SET-ACTIVE-EXPIRE").arg(0);
                assert_eq!(debug.query_async(&mut connection).await, Ok(Value::Okay));
                return Some(server);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("redis-server started but does not reply");
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.directory.path().join("socket")
    }

    pub(crate) fn set_time(&self, time_us: i64) {
        let clock = std::fs::File::options().write(true).open(self.directory.path().join("clock"));
        clock
            .and_then(|clock| clock.write_all_at(&time_us.to_ne_bytes(), 0))
            .expect("failed to write the clock file");
    }

    pub(crate) async fn try_connect(&self, query: &str) -> RedisResult<MultiplexedConnection> {
        let url = format!("redis+unix://{}{query}", self.socket().display());
        let client = redis::Client::open(url)?;
        client.get_multiplexed_async_connection_with_config(&long_timeouts()).await
    }
}

impl Drop for RealServer {
    fn drop(&mut self) {
        // These only fail if the server has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns the major and minor version of a server executable, or `None` if it cannot be run.
fn version_of(program: &OsStr) -> Option<(u32, u32)> {
    let output = Command::new(program).arg("--version").output().ok()?;
    let output = String::from_utf8_lossy(&output.stdout);
    let mut numbers = output.split_once(" v=")?.1.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Compiles `clock.c` into a library for `LD_PRELOAD`. Prints a skip message and returns `None` if
/// that fails.
fn build_clock_library(directory: &TempDir) -> Option<PathBuf> {
    let library = directory.path().join("clock.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/kit/embedded/clock.c");
    let built = Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&library).status();
    match built {
        Ok(status) if status.success() => Some(library),
        _ => skipped("failed to compile clock.c with cc"),
    }
}

/// The initial time on the server's clock, in microseconds since the Unix epoch.
pub(crate) const START_US: i64 = 1_700_000_000_000_000;

pub(crate) async fn time_us(connection: &mut MultiplexedConnection) -> i64 {
    let time: (i64, i64) = cmd("TIME").query_async(connection).await.expect("TIME should succeed");
    time.0 * 1_000_000 + time.1
}

/// A real server and an embedded node that receive the same commands at the same clock times.
struct Pair<'a> {
    server: &'a RealServer,
    real: MultiplexedConnection,
    embedded: MultiplexedConnection,
    node: EmbeddedNode,
    time_us: i64,
    transcript: Vec<String>,
}

impl<'a> Pair<'a> {
    async fn new(server: &'a RealServer, query: &str) -> Self {
        let node = EmbeddedNode::tcp().await.expect("failed to bind a loopback port");
        node.set_clock_rate(0.0);
        let mut embedded = over_tcp(&node, query).await;
        let time_us = time_us(&mut embedded).await;
        let real = server.try_connect(query).await.expect("the server should be up");
        server.set_time(time_us);
        let mut pair = Self { server, real, embedded, node, time_us, transcript: Vec::new() };
        pair.compare(&["FLUSHALL"]).await;
        pair.compare(&["SCRIPT", "FLUSH"]).await;
        pair
    }

    /// Moves both clocks by `by_ms` milliseconds.
    fn step(&mut self, by_ms: i64) {
        self.transcript.push(format!("(clock {by_ms:+} ms)"));
        let direction = if by_ms < 0 { ClockJump::Backward } else { ClockJump::Forward };
        self.node.jump_clock(Duration::from_millis(by_ms.unsigned_abs()), direction);
        self.time_us += 1000 * by_ms;
        self.server.set_time(self.time_us);
    }

    /// Sends a command to both and asserts that the replies are equal.
    async fn compare(&mut self, words: &[&str]) {
        self.transcript.push(words.join(" "));
        let [embedded, real] = self.replies(words).await;
        assert_eq!(
            embedded,
            real,
            "the embedded node (left) differs from the server (right) after:\n{}",
            self.transcript.join("\n")
        );
    }

    /// Sends a command to both and returns the embedded node's reply followed by the server's.
    async fn replies(&mut self, words: &[&str]) -> [Result<Value, String>; 2] {
        let mut command = cmd(words[0]);
        command.arg(&words[1..]);
        let embedded = command.query_async::<Value>(&mut self.embedded).await;
        let real = command.query_async::<Value>(&mut self.real).await;
        [embedded, real].map(|reply| match reply {
            Ok(value) => Ok(value),
            Err(error) => Err(error.to_string()),
        })
    }
}

/// Reports that the comparison is skipped, and returns `None`.
fn skipped<T>(why: &str) -> Option<T> {
    skip(why);
    None
}

/// Generates a random lock-related command. It uses only a few keys and lock values, so that
/// commands often interact.
fn random_command(rng: &mut StdRng, shas: &[String]) -> Vec<String> {
    fn pick<'a>(rng: &mut StdRng, from: &[&'a str]) -> &'a str {
        from[rng.random_range(0..from.len())]
    }
    let keys = ["a", "b", "c"];
    let ttls = ["1000", "1001", "2000", "5000", "0", "-1", "x"];
    let (key, other) = (pick(rng, &keys), pick(rng, &keys));
    let (lock_value, ttl) = (pick(rng, &["t1", "t2"]), pick(rng, &ttls));
    let words: Vec<&str> = match rng.random_range(0..25) {
        0 | 1 => vec!["SET", key, lock_value, "NX", "PX", ttl],
        2 => vec!["SET", key, lock_value, pick(rng, &["XX", "GET", "KEEPTTL", "NX"])],
        3 => vec!["GET", key],
        4 => vec!["DEL", key, other],
        5 => vec!["PTTL", key],
        6 => vec!["PEXPIRE", key, ttl],
        7 => vec!["PEXPIRE", key, ttl, pick(rng, &["NX", "XX"])],
        8 => vec!["PEXPIRE", key, ttl, pick(rng, &["GT", "LT"])],
        9 => vec!["EXISTS", key, other],
        10 => vec![pick(rng, &["INCR", "TYPE", "PERSIST"]), key],
        11 => vec!["LPUSH", key, "x"],
        12 => vec!["EVAL", "return redis.call('INCR', KEYS[1])", "1", key],
        13 => vec!["EVAL", "return redis.pcall('GET', KEYS[1])", "1", key],
        14 | 15 => {
            let script = rng.random_range(0..shas.len());
            let numbers = ["1", "2", "3", "1700000000000000", "9007199254740990", "x"];
            let (one, two) = (pick(rng, &numbers), pick(rng, &numbers));
            vec!["EVALSHA", &shas[script], "2", key, other, lock_value, ttl, one, two, "86400000"]
        }
        22 => vec![pick(rng, &["SETNX", "GETSET"]), key, lock_value],
        24 => vec![
            "GETRANGE",
            key,
            pick(rng, &["0", "1", "-1", "-9", "x"]),
            pick(rng, &["0", "35", "-1", "-3"]),
        ],
        23 => vec![pick(rng, &["MULTI", "EXEC", "EXEC", "DISCARD"])],
        16 => vec![
            "EVALSHA", &shas[4], "4", key, other, "fence:1", "fence:2", lock_value, ttl, "7",
            "60000",
        ],
        17 => vec!["EVALSHA", &shas[5], "2", key, "fence:1", lock_value, "7", "9", "60000"],
        _ => {
            let script = [0, 1, 2, 3, 6, 6, 7][rng.random_range(0..7)];
            let ttl = if script == 6 { pick(rng, &["t1", "t2"]) } else { ttl };
            vec!["EVALSHA", &shas[script], "2", key, other, lock_value, ttl]
        }
    };
    words.into_iter().map(str::to_owned).collect()
}

/// The scripts under test. [`random_command`] refers to them by index.
const SCRIPTS: [&str; 8] =
    [ACQUIRE, EXTEND, RELEASE, REPAIR, ACQUIRE_FENCED, CERTIFY, RELEASE_TOGETHER, EXPIRE];

const STEPS_MS: [i64; 9] = [1, 1, 499, 999, 1000, 1001, 3000, -1, -1500];

#[tokio::test]
async fn replies_to_random_lock_commands_match_a_real_server() {
    let Some(server) = RealServer::start().await else { return };
    for seed in 0..300 {
        let query = if seed % 2 == 0 { "" } else { "?protocol=resp3" };
        let mut pair = Pair::new(&server, query).await;
        // Some of the random arguments are invalid.
        pair.node.allow_script_errors();
        pair.transcript.push(format!("seed {seed}"));
        let mut shas = Vec::new();
        for script in SCRIPTS {
            pair.compare(&["SCRIPT", "LOAD", script]).await;
            let sha = pair.node.run(&["SCRIPT", "LOAD", script]);
            shas.push(sha.text().expect("the script should compile").to_owned());
        }
        pair.transcript.clear();
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in 0..30 {
            if rng.random_ratio(1, 3) {
                // The steps are close to the TTLs, so that keys are accessed in the last
                // millisecond before they expire and the first millisecond after.
                pair.step(STEPS_MS[rng.random_range(0..STEPS_MS.len())]);
            }
            let words = random_command(&mut rng, &shas);
            pair.compare(&words.iter().map(String::as_str).collect::<Vec<_>>()).await;
        }
    }
}

#[tokio::test]
async fn replies_to_edge_cases_match_a_real_server() {
    let Some(server) = RealServer::start().await else { return };
    let mut pair = Pair::new(&server, "").await;
    let commands = EDGE_CASE_COMMANDS.iter().map(|command| command.split(' ').collect());
    let scripts = EDGE_CASE_SCRIPTS.iter().map(|script| vec!["EVAL", script, "1", "k", "arg"]);
    let mut different = Vec::new();
    for words in commands.chain(scripts) {
        let words: Vec<&str> = words;
        let [embedded, real] = pair.replies(&words).await.map(|reply| {
            let reworded = REWORDED.iter().filter(|_| server.is_newer);
            reworded.fold(format!("{reply:?}"), |text, (long, short)| text.replace(long, short))
        });
        if embedded != real {
            different
                .push(format!("{}\n  embedded {embedded}\n  server   {real}", words.join(" ")));
        }
    }
    assert!(different.is_empty(), "{}", different.join("\n"));
}

/// Edge cases in command syntax and arguments.
#[rustfmt::skip]
const EDGE_CASE_COMMANDS: &[&str] = &[
    "FOO a b", "FOO", "GET", "PING a b", "ECHO", "TYPE nokey", "KEYS", "DBSIZE x", "TIME x",
    "SET k v", "SET k v NX XX", "SET k v PX 0", "SET k v PX abc", "SET k v EX -1", "SET k v PX",
    "SET k v PX 9223372036854775807", "SET k v PX 9223372036854775808", "SET k v KEEPTTL PX 1",
    "SET k v EX 9223372036854775", "SET k v bogus", "SET k v PX 1 NX PX 2", "SET k v NX NX",
    "SET k v PX 010", "SET k v PXAT 1", "GET k", "SET k v PXAT 0", "SET k v", "SET k v GET NX",
    "SET q v NX GET", "LPUSH l a b", "GET l", "INCR l", "SET l v GET", "LPUSH k a", "INCR k",
    "TTL k", "PTTL nokey", "PEXPIRE k 9223372036854775807", "PEXPIRE k -9223372036854775808",
    "EXPIRE k 9223372036854775", "PEXPIRE k 1 bogus", "PEXPIRE k 1 NX XX", "PEXPIRE k 1 GT LT",
    "PEXPIRE nokey abc", "PEXPIRE nokey 5", "PEXPIRE k -5", "EXISTS k", "SET n 9223372036854775807",
    "INCR n", "SET n 007", "INCR n", "SET n -1", "INCR n", "SETNX k w", "SETNX free v", "SETNX l v",
    "SETNX k", "GETSET k w", "GETSET free2 v", "GETSET l v", "PEXPIRE k 1000000", "GETSET k v",
    "TTL k", "EXEC", "DISCARD", "MULTI x", "MULTI", "MULTI", "SET t 1", "INCR t", "GET l", "PING",
    "EXEC", "MULTI", "INCR t", "FOO", "INCR", "EXEC", "GET t", "MULTI", "INCR t", "DISCARD",
    "GET t", "MULTI", "EXEC", "SCAN x", "SCAN 0 COUNT", "SELECT 99", "SELECT abc", "AUTH x",
    "AUTH a b c", "AUTH default x", "AUTH me x", "HELLO 4", "HELLO abc", "HELLO 2 bogus",
    "HELLO 2 SETNAME", "CLIENT bogus", "CLIENT", "CLIENT KILL ID abc", "CLIENT KILL ID 0",
    "CLIENT KILL ID 99999", "CLIENT KILL 1.2.3.4:5", "CLIENT GETNAME", "CLIENT SETNAME me",
    "CLIENT GETNAME", "CLIENT TRACKING MAYBE", "CLIENT TRACKING ON BOGUS", "CLIENT CACHING YES",
    "CLIENT TRACKING OFF", "CLIENT TRACKING OFF OPTIN", "CLIENT TRACKING ON OPTIN",
    "client tracking on optin", "CLIENT CACHING YES", "CLIENT CACHING NO", "CLIENT CACHING MAYBE",
    "CLIENT TRACKING OFF", "CLIENT CACHING YES", "SCRIPT bogus", "SCRIPT EXISTS a b",
    "SCRIPT FLUSH bogus", "SCRIPT FLUSH SYNC", "SCRIPT LOAD return+", "EVAL 1 x", "EVAL 1 -1",
    "EVAL 1 2 a", "EVALSHA abc 0", "EVALSHA abc 1", "FLUSHALL bogus", "FLUSHDB SYNC", "KEYS *",
    "INFO bogus", "INFO cluster", "INFO keyspace", "SET k v", "INFO keyspace", "SELECT 3", "INCR n",
    "INFO cluster keyspace", "SELECT 0",
];

/// Edge cases in scripts.
#[rustfmt::skip]
const EDGE_CASE_SCRIPTS: &[&str] = &[
    "return redis.call('NOPE')", "return redis.call('GET')", "return redis.call()",
    "return redis.pcall()", "return redis.call('SET', 'a', {})",
    "return redis.call('EVAL', 'return 1', 0)", "return redis.call('CLIENT', 'ID')",
    "error('boom')", "error({err = 'ab cd'})", "error({err = 'ab'})", "error()", "return nil + 1",
    "\n\nreturn KEYS[1] + nil", "return redis.error_reply('MY err')",
    "return redis.error_reply('single')", "return redis.error_reply('-DASH err')",
    "return {err = 'x y'}", "return {ok = 'fine'}", "return {1.9, -1.9, true, false, 3}",
    "return {1, nil, 3}", "return {{}, {1}}", "return 1e300", "return -1e300", "return 0/0",
    "return 2^53", "return 1/3", "return {KEYS[1], ARGV[1], KEYS[2] == nil}", "foo = 1",
    "return foo", "local x = print", "syntax error here", "return 1 +", "return #ARGV",
    "return function() end", "redis.call('SET', KEYS[1], 1.5) return redis.call('GET', KEYS[1])",
    "redis.call('SET', KEYS[1], 1e15) return redis.call('GET', KEYS[1])",
    "redis.call('SET', KEYS[1], 0.1) return redis.call('GET', KEYS[1])",
    "return redis.call('SET', KEYS[1], 'v', 'PX', 'abc')",
    "return redis.pcall('SET', KEYS[1], 'v', 'PX', 'abc')",
    "return redis.pcall('SET', KEYS[1], 'v', 'PX', 'abc').err",
    "return redis.call('TYPE', KEYS[1])", "return redis.call('TYPE', KEYS[1]).ok",
    "return type(redis.call('GET', 'nokey'))",
    "redis.call('LPUSH', 'list', 'x') return redis.call('GET', 'list')",
    "local ok, e = pcall(redis.call, 'GET', 'list') return {type(e), e.err}",
    "redis.call('SET', 'half', 'v') error('then')", "return redis.call('EXISTS', 'half')",
    "KEYS[1] = 'z' return KEYS[1]", "return tostring(redis.call('SELECT', 3).ok)",
    "return redis.call('DBSIZE')", "return string.format('%d|%s', 3, 'x')",
    "return tonumber('0x10')", "return tonumber(ARGV[1]) == nil",
    "return {tostring(1e15), tostring(123456789012)}", "return unpack({7, 8})",
    "return redis.sha1hex('abc')", "return redis.status_reply('S')",
    "return {redis.status_reply('S'), redis.error_reply('E x')}",
    "local t = {} t[1] = 'a' t[3] = 'c' return t", "return redis.call('PING')",
    "return redis.call('ECHO', 'x')", "return math.floor(3.7)",
    "return table.concat({'a', 'b'}, ',')", "redis.x = 1", "string.x = 1",
    "return select('#', 1, nil)", "return redis.call('INFO', 'keyspace')",
    "return redis.call('INFO', 'cluster', 'bogus')",
];
