//! Records the keys of a node or the files of a directory, and describes how they have changed.
//!
//! | Change | Meaning |
//! |---|---|
//! | `+NAME 2h` | The key is new or has a new value, and expires in about two hours. |
//! | `=NAME 2h` | The key has the same value, but another expiry. |
//! | `-NAME` | The key was deleted. |
//!
//! No time follows the name of a file, or of a key that never expires.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use jiff::civil::Date;
use redis::{Connection, cmd};

pub(super) const HOUR_MS: i64 = 3_600_000;
/// Matches all keys except those that crowd a server, which start with `app:`.
pub(super) const OWN_KEYS: &str = "[^a]*";

pub(super) struct Snapshot(BTreeMap<String, Entry>);

#[derive(PartialEq)]
struct Entry {
    value: Vec<u8>,
    /// The time until the key expires, rounded so that the duration of a test does not change it.
    hours: Option<i64>,
}

impl Snapshot {
    pub(super) fn of_node(node: &mut Connection) -> Self {
        let mut script = cmd("EVAL");
        script.arg(include_str!("snapshot.lua")).arg(0).arg(OWN_KEYS);
        let keys: Vec<(String, Vec<u8>, i64)> = script.query(node).unwrap();
        let mut entries = BTreeMap::new();
        for (key, value, left_ms) in keys {
            // The waiters share this short-lived key, so none of them deletes it.
            if key.starts_with("quorlock:bar:") && key.ends_with(":spread") {
                continue;
            }
            let hours = (left_ms >= 0).then_some((left_ms + HOUR_MS / 2) / HOUR_MS);
            entries.insert(without_date(key), Entry { value, hours });
        }
        Self(entries)
    }

    pub(super) fn of_directory(directory: &Path) -> Self {
        let mut entries = BTreeMap::new();
        for file in fs::read_dir(directory).unwrap() {
            let file = file.unwrap();
            // A subdirectory counts as an empty file.
            let value = fs::read(file.path()).unwrap_or_default();
            entries.insert(file.file_name().into_string().unwrap(), Entry { value, hours: None });
        }
        Self(entries)
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(super) fn changes_since(&self, before: &Self) -> BTreeSet<String> {
        let deleted = before.0.keys().filter(|name| !self.contains(name));
        let mut changes: BTreeSet<_> = deleted.map(|name| format!("-{name}")).collect();
        for (name, entry) in &self.0 {
            let sign = match before.0.get(name) {
                Some(old) if old == entry => continue,
                Some(old) if old.value == entry.value => '=',
                _ => '+',
            };
            let expiry = entry.hours.map_or_default(|hours| format!(" {hours}h"));
            changes.insert(format!("{sign}{name}{expiry}"));
        }
        changes
    }
}

/// Replaces the date in the key of a daily job's completion record with `DATE`.
fn without_date(key: String) -> String {
    match key.rsplit_once(' ') {
        Some((job, run_id)) if run_id.parse::<Date>().is_ok() => format!("{job} DATE"),
        _ => key,
    }
}
