//! Reports a test that cannot run on this machine.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::Write;
use std::sync::Mutex;

use crate::proxy::wire::lock;

/// If this variable is set, every skipped test is reported with its name.
const LIST_VARIABLE: &str = "QUORLOCK_LIST_SKIPS";

const USE_SERVERS: &str = "put redis-server 8 on PATH and set QUORLOCK_BACKEND=processes";
const USE_CONTAINERS: &str = "start Docker Engine and set QUORLOCK_BACKEND=containers";
const USE_EMBEDDED: &str = "set QUORLOCK_BACKEND=embedded";

/// How to run the tests whose reason contains a phrase. The first match counts.
const REMEDIES: &[(&str, &str)] = &[
    ("scripts/tls", "run scripts/tls"),
    ("open files", "raise `ulimit -Hn`"),
    ("clocks of embedded nodes", USE_EMBEDDED),
    ("host's clock", USE_EMBEDDED),
    ("not containers", USE_CONTAINERS),
    ("proxy for partitions", USE_CONTAINERS),
    ("published ports", USE_CONTAINERS),
    ("server", USE_SERVERS),
    ("nodes", USE_SERVERS),
    ("backend", USE_SERVERS),
    ("container's", USE_SERVERS),
    ("Redis", USE_SERVERS),
];

/// Prints that the current test, or a part of it, is skipped. Each remedy is printed only once per
/// test program, unless `QUORLOCK_LIST_SKIPS` is set, which lists every test with its reason.
///
/// The test harness has no such outcome, and counts the test as passed. The line therefore bypasses
/// its output capture, so that users see it and `scripts/no-skips` can reject it.
#[doc(hidden)]
pub fn skip(reason: impl Display) {
    static REPORTED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let reason = reason.to_string();
    let reason = reason.split_whitespace().collect::<Vec<&str>>().join(" ");
    let remedy = remedy(&reason);
    let line = if std::env::var_os(LIST_VARIABLE).is_some() {
        let thread = std::thread::current();
        format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("a test"))
    } else if lock(&REPORTED).insert(remedy) {
        format!(
            "SKIPPED one or more tests. To run them, {remedy}. To list them, set {LIST_VARIABLE}=1.\n"
        )
    } else {
        return;
    };
    // A single write keeps the line together while other tests are printing.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

fn remedy(reason: &str) -> &'static str {
    let known = REMEDIES.iter().find(|(phrase, _)| reason.contains(phrase));
    known
        .map_or("run .ci/run as root on Linux, which installs what they need", |(_, remedy)| remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remedy_is_printed_once_unless_every_skip_is_listed() {
        const CHILD: &str = "QUORLOCK_SKIPPING_CHILD";
        if std::env::var_os(CHILD).is_some() {
            let reasons = ["no server", "no server", "an old Redis", "not containers"];
            return reasons.into_iter().for_each(skip);
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("skip::tests::").env(CHILD, "1").env_remove(LIST_VARIABLE);
        let brief = String::from_utf8(child.output().unwrap().stderr).unwrap();
        assert_eq!(brief.lines().count(), 2, "{brief}");
        assert!(brief.contains(USE_SERVERS) && brief.contains(USE_CONTAINERS), "{brief}");
        assert!(brief.lines().all(|line| line.contains(LIST_VARIABLE)), "{brief}");
        let listed = child.env(LIST_VARIABLE, "1").output().unwrap().stderr;
        let listed = String::from_utf8(listed).unwrap();
        assert_eq!(listed.lines().count(), 4, "{listed}");
        assert_eq!(listed.matches(": no server\n").count(), 2);
    }
}
