//! Tests that a `quorlock extend` that fails leaves the lock to the script that is still working.

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorlock_testkit::command_proxy::{Action, CommandProxy};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{Nodes, Started, text, until};

/// A lock whose lease is in a file.
struct Held {
    nodes: Nodes,
    directory: TempDir,
}

impl Held {
    fn new() -> Self {
        let held = Self { nodes: Nodes::with(1, ""), directory: tempfile::tempdir().unwrap() };
        let output = held.quorlock("hold --ttl 60s --lease lease deploy").output().unwrap();
        assert!(output.status.success(), "{}", text(&output));
        // A lease without an origin can be used through a proxy.
        held.set("origin", Value::Null);
        held
    }

    fn quorlock(&self, line: &str) -> Command {
        let mut command = self.nodes.quorlock(line.split(' '));
        command.current_dir(&self.directory);
        command
    }

    fn set(&self, field: &str, value: Value) {
        let path = self.directory.path().join("lease");
        let mut lease: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        lease[field] = value;
        fs::write(path, lease.to_string()).unwrap();
    }

    /// Returns a proxy that applies `action` to the renewal that follows the resumption of the
    /// lease, and the number of requests for the lock that it has seen.
    fn proxy(&self, action: Action) -> (CommandProxy, Arc<AtomicUsize>) {
        let value = self.nodes.first_value("deploy").unwrap();
        let requests = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&requests);
        let rule = action
            .when(move |words| words.contains(&value) && seen.fetch_add(1, Ordering::SeqCst) == 1);
        (CommandProxy::start(self.nodes.first_address(), rule), requests)
    }

    fn extend_through(&self, proxy: &CommandProxy) -> Command {
        let mut extend = self.quorlock("extend --lease lease");
        extend.env("QUORLOCK_NODES", format!("redis://{}", proxy.addr()));
        extend
    }
}

#[test]
fn an_extension_that_the_node_rejects_keeps_the_lock() {
    let held = Held::new();
    let (proxy, _) = held.proxy(Action::reject("ERR rejected"));
    let output = held.extend_through(&proxy).output().unwrap();
    assert_eq!(output.status.code(), Some(69), "{}", text(&output));
    assert_eq!(held.nodes.keys("deploy"), 1);
    assert!(held.quorlock("extend --lease lease").status().unwrap().success());
}

#[test]
fn an_extension_that_is_terminated_keeps_the_lock() {
    let held = Held::new();
    // An empty reply leaves the renewal unanswered, while later commands still reach the node.
    let (proxy, requests) = held.proxy(Action::Reply(Vec::new()));
    let mut extend = Started::new(held.extend_through(&proxy).env("QUORLOCK_TTL", "60s"));
    until("the renewal is sent", || (requests.load(Ordering::SeqCst) == 2).then_some(()));
    extend.process().signal(Signal::TERM);
    assert!(!extend.wait().success());
    assert_eq!(requests.load(Ordering::SeqCst), 2, "no release should follow");
    assert_eq!(held.nodes.keys("deploy"), 1);
}

#[test]
fn an_old_copy_of_a_lease_cannot_extend_the_lock_but_can_release_it() {
    let held = Held::new();
    held.set("until_ms", 1.into());
    for (line, keys) in [("extend --lease lease", 1), ("release --lease lease", 0)] {
        let output = held.quorlock(line).output().unwrap();
        assert_eq!(output.status.code(), Some(124), "{}", text(&output));
        assert_eq!(held.nodes.keys("deploy"), keys, "{line}");
    }
}
