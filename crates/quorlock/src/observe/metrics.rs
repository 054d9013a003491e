//! An observer that records events as counters, gauges and histograms through the `metrics` crate.

use std::fmt::Debug;
use std::sync::Arc;

use ::metrics::{
    Unit, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
};

use crate::error::{LostReason, NodeError};
use crate::observe::{Event, Observer};

const GUARDS: &str = "quorlock_guards";
const ACQUIRED: &str = "quorlock_acquired_total";
const ACQUIRE_SECONDS: &str = "quorlock_acquire_seconds";
const ACQUIRE_MARGIN: &str = "quorlock_acquire_margin";
const DENIED: &str = "quorlock_denied_total";
const ACQUIRE_FAILURES: &str = "quorlock_acquire_failures_total";
const EXTENDED: &str = "quorlock_extended_total";
const EXTEND_FAILURES: &str = "quorlock_extend_failures_total";
const LOST: &str = "quorlock_lost_total";
const RELEASED: &str = "quorlock_released_total";
const JOBS_SUCCEEDED: &str = "quorlock_jobs_succeeded_total";
const JOBS_FAILED: &str = "quorlock_jobs_failed_total";
const JOBS_SKIPPED: &str = "quorlock_jobs_skipped_total";
const SUCCESSES_PENDING: &str = "quorlock_successes_pending_total";
const HANDED_OVER: &str = "quorlock_handed_over_total";
const TAKEN_UP: &str = "quorlock_taken_up_total";
const RELEASE_LEFT_SECONDS: &str = "quorlock_release_left_seconds";
const REPAIRS: &str = "quorlock_repairs_total";
const CLOCK_ANOMALIES: &str = "quorlock_clock_anomalies_total";
const NODE_UP: &str = "quorlock_node_up";
const NODE_VOTES: &str = "quorlock_node_votes";
const NODE_QUARANTINES: &str = "quorlock_node_quarantines_total";
const NODE_EVICTS: &str = "quorlock_node_evicts";
const NODE_MAY_EVICT: &str = "quorlock_node_may_evict_total";
const NODE_DOWNS: &str = "quorlock_node_downs_total";
const NODE_FAILOVERS: &str = "quorlock_node_failovers_total";
const NODE_FAILURES: &str = "quorlock_node_failures_total";
const OWED_RELEASES: &str = "quorlock_owed_releases_total";
const OLD_CONNECTIONS_LEFT: &str = "quorlock_old_connections_left_total";
const FORGOTTEN_RELEASES: &str = "quorlock_forgotten_releases_total";

const COUNTERS: &[(&str, &str)] = &[
    (ACQUIRED, "Locks acquired."),
    (DENIED, "Attempts denied because another client held the lock or was competing for it."),
    (ACQUIRE_FAILURES, "Failed attempts to acquire a lock, by reason."),
    (EXTENDED, "Successful lock renewals."),
    (EXTEND_FAILURES, "Renewals that failed while the lock was still valid."),
    (LOST, "Held locks that were lost, by reason."),
    (RELEASED, "Locks released, either explicitly or by dropping the guard."),
    (JOBS_SUCCEEDED, "Run-once jobs that succeeded in this process."),
    (JOBS_FAILED, "Run-once jobs that started in this process but did not succeed."),
    (JOBS_SKIPPED, "Run-once jobs that this process skipped, by reason."),
    (SUCCESSES_PENDING, "Completion records that a quorum of nodes did not store in time."),
    (HANDED_OVER, "Locks transferred as a lease."),
    (TAKEN_UP, "Transferred leases resumed by this process."),
    (REPAIRS, "Keys of held locks that were missing on the node and were restored."),
    (CLOCK_ANOMALIES, "Keys of held locks that were about to expire too early on the node."),
    (NODE_DOWNS, "Number of times the node went down."),
    (NODE_FAILOVERS, "Number of times the group got a new primary or configuration epoch."),
    (NODE_QUARANTINES, "Number of times the node entered quarantine."),
    (NODE_MAY_EVICT, "Number of times the node was found to allow eviction of lock keys."),
    (NODE_FAILURES, "Errors from the node in operations that failed, by reason."),
    (OWED_RELEASES, "Pending releases sent to the node after reconnecting."),
    (OLD_CONNECTIONS_LEFT, "Previous connections that could not be closed on the server side."),
    (FORGOTTEN_RELEASES, "Pending releases discarded because too many were queued for the node."),
];

