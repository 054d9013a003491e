//! Provides the nodes and the directory in which a table's commands run, and sets their contents.
//!
//! All lifetimes are several hours, so that nothing expires on a busy host. They also differ, so
//! that a key's expiry shows who has set it: the fixture's keys last for one hour, the CLI's TTL is
//! two, and `max_ttl` is three.
//!
//! The key prefix is `[lock]:`, which does not match itself if a command uses it as a glob pattern.

use std::fs;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use jiff::Timestamp;
use redis::{Client, Cmd, Commands, Connection};
use serde_json::Value;
use tempfile::TempDir;

use super::snapshot::{HOUR_MS, OWN_KEYS, Snapshot};
use crate::environment::isolated;
use crate::support::{Nodes, zone_with};

pub(super) const MEMBERSHIP_RECORD: &str = "quorlock:marker:[lock]:";
/// The lock value of a client whose lease the tests do not have.
pub(super) const OTHER_HOLDER: &str =
    "11111111-1111-4111-8111-111111111111:22222222222222222222222222222222";

pub(super) struct Fixture {
    /// A connection to each node that is running.
    connections: Vec<Connection>,
    /// The fields of each node's original membership record.
    records: Vec<Vec<String>>,
    directory: TempDir,
    /// The words that precede `quorlock` in each command.
    pub(super) wrapper: String,
    pub(super) nodes: Nodes,
}

/// The output of `quorlock hold`, and the value of the keys that it has set.
pub(super) struct Lease {
    pub(super) json: Value,
    pub(super) lock_value: String,
}

impl Fixture {
    pub(super) fn start(size: usize) -> Self {
        let nodes = Nodes::with(size, "[lock]:");
        let mut connections = Vec::new();
        let mut records = Vec::new();
        for url in nodes.urls().split(',') {
            let mut connection = Client::open(url).unwrap().get_connection().unwrap();
            let record: String = connection.get(MEMBERSHIP_RECORD).unwrap();
            records.push(record.split(' ').map(str::to_owned).collect());
            connections.push(connection);
        }
        let directory = tempfile::tempdir().unwrap();
        let mut fixture = Self { connections, records, directory, wrapper: String::new(), nodes };
        fixture.reset();
        fixture
    }

    /// Deletes the files and quorlock's keys, and restores the membership records.
    pub(super) fn reset(&mut self) {
        self.directory = tempfile::tempdir().unwrap();
        for index in 0..self.connections.len() {
            self.clear(index);
        }
        self.set_membership(Timestamp::UNIX_EPOCH, 3);
    }

    /// Deletes quorlock's keys from one node, except for the membership record.
    pub(super) fn clear(&mut self, index: usize) {
        let node = &mut self.connections[index];
        let keys: Vec<String> = node.keys(OWN_KEYS).unwrap();
        for key in keys.iter().filter(|key| *key != MEMBERSHIP_RECORD) {
            Cmd::del(key).exec(node).unwrap();
        }
    }

    pub(super) fn set_membership(&mut self, quarantine_start: Timestamp, max_ttl_hours: i64) {
        for (node, fields) in self.connections.iter_mut().zip(&self.records) {
            let [version, process, _, _, names] = &fields[..] else { panic!("{fields:?}") };
            let since = quarantine_start.as_millisecond();
            let max_ttl = max_ttl_hours * HOUR_MS;
            let record = format!("{version} {process} {since} {max_ttl} {names}");
            Cmd::set(MEMBERSHIP_RECORD, record).exec(node).unwrap();
        }
    }

    /// Kills the last of the nodes that are running.
    pub(super) fn crash_one(&mut self) {
        self.connections.pop();
        self.nodes.crash(self.connections.len());
    }

    /// Sends a command to every node that is running.
    pub(super) fn send(&mut self, command: &[&str]) {
        for node in &mut self.connections {
            Cmd::new().arg(command).exec(node).unwrap();
        }
    }

    /// Replaces `key` on one node with the key that `command` creates.
    pub(super) fn replace_key(&mut self, index: usize, command: &str, key: &str, args: &[&str]) {
        let node = &mut self.connections[index];
        Cmd::del(key).exec(node).unwrap();
        Cmd::new().arg(command).arg(key).arg(args).exec(node).unwrap();
        Cmd::pexpire(key, HOUR_MS).exec(node).unwrap();
    }

    /// Acquires a lock with `quorlock hold`.
    pub(super) fn hold(&mut self, names: &[&str]) -> Lease {
        let output = self.run(&format!("hold {}", names.join(" ")));
        assert!(output.status.success(), "{output:?}");
        let key = format!("[lock]:{}", names[0]);
        let lock_value = self.connections.iter_mut().find_map(|node| node.get(&key).unwrap());
        let json = serde_json::from_slice(&output.stdout).unwrap();
        Lease { json, lock_value: lock_value.unwrap() }
    }

    pub(super) fn add_lock(&mut self, name: &str, lock_value: &str) {
        self.add_key("SET", &format!("[lock]:{name}"), &[lock_value]);
    }

    /// Adds a job whose program `touch` has succeeded for the run ID `1`.
    pub(super) fn add_success(&mut self, name: &str) {
        self.add_attempt(name, "ok:0");
        let record = format!("1 {} web-1\ttouch", Timestamp::now().as_millisecond());
        self.add_key("SET", &format!("quorlock:done:[lock]:{name} 1"), &[&record]);
    }

    /// Adds a job that has failed for the run ID `1`.
    pub(super) fn add_failure(&mut self, name: &str) {
        self.add_attempt(name, "failed");
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.path(name), contents).unwrap();
    }

    pub(super) fn keys(&mut self) -> Vec<Snapshot> {
        self.connections.iter_mut().map(Snapshot::of_node).collect()
    }

    pub(super) fn files(&self) -> Snapshot {
        Snapshot::of_directory(self.directory.path())
    }

    /// Runs `quorlock LINE` in a shell, at noon local time.
    pub(super) fn run(&self, line: &str) -> Output {
        let script = format!("{} quorlock {line}", self.wrapper);
        // Without `-s KILL`, a command that hangs would have the status of a lost lock.
        let mut command = isolated("timeout");
        command.args(["-s", "KILL", "60", "bash", "-o", "pipefail", "-c", &script]);
        command.envs(self.nodes.settings()).env("QUORLOCK_PREFIX", "[lock]:");
        command.env("QUORLOCK_TTL", "2h").env("QUORLOCK_MAX_TTL", "3h");
        command.env("TZ", zone_with(12, Timestamp::now()));
        command.current_dir(&self.directory).stdin(Stdio::null()).output().unwrap()
    }

    fn add_attempt(&mut self, name: &str, end: &str) {
        let now = Timestamp::now().as_millisecond();
        let entry = format!("1\tat={now}000\tclient=a\tpid=7\tlabel=web-1\trun=1\tend={end}\tms=7");
        self.add_key(
            "ZADD",
            &format!("quorlock:history:[lock]:{name}"),
            &[&now.to_string(), &entry],
        );
        self.add_key("ZADD", "quorlock:jobs:[lock]:", &[&(now + HOUR_MS).to_string(), name]);
    }

    fn add_key(&mut self, command: &str, key: &str, args: &[&str]) {
        self.send(&[&[command, key], args].concat());
        self.send(&["PEXPIRE", key, &HOUR_MS.to_string()]);
    }
}
