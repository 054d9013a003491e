//! Draws episodes in which handles make few calls, as cron jobs and standbys do.
//!
//! Such a handle has a poor estimate of the round-trip time, and no other traffic ends a stall.

use std::time::Duration;

use super::call::Request;
use super::scenario::{Fault, Scenario, Trouble};
use super::workload::{Task, Workload};
use crate::simulation::plan::Dice;

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn draw(nodes: usize, dice: &mut Dice) -> Scenario {
    let has_failed_nodes = nodes >= 3 && dice.chance(0.6);
    let longest_delay = if has_failed_nodes { 60 } else { 3 };
    let clients = 3 + dice.below(3);
    let mut link = || {
        let is_near = dice.chance(0.4);
        if is_near { Duration::ZERO } else { 2 * dice.millis(0, longest_delay) }
    };
    let round_trips = (0..clients).map(|_| (0..nodes).map(|_| link()).collect()).collect();
    let mut scenario = Scenario {
        trouble: if has_failed_nodes { Trouble::FailedMinority } else { Trouble::ServerPauses },
        workload: if dice.chance(0.7) { Workload::Mutex } else { Workload::ReadWrite },
        round_trips,
        tasks: Vec::new(),
        faults: Vec::new(),
        length: 12 * SECOND,
        has_new_handles: dice.chance(0.3),
    };
    if has_failed_nodes {
        start_together_with_failed_nodes(&mut scenario, dice);
    } else {
        wait_briefly_between_pauses(&mut scenario, dice);
    }
    scenario
}

/// Takes down a minority, which may include the queue's home node. All clients but the holder then
/// request the lock at the same moment.
fn start_together_with_failed_nodes(scenario: &mut Scenario, dice: &mut Dice) {
    let clients = scenario.round_trips.len();
    for node in scenario.draw_minority(dice) {
        for client in 0..clients {
            scenario.faults.push((Duration::ZERO, Fault::Cut { client, node, is_silent: false }));
        }
    }
    scenario.tasks.push(Task::once(0, Request::Write(0), SECOND, dice.millis(2_000, 4_000)));
    for client in 1..clients {
        let request = draw_request(scenario.workload, dice);
        scenario.tasks.push(Task::once(client, request, 2 * SECOND, dice.millis(0, 100)));
    }
}

/// Makes one call with a short wait timeout every second. It meets either a brief holder, or a
/// free lock on paused servers.
fn wait_briefly_between_pauses(scenario: &mut Scenario, dice: &mut Dice) {
    for second in 1..=10 {
        let at = second * SECOND;
        let client = dice.below(2);
        if dice.chance(0.4) {
            scenario.faults.push((at, Fault::PauseServers));
            scenario.faults.push((at + dice.millis(100, 450), Fault::ResumeServers));
        } else {
            let hold = dice.millis(60, 300);
            scenario.tasks.push(Task::once(1 - client, Request::Write(0), at, hold));
        }
        let request = draw_request(scenario.workload, dice);
        let call = Task::once(client, request, at + dice.millis(30, 50), Duration::ZERO);
        scenario.tasks.push(Task { wait_for: Some(dice.millis(20, 600)), ..call });
    }
}

fn draw_request(workload: Workload, dice: &mut Dice) -> Request {
    let is_reader = workload == Workload::ReadWrite && dice.chance(0.5);
    if is_reader { Request::Read(0) } else { Request::Write(0) }
}