/// An [`Observer`] that records events through the installed recorder of the `metrics` crate.
///
/// Metric names are stable. They are listed in `docs/reference.md` in the
/// repository. The only labels are `node` and `reason`. Resource names are never used as labels, so
/// the number of time series is bounded. All handles in a process share the same metrics.
///
/// - Histograms and the counters of node failures and failovers appear with their first sample.
/// - Read guards that share one acquisition count as one guard and one lock.
/// - `quorlock_acquire_margin` counts a node that has not replied yet as healthy. It is always 0
///   with one or two nodes, and for fenced locks if every node must confirm the token.
/// - `quorlock_node_votes` stays 1 while a sentinel blocks new locks by naming a newer primary.
///
/// # Examples
///
/// ```no_run
/// use quorlock::{MetricsObserver, Redlock};
///
/// # fn example() -> Result<(), quorlock::Error> {
/// // Install a recorder first. Events that occur before that are not counted.
/// let redlock = Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"])
///     .observer(MetricsObserver::new())
///     .build()?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct MetricsObserver(());

impl MetricsObserver {
    /// Creates an observer and describes every metric to the installed recorder.
    ///
    /// Counters and gauges without a `node` label are initialized to zero, so that an alert on
    /// their increase also detects the first event. A histogram has no time series until its first
    /// sample.
    #[must_use = "an observer counts no events until it is passed to a builder"]
    pub fn new() -> Self {
        for &(name, help) in COUNTERS {
            describe_counter!(name, Unit::Count, help);
        }
        describe_gauge!(GUARDS, Unit::Count, "Number of lock guards that currently exist.");
        describe_gauge!(NODE_UP, Unit::Count, "1 if the node is connected, otherwise 0.");
        describe_gauge!(NODE_VOTES, Unit::Count, "1 if the node grants new locks, otherwise 0.");
        let help = "1 if the node may evict lock keys, otherwise 0.";
        describe_gauge!(NODE_EVICTS, Unit::Count, help);
        let help = "Time from sending the request until a quorum granted the lock.";
        describe_histogram!(ACQUIRE_SECONDS, Unit::Seconds, help);
        let help = "Additional nodes that could have failed without preventing acquisition.";
        describe_histogram!(ACQUIRE_MARGIN, Unit::Count, help);
        let help = "Validity that remained when a lock was released.";
        describe_histogram!(RELEASE_LEFT_SECONDS, Unit::Seconds, help);

        for name in [
            ACQUIRED,
            DENIED,
            EXTENDED,
            EXTEND_FAILURES,
            RELEASED,
            JOBS_SUCCEEDED,
            JOBS_FAILED,
            SUCCESSES_PENDING,
            HANDED_OVER,
            TAKEN_UP,
        ] {
            counter!(name).increment(0);
        }
        for reason in ["no_quorum", "too_late"] {
            counter!(ACQUIRE_FAILURES, "reason" => reason).increment(0);
        }
        for reason in [LostReason::Expired, LostReason::MajorityGone, LostReason::MaxHold] {
            counter!(LOST, "reason" => label(reason)).increment(0);
        }
        for is_held in [false, true] {
            counter!(JOBS_SKIPPED, "reason" => skip_reason(is_held)).increment(0);
        }
        gauge!(GUARDS).increment(0.0);
        Self(())
    }
}

impl Default for MetricsObserver {
    fn default() -> Self {
        Self::new()
    }
}

