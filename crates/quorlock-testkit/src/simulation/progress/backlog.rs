//! Checks that the backlog behind one long hold clears, although calls keep arriving at a fixed rate.
//!
//! The tasks of other episodes wait for one call before they make the next, so slow handovers only
//! lower their rate, and cause no backlog.

use std::time::Duration;

use super::call::{Call, Request};
use super::scenario::{Scenario, Trouble};
use super::workload::{Task, Workload};
use crate::simulation::outcome::Finding;
use crate::simulation::plan::Dice;

/// How long a call may have been waiting when the episode ends.
const LONGEST_FINAL_WAIT: Duration = Duration::from_secs(2);

/// Draws a load that needs at most half of the handovers that polling clients can make.
pub(super) fn draw(nodes: usize, dice: &mut Dice) -> Scenario {
    let trouble = match dice.below(4) {
        0 => Trouble::None,
        1 => Trouble::MissingPermission("subscribe"),
        _ => Trouble::MissingPermission("tracking"),
    };
    let clients = if dice.chance(0.5) { 1 } else { 2 + dice.below(3) };
    let long_hold = dice.millis(6_000, 8_000);
    let length = 3 * long_hold;
    let interval = dice.millis(200, 240);
    let hold = dice.millis(5, 20);
    let mut tasks = vec![Task::once(0, Request::Write(0), Duration::ZERO, long_hold)];
    let mut start = interval;
    while start < length {
        tasks.push(Task::once(dice.below(clients), Request::Write(0), start, hold));
        start += interval;
    }
    Scenario {
        trouble,
        workload: Workload::Mutex,
        round_trips: vec![vec![2 * dice.millis(0, 2); nodes]; clients],
        tasks,
        faults: Vec::new(),
        length,
        has_new_handles: false,
    }
}

/// Judges the `calls` at the end of the episode.
pub(super) fn check(scenario: &Scenario, calls: &[Call]) -> Option<Finding> {
    let unserved: Vec<&Call> = calls.iter().filter(|call| call.acquired.is_none()).collect();
    let oldest = unserved.first()?;
    if oldest.began + LONGEST_FINAL_WAIT >= scenario.length {
        return None;
    }
    let text = format!(
        "lasting backlog: {} calls were not served by {:?}, including {oldest} ({scenario})",
        unserved.len(),
        scenario.length
    );
    Some(Finding::new("lasting backlog", text))
}
