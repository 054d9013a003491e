//! Scripts the scenarios for a Sentinel group.

use quorlock_testkit::group::{Failover, Group, GroupBuilder, NAME, Side};

use crate::Result;
use crate::scenario::{Scenario, scenario};
use crate::stage::{A, B, LONG_TTL, Stage, hosts, wait};

#[rustfmt::skip]
pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario!("sentinel-crash", Group::sentinel(), crash, PlainOverlaps,
            "Replication stalls, and then the primary is killed."),
        scenario!("sentinel-partition", Group::sentinel(), partition, PlainOverlaps,
            "The primary, one sentinel and half of the clients are cut off."),
        scenario!("sentinel-min-replicas", with_min_replicas(), partition, PlainOverlaps,
            "The same partition, with min-replicas-to-write 1."),
        scenario!("sentinel-with-replica", Group::sentinel(), partition_with_replica, PlainOverlaps,
            "The same partition, with a replica beside the old primary."),
        scenario!("sentinel-two-and-two", with_min_replicas().replicas(3), partition_with_replica, PlainOverlaps,
            "Four servers with min-replicas-to-write 1 are split in half."),
        scenario!("sentinel-planned", Group::sentinel(), planned, LocksSurvive,
            "An operator runs SENTINEL FAILOVER."),
        scenario!("sentinel-planned-unheard", Group::sentinel(), planned_unheard, PlainOverlaps,
            "Half of the clients and the old primary never learn of a planned failover."),
        scenario!("sentinel-back", Group::sentinel().replicas(1), back, PlainOverlaps,
            "The old primary is promoted again before it was made a replica."),
        scenario!("sentinel-forgets-alone", Group::sentinel(), forgets_alone, PlainOverlaps,
            "The only sentinel beside the old primary loses its configuration."),
        scenario!("sentinel-address-reused", Group::sentinel(), address_reused, PlainOverlaps,
            "For half of the clients and all sentinels, the primary's address leads to a new server."),
        scenario!("sentinel-foreign-witness", Group::sentinel(), foreign_witness, Exclusion,
            "A sentinel moves, and a sentinel of another group takes over its address."),
        scenario!("sentinel-reset-of-five", Group::sentinel().sentinels(5), reset_of_five, PlainOverlaps,
            "Two of five sentinels are cut off with the primary, and get SENTINEL RESET."),
        scenario!("beyond-sentinel-forgets", Group::sentinel(), forgets, BeyondAssumptions,
            "A sentinel forgets a failover, and joins the side of the old primary."),
        scenario!("beyond-foreign-seed", Group::sentinel(), foreign_seed, BeyondAssumptions,
            "Half of the clients reach only a seed that now belongs to another group."),
        scenario!("beyond-monitored-anew", Group::sentinel(), monitored_anew, BeyondAssumptions,
            "After a failover, all sentinels are told to monitor the old primary again."),
    ]
}

fn with_min_replicas() -> GroupBuilder {
    Group::sentinel().config("min-replicas-to-write 1").config("min-replicas-max-lag 2")
}

/// This script also works for a cluster.
pub(crate) async fn crash(stage: &Stage) -> Result {
    stage.stall_replication().await?;
    stage.old().crash().await?;
    stage.await_failover().await?;
    stage.heal().await
}

/// This script also works for a cluster.
pub(crate) async fn partition(stage: &Stage) -> Result {
    stage.strand(stage.group.sentinels().first().into_iter().chain([stage.old()])).await?;
    stage.await_failover().await?;
    stage.heal().await
}

/// This script also works for a cluster.
pub(crate) async fn planned(stage: &Stage) -> Result {
    stage.group.fail_over(Failover::Planned).await?;
    stage.heal().await?;
    stage.group.settle().await?;
    Ok(())
}

async fn partition_with_replica(stage: &Stage) -> Result {
    stage.strand([stage.old(), &stage.group.servers()[1], &stage.group.sentinels()[0]]).await?;
    stage.await_failover().await?;
    stage.heal().await?;
    stage.group.settle().await?;
    stage.heal().await
}

async fn planned_unheard(stage: &Stage) -> Result {
    let (group, sentinels) = (&stage.group, hosts(stage.group.sentinels()));
    group.sentinels()[0].command(&["SENTINEL", "FAILOVER", NAME]).await?;
    group.cut(&[A], &sentinels)?;
    group.cut(&[&sentinels[..], &[B]].concat(), &[stage.old().host()])?;
    stage.await_failover().await?;
    stage.heal().await
}

