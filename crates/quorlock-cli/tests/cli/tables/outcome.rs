//! Runs the command of a table's cell, and compares what happens with the expected outcome.

use std::collections::{BTreeMap, BTreeSet};

use super::fixture::Fixture;
use super::snapshot::Snapshot;
use crate::support::text;

/// What a command must do. It may change only the listed keys and files, which use the notation of
/// [`snapshot`](super::snapshot). The membership record counts as a key.
#[derive(Clone, Default)]
pub(super) struct Outcome {
    statuses: Vec<i32>,
    phrases: Vec<String>,
    forbidden_phrases: Vec<String>,
    keys: BTreeMap<String, Reach>,
    files: BTreeSet<String>,
}

/// How many of the running nodes a change must reach.
#[derive(Clone, Copy)]
enum Reach {
    All,
    Majority,
    One,
    Optional,
}

pub(super) fn exits(status: i32) -> Outcome {
    Outcome { statuses: vec![status], ..Outcome::default() }
}

impl Outcome {
    pub(super) fn or_exits(mut self, status: i32) -> Self {
        self.statuses.push(status);
        self
    }

    /// Expects `phrase` on standard output or standard error.
    pub(super) fn prints(mut self, phrase: &str) -> Self {
        self.phrases.push(phrase.to_owned());
        self
    }

    pub(super) fn omits(mut self, phrase: &str) -> Self {
        self.forbidden_phrases.push(phrase.to_owned());
        self
    }

    /// Expects these changes on every node that is running.
    pub(super) fn keys(self, changes: &[&str]) -> Self {
        self.keys_on(Reach::All, changes)
    }

    /// Like [`keys`](Self::keys), for a command that does not wait for the slowest node.
    pub(super) fn keys_on_quorum(self, changes: &[&str]) -> Self {
        self.keys_on(Reach::Majority, changes)
    }

    /// Like [`keys`](Self::keys), for keys that only one node has.
    pub(super) fn keys_on_one(self, changes: &[&str]) -> Self {
        self.keys_on(Reach::One, changes)
    }

    /// Allows these changes, which a failed command can make on the nodes that it reaches.
    pub(super) fn may_change(self, changes: &[&str]) -> Self {
        self.keys_on(Reach::Optional, changes)
    }

    pub(super) fn file(mut self, change: &str) -> Self {
        self.files.insert(change.to_owned());
        self
    }

    /// Runs `quorlock LINE`, and describes how the result differs from this outcome, if it does.
    pub(super) fn check(&self, fixture: &mut Fixture, line: &str) -> Option<String> {
        let keys_before = fixture.keys();
        let files_before = fixture.files();
        let output = fixture.run(line);
        let printed = text(&output);

        let mut faults = self.check_keys(&keys_before, &fixture.keys());
        if !output.status.code().is_some_and(|status| self.statuses.contains(&status)) {
            faults.push(format!("expected status {:?}, but got {}", self.statuses, output.status));
        }
        let files = fixture.files().changes_since(&files_before);
        if files != self.files {
            faults.push(format!("expected the files {:?}, but got {files:?}", self.files));
        }
        for phrase in self.phrases.iter().filter(|phrase| !printed.contains(*phrase)) {
            faults.push(format!("the output lacks {phrase:?}"));
        }
        for phrase in self.forbidden_phrases.iter().filter(|phrase| printed.contains(*phrase)) {
            faults.push(format!("the output contains {phrase:?}"));
        }
        if faults.is_empty() {
            return None;
        }
        Some(format!("quorlock {line}\n  {}\n  output: {printed:?}", faults.join("\n  ")))
    }

    fn keys_on(mut self, reach: Reach, changes: &[&str]) -> Self {
        self.keys.extend(changes.iter().map(|change| ((*change).to_owned(), reach)));
        self
    }

    fn check_keys(&self, before: &[Snapshot], after: &[Snapshot]) -> Vec<String> {
        let mut changes = Vec::new();
        for (before, after) in before.iter().zip(after) {
            changes.extend(after.changes_since(before));
        }
        let mut faults = Vec::new();
        for (change, reach) in &self.keys {
            let count = match change.strip_prefix('-') {
                Some(key) => after.iter().filter(|node| !node.contains(key)).count(),
                None => changes.iter().filter(|other| *other == change).count(),
            };
            let needed = match reach {
                Reach::All => after.len(),
                Reach::Majority => after.len() / 2 + 1,
                Reach::One => 1,
                Reach::Optional => 0,
            };
            if count < needed {
                faults
                    .push(format!("expected {change:?} on {needed} nodes, but got it on {count}"));
            }
        }
        changes.retain(|change| !self.keys.contains_key(change));
        if !changes.is_empty() {
            faults.push(format!("unexpected changes: {changes:?}"));
        }
        faults
    }
}

#[track_caller]
pub(super) fn assert_no_failures(failures: &[String]) {
    assert!(failures.is_empty(), "{} cells failed:\n{}", failures.len(), failures.join("\n"));
}
