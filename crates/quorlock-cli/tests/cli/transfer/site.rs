//! Provides nodes with a prefix and a restricted user, and builds the lines of export files.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use quorlock_testkit::rights;
use redis::FromRedisValue;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Nodes, text};

pub(super) const PREFIX: &str = "lock:";
/// A file in the first format, which every later version must import. Never edit it.
pub(super) const VERSION_1: &str = include_str!("version-1.jsonl");
/// An expiry in the year 2255.
pub(super) const FAR: i64 = 9_000_000_000_000;

/// The key patterns that the manual recommends for a shared server.
const KEY_PATTERNS: &str = "~lock:* ~quorlock:fence:lock:* ~quorlock:bar:lock:* \
    ~quorlock:queue:lock:* ~quorlock:done:lock:* ~quorlock:history:lock:* ~quorlock:jobs:lock: \
    ~quorlock:marker:lock:";

/// Nodes, and a directory for files. On real servers, the CLI has only the documented permissions.
pub(super) struct Site {
    pub(super) nodes: Nodes,
    pub(super) urls: String,
    directory: TempDir,
}

impl Site {
    pub(super) fn new(count: usize) -> Self {
        let nodes = Nodes::with(count, PREFIX);
        let restricted = nodes.urls_for_user(&rights().replace("~*", KEY_PATTERNS));
        let urls = restricted.unwrap_or_else(|| nodes.urls());
        Self { nodes, urls, directory: tempfile::tempdir().unwrap() }
    }

    pub(super) fn shell(&self, script: &str) -> Command {
        let mut command = self.nodes.shell(script);
        command.env("QUORLOCK_NODES", &self.urls).env("QUORLOCK_PREFIX", PREFIX).env("TZ", "UTC");
        command.current_dir(&self.directory).stdin(Stdio::null());
        command
    }

    /// Runs `script`, checks its exit status, and returns its output and messages.
    #[track_caller]
    pub(super) fn run(&self, script: &str, status: i32) -> String {
        let output = self.shell(script).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{script}: {}", text(&output));
        text(&output)
    }

    #[track_caller]
    pub(super) fn import(&self, file: impl AsRef<[u8]>, status: i32) -> String {
        fs::write(self.path("input"), file).unwrap();
        self.run("quorlock import input", status)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Sends a command to every node, and returns the first node's reply.
    pub(super) fn query<T: FromRedisValue>(&self, command: &[&str]) -> T {
        redis::from_redis_value(self.nodes.query(command).remove(0)).unwrap()
    }

    pub(super) fn members(&self, key: &str) -> Vec<String> {
        self.query(&["ZRANGE", key, "0", "-1"])
    }

    pub(super) fn keys(&self) -> Vec<Vec<u8>> {
        let mut keys: Vec<_> = self.query(&["KEYS", "*"]);
        keys.sort();
        keys
    }
}

/// Returns a complete export with these records.
pub(super) fn file(records: &[Value]) -> String {
    let header = json!({ "quorlock_export": 1, "prefix": PREFIX });
    let lines = [&[header], records, &[json!({ "count": records.len() })]].concat();
    lines.iter().map(|line| line.to_string() + "\n").collect()
}

pub(super) fn string(key: &str, value: &str) -> Value {
    json!({ "key": key, "expires_at_ms": FAR, "value": value })
}

pub(super) fn set(key: &str, entries: &[(String, i64)]) -> Value {
    json!({ "key": key, "expires_at_ms": FAR, "entries": entries })
}

/// Returns an export with more records than fit into a pipe, a batch or a page of a scan.
pub(super) fn large_file() -> String {
    let record = |run| string(&format!("quorlock:done:lock:job {run}"), &"x".repeat(200));
    file(&(0..1_100).map(record).collect::<Vec<_>>())
}

/// Returns the sorted lines of an export. Expiries are rounded, because a copy can differ slightly.
pub(super) fn contents(export: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for line in export.lines() {
        let mut line: Value = serde_json::from_str(line).unwrap();
        if let Some(millis) = line["expires_at_ms"].as_i64() {
            line["expires_at_ms"] = ((millis + 30_000) / 60_000).into();
        }
        // The order of the entries depends on the server's locale.
        if let Some(entries) = line.get_mut("entries").and_then(Value::as_array_mut) {
            entries.sort_by_key(Value::to_string);
        }
        lines.push(line.to_string());
    }
    lines.sort();
    lines
}
