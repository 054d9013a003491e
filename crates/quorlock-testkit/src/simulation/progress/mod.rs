//! Checks that waiting calls make progress on an imperfect network (G10).
//!
//! Some seeds add an episode with its own nodes and clients. `scenario` or `light_use` draws its
//! workload, its latencies and one kind of trouble, and `stage` runs it. Three checks judge the result:
//!
//! - `free_lock` reads the keys on the nodes, and checks that a free lock is taken in time.
//! - `starvation` reads the log of calls, and checks that no call is overtaken again and again.
//! - `held` reads the same log, and checks that no call reports a free lock as held.
//!
//! `backlog` draws and judges a further episode on the same stage.

mod backlog;
mod call;
mod free_lock;
mod held;
mod light_use;
mod scenario;
mod stage;
mod starvation;
mod workload;

use tokio::time::sleep;

use self::free_lock::FreeLockCheck;
use self::scenario::Scenario;
use self::stage::Stage;
use self::workload::Workload;
use super::jitter::Jitter;
use super::outcome::{Finding, Outcome};
use super::plan::{Dice, Plan};

/// The fraction of all seeds that have an episode.
const SHARE: f64 = 0.1;
/// The same for episodes with lightly used handles, which are much cheaper.
const LIGHT_USE_SHARE: f64 = 0.5;
/// The same for episodes with a popular name.
const POPULAR_SHARE: f64 = 0.05;
/// The same for episodes with a busy handle.
const BUSY_HANDLE_SHARE: f64 = 0.05;
/// The same for episodes with a backlog, which vary little.
const BACKLOG_SHARE: f64 = 0.03;
/// An episode ends early after this many calls, which bounds its cost.
const MAX_CALLS: usize = 300;

/// Runs the episode if this seed has one or `is_forced`, and adds its results to `outcome`.
pub(super) async fn run(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("progress");
    if dice.chance(SHARE) || is_forced {
        let scenario = Scenario::draw(plan.nodes, Workload::draw, &mut dice);
        run_episode(plan, scenario, &mut dice, outcome).await;
    }
}

/// Like [`run`], for the episode with a popular name.
pub(super) async fn run_popular(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("popular name");
    if dice.chance(POPULAR_SHARE) || is_forced {
        let scenario = Scenario::draw(plan.nodes, Workload::draw_popular, &mut dice);
        run_episode(plan, scenario, &mut dice, outcome).await;
    }
}

/// Like [`run`], for the episode with a busy handle.
pub(super) async fn run_busy_handle(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("busy handle");
    if dice.chance(BUSY_HANDLE_SHARE) || is_forced {
        let scenario = Scenario::draw(plan.nodes, |_| Workload::BusyHandle, &mut dice);
        run_episode(plan, scenario, &mut dice, outcome).await;
    }
}

/// Like [`run`], for the episode with lightly used handles.
pub(super) async fn run_light_use(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("light use");
    if dice.chance(LIGHT_USE_SHARE) || is_forced {
        run_episode(plan, light_use::draw(plan.nodes, &mut dice), &mut dice, outcome).await;
    }
}

/// Like [`run`], for the episode with a backlog.
pub(super) async fn run_backlog(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("backlog");
    if !dice.chance(BACKLOG_SHARE) && !is_forced {
        return;
    }
    let scenario = backlog::draw(plan.nodes, &mut dice);
    let stage = Stage::start(&scenario, Jitter::of(plan), &mut dice).await;
    sleep(scenario.length).await;
    outcome.findings.extend(backlog::check(&scenario, &stage.calls()));
    outcome.findings.extend(stage.panics().map(|message| Finding::panic(&message)));
    *outcome.census.outcomes.entry("progress with a backlog").or_default() += 1;
}

async fn run_episode(plan: &Plan, scenario: Scenario, dice: &mut Dice, outcome: &mut Outcome) {
    let mut stage = Stage::start(&scenario, Jitter::of(plan), dice).await;
    let mut free_lock = FreeLockCheck::new(&scenario);
    let mut finding = None;
    while finding.is_none() && stage.now() < scenario.length && stage.calls().len() < MAX_CALLS {
        sleep(scenario.tick()).await;
        stage.inject_due_faults();
        finding = free_lock.observe(&stage.snapshot(), &stage.calls(), &mut outcome.census);
    }
    let overtaken = starvation::check(&scenario, &stage.calls(), stage.now(), &mut outcome.census);
    let wrongly_held = held::check(&scenario, &stage.calls());
    for mut finding in [finding, overtaken, wrongly_held].into_iter().flatten() {
        finding.text += &format!(" ({scenario})");
        outcome.findings.push(finding);
    }
    outcome.findings.extend(stage.panics().map(|message| Finding::panic(&message)));
    let handovers = if scenario.faults.is_empty() {
        "direct handover, progress checked"
    } else {
        "direct handover, progress checked with faults"
    };
    outcome.census.count_many(handovers, stage.direct_handovers());
    for name in [scenario.trouble.outcome(), scenario.workload.outcome()] {
        *outcome.census.outcomes.entry(name).or_default() += 1;
    }
}
