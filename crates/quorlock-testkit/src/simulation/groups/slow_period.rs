//! Checks that a lock on a group survives the longest round trip that the manual allows.

use quorlock::Redlock;
use tokio::time::{sleep, timeout};

use super::events::{GROUP_URL, Stage};
use super::{PAUSE, RECOVERY, TTL};
use crate::embedded::PipeNet;
use crate::proxy::Relay;
use crate::simulation::jitter::Jitter;
use crate::simulation::outcome::{Finding, Outcome};
use crate::simulation::plan::Plan;
use crate::simulation::slow_period::ROUNDING;

/// The fraction of all seeds that have an episode.
const SHARE: f64 = 0.1;

/// Runs the episode if this seed has one or `is_forced`, and adds its results to `outcome`.
pub(in crate::simulation) async fn run(plan: &Plan, is_forced: bool, outcome: &mut Outcome) {
    let mut dice = plan.dice("slow group");
    if !dice.chance(SHARE) && !is_forced {
        return;
    }
    let jitter = Jitter::of(plan);
    let stage = Stage::draw(&mut dice);
    let net = PipeNet::new(stage.sentinels.servers.iter().cloned());
    let to_sentinels = Relay::new();
    let builder = Redlock::builder([GROUP_URL])
        .connector(stage.sentinels.connector(net.clone(), to_sentinels.clone()))
        .ttl(TTL)
        .max_ttl(TTL)
        .seed(dice.number());
    let redlock = builder.build().expect("the episode's client settings are valid");
    let guard = match redlock.lock("held").wait_for(TTL + PAUSE + RECOVERY).await {
        Ok(guard) => guard,
        Err(error) => {
            return outcome.findings.push(Finding::new("free lock not taken", error.to_string()));
        }
    };
    sleep(dice.duration_below(TTL)).await;

    let round_trip = TTL / 10 - ROUNDING;
    let to_primary = net.relay(&stage.sentinels.servers[0].name());
    for (relay, link) in [(to_primary, "primary"), (to_sentinels, "sentinels")] {
        relay.slow(round_trip / 2);
        jitter.apply(&relay, link);
    }
    match timeout(5 * TTL, guard.lost()).await {
        Ok(reason) => {
            let text =
                format!("a group's lock was lost at round trips of {round_trip:?}: {reason}");
            outcome.findings.push(Finding::new("slow period not survived", text));
        }
        Err(_) => outcome.census.count_many("group: slow period survived", 1),
    }
}