impl Observer for MetricsObserver {
    fn observe(&self, event: &Event) {
        match event {
            Event::Acquired { took, margin, .. } => {
                counter!(ACQUIRED).increment(1);
                gauge!(GUARDS).increment(1.0);
                histogram!(ACQUIRE_SECONDS).record(*took);
                histogram!(ACQUIRE_MARGIN).record(u32::try_from(*margin).unwrap_or(u32::MAX));
            }
            Event::Denied { .. } => counter!(DENIED).increment(1),
            Event::AcquireFailed { failures, .. } => {
                // The list is empty only if a quorum granted the lock too late.
                let reason = if failures.is_empty() { "too_late" } else { "no_quorum" };
                counter!(ACQUIRE_FAILURES, "reason" => reason).increment(1);
                count_failures(failures);
            }
            Event::Extended { .. } => counter!(EXTENDED).increment(1),
            Event::ExtendFailed { failures, .. } => {
                counter!(EXTEND_FAILURES).increment(1);
                count_failures(failures);
            }
            Event::Repaired { node, .. } => count_for_node(REPAIRS, node),
            Event::ClockAnomaly { node, .. } => count_for_node(CLOCK_ANOMALIES, node),
            Event::Lost { reason, .. } => counter!(LOST, "reason" => label(*reason)).increment(1),
            Event::Released { valid_for, .. } => {
                counter!(RELEASED).increment(1);
                gauge!(GUARDS).decrement(1.0);
                histogram!(RELEASE_LEFT_SECONDS).record(*valid_for);
            }
            Event::JobSucceeded { .. } => counter!(JOBS_SUCCEEDED).increment(1),
            Event::JobFailed { .. } => counter!(JOBS_FAILED).increment(1),
            Event::JobSkipped { is_held, .. } => {
                counter!(JOBS_SKIPPED, "reason" => skip_reason(*is_held)).increment(1);
            }
            Event::SuccessPending { failures, .. } => {
                counter!(SUCCESSES_PENDING).increment(1);
                count_failures(failures);
            }
            Event::HandedOver { .. } => {
                counter!(HANDED_OVER).increment(1);
                gauge!(GUARDS).decrement(1.0);
            }
            Event::TakenUp { .. } => {
                counter!(TAKEN_UP).increment(1);
                gauge!(GUARDS).increment(1.0);
            }
            // The `quorlock_guards` gauge already includes this lock.
            Event::HeldAfterClose { .. } => {}
            Event::NodeConnected { node, owed } => node_connected(node, *owed),
            Event::NodeDown { error } => node_down(error),
            Event::NodeFailedOver { node, .. } => count_for_node(NODE_FAILOVERS, node),
            Event::NodeQuarantined { node, .. } => node_quarantined(node),
            Event::NodeVotes { node } => node_votes(node),
            Event::NodeRefused { error } => node_refused(error),
            Event::NodeKeepsLocks { node } => node_keeps_locks(node),
            Event::NodeMayEvict { node, .. } => node_may_evict(node),
            // No later event would reset a metric after the upgrade.
            Event::OldClusterMember { .. } | Event::RaisingMaxTtl { .. } => {}
            Event::OldConnectionLeft { node } => count_for_node(OLD_CONNECTIONS_LEFT, node),
            Event::OwedReleaseDropped { node } => count_for_node(FORGOTTEN_RELEASES, node),
        }
    }
}

fn skip_reason(is_held: bool) -> &'static str {
    if is_held { "held" } else { "already_done" }
}

fn node_connected(node: &Arc<str>, pending_releases: usize) {
    gauge!(NODE_UP, "node" => Arc::clone(node)).set(1.0);
    gauge!(NODE_EVICTS, "node" => Arc::clone(node)).set(0.0);
    // An alert on a counter's increase needs an initial value to compare against.
    for name in [
        NODE_DOWNS,
        REPAIRS,
        CLOCK_ANOMALIES,
        NODE_MAY_EVICT,
        OLD_CONNECTIONS_LEFT,
        FORGOTTEN_RELEASES,
    ] {
        counter!(name, "node" => Arc::clone(node)).increment(0);
    }
    let pending_releases = u64::try_from(pending_releases).unwrap_or(u64::MAX);
    counter!(OWED_RELEASES, "node" => Arc::clone(node)).increment(pending_releases);
}

fn node_down(error: &NodeError) {
    gauge!(NODE_VOTES, "node" => error.node().to_owned()).set(0.0);
    gauge!(NODE_UP, "node" => error.node().to_owned()).set(0.0);
    counter!(NODE_DOWNS, "node" => error.node().to_owned()).increment(1);
}

fn node_quarantined(node: &Arc<str>) {
    gauge!(NODE_VOTES, "node" => Arc::clone(node)).set(0.0);
    count_for_node(NODE_QUARANTINES, node);
}

fn node_votes(node: &Arc<str>) {
    gauge!(NODE_VOTES, "node" => Arc::clone(node)).set(1.0);
    counter!(NODE_QUARANTINES, "node" => Arc::clone(node)).increment(0);
}

fn node_refused(error: &NodeError) {
    gauge!(NODE_VOTES, "node" => error.node().to_owned()).set(0.0);
    count_failures(std::slice::from_ref(error));
}

fn node_keeps_locks(node: &Arc<str>) {
    gauge!(NODE_EVICTS, "node" => Arc::clone(node)).set(0.0);
}

fn node_may_evict(node: &Arc<str>) {
    gauge!(NODE_EVICTS, "node" => Arc::clone(node)).set(1.0);
    count_for_node(NODE_MAY_EVICT, node);
}

fn count_for_node(name: &'static str, node: &Arc<str>) {
    counter!(name, "node" => Arc::clone(node)).increment(1);
}

fn count_failures(failures: &[NodeError]) {
    for failure in failures {
        let node = failure.node().to_owned();
        let reason = label(failure.kind());
        counter!(NODE_FAILURES, "node" => node, "reason" => reason).increment(1);
    }
}

/// Converts a variant name to a label value in snake case, such as `MajorityGone` to
/// `majority_gone`.
fn label(reason: impl Debug) -> String {
    let mut label = String::new();
    for char in format!("{reason:?}").chars() {
        if char.is_ascii_uppercase() && !label.is_empty() {
            label.push('_');
        }
        label.push(char.to_ascii_lowercase());
    }
    label
}

#[cfg(test)]
mod tests;
