//! Wraps commands in `copies.lua`, which hides evictions from them.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use redis::{Arg, Cmd};

use crate::redis_node::protocol::scripts::{self, HOLDERS_WITH_HASH, loaded};

/// The script that stands for a command that is not a script.
const PLAIN: &str = "return redis.call(unpack(ARGV))";

/// The source and hash of each wrapped script, by the hash of its body. That of [`PLAIN`] has the
/// empty key.
pub(crate) static WRAPPED: LazyLock<BTreeMap<&[u8], (String, String)>> = LazyLock::new(|| {
    use loaded::{ACQUIRE, ACQUIRE_FENCED, CERTIFY, EXPIRE, EXTEND, LEAVE, READ, RELEASE, REPAIR};
    let writers = [&ACQUIRE, &ACQUIRE_FENCED, &CERTIFY, &EXTEND, &REPAIR, &RELEASE, &EXPIRE];
    let all = writers.into_iter().chain([&READ, &LEAVE, &HOLDERS_WITH_HASH]);
    let bodies = all.map(|script| (script.1.as_bytes(), script.0)).chain([(&b""[..], PLAIN)]);
    let with_hash = |source: String| {
        let hash = redis::Script::new(&source).get_hash().to_owned();
        (source, hash)
    };
    bodies.map(|(key, body)| (key, with_hash(scripts::with_copies(body)))).collect()
});

/// Which requests go through `copies.lua`. Each scope includes the previous one's copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// None. The server may evict keys later, so a job's record is copied after it has been written.
    Ahead,
    /// Those for the records of jobs, because the server has evicted keys at some time.
    Records,
    /// Also those for locks, so that acquires need not compare the count of evicted keys.
    Locks,
}

/// The sorted set in which clients keep copies of their keys, on a server that may evict them.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Copies {
    /// The start of the set's key.
    pub(crate) base: String,
    pub(crate) scope: Scope,
    /// When clients began to copy locks, by the server's clock. This tells the set from a later one.
    pub(crate) started: u64,
    /// Whether a missing record may have been evicted just now, along with its copy.
    pub(crate) has_gaps: bool,
}

impl Copies {
    /// Wraps `command`, which is either a script call or has one key as its first argument. The
    /// latter is sent with `EVAL` if `is_eval` is set.
    pub(crate) fn wrap(&self, command: &Cmd, is_eval: bool, own: &[u8], is_acquire: bool) -> Cmd {
        let bytes = |arg| if let Arg::Simple(bytes) = arg { bytes } else { &[][..] };
        let words: Vec<&[u8]> = command.args_iter().map(bytes).collect();
        let source = |body| scripts::with_copies(&String::from_utf8_lossy(body));
        let mut call = Cmd::new();
        match words[0] {
            b"EVALSHA" => call.arg("EVALSHA").arg(&WRAPPED[words[1]].1).arg(&words[2..]),
            b"EVAL" => call.arg("EVAL").arg(source(words[1])).arg(&words[2..]),
            _ if is_eval => {
                call.arg("EVAL").arg(source(PLAIN.as_bytes())).arg(1).arg(words[1]).arg(&words)
            }
            _ => call.arg("EVALSHA").arg(&WRAPPED[&b""[..]].1).arg(1).arg(words[1]).arg(&words),
        };
        let started = if is_acquire { self.started.to_string() } else { String::new() };
        call.arg(&self.base).arg(started).arg(own).take()
    }
}
