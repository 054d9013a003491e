//! Checks that waiting calls acquire a lock in order, and that dead waiters delay them only briefly.
//!
//! These guarantees hold only without faults, so some seeds add an episode with its own healthy
//! nodes and clients. It has two parts:
//!
//! 1. Readers and writers compete for one lock.
//! 2. Waiters are killed or frozen ahead of a live one, while other traffic continues.
//!
//! A further episode checks the order while one handle passes the lock between its own tasks.
//! Another checks it during and after an overload.
//!
//! `stage` runs the calls and logs them, and `rules` checks the log.

mod rules;
mod stage;

use std::time::Duration;

use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::rules::{Call, Log, OVERLOAD_MEMORY};
use self::stage::{Stage, Task, Wait};
use super::outcome::{Finding, Outcome};
use super::plan::{Dice, Plan};

/// The fraction of all seeds that have an episode.
const SHARE: f64 = 0.08;
/// The same for episodes with a busy handle, which are much cheaper.
const BUSY_HANDLE_SHARE: f64 = 0.25;
/// The same for episodes with an overload.
const OVERLOAD_SHARE: f64 = 0.04;
/// A round trip that begins an overload, and one that only prolongs it.
const SEVERE_ROUND_TRIP: Duration = Duration::from_millis(300);
const MILD_ROUND_TRIP: Duration = Duration::from_millis(70);
/// A call that waits for this long is considered stuck.
const STUCK_AFTER: Duration = Duration::from_secs(18);
const RESETS: &str = "connection resets";

/// Runs the episode if this seed has one or `is_forced`, and adds its results to `outcome`.
pub(super) async fn run(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("fairness");
    if !dice.chance(SHARE) && !is_forced {
        return;
    }
    let mut stage = Stage::new(plan, &mut dice);
    let calls = compete(&mut stage, &mut dice).await;
    let log = Log::new(&calls, stage.round_trip);
    let mut findings = Vec::from_iter(log.check_order(&mut outcome.census));
    findings.extend(kill_waiters(&mut stage, &mut dice).await);
    findings.extend(stage.panics().map(|message| Finding::panic(&message)));
    outcome.findings.extend(findings);
    *outcome.census.outcomes.entry("fairness checked").or_default() += 1;
}

/// Like [`run`], for the episode in which other clients arrive during direct handovers.
pub(super) async fn run_busy_handle(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("fairness with a busy handle");
    if !dice.chance(BUSY_HANDLE_SHARE) && !is_forced {
        return;
    }
    let mut stage = Stage::new(plan, &mut dice);
    let round_trip = stage.round_trip;
    let busy = stage.add_client(&mut dice).await;
    let mut tasks = Vec::new();
    for _ in 0..4 + dice.below(6) {
        let hold = round_trip.mul_f64(dice.pick(&[0.0, 0.5, 1.0, 3.0]).unwrap_or_default());
        tasks.push(Task { hold, calls: 1 + dice.below(3), ..Task::once(busy, false) });
    }
    for _ in 0..1 + dice.below(2) {
        let visitor = stage.add_client(&mut dice).await;
        let start = round_trip.mul_f64(dice.within(3.0, 25.0));
        tasks.push(Task { start, ..Task::once(visitor, dice.chance(0.3)) });
    }
    let calls = run_tasks(&mut stage, tasks, &mut dice).await;
    outcome.findings.extend(Log::new(&calls, round_trip).check_order(&mut outcome.census));
    outcome.findings.extend(stage.panics().map(|message| Finding::panic(&message)));
    outcome.census.count_many("direct handover, order checked", stage.direct_handovers());
}

/// Like [`run`], for the episode in which some handles are overloaded. The tasks compete once during
/// the overload, and once after it, when the order must hold again.
pub(super) async fn run_overload(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("fairness with an overload");
    if !dice.chance(OVERLOAD_SHARE) && !is_forced {
        return;
    }
    let mut stage = Stage::new(plan, &mut dice);
    let mut tasks = Vec::new();
    let mut overloaded = Vec::new();
    for _ in 0..2 + dice.below(2) {
        let client = stage.add_client(&mut dice).await;
        if overloaded.is_empty() || dice.chance(0.3) {
            overloaded.push(client);
        }
        for _ in 0..2 {
            tasks.push(Task {
                start: MILD_ROUND_TRIP.mul_f64(dice.within(0.0, 20.0)),
                hold: MILD_ROUND_TRIP * dice.pick(&[0, 1, 3, 9]).unwrap_or(0),
                calls: 2,
                ..Task::once(client, dice.chance(0.3))
            });
        }
    }
    stage.set_round_trip(stage.round_trip).await;
    stage.set_round_trip(SEVERE_ROUND_TRIP).await;
    for is_overloaded in [true, false] {
        let standbys: Vec<_> = overloaded.iter().map(|it| stage.spawn_standbys(*it)).collect();
        sleep(2 * SEVERE_ROUND_TRIP).await;
        stage.set_round_trip(MILD_ROUND_TRIP).await;
        let calls = run_tasks(&mut stage, tasks.clone(), &mut dice).await;
        let log = Log::new(&calls, MILD_ROUND_TRIP).with_overloads(stage.overloads());
        outcome.findings.extend(log.check_exclusion());
        outcome.findings.extend(log.check_order(&mut outcome.census));
        standbys.iter().for_each(JoinHandle::abort);
        if is_overloaded {
            sleep(OVERLOAD_MEMORY).await;
        }
    }
    outcome.findings.extend(stage.panics().map(|message| Finding::panic(&message)));
    outcome.census.count_many("overload poll, order checked", stage.overload_polls());
}

