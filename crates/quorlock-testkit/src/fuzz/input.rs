//! Provides the seed corpora and mutates them into new inputs.
//!
//! The corpora contain RESP2 and RESP3 replies from real servers, typical URLs and names, and edge
//! cases.

use rand::rngs::StdRng;
use rand::{Rng, RngExt};

/// The nesting depth or repetition count of the large corpus entries.
const DEEP: usize = 10_000;

#[rustfmt::skip]
const REPLIES: &[&str] = &[
    "+OK\r\n", "+QUEUED\r\n", "+PONG\r\n", "$-1\r\n", "*-1\r\n", "_\r\n", ":0\r\n", ":1\r\n",
    ":2\r\n", ":-1\r\n", ":9223372036854775807\r\n", ":-9223372036854775808\r\n",
    ":9223372036854775808\r\n", "*2\r\n:1\r\n:9999\r\n", "*2\r\n:0\r\n:-2\r\n",
    "*2\r\n:-1\r\n:-2\r\n", "*3\r\n:2\r\n:0\r\n:0\r\n", "*3\r\n:0\r\n:1\r\n:1\r\n",
    "*3\r\n:64\r\n:0\r\n:0\r\n", "*3\r\n:1\r\n:2\r\n:3\r\n", "*0\r\n", "*1\r\n:1\r\n",
    "*2\r\n*2\r\n:1\r\n:1\r\n:1\r\n", "*2\r\n$1\r\n1\r\n$1\r\n5\r\n", "$2\r\nOK\r\n", "$0\r\n\r\n",
    "*6\r\n:2\r\n:3\r\n:1\r\n:1\r\n:2500\r\n:0\r\n", "*6\r\n:3\r\n:0\r\n:0\r\n:0\r\n:0\r\n:0\r\n",
    "$36\r\n00000000-0000-0000-0000-000000000000\r\n",
    "-ERR unknown command 'EVALSHA', with args beginning with: 'x' '1' 'a' 'SECRET' \r\n",
    "-ERR Error compiling script (new function): user_script:1: syntax error\r\n",
    "-NOSCRIPT No matching script. Please use EVAL.\r\n", "-NOAUTH Authentication required.\r\n",
    "-WRONGPASS invalid username-password pair or user is disabled.\r\n",
    "-NOPERM this user has no permissions to run the 'eval' command\r\n",
    "-LOADING Redis is loading the dataset in memory\r\n",
    "-BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\r\n",
    "-OOM command not allowed when used memory > 'maxmemory'.\r\n",
    "-READONLY You can't write against a read only replica.\r\n",
    "-MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist.\r\n",
    "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n",
    "-MOVED 3999 127.0.0.1:6381\r\n", "-ASK 3999 127.0.0.1:6381\r\n",
    "-CLUSTERDOWN The cluster is down\r\n",
    "-CROSSSLOT Keys in request don't hash to the same slot\r\n",
    "-TRYAGAIN Multiple keys request during rehashing of slot\r\n",
    "-MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.\r\n",
    "-NOREPLICAS Not enough good replicas to write.\r\n",
    "-EXECABORT Transaction discarded because of previous errors.\r\n",
    "-UNKILLABLE Sorry the script already executed write commands against the dataset.\r\n",
    "-\r\n", "- \r\n", "!21\r\nSYNTAX invalid syntax\r\n", "*2\r\n:1\r\n-NOSCRIPT gone\r\n",
    "%1\r\n+server\r\n+redis\r\n", "%2\r\n+first\r\n:1\r\n+second\r\n:2\r\n", "~2\r\n:1\r\n:5\r\n",
    ">2\r\n+invalidate\r\n*1\r\n$1\r\na\r\n", ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\nm\r\n",
    "|1\r\n+ttl\r\n:3600\r\n:1\r\n", "|0\r\n+OK\r\n", ",1.5\r\n", ",inf\r\n", ",nan\r\n", "#t\r\n",
    "#f\r\n", "(3492890328409238509324850943850943825024385\r\n", "=6\r\ntxt:OK\r\n",
    "=2\r\nOK\r\n", "$999999999999\r\nOK\r\n", "$9223372036854775807\r\n", "$-2\r\n",
    "!-1\r\nERR\r\n", "=-1\r\ntxt:\r\n", "*2147483647\r\n:1\r\n", "*9223372036854775807\r\n",
    "%4611686018427387904\r\n", "%9223372036854775807\r\n", "%-1\r\n", "|9223372036854775807\r\n",
    "|-1\r\n", "~9223372036854775807\r\n", ">9223372036854775807\r\n", ">-1\r\n", ">0\r\n", "",
    "\r\n", "OK\r\n", "+OK\n", "+OK\r\n+OK\r\n", ":1\r\n:1\r\n", "HTTP/1.1 400 Bad Request\r\n\r\n",
];

