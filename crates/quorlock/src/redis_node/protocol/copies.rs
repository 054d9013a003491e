//! Wraps commands in `copies.lua`, which hides evictions from them.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use redis::{Arg, Cmd};

use crate::redis_node::protocol::command::Form;
use crate::redis_node::protocol::scripts::{self, HOLDERS_WITH_HASH, LOADED};

/// The script that stands for a command that is not a script.
const PLAIN: &str = "return redis.call(unpack(ARGV))";

/// The hash of each wrapped script, by the hash of its body. That of [`PLAIN`] has the empty key.
static HASHES: LazyLock<BTreeMap<&[u8], String>> = LazyLock::new(|| {
    let scripts = LOADED.iter().copied().chain([&HOLDERS_WITH_HASH]);
    let bodies = scripts.map(|script| (script.1.as_bytes(), script.0)).chain([(&b""[..], PLAIN)]);
    let hash = |body| redis::Script::new(&scripts::with_copies(body)).get_hash().to_owned();
    bodies.map(|(key, body)| (key, hash(body))).collect()
});

/// The sorted set in which clients keep copies of their keys, once a server has evicted any key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Copies {
    pub(crate) key: String,
    /// When the set was started, by the server's clock. This tells it from a later set.
    pub(crate) started: u64,
}

impl Copies {
    /// Wraps `command`, which is either a script call or has one key as its first argument. `form`
    /// only matters for the latter.
    pub(crate) fn wrap(&self, command: &Cmd, form: Form, own: &[u8], is_acquire: bool) -> Cmd {
        let bytes = |arg| if let Arg::Simple(bytes) = arg { bytes } else { &[][..] };
        let words: Vec<&[u8]> = command.args_iter().map(bytes).collect();
        let source = |body| scripts::with_copies(&String::from_utf8_lossy(body));
        let mut call = Cmd::new();
        match words[0] {
            b"EVALSHA" => call.arg("EVALSHA").arg(&HASHES[words[1]]).arg(&words[2..]),
            b"EVAL" => call.arg("EVAL").arg(source(words[1])).arg(&words[2..]),
            _ if form == Form::Eval => {
                call.arg("EVAL").arg(source(PLAIN.as_bytes())).arg(1).arg(words[1]).arg(&words)
            }
            _ => call.arg("EVALSHA").arg(&HASHES[&b""[..]]).arg(1).arg(words[1]).arg(&words),
        };
        let started = if is_acquire { self.started.to_string() } else { String::new() };
        call.arg(&self.key).arg(started).arg(own).take()
    }
}
