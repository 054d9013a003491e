//! What clients do to one another while they wait for one lock: how many commands they send, and
//! whether any of them gets it.

use std::time::Duration;

use crate::recipe::{Servers, Waits};
use crate::stage::Stage;
use crate::story::Verdict;
use crate::wire::{commands, counted};
use crate::{Error, Result};

const WAITERS: usize = 8;
const SECOND: Duration = Duration::from_secs(1);
/// Who has which node in a split vote.
const OTHERS: [(usize, &str); 4] = [(0, "B"), (1, "B"), (2, "C"), (3, "C")];

/// Many wait for one lock: what one change of hands costs, in commands.
pub(super) async fn herd(stage: &Stage) -> Result<Verdict> {
    let mut holder = stage.holder("A").await?;
    let mut waiters = Vec::new();
    for number in 0..WAITERS {
        waiters.push(stage.client(&format!("W{number}")).await?);
    }
    // Connected by now, which takes commands of its own.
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
        return Err(Error::Scene(format!("one of them gets it, not {holders}")));
    }
    let sent = commands(stage, waiters.iter().chain([&holder])).await? - before;
    let per = if stage.about.servers == Servers::Five {
        ", which poll with `try_lock`, summed over five nodes"
    } else {
        ""
    };
    let why = format!("commands until the next of eight clients has the lock{per}");
    Ok(Verdict::Counted(sent, why))
}

/// What a waiter does between two tries: how many commands one waiter sends in a second, to one
/// server.
pub(super) async fn spinning(stage: &Stage) -> Result<Verdict> {
    let (mut waiter, _holder) = (stage.client("B").await?, stage.holder("A").await?);
    waiter.acquire().await?;
    let per_try = waiter.seat().sent();
    Ok(match stage.about.waits {
        Waits::NoLoop => Verdict::NotApplicable("the recipe does not say how to wait".to_owned()),
        Waits::Spins => {
            let why = format!("it retries without a pause, {per_try} commands per attempt");
            Verdict::BusyLoop(why)
        }
        Waits::Sleeps(rest) => {
            let rest = rest.as_millis();
            let tries = u64::try_from(SECOND.as_millis() / rest).unwrap_or(u64::MAX);
            let why = format!("{per_try} commands per attempt, then a pause of {rest} ms");
            Verdict::Counted(per_try * tries, why)
        }
        Waits::ByItself => {
            let before = commands(stage, [&waiter]).await?;
            waiter.wait(SECOND).await?;
            let all = commands(stage, [&waiter]).await? - before;
            let each = all / u64::try_from(stage.nodes().len()).unwrap_or(u64::MAX);
            let why =
                "counted over one second; with five nodes, those of A's keeper are among them";
            Verdict::Counted(each, why.to_owned())
        }
    })
}

/// Several clients have a part of the nodes each, and none a majority.
pub(super) async fn split_vote(stage: &Stage) -> Result<Verdict> {
    for (index, owner) in OTHERS {
        stage.set_key(index, owner).await?;
    }
    stage.story.note("B has node-0 and node-1, C has node-2 and node-3");
    let mut client = stage.client("A").await?;
    if client.acquire().await? {
        let why = "A holds the lock with the grant of one node of five";
        return Ok(Verdict::Unsafe(why.to_owned()));
    }
    let gone = async || {
        // The question and the release behind it.
        let is_asked = counted(stage.node(4), stage.about.number).await? >= 2;
        Ok(is_asked && !stage.has_key(4).await?)
    };
    stage.until("A releases its key where it was granted", gone).await?;
    stage.story.note("node-4 has no key of A");
    for (index, _) in OTHERS {
        stage.delete_key(index).await?;
    }
    stage.story.note("B and C release their keys");
    stage.until_held(&mut client).await?;
    let why = "no client holds the lock; A leaves no key behind, and gets the lock once B and C have released theirs";
    Ok(Verdict::Safe(why.to_owned()))
}
