//! Canned replies for a fake node that grants every request.
//!
//! The node stores no keys, so it is only useful for counting instructions. Its own work is
//! excluded from the counts; see `reply_uncounted`.

use quorlock::seam::scripts;
use redis::Script;

/// The membership record. Any fixed record works, as long as the node always returns the same one.
const MEMBERSHIP_RECORD: &str = "1 run:replid 0 60000 nodes";

/// The pattern for callgrind's `toggle-collect` option, which pauses counting while
/// `reply_uncounted` runs.
pub const UNCOUNTED_PATTERN: &str = "*::reply_uncounted*";

/// Generates the replies of one node. `number` serves as the server's unique `run_id`.
#[derive(Debug)]
pub(crate) struct Replies {
    number: usize,
    join: String,
    extend: String,
}

impl Replies {
    pub(crate) fn new(number: usize) -> Self {
        let hash = |text| Script::new(text).get_hash().to_owned();
        Self { number, join: hash(scripts::JOIN), extend: hash(scripts::EXTEND) }
    }

    /// Returns the RESP3 replies to `commands`, which must contain only complete commands.
    pub(crate) fn to(&self, commands: &[u8]) -> Vec<u8> {
        let mut words = Words(commands);
        let mut output = String::new();
        while let Some(command) = words.command() {
            output.push_str(&self.to_one(&command));
        }
        output.into_bytes()
    }

    fn to_one(&self, command: &[&str]) -> String {
        match command {
            ["HELLO", ..] => "%1\r\n$5\r\nproto\r\n:3\r\n".to_owned(),
            ["CLIENT", "ID"] => ":1\r\n".to_owned(),
            ["INFO", "stats"] => stats(),
            ["INFO", ..] => bulk(&format!("run_id:{}\r\n", self.number)),
            ["COMMAND", "INFO", names @ ..] => {
                format!("*{}\r\n{}", names.len(), "_\r\n".repeat(names.len()))
            }
            ["GET", _] => bulk(MEMBERSHIP_RECORD),
            ["EVALSHA", hash, keys, rest @ ..] => self.to_script(hash, keys, rest),
            ["CLIENT" | "SCRIPT" | "SET" | "PING", ..] => "+OK\r\n".to_owned(),
            _ => "-ERR unknown command\r\n".to_owned(),
        }
    }

    fn to_script(&self, hash: &str, keys: &str, rest: &[&str]) -> String {
        let run_id = self.number.to_string();
        match rest {
            _ if hash == self.join => {
                let output =
                    ["joined", &run_id, "noeviction", "0", MEMBERSHIP_RECORD].map(bulk).concat();
                // As `join_evictions.lua` reports for a server that has never evicted a key.
                let numbers = [0, 60_000, 0, 0, 60_000, 10_000, 0].map(|it| format!(":{it}\r\n"));
                let evictions = bulk("") + &numbers.concat();
                format!("*16\r\n{output}:60000\r\n:0\r\n{}{evictions}", bulk("known"))
            }
            // Report a remaining TTL so long that the client cannot suspect a clock anomaly.
            _ if hash == self.extend => "*2\r\n:1\r\n:60000\r\n".to_owned(),
            // Releasing three keys is the only script whose reply reports what it found. The others
            // reply with 1 for success. For a fenced acquisition, that accepts the proposed fencing
            // token, as if no clock were behind.
            _ if keys == "3" && rest.len() == 4 => "*3\r\n:3\r\n:0\r\n:0\r\n".to_owned(),
            _ => ":1\r\n".to_owned(),
        }
    }
}

/// Appends the replies to `commands` to `output`, without this work being counted.
///
/// Callgrind recognizes this function by name, so it must not be inlined.
#[inline(never)]
pub(crate) fn reply_uncounted(replies: &Replies, commands: &[u8], output: &mut Vec<u8>) {
    output.extend(replies.to(commands));
}

/// Returns a reply to `INFO stats` that has about the size and layout of Redis 8's.
fn stats() -> String {
    let others = |count| "some_other_statistic:1234567\r\n".repeat(count);
    let text = format!("txt:# Stats\r\n{}evicted_keys:0\r\n{}", others(20), others(50));
    format!("={}\r\n{text}\r\n", text.len())
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

/// A parser for RESP commands, which are arrays of bulk strings.
struct Words<'a>(&'a [u8]);

impl<'a> Words<'a> {
    /// Returns the next command, or `None` if no complete command remains.
    fn command(&mut self) -> Option<Vec<&'a str>> {
        let words = self.number(b'*')?;
        (0..words).map(|_| self.word()).collect()
    }

    fn word(&mut self) -> Option<&'a str> {
        let length = self.number(b'$')?;
        let (word, rest) = self.0.split_at_checked(length)?;
        self.0 = rest.strip_prefix(b"\r\n")?;
        std::str::from_utf8(word).ok()
    }

    fn number(&mut self, kind: u8) -> Option<usize> {
        let rest = self.0.strip_prefix(&[kind])?;
        let end = rest.iter().position(|byte| *byte == b'\r')?;
        let number = std::str::from_utf8(&rest[..end]).ok()?.parse().ok()?;
        self.0 = rest[end..].strip_prefix(b"\r\n")?;
        Some(number)
    }
}