/// The old primary is the only candidate for the second failover. Side A is cut off at that moment,
/// so it cannot find out that its locks are gone.
async fn back(stage: &Stage) -> Result {
    let group = &stage.group;
    group.isolate(&[stage.old().host()])?;
    stage.await_failover().await?;
    stage.take_new_locks(Side::A).await;
    group.heal();
    // A sentinel refuses until it has heard from the old primary.
    for _ in 0..100 {
        if group.sentinels()[0].command(&["SENTINEL", "FAILOVER", NAME]).await.is_ok() {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    group.isolate(&[A])?;
    group.successor_of(&group.servers()[1]).await?;
    if stage.old().info("master_replid2").await?.contains(|digit| digit != '0') {
        return Err("the old primary was made a replica before it was promoted again".into());
    }
    stage.expect_locks(&[Side::B], LONG_TTL).await?;
    stage.heal().await
}

async fn forgets_alone(stage: &Stage) -> Result {
    let sentinel = &stage.group.sentinels()[0];
    stage.strand([stage.old(), sentinel]).await?;
    stage.await_failover().await?;
    sentinel.restart_without_state().await?;
    wait(10).await;
    Ok(())
}

async fn address_reused(stage: &Stage) -> Result {
    let spare = Group::sentinel().replicas(0).sentinels(1).start().await?;
    spare.sentinels()[0].crash().await?;
    let mut others = stage.group.hosts();
    others.retain(|host| ![A, stage.old().host()].contains(host));
    stage.group.divert(&others, stage.old(), &spare.servers()[0])?;
    // The sentinels need up to ten seconds to see the new server, which then has its quarantine.
    wait(28).await;
    for entrant in &stage.entrants {
        if let Err(reason) = entrant.clients.probe(Side::B).await {
            stage.fail(format!("{} got no lock from the new server: {reason}", entrant.locker));
        }
    }
    Ok(())
}

async fn foreign_witness(stage: &Stage) -> Result {
    let foreign = Group::sentinel().replicas(0).start().await?;
    stage.group.relocate(&stage.group.sentinels()[0], &foreign.sentinels()[0]).await?;
    wait(LONG_TTL.as_secs() + 8).await;
    stage.heal().await
}

/// A client that reaches none of its witnesses starts over with the seeds, like a new client.
async fn foreign_seed(stage: &Stage) -> Result {
    let foreign = Group::sentinel().replicas(0).start().await?;
    stage.group.divert(&[A], &stage.group.sentinels()[0], &foreign.sentinels()[0])?;
    stage.group.cut(&[A], &hosts(&stage.group.sentinels()[1..]))?;
    wait(LONG_TTL.as_secs() + 10).await;
    Ok(())
}

async fn reset_of_five(stage: &Stage) -> Result {
    let stranded = &stage.group.sentinels()[..2];
    stage.strand(stranded.iter().chain([stage.old()])).await?;
    wait(3).await;
    for sentinel in stranded {
        sentinel.command(&["SENTINEL", "RESET", NAME]).await?;
    }
    stage.await_failover().await?;
    wait(8).await;
    Ok(())
}

async fn forgets(stage: &Stage) -> Result {
    let (group, sentinels) = (&stage.group, stage.group.sentinels());
    stage.strand([stage.old(), &sentinels[0]]).await?;
    stage.await_failover().await?;
    sentinels[1].crash().await?;
    group.repartition(&[A, stage.old().host(), sentinels[0].host(), sentinels[1].host()])?;
    sentinels[1].restart_without_state().await?;
    wait(12).await;
    Ok(())
}

async fn monitored_anew(stage: &Stage) -> Result {
    stage.strand([stage.old()]).await?;
    stage.await_failover().await?;
    for sentinel in stage.group.sentinels() {
        sentinel.command(&["SENTINEL", "REMOVE", NAME]).await?;
    }
    stage.group.heal();
    let old = stage.old().addr();
    let (ip, port) = (old.ip().to_string(), old.port().to_string());
    for sentinel in stage.group.sentinels() {
        sentinel.command(&["SENTINEL", "MONITOR", NAME, &ip, &port, "2"]).await?;
    }
    wait(10).await;
    Ok(())
}
