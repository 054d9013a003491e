//! Compares the reader scripts with a plain map, for random sequences of operations.
//!
//! The scripts take the time from an argument here, so that the test can expire a lease at an exact
//! moment, even on a real server.

use std::collections::BTreeMap;
use std::time::Instant;

use quorlock::seam::text;
use quorlock_testkit::{Backend, Cluster, Node};
use redis::aio::MultiplexedConnection;

use crate::support::{BOUND, Dice, open_cluster};

const TTL_MS: u64 = 10_000;
const LONGEST_LABEL: usize = 64;

/// The kind of lock values that the readers of one run use.
#[derive(Clone, Copy, Debug)]
enum Values {
    /// Random secrets, and labels of every length.
    Random,
    /// Secrets that start with nearly the same digits, and labels that differ by one byte at most.
    Colliding,
}

impl Values {
    fn draw(self, dice: &mut Dice) -> String {
        let (start, length) = match self {
            Self::Random => (dice.draw() >> 32, dice.up_to(LONGEST_LABEL + 1)),
            Self::Colliding => (dice.draw() % 4 * 16, 5 + usize::from(dice.up_to(12) == 0)),
        };
        lock_value(start, length, dice)
    }
}

/// Returns a lock value whose secret starts with `start`, with a label of `length` bytes.
fn lock_value(start: u64, length: usize, dice: &mut Dice) -> String {
    let client = format!("{:08x}-0000-4000-8000-000000000000", dice.draw() >> 32);
    let secret = format!("{start:08x}{:024x}", dice.draw());
    let characters = b"web-19 %:";
    let label: String =
        (0..length).map(|_| char::from(characters[dice.up_to(characters.len())])).collect();
    format!("{client}:{secret}{}{label}", if label.is_empty() { "" } else { ":" })
}

/// The hashes of the two reader scripts of one version of quorlock.
struct Scripts {
    read: String,
    leave: String,
    /// Whether these are the scripts of the released version, commit 0b9621f.
    is_released: bool,
}

impl Scripts {
    async fn load(server: &mut MultiplexedConnection, [read, leave]: [&str; 2]) -> Self {
        Self {
            read: load(server, read).await,
            leave: load(server, leave).await,
            is_released: false,
        }
    }
}

