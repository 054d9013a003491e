//! Events as `tracing` records: one line each, with fields. Of extends that fail in a row, the log
//! has the first and their number.

use std::collections::HashMap;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use ::tracing::{debug, info, warn};

use crate::error::{LostReason, NodeError};
use crate::observe::{Event, Observer};
use crate::resources::Resources;
use crate::runtime::lock;

/// Logs every event through `tracing`, with the target `quorlock`.
///
/// | level | events |
/// |---|---|
/// | `WARN` | `Lost`, the first `ExtendFailed` of a lock, `ClockAnomaly`, `NodeDown`, `NodeQuarantined`, `NodeRefused`, `NodeMayEvict`, `SuccessPending`, `HeldAfterClose`, `OldConnectionLeft`, `OwedReleaseDropped` |
/// | `INFO` | `NodeConnected`, `NodeVotes`, `NodeKeepsLocks`, `Repaired` |
/// | `DEBUG` | all others |
///
/// If several extends of a lock fail in a row, only the first is a warning. Another warning follows
/// when that ends, with the number of failures (`failed`). Locks of the same name that two handles
/// of a process hold on different nodes are counted together.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct TracingObserver;

impl TracingObserver {
    /// Creates an observer to pass to [`Builder::observer`](crate::Builder::observer).
    #[must_use = "an observer logs nothing until it is passed to a builder"]
    pub const fn new() -> Self {
        Self
    }
}

impl Observer for TracingObserver {
    // `AcquireFailed` comes with every attempt of a wait. `NodeDown` is the warning, and comes
    // once.
    fn observe(&self, event: &Event) {
        match event {
            Event::Acquired { resources, took, votes, margin, rounds } => {
                debug!(target: "quorlock", %resources, ?took, votes, margin, rounds, "acquired");
            }
            Event::Denied { resources } => debug!(target: "quorlock", %resources, "denied"),
            Event::AcquireFailed { resources, failures } => {
                debug!(target: "quorlock", %resources, failures = list(failures), "acquire failed");
            }
            Event::Extended { resources, valid_for } => {
                debug!(target: "quorlock", %resources, ?valid_for, "extended");
                log_end(resources);
            }
            Event::ExtendFailed { resources, valid_for, failures } => {
                log_failure(resources, *valid_for, failures);
            }
            Event::Repaired { resources, node } => {
                info!(target: "quorlock", %resources, %node, "repaired");
            }
            Event::ClockAnomaly { node, resources, missing } => {
                warn!(target: "quorlock", %node, %resources, ?missing, "clock anomaly");
            }
            Event::Lost { resources, reason, stood_still } => {
                log_loss(resources, *reason, *stood_still);
            }
            Event::Released { resources, valid_for, free_in } => {
                debug!(target: "quorlock", %resources, ?valid_for, ?free_in, "released");
                log_end(resources);
            }
            Event::SuccessPending { resources, label, failures } => {
                warn!(target: "quorlock", %resources, label, failures = list(failures), "success pending");
            }
            Event::HandedOver { resources } => log_transfer(resources),
            Event::TakenUp { resources, valid_for } => {
                debug!(target: "quorlock", %resources, ?valid_for, "resumed");
            }
            Event::HeldAfterClose { resources } => {
                warn!(target: "quorlock", %resources, "lock still held after close");
            }
            Event::NodeConnected { node, owed } => {
                info!(target: "quorlock", %node, owed, "node connected");
            }
            Event::NodeDown { error } => warn!(target: "quorlock", %error, "node down"),
            Event::NodeQuarantined { node, ends_in } => {
                warn!(target: "quorlock", %node, ?ends_in, "node in quarantine");
            }
            Event::NodeVotes { node } => info!(target: "quorlock", %node, "node grants new locks"),
            Event::NodeRefused { error } => warn!(target: "quorlock", %error, "node refused"),
            Event::NodeMayEvict { node, policy } => {
                warn!(target: "quorlock", %node, policy, "node may evict locks");
            }
            Event::NodeKeepsLocks { node } => info!(target: "quorlock", %node, "node keeps locks"),
            Event::OldConnectionLeft { node } => {
                warn!(target: "quorlock", %node, "old connection could not be closed on the node");
            }
            Event::OwedReleaseDropped { node } => {
                warn!(target: "quorlock", %node, "pending release dropped");
            }
        }
    }
}

