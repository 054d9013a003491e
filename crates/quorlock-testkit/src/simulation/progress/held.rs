//! Checks that a call fails with `Held` only if another call has held or contested the lock (G8).
//!
//! The other call must still have been active shortly before the wait timeout. A call that cannot
//! hear from paused servers may report what it saw earlier during its wait.

use std::time::Duration;

use super::call::Call;
use super::scenario::{Scenario, Trouble};
use crate::simulation::outcome::Finding;

/// The number of round trips in which a release reaches the nodes, and a waiter finds it there.
const NOTICED_WITHIN: u32 = 8;

pub(super) fn check(scenario: &Scenario, calls: &[Call]) -> Option<Finding> {
    // With these troubles, keys outlast their calls, so the log does not show when a lock is free.
    use Trouble::{PartialPartition, StaggeredDeaths};
    if matches!(scenario.trouble, PartialPartition | StaggeredDeaths) {
        return None;
    }
    let call = calls.iter().find(|call| call.reported_held && !has_rival(scenario, calls, call))?;
    let text = format!("free lock reported as held: {call}, had no rival");
    Some(Finding::new("free lock reported as held", text))
}

fn has_rival(scenario: &Scenario, calls: &[Call], call: &Call) -> bool {
    let Some(ended) = call.ended else { return true };
    let deadline = call.deadline.unwrap_or(ended);
    let margin = NOTICED_WITHIN * scenario.longest_round_trip();
    // Faults are injected at the next tick.
    let was_paused = scenario.last_pause_end(ended) + scenario.tick() + margin >= deadline;
    let judged_at = if was_paused { call.began } else { deadline };
    let is_active = |other: &Call| {
        let is_recent = |end: Duration| end + margin >= judged_at;
        other.began <= ended && other.ended.is_none_or(is_recent)
    };
    calls.iter().any(|other| conflicts(call, other) && is_active(other))
}

fn conflicts(call: &Call, other: &Call) -> bool {
    let are_readers = call.request.is_reader() && other.request.is_reader();
    let other_names = other.request.names();
    let shares_a_name = call.request.names().iter().any(|name| other_names.contains(name));
    !std::ptr::eq(call, other) && !are_readers && shares_a_name
}