/// Loads a script that runs `script` at the time given in its last argument. It returns the reply,
/// the value and the TTL of the key, and then keeps the server's own clock from expiring the key.
async fn load(server: &mut MultiplexedConnection, script: &str) -> String {
    let real_time = "redis.call('TIME')";
    assert!(script.contains(real_time));
    let script = script.replace(real_time, "{ 0, micros }");
    let wrapped = format!(
        "local function run(micros, ARGV) {script} end
         local reply = run(ARGV[#ARGV], {{ unpack(ARGV, 1, #ARGV - 1) }})
         local value, ttl = redis.call('GET', KEYS[1]) or '', redis.call('PTTL', KEYS[1])
         redis.call('PEXPIRE', KEYS[1], 3600000)
         return {{ reply, value, ttl }}"
    );
    let loaded = redis::cmd("SCRIPT").arg("LOAD").arg(wrapped).query_async(server).await;
    loaded.expect("the script compiles")
}

/// One lock key on a server, and the map that it must agree with.
struct Lock {
    server: MultiplexedConnection,
    now: u64,
    /// When the lease of each reader expires.
    leases: BTreeMap<String, u64>,
    /// Identifies the run in failure messages.
    case: String,
}

/// What a script returned and left behind.
struct Outcome {
    reply: Vec<i64>,
    value: String,
    ttl: i64,
    /// An upper bound for how long the script ran, in milliseconds.
    took: i64,
}

impl Lock {
    async fn new(server: &MultiplexedConnection, case: String) -> Self {
        let mut server = server.clone();
        redis::cmd("DEL").arg("r").exec_async(&mut server).await.expect("the node is up");
        Self { server, now: 1_800_000_000_000, leases: BTreeMap::new(), case }
    }

    fn advance(&mut self, ms: u64) {
        self.now += ms;
        self.leases.retain(|_, until| *until > self.now);
    }

    async fn run(&mut self, script: &str, keys: &[&str], args: impl redis::ToRedisArgs) -> Outcome {
        let mut command = redis::cmd("EVALSHA");
        command.arg(script).arg(keys.len()).arg(keys).arg(args).arg(self.now * 1_000);
        let sent = Instant::now();
        let (reply, value, ttl) =
            command.query_async(&mut self.server).await.expect("the script runs");
        let took =
            i64::try_from(sent.elapsed().as_millis()).expect("the duration fits in an i64") + 1;
        Outcome { reply, value, ttl, took }
    }

    async fn read(&mut self, scripts: &Scripts, value: &str, verb: &str, ttl: u64) {
        let keys: &[&str] = if verb == "acquire" { &["r", "bar"] } else { &["r"] };
        let outcome = self.run(&scripts.read, keys, (value, ttl, verb)).await;
        let left = self.leases.get(value).map(|until| until - self.now);
        if left.is_none() && verb == "extend" {
            assert_eq!(outcome.reply, [0, -2], "{}: {verb} {value}", self.case);
            return self.check_entries(&outcome);
        }
        let left = left.unwrap_or_default();
        assert_eq!(outcome.reply, [1, left.cast_signed()], "{}: {verb} {value}", self.case);
        self.leases.insert(value.to_owned(), self.now + left.max(ttl));
        self.check_write(scripts, &outcome);
    }

    /// Ends a lease after `within` milliseconds, or immediately if `within` is `None`.
    async fn leave(&mut self, scripts: &Scripts, value: &str, within: Option<u64>) {
        let outcome = self.run(&scripts.leave, &["r"], (value, within)).await;
        let Some(until) = self.leases.remove(value) else {
            // An expired lease may still have had its entry, so the first number is not checked.
            assert_eq!(outcome.reply[1..], [0, 0], "{}: leave {value}", self.case);
            return self.check_entries(&outcome);
        };
        assert_eq!(outcome.reply, [1, 0, 0], "{}: leave {value}", self.case);
        self.leases.extend(within.map(|ms| (value.to_owned(), until.min(self.now + ms))));
        self.check_write(scripts, &outcome);
    }

    /// Checks that the value has exactly one unexpired entry for each lease.
    fn check_entries(&self, outcome: &Outcome) {
        let entries = outcome.value.lines().skip(1).filter_map(|line| line.split_once(' '));
        let entries =
            entries.map(|(until, value)| (value, until.parse::<u64>().expect("a timestamp")));
        let mut entries: Vec<_> = entries.filter(|(_, until)| *until > self.now).collect();
        entries.sort_unstable();
        let expected: Vec<_> = self.leases.iter().map(|(value, at)| (&**value, *at)).collect();
        assert_eq!(entries, expected, "{}", self.case);
    }

    /// Checks the entries, and that the key keeps writers out until the last lease expires.
    fn check_write(&self, scripts: &Scripts, outcome: &Outcome) {
        self.check_entries(outcome);
        let Outcome { ttl, took, .. } = *outcome;
        let last = self.leases.values().max().map_or(-2, |until| (until - self.now).cast_signed());
        assert!(ttl >= last - took, "{}: the TTL is {ttl}, not {last}", self.case);
        // The hash table of 0b9621f does not shorten the TTL when the last reader leaves.
        assert!(ttl <= last || scripts.is_released, "{}: the TTL is {ttl}, not {last}", self.case);
    }

    async fn random_operation(&mut self, scripts: &Scripts, value: &str, dice: &mut Dice) {
        let ttl = 1 + dice.draw() % (2 * TTL_MS);
        match dice.up_to(20) {
            0..7 => self.read(scripts, value, "acquire", ttl).await,
            7..12 => self.read(scripts, value, "extend", ttl).await,
            12..14 => self.read(scripts, value, "repair", ttl).await,
            14..17 => self.leave(scripts, value, None).await,
            17 => self.leave(scripts, value, Some(ttl)).await,
            18 => self.advance(dice.draw() % 1_000),
            _ => {
                // Moves to one millisecond before the next expiry, or exactly to it.
                let next = self.leases.values().min().map_or(1, |until| until - self.now);
                self.advance(next - dice.draw() % 2);
            }
        }
    }

    /// Acquires a lease for every reader, runs random operations, and then releases every lease.
    async fn exercise(&mut self, readers: &[(&Scripts, String)], dice: &mut Dice) {
        for (scripts, value) in readers {
            self.read(scripts, value, "acquire", TTL_MS).await;
            self.read(scripts, value, "extend", 2 * TTL_MS).await;
        }
        for _ in 0..200 {
            let (scripts, value) = &readers[dice.up_to(readers.len())];
            self.random_operation(scripts, value, dice).await;
        }
        for (scripts, value) in readers {
            self.leave(scripts, value, None).await;
        }
    }
}

async fn connect(node: &Node) -> MultiplexedConnection {
    let config = redis::AsyncConnectionConfig::new()
        .set_connection_timeout(Some(BOUND))
        .set_response_timeout(Some(BOUND));
    let client = redis::Client::open(node.url()).expect("the URL is valid");
    client.get_multiplexed_async_connection_with_config(&config).await.expect("the node is up")
}

async fn compare_with_a_map(node: &Node) {
    let mut server = connect(node).await;
    let current = Scripts::load(&mut server, [text::READ, text::LEAVE]).await;
    let sizes = [1, 2, 3, 8, 9, 10, 16, 24, 24, 24, 24, 40, 200];
    let cases = sizes.into_iter().flat_map(|it| [(it, Values::Random), (it, Values::Colliding)]);
    for (seed, (count, values)) in (0..).zip(cases) {
        let mut dice = Dice::new(seed);
        let readers: Vec<_> = (0..count).map(|_| (&current, values.draw(&mut dice))).collect();
        let mut lock = Lock::new(&server, format!("seed {seed}, {count} {values:?} readers")).await;
        lock.exercise(&readers, &mut dice).await;
    }
    share_with_the_released_version(&mut server, &current).await;
}

/// Runs the scripts of 0b9621f, which keep more than eight readers in a hash table, on the same key
/// as the current ones.
async fn share_with_the_released_version(server: &mut MultiplexedConnection, current: &Scripts) {
    let shared = concat!(
        include_str!("../../../crates/quorlock/src/redis_node/protocol/lua/value_of.lua"),
        include_str!("../../compat/0b9621f/readers.lua"),
    );
    let read = [shared, include_str!("../../compat/0b9621f/read.lua")].concat();
    let leave = [shared, include_str!("../../compat/0b9621f/leave.lua")].concat();
    let released = Scripts { is_released: true, ..Scripts::load(server, [&read, &leave]).await };
    for (seed, count) in (0..).zip([4, 20, 20, 40, 40]) {
        let mut dice = Dice::new(seed);
        let mut reader = |_| {
            // All lengths are even, because 0b9621f can lose its own entry if that is exactly one
            // byte longer than the others.
            let value = lock_value(dice.draw() % 4 * 16, 2 + 2 * dice.up_to(32), &mut dice);
            (if dice.up_to(3) == 0 { current } else { &released }, value)
        };
        let readers: Vec<_> = (0..count).map(&mut reader).collect();
        let mut lock = Lock::new(server, format!("seed {seed}, {count} mixed readers")).await;
        lock.exercise(&readers, &mut dice).await;
    }

    // After 0b9621f has lost an entry, its repair adds a second one. The longer lease counts.
    for order in [[5_000, 9_000], [9_000, 5_000]] {
        let mut lock = Lock::new(server, format!("duplicate entries {order:?}")).await;
        let value = lock_value(0, 6, &mut Dice::new(0));
        let entries = order.map(|left| format!("\n{} {value}", lock.now + left)).concat();
        let stored = format!("00000000-0000-0000-0000-000000000000{entries}");
        redis::cmd("SET").arg("r").arg(stored).exec_async(server).await.expect("the node is up");
        lock.leases.insert(value.clone(), lock.now + 9_000);
        lock.read(current, &value, "extend", 1).await;
    }
}

#[tokio::test]
async fn g1_the_reader_scripts_agree_with_a_map_on_an_embedded_node() {
    let cluster = Cluster::builder(1).backend(Backend::Embedded).start().await.unwrap();
    compare_with_a_map(cluster.node(0)).await;
}

#[tokio::test]
async fn g1_the_reader_scripts_agree_with_a_map_on_a_real_server() {
    let cluster = open_cluster(1).await;
    if cluster.backend() == Backend::Embedded {
        return eprintln!("skipped: no Redis or Valkey server is available");
    }
    compare_with_a_map(cluster.node(0)).await;
}
