//! Events as metrics: counters, gauges and histograms with stable names, for the installed
//! recorder.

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
const NODE_FAILURES: &str = "quorlock_node_failures_total";
const OWED_RELEASES: &str = "quorlock_owed_releases_total";
const OLD_CONNECTIONS_LEFT: &str = "quorlock_old_connections_left_total";
const FORGOTTEN_RELEASES: &str = "quorlock_forgotten_releases_total";

const COUNTERS: &[(&str, &str)] = &[
    (ACQUIRED, "Locks acquired."),
    (DENIED, "Attempts denied: another client held the lock or competed for it."),
    (ACQUIRE_FAILURES, "Attempts to acquire that failed, by reason."),
    (EXTENDED, "Successful extends."),
    (EXTEND_FAILURES, "Extends that failed while the lock was still valid."),
    (LOST, "Held locks that were lost, by reason."),
    (RELEASED, "Locks released, also by dropping the guard."),
    (SUCCESSES_PENDING, "Successes of jobs that too few nodes had recorded in time."),
    (HANDED_OVER, "Locks transferred as a lease."),
    (TAKEN_UP, "Transferred leases resumed by this process."),
    (REPAIRS, "Keys of held locks set again on a node that lacked them."),
    (CLOCK_ANOMALIES, "Keys of held locks that the node was about to expire too early."),
    (NODE_DOWNS, "How often the node went down."),
    (NODE_QUARANTINES, "How often the node went into quarantine."),
    (NODE_MAY_EVICT, "How often the node was found to be able to evict lock keys."),
    (NODE_FAILURES, "Failures of the node in attempts and extends that failed, by reason."),
    (OWED_RELEASES, "Pending releases that were sent when the node was connected again."),
    (OLD_CONNECTIONS_LEFT, "Old connections that could not be closed on the side of the node."),
    (FORGOTTEN_RELEASES, "Pending releases dropped because the node had too many."),
];

/// Counts every event as metrics, through the recorder that is installed for the crate `metrics`.
///
/// The names are stable. `docs/monitoring.md` in the repository lists them all, with alert rules.
/// The only labels are `node` and `reason`, never a resource, so the number of series is limited.
/// All handles of a process share its metrics.
///
/// # Examples
///
/// ```no_run
/// use quorlock::{MetricsObserver, Redlock};
///
/// # fn example() -> Result<(), quorlock::Error> {
/// // Install a recorder first: events that come before it are not counted.
/// let redlock = Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"])
///     .observer(MetricsObserver::new())
///     .build()?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug)]
pub struct MetricsObserver(());

impl MetricsObserver {
    /// Describes every metric to the recorder. Counters and gauges without the label `node` start
    /// at zero, so an alert on their increase also sees the first event. Histograms have no series
    /// before the first lock.
    #[must_use = "it counts only as the observer of a handle"]
    pub fn new() -> Self {
        for &(name, what) in COUNTERS {
            describe_counter!(name, Unit::Count, what);
        }
        describe_gauge!(GUARDS, Unit::Count, "Guards that exist.");
        describe_gauge!(NODE_UP, Unit::Count, "1 while the node is connected, else 0.");
        describe_gauge!(NODE_VOTES, Unit::Count, "1 while the node grants new locks, else 0.");
        describe_gauge!(NODE_EVICTS, Unit::Count, "1 while the node may evict lock keys, else 0.");
        let what = "Time from the first byte sent until a quorum had granted the lock.";
        describe_histogram!(ACQUIRE_SECONDS, Unit::Seconds, what);
        let what = "How many more nodes could have failed when a lock was acquired.";
        describe_histogram!(ACQUIRE_MARGIN, Unit::Count, what);
        let what = "How long a lock was still valid when it was released.";
        describe_histogram!(RELEASE_LEFT_SECONDS, Unit::Seconds, what);

        for name in [
            ACQUIRED,
            DENIED,
            EXTENDED,
            EXTEND_FAILURES,
            RELEASED,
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
                // No node failed if a quorum granted the lock too late.
                let reason = if failures.is_empty() { "too_late" } else { "no_quorum" };
                counter!(ACQUIRE_FAILURES, "reason" => reason).increment(1);
                count_failures(failures);
            }
            Event::Extended { .. } => counter!(EXTENDED).increment(1),
            Event::ExtendFailed { failures, .. } => {
                counter!(EXTEND_FAILURES).increment(1);
                count_failures(failures);
            }
            Event::Repaired { node, .. } => {
                counter!(REPAIRS, "node" => Arc::clone(node)).increment(1);
            }
            Event::ClockAnomaly { node, .. } => {
                counter!(CLOCK_ANOMALIES, "node" => Arc::clone(node)).increment(1);
            }
            Event::Lost { reason, .. } => {
                counter!(LOST, "reason" => label(*reason)).increment(1);
            }
            Event::Released { valid_for, .. } => {
                counter!(RELEASED).increment(1);
                gauge!(GUARDS).decrement(1.0);
                histogram!(RELEASE_LEFT_SECONDS).record(*valid_for);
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
            _ => observe_node(event),
        }
    }
}

/// Counts an event of a node.
fn observe_node(event: &Event) {
    match event {
        Event::NodeConnected { node, owed } => {
            gauge!(NODE_UP, "node" => Arc::clone(node)).set(1.0);
            gauge!(NODE_EVICTS, "node" => Arc::clone(node)).set(0.0);
            // An alert on the increase needs a first value.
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
            let owed = u64::try_from(*owed).unwrap_or(u64::MAX);
            counter!(OWED_RELEASES, "node" => Arc::clone(node)).increment(owed);
        }
        Event::NodeDown { error } => {
            gauge!(NODE_VOTES, "node" => error.node().to_owned()).set(0.0);
            gauge!(NODE_UP, "node" => error.node().to_owned()).set(0.0);
            counter!(NODE_DOWNS, "node" => error.node().to_owned()).increment(1);
        }
        Event::NodeQuarantined { node, .. } => {
            gauge!(NODE_VOTES, "node" => Arc::clone(node)).set(0.0);
            counter!(NODE_QUARANTINES, "node" => Arc::clone(node)).increment(1);
        }
        Event::NodeVotes { node } => {
            gauge!(NODE_VOTES, "node" => Arc::clone(node)).set(1.0);
            counter!(NODE_QUARANTINES, "node" => Arc::clone(node)).increment(0);
        }
        Event::NodeRefused { error } => {
            gauge!(NODE_VOTES, "node" => error.node().to_owned()).set(0.0);
            count_failures(std::slice::from_ref(error));
        }
        Event::NodeKeepsLocks { node } => {
            gauge!(NODE_EVICTS, "node" => Arc::clone(node)).set(0.0);
        }
        Event::NodeMayEvict { node, .. } => {
            gauge!(NODE_EVICTS, "node" => Arc::clone(node)).set(1.0);
            counter!(NODE_MAY_EVICT, "node" => Arc::clone(node)).increment(1);
        }
        Event::OldConnectionLeft { node } => {
            counter!(OLD_CONNECTIONS_LEFT, "node" => Arc::clone(node)).increment(1);
        }
        Event::OwedReleaseDropped { node } => {
            counter!(FORGOTTEN_RELEASES, "node" => Arc::clone(node)).increment(1);
        }
        _ => {}
    }
}

fn count_failures(failures: &[NodeError]) {
    for failure in failures {
        let (node, reason) = (failure.node().to_owned(), label(failure.kind()));
        counter!(NODE_FAILURES, "node" => node, "reason" => reason).increment(1);
    }
}

/// A reason as the value of a label: `MajorityGone` is `majority_gone`.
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