const URLS: &[&str] = &[
    "redis://10.0.0.1",
    "redis://10.0.0.1:6379",
    "redis://Node-1.example./3",
    "redis://:S3CRET@10.0.0.1:6380/15",
    "redis://user:S3CRET@host.example:6379/0",
    "redis://user:S3CRET%40x@host/1?protocol=resp3",
    "rediss://user:S3CRET@host:6380",
    "rediss://user:S3CRET@host:6380/0#insecure",
    "valkey://host",
    "valkeys://user:S3CRET@host",
    "unix:///run/redis.sock",
    "unix:///run/redis.sock?db=3&user=u&pass=S3CRET",
    "redis+unix:///run/redis.sock?pass=S3CRET",
    "redis://[::1]:7000/3",
    "redis://[::ffff:127.0.0.1]",
    "redis://[fe80::1%25eth0]:6379",
    "redis://127.1",
    "redis://0x7f.1",
    "redis://host:0",
    "redis://host:65535/2147483647",
    "redis://host:65536",
    "redis://host/-1",
    "redis://host/x",
    "redis://u:S3CRET@a:port",
    "redis://:S3CRET@a/x",
    "redis://:S3CRET@",
    "redis://",
    "redis://.",
    "redis://[]",
    "http://u:S3CRET@a",
    "host:6379",
    "",
    "redis+sentinel://u:S3CRET@a,b:26380,[::1]/main/2?sentinel_password=S3CRET",
    "rediss-sentinel://a/0?sentinelServiceName=main&node=b:1&sentinelPassword=S3CRET",
    "redis+cluster://:S3CRET@a:7001,b:7002?addr=c,redis+sentinel://a/main",
    // Passwords with characters that would normally terminate a host or a URL.
    "redis://u:57#S3CRET@a",
    "redis://S3CRET/3?x@a",
    "redis://u:S3CRET,a@b c@host:7001/2",
    "redis://u:S3CRET@a,u:S3CRET@b",
    "redis://S3CRET@host?db=2&socket_timeout=5&client_name=x",
    "redis://host?user=u&password=S3CRET&db=2",
    "unix:///run/a.sock&pass=S3CRET",
    "unix:///run/a.sock;redis://:S3CRET@b",
    // Lists of URLs, as they might appear in an environment variable or a file.
    "redis://a:7001,redis://:S3CRET@b:7001/,rediss://u:S3CRET@c",
    "\u{feff}redis://a\r\nredis://:S3CRET@b\r\nunix:///run/c.sock?pass=S3CRET,\r\n",
    "redis://localhost redis://127.1 redis://[::1]",
    "\"redis://:S3CRET@a,redis://:S3CRET@b\"",
    "redis://a,${B},redis://c",
];

#[rustfmt::skip]
const NAMES: &[&str] = &[
    "\ninvoice:42", "shop/\ninvoice:42", "\na\nb\na", "\n", "\n\n", "quorlock:\nx", "quor\nlock:x",
    "\nquorlock:fence", "p\nquorlock:fence", "\nä\u{1F512}\u{0}\u{7f}", "{tag}\na\nb\nc\nd\ne",
];

/// Prefixes that wrap the following value in a RESP aggregate.
const NESTING_PREFIXES: &[&str] =
    &["*1\r\n", "*2\r\n:1\r\n", "%1\r\n+k\r\n", "~1\r\n", "|1\r\n", ">1\r\n"];

