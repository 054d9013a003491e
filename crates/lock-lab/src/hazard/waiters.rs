//! Hazards that test contention: how many commands waiting clients send, and whether any of them
//! acquires the lock.

use std::time::Duration;

use crate::log::Verdict;
use crate::monitor::{commands, node_command_count};
use crate::recipe::{Servers, WaitStrategy};
use crate::stage::Stage;
use crate::{Error, Result};

const WAITERS: usize = 8;
const SECOND: Duration = Duration::from_secs(1);
/// The index of each node that is taken in the split vote, and the client that holds it.
const OTHERS: [(usize, &str); 4] = [(0, "B"), (1, "B"), (2, "C"), (3, "C")];

/// Counts the commands needed to pass the lock to one of eight waiting clients.
pub(super) async fn herd(stage: &Stage) -> Result<Verdict> {
    let mut holder = stage.holder("A").await?;
    let mut waiters = Vec::new();
    for number in 0..WAITERS {
        waiters.push(stage.client(&format!("W{number}")).await?);
    }
    // Let the clients connect first, so that connection setup is not counted.
    for waiter in &mut waiters {
        waiter.acquire().await?;
    }
    let before = commands(stage, waiters.iter().chain([&holder])).await?;
    for waiter in &mut waiters {
        waiter.acquire().await?;
    }
    holder.release().await?;
    let mut holders = 0;
    for waiter in &mut waiters {
        holders += usize::from(waiter.acquire().await?);
    }
    if holders != 1 {
        return Err(Error::Scene(format!(
            "expected exactly one waiter to acquire the lock, but {holders} did"
        )));
    }
    let sent = commands(stage, waiters.iter().chain([&holder])).await? - before;
    let detail = if stage.info.servers == Servers::Five {
        " (polling with `try_lock`, summed over five nodes)"
    } else {
        ""
    };
    let why = format!("commands to pass the lock to one of eight waiting clients{detail}");
    Ok(Verdict::Counted(sent, why))
}

/// Determines how many commands per second one waiting client sends to each server.
pub(super) async fn spinning(stage: &Stage) -> Result<Verdict> {
    let (mut waiter, _holder) = (stage.client("B").await?, stage.holder("A").await?);
    waiter.acquire().await?;
    let per_try = waiter.session().sent();
    Ok(match stage.info.wait_strategy {
        WaitStrategy::Unspecified => {
            Verdict::NotApplicable("the recipe does not specify how to wait".to_owned())
        }
        WaitStrategy::Spin => {
            let why = format!(
                "the client retries without a delay, sending {per_try} commands per attempt"
            );
            Verdict::BusyLoop(why)
        }
        WaitStrategy::Sleep(delay) => {
            let delay = delay.as_millis();
            let tries = u64::try_from(SECOND.as_millis() / delay).unwrap_or(u64::MAX);
            let why = format!(
                "each attempt sends {per_try} command(s) and is followed by a delay of {delay} ms"
            );
            Verdict::Counted(per_try * tries, why)
        }
        WaitStrategy::BuiltIn => {
            let before = commands(stage, [&waiter]).await?;
            waiter.wait(SECOND).await?;
            let all = commands(stage, [&waiter]).await? - before;
            let each = all / u64::try_from(stage.nodes().len()).unwrap_or(u64::MAX);
            let why = "measured over one second; with five nodes, the count includes A's renewals";
            Verdict::Counted(each, why.to_owned())
        }
    })
}

/// Divides the nodes among several clients so that none of them has a quorum.
pub(super) async fn split_vote(stage: &Stage) -> Result<Verdict> {
    for (index, owner) in OTHERS {
        stage.set_key(index, owner).await?;
    }
    stage.log.note("B holds node-0 and node-1, and C holds node-2 and node-3");
    let mut client = stage.client("A").await?;
    if client.acquire().await? {
        let why = "A holds the lock although only one of five nodes granted it";
        return Ok(Verdict::Unsafe(why.to_owned()));
    }
    let is_rolled_back = async || {
        // Wait for two commands: A's attempt and its rollback.
        let has_rollback = node_command_count(stage.node(4), stage.info.number).await? >= 2;
        Ok(has_rollback && !stage.has_key(4).await?)
    };
    stage.until("A deletes its key from node-4", is_rolled_back).await?;
    stage.log.note("A has deleted its key from node-4");
    for (index, _) in OTHERS {
        stage.delete_key(index).await?;
    }
    stage.log.note("B and C release their keys");
    stage.until_held(&mut client).await?;
    let why = "no client has a quorum; A rolls back its attempt, and acquires the lock once B and C release their keys";
    Ok(Verdict::Safe(why.to_owned()))
}
