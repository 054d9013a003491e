//! Compares a node's membership record with the previous one, to notice that the node has lost its
//! data or that its address has led to another server in between.

use std::time::{Duration, Instant};

use crate::quorum::membership::Durability;
use crate::quorum::membership_record::MembershipRecord;

/// The server that this client most recently found at a node's address.
#[derive(Clone, Debug)]
pub(crate) struct LastServer {
    /// The server's membership record.
    pub(crate) record: String,
    /// The latest time at which this server is known to have acted as the node. This is when the
    /// client last started a node check on it, or requested a lock that it granted.
    pub(crate) active_at: Instant,
}

impl LastServer {
    /// Returns whether server A, which is now at the node's address, may be missing locks that were
    /// granted by server B, which `self` describes. That is the case if B acted as the node during
    /// the period in which A considers its data intact.
    ///
    /// `record` and `intact_for` are from A's reply, which arrived before `now`. The servers'
    /// clocks may differ, so this compares durations: `intact_for` and the time since B was last
    /// active.
    pub(crate) fn came_after(
        &self,
        record: &str,
        intact_for: Duration,
        now: Instant,
        durability: Durability,
    ) -> bool {
        let Some((a, a_since)) = process_and_since(record) else { return false };
        let Some((b, b_since)) = process_and_since(&self.record) else { return false };
        // A durable server that restarts with all its data gets a new `run_id` but keeps `SINCE`.
        let has_restarted = durability == Durability::AllOrNothing && b_since == a_since;
        run_id(b) != run_id(a)
            && !has_restarted
            && intact_for > now.saturating_duration_since(self.active_at)
    }
}

/// Returns whether a node may have forgotten locks, given that its membership record has changed
/// from `before` to `record`. That is the case if the IDs differ or `SINCE` has moved forward.
pub(crate) fn names_other_data(before: &str, record: &str) -> bool {
    match (process_and_since(before), process_and_since(record)) {
        // An earlier `SINCE` only means that the quarantine was shortened.
        (Some((old, old_since)), Some((new, new_since))) => old != new || new_since > old_since,
        _ => true,
    }
}

/// Returns a record's `RUN_ID:REPLICATION_ID`, and its `SINCE` in milliseconds of server time.
fn process_and_since(record: &str) -> Option<(&str, u64)> {
    let record = MembershipRecord::parse(record)?;
    Some((record.process, record.since.parse().ok()?))
}

/// Returns the `RUN_ID` of a `RUN_ID:REPLICATION_ID` pair. The replication ID does not identify a
/// server, because it can change without a restart when the server gets its first replica.
fn run_id(process: &str) -> Option<&str> {
    process.split(':').next()
}

#[cfg(test)]
mod tests;