pub(super) fn replies() -> Vec<Vec<u8>> {
    let mut all = owned(REPLIES);
    all.extend(witness_answers());
    for nest in NESTING_PREFIXES {
        all.push(format!("{}:1\r\n", nest.repeat(DEEP)).into_bytes());
        // The maximum depth that the `redis` crate accepts.
        all.push(format!("{}:1\r\n", nest.repeat(99)).into_bytes());
    }
    // Every nesting level declares a huge number of elements.
    all.push("*2147483647\r\n".repeat(DEEP).into_bytes());
    all.push("%2147483647\r\n".repeat(DEEP).into_bytes());
    all.push(format!("*{DEEP}\r\n{}", ":1\r\n".repeat(DEEP)).into_bytes());
    all.push(format!("-ERR {}\r\n", "x".repeat(65_536)).into_bytes());
    all.push(format!("$65536\r\n{}\r\n", "x".repeat(65_536)).into_bytes());
    all
}

/// Returns the answers of a sentinel and of a cluster member.
fn witness_answers() -> [Vec<u8>; 2] {
    let bulk = |text: &str| format!("${}\r\n{text}\r\n", text.len());
    // Simple strings have no length, so most mutations leave them valid.
    let list =
        |text: &str| format!("*{}\r\n+{}\r\n", text.split(' ').count(), text.replace(' ', "\r\n+"));
    let sentinel = format!(
        "+s1\r\n{}{}*1\r\n{}*2\r\n{}{}",
        list("ip 10.0.0.1 port 6379 runid a1 config-epoch 7 quorum 2"),
        list("::1 6380"),
        list("ip ::1 port 6380 runid b2"),
        list("ip host.example port 26379 runid s2"),
        list("ip 10.0.0.3 port 0 runid s3"),
    );
    let cluster = bulk(
        "a1 :6379@16379 myself,master - 0 0 1 connected 0-99 200 [0->-b2]\n\
         b2 ::1:6380@16380,host.example master - 0 5 7 connected 100-199\n\
         c3 10.0.0.3:6379@16379, slave b2 0 5 7 connected\n",
    );
    [sentinel, cluster].map(String::into_bytes)
}

pub(super) fn urls() -> Vec<Vec<u8>> {
    let mut all = owned(URLS);
    all.push(format!("redis://{}", "a".repeat(65_536)).into_bytes());
    all.push(format!("redis://{}", "[".repeat(DEEP)).into_bytes());
    // Each of these fragments could start a new node, credentials or a query parameter.
    for part in ["@a,u:", "a:/", ",", "?a&", "unix:/", "redis://a,"] {
        all.push(format!("redis://{}", part.repeat(DEEP)).into_bytes());
    }
    all
}

pub(super) fn names() -> Vec<Vec<u8>> {
    let mut all = owned(NAMES);
    for count in [64, 65] {
        let names: Vec<_> = (0..count).map(|name| format!("n{name}")).collect();
        all.push(format!("\n{}", names.join("\n")).into_bytes());
    }
    for length in [1023, 1024, 1025] {
        all.push(format!("\n{}", "x".repeat(length)).into_bytes());
        all.push(format!("p\n{}", "x".repeat(length)).into_bytes());
    }
    all
}