/// Lets several handles with one or two tasks each compete for the lock, and returns their calls.
async fn compete(stage: &mut Stage, dice: &mut Dice) -> Vec<Call> {
    let round_trip = stage.round_trip;
    let readers = dice.pick(&[0.0, 0.0, 0.3, 0.7]).unwrap_or_default();
    let mut tasks = Vec::new();
    for _ in 0..2 + dice.below(4) {
        let client = stage.add_client(dice).await;
        for _ in 0..dice.pick(&[1, 1, 2]).unwrap_or(1) {
            let is_impatient = dice.chance(0.15);
            let patience = is_impatient.then(|| round_trip.mul_f64(dice.within(1.0, 60.0)));
            tasks.push(Task {
                client,
                is_reader: dice.chance(readers),
                wait: patience.map_or(Wait::Forever, Wait::For),
                start: round_trip.mul_f64(dice.within(0.0, 40.0)),
                hold: round_trip * dice.pick(&[0, 1, 3, 5, 8, 8, 12, 30]).unwrap_or(0),
                pause: round_trip * dice.pick(&[0, 0, 0, 2, 15]).unwrap_or(0),
                calls: 2 + dice.below(5),
            });
        }
    }
    run_tasks(stage, tasks, dice).await
}

/// Runs `tasks` until they have finished or are stuck, and returns their calls.
async fn run_tasks(stage: &mut Stage, tasks: Vec<Task>, dice: &mut Dice) -> Vec<Call> {
    let running = join_all(tasks.into_iter().map(|task| stage.spawn(task, dice)));
    // The rules report any call that is still waiting.
    drop(timeout(STUCK_AFTER, running).await);
    // Let the last releases arrive.
    sleep(2 * stage.round_trip).await;
    stage.take_calls()
}

/// Kills or freezes the waiters that are queued ahead of a live one, and checks how long the live
/// one has to wait.
async fn kill_waiters(stage: &mut Stage, dice: &mut Dice) -> Option<Finding> {
    // Clients 0 and 1 exist already. The first holds the lock, and the second is the live waiter.
    let gap = 8 * stage.round_trip;
    let mut victims = Vec::new();
    for _ in 0..dice.pick(&[1, 1, 2, 3, 8]).unwrap_or(1) {
        victims.push(stage.add_client(dice).await);
    }
    let bystander = stage.add_client(dice).await;
    let (queued_for, staggered_by) = (dice.millis(0, 1_200), dice.millis(0, 100));
    let all_dead_after = 3 * gap + queued_for + staggered_by * victims.len() as u32;
    let hold = all_dead_after + dice.millis(1, 4_000);
    drop(stage.spawn(Task { hold, ..Task::once(0, dice.chance(0.4)) }, dice));
    sleep(gap).await;
    for (number, &victim) in victims.iter().enumerate() {
        // The first victim is a writer, so that no reader among them joins a reading holder.
        let start = if number == 0 { Duration::ZERO } else { gap };
        let task = Task { start, ..Task::once(victim, number > 0 && dice.chance(0.4)) };
        drop(stage.spawn(task, dice));
    }
    sleep(2 * gap).await;
    let live = stage.spawn(Task::once(1, dice.chance(0.4)), dice);
    let traffic = start_traffic(stage, bystander, gap, dice);
    sleep(queued_for).await;
    for &victim in &victims {
        sleep(staggered_by).await;
        stage.stop(victim, dice.chance(0.5));
    }
    let killed = stage.now();
    drop(timeout(STUCK_AFTER, live).await);
    let calls = stage.take_calls();
    let log = Log::new(&calls, stage.round_trip);
    let mut finding = log.check_delay(1, killed, traffic == RESETS)?;
    finding.text += &format!(" (other traffic: {traffic})");
    Some(finding)
}

/// Starts one kind of traffic that continues until the episode ends, and returns its name.
fn start_traffic(
    stage: &mut Stage,
    client: usize,
    start: Duration,
    dice: &mut Dice,
) -> &'static str {
    let (pause, hold) = (dice.millis(150, 900), dice.millis(0, 50));
    let task = Task { start, hold, pause, calls: usize::MAX, ..Task::once(client, false) };
    let (name, task) = match dice.below(6) {
        0 => ("a looping reader", Task { is_reader: true, ..task }),
        1 => ("a try_lock loop", Task { wait: Wait::Never, ..task }),
        2 => ("an impatient waiter", Task { wait: Wait::For(dice.millis(50, 1_500)), ..task }),
        3 => {
            stage.keep_resetting_the_queue_node(pause * 2);
            return RESETS;
        }
        4 => {
            stage.keep_flushing_another_database(pause * 2);
            return "flushes of another database";
        }
        _ => return "none",
    };
    drop(stage.spawn(task, dice));
    name
}
