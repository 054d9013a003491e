//! Scripts the scenarios for a cluster.

use std::time::Duration;

use quorlock::seam::MEMBERSHIP_KEY_PREFIX;
use quorlock_testkit::group::{Failover, Group, GroupBuilder, Member, Side};

use crate::Result;
use crate::scenario::{Scenario, scenario};
use crate::sentinel::{crash, partition, planned};
use crate::stage::{A, B, LONG_TTL, Stage, hosts, wait};

#[rustfmt::skip]
pub(crate) fn scenarios() -> Vec<Scenario> {
    vec![
        scenario!("cluster-crash", Group::cluster(), crash, PlainOverlaps,
            "Replication stalls, and then the owner of the slot is killed."),
        scenario!("cluster-partition", Group::cluster(), partition, PlainOverlaps,
            "The owner and half of the clients are cut off."),
        scenario!("cluster-freeze", Group::cluster(), freeze, PlainOverlaps,
            "The owner is paused and replaced, and resumes with half of the clients."),
        scenario!("cluster-one-shard", Group::cluster().shards(1).replicas(2), one_shard, PlainOverlaps,
            "The only primary is cut off with half of the clients, and a replica takes over."),
        scenario!("cluster-takeover", Group::cluster(), takeover, PlainOverlaps,
            "All replicas are cut off from all primaries, take over, and forget them."),
        scenario!("cluster-planned", Group::cluster(), planned, LocksSurvive,
            "An operator runs CLUSTER FAILOVER."),
        scenario!("cluster-force", Group::cluster(), force, PlainOverlaps,
            "Replication stalls, and an operator runs CLUSTER FAILOVER FORCE."),
        scenario!("cluster-back", Group::cluster(), back, PlainOverlaps,
            "The old owner returns from a partition with a higher epoch, and regains the slot."),
        scenario!("cluster-migrate", Group::cluster(), migrate, LocksSurvive,
            "The slot moves to another shard key by key, and back."),
        scenario!("cluster-migrate-atomic", Group::cluster(), migrate_atomically, LocksSurvive,
            "The slot moves to another shard atomically, and back."),
        scenario!("cluster-new-epoch", Group::cluster(), new_epoch, LocksSurvive,
            "The owner gets a new epoch and keeps the slot, as after importing another slot."),
        scenario!("cluster-two-members", Group::cluster().shards(1), two_members, Refusal,
            "The cluster has only two members, and one takes over from the other."),
        scenario!("beyond-migration-abandoned", Group::cluster(), abandoned, BeyondAssumptions,
            "A migration is abandoned after the lock keys have moved, but not the membership records."),
        scenario!("beyond-unclaimed-slot", slow_to_detect().shards(4), unclaimed, BeyondAssumptions,
            "The slot migrates again, unseen by the majority, and then the first owner resumes."),
        scenario!("beyond-second-takeover", slow_to_detect().replicas(2), second_takeover, BeyondAssumptions,
            "A second replica takes over, unseen by the majority, and then the first owner resumes."),
    ]
}

fn slow_to_detect() -> GroupBuilder {
    Group::cluster().detection(Duration::from_secs(15))
}

async fn freeze(stage: &Stage) -> Result {
    stage.strand([stage.old()]).await?;
    stage.old().pause().await?;
    stage.await_failover().await?;
    stage.old().resume().await?;
    wait(6).await;
    stage.heal().await
}

async fn one_shard(stage: &Stage) -> Result {
    stage.strand([stage.old()]).await?;
    take_over(&stage.group.servers()[1]).await?;
    stage.await_failover().await?;
    stage.heal().await
}

/// Half of the members are no majority, so quorlock grants nothing until the others are forgotten.
async fn takeover(stage: &Stage) -> Result {
    let (primaries, replicas) = stage.group.servers().split_at(3);
    stage.strand(primaries).await?;
    for replica in replicas {
        take_over(replica).await?;
    }
    wait(LONG_TTL.as_secs()).await;
    for primary in primaries {
        let id = primary.id().await?;
        for replica in replicas {
            replica.command(&["CLUSTER", "FORGET", &id]).await?;
        }
    }
    wait(LONG_TTL.as_secs() + 8).await;
    Ok(())
}

