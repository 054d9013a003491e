//! Checks the history of a workload for errors, alarms, overlapping holders and costly calls.

use std::time::Duration;

use crate::healthy::driver::{History, Hold, Record, run};
use crate::healthy::workload::Workload;
use crate::support::MS;

/// The number of round trips by which a call may exceed its wait timeout. This leaves room for a
/// few split votes.
const SPARE_ROUND_TRIPS: u32 = 20;

/// The number of round trips that a semaphore's call loses for each name that another handle wins.
const ROUND_TRIPS_PER_COLLISION: u32 = 2;

/// The number of tasks from which the growth of the cost of a call is checked.
const MANY_TASKS: usize = 100;
/// The factor by which the commands per call may grow with ten times as many tasks.
const MAX_GROWTH: u64 = 4;

/// Runs a workload, and panics if any check fails.
pub(super) async fn run_and_check(workload: &Workload) -> History {
    let history = run(workload).await;
    let findings = findings(workload, &history).await;
    assert!(findings.is_empty(), "{}", findings.join("\n"));
    history
}

/// Describes each check that fails, with one example.
pub(super) async fn findings(workload: &Workload, history: &History) -> Vec<String> {
    let records = &history.records;
    let errors = records.iter().filter(|record| record.error.is_some());
    let unfinished = workload.calls().count() - records.len();
    let findings = [
        summarize("errors", errors),
        summarize("alarms", &history.alarms),
        summarize("overlapping holds", overlaps(records)),
        summarize("late results", late_results(workload, records)),
        (unfinished > 0).then(|| format!("{unfinished} calls did not finish")),
        growth(workload, history).await,
    ];
    findings.into_iter().flatten().collect()
}

fn summarize<T: std::fmt::Debug>(what: &str, all: impl IntoIterator<Item = T>) -> Option<String> {
    let mut all = all.into_iter();
    let first = all.next()?;
    Some(format!("{} {what}, such as {first:?}", 1 + all.count()))
}

/// Returns the calls that took too long. Prints how many are exempt because they may have lost one
/// name of a semaphore after another to other handles, which `bounds.md` allows.
fn late_results<'a>(workload: &Workload, records: &'a [Record]) -> Vec<&'a Record> {
    let round_trip = workload.longest_round_trip();
    let has_rival_handles = workload.round_trips.len() > 1;
    let is_exempt = |record: &&Record| {
        let collisions = record.call.names.len() as u32;
        let spare = SPARE_ROUND_TRIPS + collisions * ROUND_TRIPS_PER_COLLISION;
        has_rival_handles && record.call.kind.is_semaphore() && !is_late(record, round_trip, spare)
    };
    let late = records.iter().filter(|record| is_late(record, round_trip, SPARE_ROUND_TRIPS));
    let (exempt, late): (Vec<_>, Vec<_>) = late.partition(is_exempt);
    if !exempt.is_empty() {
        eprintln!("exemption in workload {}: {} slow semaphore calls", workload.seed, exempt.len());
    }
    late
}

fn is_late(record: &Record, round_trip: Duration, spare_round_trips: u32) -> bool {
    let limit = if record.call.kind.waits() { record.call.wait_for } else { Some(Duration::ZERO) };
    // Timers round every delay up to a millisecond.
    let spare = spare_round_trips * (round_trip + 2 * MS);
    limit.is_some_and(|limit| record.took() > limit + spare)
}

fn overlaps(records: &[Record]) -> Vec<[&Hold; 2]> {
    let mut holds: Vec<_> = records.iter().flat_map(|record| &record.holds).collect();
    holds.sort_by_key(|hold| (hold.from, hold.until));
    let mut overlaps = Vec::new();
    for (index, &earlier) in holds.iter().enumerate() {
        for &later in holds[index + 1..].iter().take_while(|later| later.from < earlier.until) {
            let share_a_name = earlier.names.iter().any(|name| later.names.contains(name));
            if share_a_name && !(earlier.is_shared && later.is_shared) {
                overlaps.push([earlier, later]);
            }
        }
    }
    overlaps
}

/// Checks that a costly workload is about as costly per call with a tenth of its tasks.
async fn growth(workload: &Workload, history: &History) -> Option<String> {
    // Calls for several names cost more with each different set of names, until all sets are in use.
    let has_sets = workload.calls().any(|call| call.names.len() > 1 && !call.kind.is_semaphore());
    let ordinary_cost = if has_sets { 100 } else { 25 };
    let cost = commands_per_call(history);
    if workload.tasks.len() < MANY_TASKS || cost <= ordinary_cost {
        return None;
    }
    let tasks = workload.tasks.iter().step_by(10).cloned().collect();
    let lower_cost = commands_per_call(&run(&Workload { tasks, ..workload.clone() }).await);
    (cost > MAX_GROWTH * lower_cost)
        .then(|| format!("the commands per call grow from {lower_cost} to {cost}"))
}

fn commands_per_call(history: &History) -> u64 {
    history.commands.div_ceil(history.records.len().max(1) as u64)
}
