//! Tests sorted sets, hashes and `SCAN`, mostly by comparing replies and invalidation messages with
//! those of a real server.

use quorlock_testkit::embedded::{EmbeddedNode, Reply};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::commands::{WRONG_TYPE, check};
use super::differential::RealServer;
use super::tracking::{Pair, pick};

const KEYS: [&str; 4] = ["z", "z", "z", "h"];
const MEMBERS: [&str; 5] = ["a", "ab", "b", "c", "d"];
const RANKS: [&str; 8] = ["0", "0", "1", "2", "9", "-1", "-2", "-9"];
const SCORES: [&str; 8] =
    ["1", "2", "2", "-1.5", "1700000000000", "1700000000000001", "-inf", "+inf"];
const SCORE_BOUNDS: [&str; 10] =
    ["-inf", "-inf", "+inf", "+inf", "(-inf", "(inf", "2", "(2", "-1.5", "(1700000000000001"];
const NAME_BOUNDS: [&str; 8] = ["-", "-", "+", "+", "[a", "(a", "[c", "(c"];

/// Generates a command that may write. All members of the key `lex` have the same score.
fn random_write(rng: &mut StdRng) -> String {
    let [member, other] = [(); 2].map(|()| pick(rng, &MEMBERS));
    let (key, hash) = (pick(rng, &KEYS), pick(rng, &["h", "h", "h", "z"]));
    let [score, second] = [(); 2].map(|()| pick(rng, &SCORES));
    match rng.random_range(0..14) {
        0..3 => format!("ZADD {key} {score} {member} {second} {other}"),
        3..5 => {
            let options = ["NX", "XX", "GT", "LT", "CH", "XX CH", "GT CH", "XX LT CH"];
            format!("ZADD {key} {} {score} {member} {second} {other}", pick(rng, &options))
        }
        5 => format!("ZADD lex 0 {member} 0 {other}"),
        6 => format!("ZREM {key} {member} {other}"),
        7 => format!("ZREMRANGEBYRANK {key} {}", range(rng, &RANKS)),
        8 => format!("ZREMRANGEBYSCORE {key} {}", range(rng, &SCORE_BOUNDS)),
        9 => format!("HSET {hash} {member} 1 {other} {}", pick(rng, &["1", "2"])),
        10 => format!("HSETNX {hash} {member} {score}"),
        11 | 12 => format!("HDEL {hash} {member} {other}"),
        _ => format!("PEXPIRE {} 1000", pick(rng, &["z", "h"])),
    }
}

fn random_read(rng: &mut StdRng) -> String {
    let [member, other] = [(); 2].map(|()| pick(rng, &MEMBERS));
    let (key, hash) = (pick(rng, &KEYS), pick(rng, &["h", "h", "h", "z"]));
    let (reverse, scores) = (pick(rng, &["", " REV"]), pick(rng, &["", " WITHSCORES"]));
    let limit = pick(rng, &["", "", " LIMIT 0 1", " LIMIT 1 -1", " LIMIT 1 2", " LIMIT 0 0"]);
    match rng.random_range(0..13) {
        0..2 => format!("ZRANGE {key} {}{reverse}{scores}", range(rng, &RANKS)),
        2..4 => {
            format!("ZRANGE {key} {} BYSCORE{reverse}{limit}{scores}", range(rng, &SCORE_BOUNDS))
        }
        4..6 => format!("ZRANGE lex {} BYLEX{reverse}{limit}", range(rng, &NAME_BOUNDS)),
        6 => format!("ZCOUNT {key} {}", range(rng, &SCORE_BOUNDS)),
        7 | 8 => format!("{} {key} {member}", pick(rng, &["ZRANK", "ZSCORE"])),
        9 => format!("HGET {hash} {member}"),
        10 => format!("HMGET {hash} {member} {other}"),
        _ => format!("{} {key}", pick(rng, &["ZCARD", "HLEN", "TYPE", "PTTL"])),
    }
}

fn range(rng: &mut StdRng, bounds: &[&str]) -> String {
    format!("{} {}", pick(rng, bounds), pick(rng, bounds))
}

/// Returns the words of `command`, or of a script that executes it.
fn words(command: &str, in_script: bool) -> Vec<&str> {
    let mut words: Vec<&str> = command.split(' ').collect();
    if in_script {
        words.swap(0, 1);
        let script = "return redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2))";
        words.splice(..0, ["EVAL", script, "1"]);
    }
    words
}

#[tokio::test]
async fn random_commands_on_collections_match_a_real_server() {
    let Some(server) = RealServer::start().await else { return };
    let mut pushes = 0;
    for seed in 0..40 {
        let mut pair = Pair::new(&server, &[3, 2]).await;
        pair.compare(0, &["CLIENT", "TRACKING", "ON", "OPTIN"]).await;
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in 0..50 {
            if rng.random_ratio(1, 10) {
                pair.step(rng.random_range(1000..=1001));
            }
            let (write, read) = (random_write(&mut rng), random_read(&mut rng));
            pair.compare(1, &words(&write, rng.random())).await;
            pair.compare(0, &["CLIENT", "CACHING", "YES"]).await;
            pair.compare(0, &words(&read, false)).await;
            pair.compare(1, &words(&read, rng.random())).await;
        }
        pushes += pair.pushes;
    }
    assert!(pushes > 300, "only {pushes} invalidation messages");
}

