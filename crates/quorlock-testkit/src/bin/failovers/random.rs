//! Injects random failovers, pauses, crashes and partitions, all within quorlock's assumptions, and
//! checks after each one that locks resume in time.

use std::time::Duration;

use quorlock_testkit::group::{Group, Member, NAME, Side, Topology};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::Result;
use crate::scenario::{Scenario, scenario};
use crate::stage::{LONG_TTL, SHORT_TTL, Stage, hosts};

/// The durations of a fault, from too short to be detected to longer than a quarantine.
const FAULT_MILLISECONDS: [u64; 4] = [500, 3000, 8000, 18_000];
/// The number of links that [`Fault::Links`] cuts.
const LINKS: usize = 8;

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The primary, one side and up to two other members are cut off from the rest.
    Partition,
    /// Random pairs of hosts are cut off from each other.
    Links,
    PausePrimary,
    PauseAny,
    CrashPrimary,
    CrashAny,
    /// An operator orders a failover or, in a cluster, a migration.
    Order,
}

const FAULTS: [Fault; 9] = [
    Fault::Partition,
    Fault::Partition,
    Fault::Links,
    Fault::PausePrimary,
    Fault::PauseAny,
    Fault::CrashPrimary,
    Fault::CrashAny,
    Fault::Order,
    Fault::Order,
];

#[rustfmt::skip]
pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario!("random-sentinel", Group::sentinel(), run, Exclusion,
            "A Sentinel group has random faults for --minutes."),
        scenario!("random-cluster", Group::cluster(), run, Exclusion,
            "A cluster has random faults for --minutes."),
    ]
}

async fn run(stage: &Stage) -> Result {
    let (mut faults, mut changes) = (0, 0);
    let played = async {
        let mut rng = StdRng::seed_from_u64(stage.settings.seed);
        while stage.elapsed() < stage.settings.length {
            let before = stage.group.majority_view().await;
            faults += round(stage, &mut rng).await?;
            changes += usize::from(stage.group.majority_view().await != before);
        }
        Ok(())
    };
    let played = played.await;
    let seed = stage.settings.seed;
    let note = format!("seed {seed}: {faults} faults, and the tenure changed {changes} times");
    stage.notes.borrow_mut().push(note);
    played
}

/// Injects one or two faults, undoes them and waits for locks. Returns the number of faults.
async fn round(stage: &Stage, rng: &mut StdRng) -> Result<usize> {
    let mut faults = vec![pick(&FAULTS, rng)];
    if rng.random_bool(0.3) {
        // An order comes only first, because it needs a group without other faults.
        faults.extend(Some(pick(&FAULTS, rng)).filter(|fault| !matches!(fault, Fault::Order)));
    }
    let primary = stage.group.primary().await?;
    for fault in &faults {
        inject(stage, *fault, primary, rng).await?;
    }
    sleep(Duration::from_millis(pick(&FAULT_MILLISECONDS, rng))).await;
    stage.log("all faults end");
    stage.group.heal();
    for member in stage.group.members() {
        member.resume().await?;
        member.restart().await?;
    }
    // With the short TTL, the next fault may come while the other clients are in quarantine.
    stage.expect_locks(&Side::ALL, pick(&[SHORT_TTL, LONG_TTL], rng)).await?;
    sleep(Duration::from_millis(rng.random_range(0..3000))).await;
    Ok(faults.len())
}

async fn inject(stage: &Stage, fault: Fault, primary: &Member, rng: &mut StdRng) -> Result {
    let group = &stage.group;
    let any = &group.members()[rng.random_range(0..group.members().len())];
    stage.log(&format!("{fault:?} (the primary is {}, any is {})", primary.name(), any.name()));
    match fault {
        Fault::Partition => {
            let (side, others) = (pick(&Side::ALL, rng), rng.random_range(0..=2));
            let mut isolated = hosts(group.members().sample(rng, others));
            isolated.extend([primary.host(), side.host()]);
            group.isolate(&isolated)?;
            stage.take_new_locks(side).await;
        }
        Fault::Links => {
            let hosts = [group.hosts(), vec![primary.host(); 2]].concat();
            for _ in 0..LINKS {
                group.cut(&[pick(&hosts, rng)], &[pick(&hosts, rng)])?;
            }
        }
        Fault::PausePrimary => primary.pause().await?,
        Fault::PauseAny => any.pause().await?,
        Fault::CrashPrimary => primary.crash().await?,
        Fault::CrashAny => any.crash().await?,
        Fault::Order => order(stage, rng).await?,
    }
    Ok(())
}

/// Orders a change of the primary without waiting for it. The group may refuse the order.
async fn order(stage: &Stage, rng: &mut StdRng) -> Result {
    let group = &stage.group;
    let reply = if group.topology() == Topology::Sentinel {
        let sentinel = &group.sentinels()[rng.random_range(0..group.sentinels().len())];
        sentinel.command(&["SENTINEL", "FAILOVER", NAME]).await
    } else {
        // Assumption A8 requires that the previous owner has rejoined.
        let owner = group.settle().await?;
        let option: &[&str] = match rng.random_range(0..4) {
            0 => return Ok(group.migrate_slot(group.other_shard(owner).await?).await?),
            1 => &["FORCE"],
            2 => &["TAKEOVER"],
            _ => &[],
        };
        let replicas = group.replicas_of(owner).await;
        let replica = replicas.first().ok_or("the owner has no replica")?;
        replica.command(&[&["CLUSTER", "FAILOVER"], option].concat()).await
    };
    if let Err(error) = reply {
        stage.log(&format!("the order was refused: {error}"));
    }
    Ok(())
}

fn pick<T: Copy>(choices: &[T], rng: &mut StdRng) -> T {
    choices[rng.random_range(0..choices.len())]
}
