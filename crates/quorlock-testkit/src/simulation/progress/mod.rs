//! Checks that waiting calls make progress on an imperfect network (G10).
//!
//! Some seeds add an episode with its own nodes and clients. `scenario` draws its workload, its
//! latencies and one kind of trouble, and `stage` runs it. Two checks judge the result:
//!
//! - `free_lock` reads the keys on the nodes, and checks that a free lock is taken in time.
//! - `starvation` reads the log of calls, and checks that no call is overtaken again and again.

mod call;
mod free_lock;
mod scenario;
mod stage;
mod starvation;
mod workload;

use tokio::time::sleep;

use self::free_lock::FreeLockCheck;
use self::scenario::Scenario;
use self::stage::Stage;
use super::outcome::{Finding, Outcome};
use super::plan::Plan;

/// The fraction of all seeds that have an episode.
const SHARE: f64 = 0.1;
/// An episode ends early after this many calls, which bounds its cost.
const MAX_CALLS: usize = 300;

/// Runs the episode if this seed has one or `is_forced`, and adds its results to `outcome`.
pub(super) async fn run(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("progress");
    if !dice.chance(SHARE) && !is_forced {
        return;
    }
    let scenario = Scenario::draw(plan.nodes, &mut dice);
    let mut stage = Stage::start(&scenario, &mut dice).await;
    let mut free_lock = FreeLockCheck::new(&scenario);
    let mut finding = None;
    while finding.is_none() && stage.now() < scenario.length && stage.calls().len() < MAX_CALLS {
        sleep(scenario.tick()).await;
        stage.inject_due_faults();
        finding = free_lock.observe(&stage.snapshot(), &stage.calls(), &mut outcome.census);
    }
    let overtaken = starvation::check(&scenario, &stage.calls(), stage.now(), &mut outcome.census);
    for mut finding in finding.into_iter().chain(overtaken) {
        finding.text += &format!(" ({scenario})");
        outcome.findings.push(finding);
    }
    outcome.findings.extend(stage.panics().map(|message| Finding::panic(&message)));
    for name in [scenario.trouble.outcome(), scenario.workload.outcome()] {
        *outcome.census.outcomes.entry(name).or_default() += 1;
    }
}