async fn force(stage: &Stage) -> Result {
    stage.stall_replication().await?;
    stage.group.fail_over(Failover::Forced).await?;
    stage.await_failover().await?;
    stage.heal().await
}

/// The old owner is cut off together with a replica of another shard, and the two raise their epochs
/// in turn. Side A is cut off when they return, so it cannot find out that its locks are gone.
async fn back(stage: &Stage) -> Result {
    let (group, old) = (&stage.group, stage.old());
    let companion = &group.servers()[4];
    group.isolate(&hosts([old, companion]))?;
    let new = stage.await_failover().await?;
    for member in [companion, old, companion, old] {
        member.command(&["CLUSTER", "BUMPEPOCH"]).await?;
        wait(2).await;
    }
    stage.take_new_locks(Side::A).await;
    group.repartition(&[A])?;
    group.successor_of(new).await?;
    stage.expect_locks(&[Side::B], LONG_TTL).await?;
    stage.heal().await
}

async fn migrate(stage: &Stage) -> Result {
    for target in [&stage.group.servers()[1], stage.old()] {
        stage.group.migrate_slot(target).await?;
        stage.heal().await?;
    }
    Ok(())
}

async fn migrate_atomically(stage: &Stage) -> Result {
    for target in [&stage.group.servers()[1], stage.old()] {
        stage.group.migrate_slot_atomically(target).await?;
        stage.heal().await?;
    }
    Ok(())
}

async fn new_epoch(stage: &Stage) -> Result {
    let before = stage.group.majority_view().await;
    for member in [&stage.group.servers()[1], stage.old()] {
        member.command(&["CLUSTER", "BUMPEPOCH"]).await?;
        wait(3).await;
    }
    if stage.group.majority_view().await == before {
        return Err("the owner's epoch did not change".into());
    }
    stage.heal().await
}

async fn two_members(stage: &Stage) -> Result {
    wait(5).await;
    stage.old().crash().await?;
    take_over(&stage.group.servers()[1]).await?;
    wait(8).await;
    Ok(())
}

async fn abandoned(stage: &Stage) -> Result {
    let migration = stage.group.begin_migration(stage.old(), &stage.group.servers()[1]).await?;
    migration.move_keys(|key| !key.starts_with(MEMBERSHIP_KEY_PREFIX)).await?;
    migration.abandon().await?;
    wait(8).await;
    Ok(())
}

async fn unclaimed(stage: &Stage) -> Result {
    let servers = stage.group.servers();
    let (new, hidden) = (&servers[4], [&servers[1], &servers[5]]);
    replace_paused_owner(stage, new, &hidden).await?;
    stage.group.begin_migration(new, hidden[0]).await?.finish().await?;
    resume_owner(stage).await
}

async fn second_takeover(stage: &Stage) -> Result {
    let servers = stage.group.servers();
    let (new, hidden) = (&servers[3], &servers[6]);
    replace_paused_owner(stage, new, &[hidden]).await?;
    take_over(hidden).await?;
    resume_owner(stage).await
}

/// Pauses the owner and promotes `new`. The `hidden` members then lose contact with all but `new`.
async fn replace_paused_owner(stage: &Stage, new: &Member, hidden: &[&Member]) -> Result {
    let (group, old) = (&stage.group, stage.old());
    let hidden = hosts(hidden.iter().copied());
    old.pause().await?;
    group.cut(&[old.host(), A], &[&hidden[..], &[new.host()]].concat())?;
    group.cut(&[old.host()], &[B])?;
    new.command(&["CLUSTER", "FAILOVER", "FORCE"]).await?;
    stage.await_failover().await?;
    let mut rest = hosts(group.servers());
    rest.retain(|host| *host != new.host() && !hidden.contains(host));
    Ok(group.cut(&hidden, &rest)?)
}

/// Resumes the first owner once the majority has seen that its successor no longer claims the slot.
async fn resume_owner(stage: &Stage) -> Result {
    wait(8).await;
    stage.old().resume().await?;
    wait(10).await;
    Ok(())
}

async fn take_over(replica: &Member) -> Result {
    replica.command(&["CLUSTER", "FAILOVER", "TAKEOVER"]).await?;
    Ok(())
}