#[tokio::test]
async fn edge_cases_of_collections_match_a_real_server() {
    let Some(server) = RealServer::start().await else { return };
    for protocol in [2, 3] {
        let mut pair = Pair::new(&server, &[protocol]).await;
        // Newer servers print the shortest digits that identify a score.
        let formats = SCORE_FORMATS.iter().filter(|_| !server.is_newer);
        for command in EDGE_CASES.iter().chain(formats) {
            pair.compare(0, &words(command, false)).await;
        }
    }
}

#[rustfmt::skip]
const EDGE_CASES: &[&str] = &[
    "ZADD z XX 1 a", "EXISTS z", "ZADD z 1", "ZADD z NX 1", "ZADD z NX CH", "ZADD z 1 a 2",
    "ZADD z NX XX 1 a", "ZADD z GT LT 1 a", "ZADD z nx gt 1 a", "ZADD z 1 a x b", "ZADD z nan a",
    "ZADD z (1 a", "EXISTS z", "ZADD z 1 a 2 b 3 c", "GET z", "INCR z", "LPUSH z a", "HSET z a 1",
    "ZRANGE z 0 x", "ZRANGE z 0 -1 LIMIT 0 1", "ZRANGE z 0 -1 LIMIT 1 -1", "ZRANGE z 0 1 REV REV",
    "ZRANGE z 0 1 BYSCORE BYLEX", "ZRANGE z 0 9 BYSCORE LIMIT 0", "ZRANGE z 0 9 BYSCORE LIMIT x 1",
    "ZRANGE z 0 9 BYSCORE LIMIT -1 1", "ZRANGE z x 9 BYSCORE", "ZRANGE z - + BYLEX WITHSCORES",
    "ZRANGE z a b BYLEX", "ZRANGE z -9223372036854775807 9223372036854775807", "ZCOUNT z ( 2",
    "ZCOUNT z nan 2", "ZREMRANGEBYRANK z 0 x", "ZREMRANGEBYSCORE z 0 x", "HSET h a", "HSET h a 1 b",
    "HGETALL h", "HSET h a 1 b 2", "HGETALL h", "HGETALL z", "EVAL return(redis.call('HGETALL','h')) 0",
    "EVAL return(redis.call('ZADD','z',1700000000000001+2,'t')) 0", "ZSCORE z t",
    "EVAL return(redis.call('ZCOUNT','z',-math.huge,math.huge)) 0",
    "EVAL return(redis.call('ZCOUNT','z','('..1700000000000001,'+inf')) 0",
    "PEXPIREAT h 99999999999999", "PTTL h", "HSET h c 3", "PTTL h", "PEXPIREAT h 99999999999998 GT",
    "PEXPIREAT h x", "PEXPIREAT absent 1", "SCAN 0 TYPE zset", "SCAN 0 type HASH", "SCAN 0 COUNT 0",
    "SCAN 0 COUNT x", "SCAN 0 BOGUS 1", "PEXPIREAT h 1", "EXISTS h", "SET z v", "TYPE z",
    "SET a*b:c]d 1", "KEYS a\\*b*", "KEYS a\\*c*", "KEYS *:*d", "KEYS *:*c", "KEYS ??b*d**",
    "KEYS [c-a]*", "KEYS [^a]", "KEYS *[\\]]d", "KEYS [xz", "KEYS []z", "SCAN 0 MATCH *b:?]d",
];

#[rustfmt::skip]
const SCORE_FORMATS: &[&str] = &[
    "ZADD f 0.1 a 1e17 b 1e16 c 0.0001 d 0.00001 e -1.25e300 f 1700000000000.123 g 0 h 100 i",
    "ZRANGE f 0 -1 WITHSCORES",
];

#[tokio::test(start_paused = true)]
async fn a_collection_exists_only_while_it_has_members() {
    check(&[
        ("ZADD z 1700000000000001 b 2 a", ":2"),
        ("ZRANGE z 0 -1 WITHSCORES", "[$a $2 $b $1700000000000001]"),
        ("HSET z a 1", WRONG_TYPE),
        ("ZREMRANGEBYSCORE z -inf +inf", ":2"),
        ("HSET z b 1 a 2", ":2"),
        ("HGETALL z", "[$a $2 $b $1]"),
        ("HDEL z a b", ":2"),
        ("TYPE z", "+none"),
    ]);
}

#[tokio::test(start_paused = true)]
async fn collections_survive_only_a_crash_that_keeps_the_data() {
    let node = EmbeddedNode::pipe("node");
    node.run(&["ZADD", "z", "1", "a"]);
    node.run(&["HSET", "h", "a", "1"]);
    node.crash_intact();
    node.restart().unwrap();
    assert_eq!(node.keys(), ["h", "z"]);
    node.bounce().unwrap();
    assert!(node.keys().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_scan_returns_every_key_once_while_keys_are_deleted() {
    let node = EmbeddedNode::pipe("node");
    let keys: Vec<String> = (10..35).map(|number| number.to_string()).collect();
    for key in &keys {
        node.run(&["SET", key, "v"]);
    }
    let (mut cursor, mut pages) = ("0".to_owned(), Vec::new());
    while pages.is_empty() || cursor != "0" {
        let Reply::Array(reply) = node.run(&["SCAN", &cursor]) else { panic!("SCAN failed") };
        let [next, Reply::Array(page)] = &reply[..] else { panic!("unexpected reply {reply:?}") };
        let page: Vec<String> = page.iter().map(|key| key.text().unwrap().to_owned()).collect();
        node.run(&["DEL", &page[0]]);
        cursor = next.text().unwrap().to_owned();
        pages.push(page);
    }
    assert_eq!(pages, keys.chunks(10).collect::<Vec<_>>());
}