fn owned(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

/// The maximum length of a mutated input.
const MAX_LENGTH: usize = 64 * 1024;
/// Only one pick in this many may choose a corpus entry longer than [`SMALL`]. Small entries find
/// just as many bugs and run faster.
const LARGE_ONE_IN: u32 = 500;
const SMALL: usize = 1024;

#[rustfmt::skip]
const NUMBERS: &[&str] = &[
    "0", "1", "-1", "2", "-2", "3", "+1", "01", " 1", "1 ", "64", "100", "101", "4096", "65535",
    "65536", "2147483647", "2147483648", "-2147483648", "4294967295", "4294967296", "999999999999",
    "4611686018427387903", "4611686018427387904", "9223372036854775807", "9223372036854775808",
    "-9223372036854775808", "18446744073709551615", "18446744073709551616", "1e9", "0x1", "",
];

#[rustfmt::skip]
const WORDS: &[&str] = &[
    "\r\n", "\r", "\n", "\0", "OK", "+OK\r\n", ":1\r\n", ":0\r\n", "*2\r\n", "$-1\r\n", "_\r\n",
    "-", "NOSCRIPT ", "%", "~", ">", "|", "!", "=", "(", "#t\r\n", ",", "S3CRET", "@", ":", "/",
    "//", "?", "#", "[", "]", "%40", "%00", ".", "?pass=S3CRET", "quorlock:", "\u{e4}", "\u{FFFD}",
];

pub(super) fn mutated(corpus: &[Vec<u8>], rng: &mut StdRng) -> Vec<u8> {
    let mut input = pick_entry(corpus, rng).to_vec();
    for _ in 0..rng.random_range(1..=6) {
        change(&mut input, corpus, rng);
        input.truncate(MAX_LENGTH);
    }
    input
}

fn pick_entry<'a>(corpus: &'a [Vec<u8>], rng: &mut StdRng) -> &'a [u8] {
    let large = rng.random_ratio(1, LARGE_ONE_IN);
    loop {
        let one = &corpus[rng.random_range(0..corpus.len())];
        if large || one.len() <= SMALL {
            return one;
        }
    }
}

fn change(input: &mut Vec<u8>, corpus: &[Vec<u8>], rng: &mut StdRng) {
    match rng.random_range(0..10) {
        0 => with_byte(input, rng, |byte, rng| *byte ^= 1 << rng.random_range(0..8)),
        1 => with_byte(input, rng, |byte, rng| *byte = rng.random()),
        2 => {
            let word = word(WORDS, rng);
            insert(input, word, rng);
        }
        3 => replace_number(input, rng),
        4 => drop(input.drain(range(input.len(), rng))),
        5 => {
            let piece = input[range(input.len(), rng)].to_vec();
            insert(input, &piece, rng);
        }
        6 => {
            let other = pick_entry(corpus, rng);
            let piece = other[range(other.len(), rng)].to_vec();
            insert(input, &piece, rng);
        }
        7 => input.truncate(rng.random_range(0..=input.len())),
        8 => nest(input, rng),
        _ => input.extend_from_slice(pick_entry(corpus, rng)),
    }
}

fn with_byte(input: &mut [u8], rng: &mut StdRng, change: impl FnOnce(&mut u8, &mut StdRng)) {
    if !input.is_empty() {
        let at = rng.random_range(0..input.len());
        change(&mut input[at], rng);
    }
}

fn insert(input: &mut Vec<u8>, piece: &[u8], rng: &mut StdRng) {
    let at = rng.random_range(0..=input.len());
    input.splice(at..at, piece.iter().copied());
}

fn word<'a>(words: &[&'a str], rng: &mut StdRng) -> &'a [u8] {
    words[rng.random_range(0..words.len())].as_bytes()
}

fn range(length: usize, rng: &mut StdRng) -> std::ops::Range<usize> {
    let (a, b) = (rng.random_range(0..=length), rng.random_range(0..=length));
    a.min(b)..a.max(b)
}

/// Replaces a number, such as a length, count or port, with a boundary value.
fn replace_number(input: &mut Vec<u8>, rng: &mut StdRng) {
    let is_digit = |at: &usize| input[*at].is_ascii_digit();
    let starts: Vec<_> = (0..input.len().min(SMALL))
        .filter(|at| is_digit(at) && (*at == 0 || !is_digit(&(at - 1))))
        .collect();
    if starts.is_empty() {
        return;
    }
    let start = starts[rng.random_range(0..starts.len())];
    let length = input[start..].iter().take_while(|byte| byte.is_ascii_digit()).count();
    input.splice(start..start + length, word(NUMBERS, rng).iter().copied());
}

/// Nests the input in aggregates, usually a few levels deep but occasionally as deep as the maximum
/// length allows.
fn nest(input: &mut Vec<u8>, rng: &mut StdRng) {
    let nest = word(NESTING_PREFIXES, rng);
    let max_depth = match rng.next_u32() % 100 {
        0 => MAX_LENGTH / nest.len(),
        1..10 => 120,
        _ => 4,
    };
    let prefix = nest.repeat(rng.random_range(1..=max_depth));
    input.splice(0..0, prefix);
}