/// Only the first failure in a row is a warning.
fn log_failure(resources: &Resources, valid_for: Duration, failures: &[NodeError]) {
    let failures = list(failures);
    match fail(resources) {
        0 => warn!(target: "quorlock", %resources, ?valid_for, failures, "extend failed"),
        _ => debug!(target: "quorlock", %resources, ?valid_for, failures, "extend failed again"),
    }
}

fn log_loss(resources: &Resources, reason: LostReason, stood_still: Option<Duration>) {
    let failed = Some(end(resources)).filter(|failed| *failed > 0);
    let stood_still = stood_still.map(|span| format!("{span:.1?}"));
    warn!(target: "quorlock", %resources, %reason, failed, stood_still, "lost");
}

fn log_transfer(resources: &Resources) {
    debug!(target: "quorlock", %resources, "transferred");
    log_end(resources);
}

/// Reports that the extends of a lock no longer fail, if they did.
fn log_end(resources: &Resources) {
    match end(resources) {
        0 => {}
        failed => warn!(target: "quorlock", %resources, failed, "extends no longer fail"),
    }
}

fn list(failures: &[NodeError]) -> String {
    failures.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// The most locks that are counted. Each failure of a further lock is logged.
const MOST: usize = 1024;

/// The number of failed extends in a row, by lock. One table for the process, since a
/// `TracingObserver` has no fields.
static FAILED: LazyLock<Mutex<HashMap<Resources, u64>>> = LazyLock::new(Mutex::default);

/// Counts a failed extend. Returns how many had failed before it in a row.
pub(crate) fn fail(resources: &Resources) -> u64 {
    let mut failed = lock(&FAILED);
    if failed.len() >= MOST && !failed.contains_key(resources) {
        return 0;
    }
    let times = failed.entry(resources.clone()).or_default();
    *times += 1;
    *times - 1
}

/// Ends the row: the lock was extended or has ended. Returns how many extends had failed in a row.
pub(crate) fn end(resources: &Resources) -> u64 {
    lock(&FAILED).remove(resources).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::{Arc, Mutex};

    use tracing_subscriber::filter::LevelFilter;

    use crate::error::NodeErrorKind;
    use crate::runtime::lock;

    use super::*;

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Log {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            lock(&self.0).write(text)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// The warnings in the log after these events.
    fn warned_of(events: &[Event]) -> Vec<String> {
        logged(LevelFilter::WARN, events)
    }

    /// The lines that these events add to a log with this level.
    fn logged(level: LevelFilter, events: &[Event]) -> Vec<String> {
        let log = Log::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(level)
            .with_ansi(false)
            .without_time()
            .with_writer(move || writer.clone())
            .finish();
        ::tracing::subscriber::with_default(subscriber, || {
            events.iter().for_each(|event| TracingObserver.observe(event));
        });
        let text = String::from_utf8(lock(&log.0).clone()).unwrap();
        text.lines().map(|line| line.trim().to_owned()).collect()
    }

    #[test]
    fn lock_events_are_logged_with_their_level_and_fields() {
        let (resources, span) = (|| Resources::from("c"), Duration::from_secs(1));
        let failed = |node: &str| NodeError::new(&node.into(), NodeErrorKind::KeyGone.into());
        let failures = || vec![failed("n"), failed("m")];
        let events = [
            Event::Acquired { resources: resources(), took: span, votes: 3, margin: 2, rounds: 1 },
            Event::Denied { resources: resources() },
            Event::AcquireFailed { resources: resources(), failures: failures() },
            Event::Repaired { resources: resources(), node: "n".into() },
            Event::ClockAnomaly { resources: resources(), node: "n".into(), missing: span },
            Event::SuccessPending {
                resources: resources(),
                label: "x".into(),
                failures: failures(),
            },
            Event::HandedOver { resources: resources() },
            Event::TakenUp { resources: resources(), valid_for: span },
        ];
        let failures = r#"failures="n: the key is gone; m: the key is gone""#;
        let expected = [
            "DEBUG quorlock: acquired resources=`c` took=1s votes=3 margin=2 rounds=1",
            "DEBUG quorlock: denied resources=`c`",
            &format!("DEBUG quorlock: acquire failed resources=`c` {failures}"),
            "INFO quorlock: repaired resources=`c` node=n",
            "WARN quorlock: clock anomaly node=n resources=`c` missing=1s",
            &format!(r#"WARN quorlock: success pending resources=`c` label="x" {failures}"#),
            "DEBUG quorlock: transferred resources=`c`",
            "DEBUG quorlock: resumed resources=`c` valid_for=1s",
        ];
        assert_eq!(logged(LevelFilter::DEBUG, &events), expected);
    }

    #[test]
    fn node_events_are_logged_with_their_level_and_fields() {
        let node = || Arc::<str>::from("n");
        let error = || NodeError::new(&node(), NodeErrorKind::KeyGone.into());
        let events = [
            Event::NodeConnected { node: node(), owed: 2 },
            Event::NodeDown { error: error() },
            Event::NodeQuarantined { node: node(), ends_in: Duration::from_secs(1) },
            Event::NodeVotes { node: node() },
            Event::NodeRefused { error: error() },
            Event::NodeMayEvict { node: node(), policy: "allkeys-lru".into() },
            Event::NodeKeepsLocks { node: node() },
            Event::OldConnectionLeft { node: node() },
            Event::OwedReleaseDropped { node: node() },
        ];
        let expected = [
            "INFO quorlock: node connected node=n owed=2",
            "WARN quorlock: node down error=n: the key is gone",
            "WARN quorlock: node in quarantine node=n ends_in=1s",
            "INFO quorlock: node grants new locks node=n",
            "WARN quorlock: node refused error=n: the key is gone",
            r#"WARN quorlock: node may evict locks node=n policy="allkeys-lru""#,
            "INFO quorlock: node keeps locks node=n",
            "WARN quorlock: old connection could not be closed on the node node=n",
            "WARN quorlock: pending release dropped node=n",
        ];
        assert_eq!(logged(LevelFilter::DEBUG, &events), expected);
    }

    #[test]
    fn a_lock_that_is_still_held_after_close_is_a_warning() {
        let warnings = warned_of(&[Event::HeldAfterClose { resources: "a".into() }]);
        assert_eq!(warnings, ["WARN quorlock: lock still held after close resources=`a`"]);
    }

    #[test]
    fn a_lock_without_a_quorum_is_logged_when_that_begins_and_when_it_ends() {
        let of = |name: &str| Resources::from(name);
        let valid_for = Duration::from_secs(1);
        let failed =
            |name| Event::ExtendFailed { resources: of(name), valid_for, failures: Vec::new() };
        let mut events = vec![failed("a"); 18];
        events.insert(7, failed("b"));
        events.push(Event::Extended { resources: of("a"), valid_for });
        events.push(Event::Extended { resources: of("a"), valid_for });
        events.extend(vec![failed("a"); 3]);
        events.push(Event::Lost {
            resources: of("a"),
            reason: LostReason::Expired,
            stood_still: None,
        });
        events.push(Event::Released { resources: of("b"), valid_for, free_in: Duration::ZERO });
        let warnings = warned_of(&events);
        let begin = |name| format!("WARN quorlock: extend failed resources=`{name}` ");
        let expected = [
            begin("a"),
            begin("b"),
            "WARN quorlock: extends no longer fail resources=`a` failed=18".to_owned(),
            begin("a"),
            "WARN quorlock: lost resources=`a` reason=it could not be extended in time failed=3"
                .to_owned(),
            "WARN quorlock: extends no longer fail resources=`b` failed=1".to_owned(),
        ];
        assert_eq!(warnings.len(), expected.len(), "{warnings:#?}");
        for (warning, expected) in warnings.iter().zip(&expected) {
            assert!(warning.starts_with(expected), "{warning}, not {expected}");
        }
    }
}
