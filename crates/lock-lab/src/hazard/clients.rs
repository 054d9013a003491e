//! What goes wrong with clients: they die, stand still, are late, or trust their clocks.

use super::MAJORITY;
use crate::recipe::{Ends, Servers};
use crate::seat::KEY;
use crate::stage::Stage;
use crate::story::Verdict;
use crate::{Error, Result};

/// A client dies between the commands with which it takes the lock.
pub(super) async fn crash(stage: &Stage) -> Result<Verdict> {
    if stage.about.servers == Servers::Five {
        leave_by_hand(stage).await?;
        return wait_for_the_dead(stage).await;
    }
    let last = match stage.about.ends {
        Ends::Expiry => 2,
        Ends::TimeStamp => leave_one_that_is_over(stage).await?,
    };
    let mut commands = 0;
    let stop = move |_: &[&str]| {
        commands += 1;
        commands == last
    };
    let mut client = stage.client("A").await?;
    if client.acquire_until(stop).await?.is_some() {
        return Ok(Verdict::NotApplicable("it takes the lock with one command".to_owned()));
    }
    client.die();
    wait_for_the_dead(stage).await
}

/// A free lock is one command there; what takes over from somebody who is late are more. Says which
/// is the last of them.
async fn leave_one_that_is_over(stage: &Stage) -> Result<usize> {
    stage.holder("Z").await?.die();
    stage.outlast().await?;
    Ok(if stage.about.name == "del-stale" { 4 } else { 3 })
}

/// Its commands go out together, and what arrived before it died is on some nodes: here on two of
/// five.
async fn leave_by_hand(stage: &Stage) -> Result<()> {
    for index in 0..MAJORITY - 1 {
        stage.set_key(index, "A, who is dead").await?;
    }
    stage.story.note("A dies when two of five nodes have its key");
    Ok(())
}

/// The holder dies, and other clients keep trying.
pub(super) async fn dead_holder(stage: &Stage) -> Result<Verdict> {
    let mut holder = stage.client("A").await?;
    if !holder.acquire().await? {
        return Err(Error::Scene("A gets a free lock".to_owned()));
    }
    holder.die();
    wait_for_the_dead(stage).await
}

/// Has a client poll for a lock whose holder is dead, and says whether it ever gets it.
async fn wait_for_the_dead(stage: &Stage) -> Result<Verdict> {
    let mut next = stage.client("B").await?;
    if next.acquire().await? {
        return Ok(Verdict::Safe("B gets the lock at once".to_owned()));
    }
    if stage.about.servers != Servers::Five && stage.about.ends == Ends::Expiry {
        if left(stage).await? == -1 {
            let why = "the key has no expiry, and its holder is dead";
            return Ok(Verdict::Blocked(why.to_owned()));
        }
        stage.pass(stage.ttl() / 2).await?;
        let before = left(stage).await?;
        next.acquire().await?;
        if left(stage).await? > before {
            let why = "each attempt of B renews the dead holder's key: while clients try more often than once per TTL, none gets the lock";
            return Ok(Verdict::Blocked(why.to_owned()));
        }
    }
    stage.outlast().await?;
    stage.until_held(&mut next).await?;
    Ok(Verdict::Safe("B gets the lock when the dead holder's TTL is over".to_owned()))
}

/// What is left of the key's life, told.
async fn left(stage: &Stage) -> Result<i64> {
    let left = stage.ttl_left().await?;
    // In tenths of a second, so that a story is the same each time.
    let shown =
        if left < 0 { left.to_string() } else { format!("{:.1} s", (left as f64) / 1000.0) };
    stage.story.note(format!("PTTL {KEY}: {shown}"));
    Ok(left)
}

/// The work takes longer than the TTL.
pub(super) async fn outlived(stage: &Stage) -> Result<Verdict> {
    let (mut second, first) = (stage.client("B").await?, stage.holder("A").await?);
    stage.outlast().await?;
    let taken = second.acquire().await?;
    Ok(stage.judge(&first, &second, taken, "A's lock is renewed while A works"))
}

/// A holder that is late deletes the lock of the next one.
pub(super) async fn stale_delete(stage: &Stage) -> Result<Verdict> {
    let (mut second, mut third) = (stage.client("B").await?, stage.client("C").await?);
    let mut first = stage.holder("A").await?;
    first.release_until_delete().await?;
    stage.outlast().await?;
    stage.until_held(&mut second).await?;
    first.go_on_and_delete().await?;
    let taken = third.acquire().await?;
    Ok(stage.judge(&second, &third, taken, "A deletes only its own key, so B keeps the lock"))
}

/// Two clients clean up after a dead one at once.
pub(super) async fn two_cleaners(stage: &Stage) -> Result<Verdict> {
    let (mut first, mut second) = (stage.client("B").await?, stage.client("C").await?);
    stage.holder("A").await?.die();
    stage.outlast().await?;
    // B has seen that it is over, and is slow from there on.
    first.acquire_until(|words| matches!(words[0], "DEL" | "GETSET")).await?;
    second.acquire().await?;
    let taken = first.go_on().await?;
    Ok(stage.judge(&second, &first, taken, "B sees C's value, and gives up"))
}

/// Who loses a race by `GETSET` has written its own time over the winner's.
pub(super) async fn getset_overwrites(stage: &Stage) -> Result<Verdict> {
    let (mut loser, mut winner) = (stage.client("B").await?, stage.client("C").await?);
    let mut next = stage.client("D").await?;
    stage.holder("A").await?.die();
    stage.outlast().await?;
    loser.acquire_until(|words| words[0] == "GETSET").await?;
    // B is slow from there on, and what it will write is as old.
    stage.pass(stage.ttl() * 3 / 4).await?;
    stage.until_held(&mut winner).await?;
    loser.go_on().await?;
    stage.pass(stage.ttl() / 2).await?;
    let taken = next.acquire().await?;
    Ok(stage.judge(&winner, &next, taken, "C's time stamp is unchanged"))
}

/// The lock is released while another client checks whether it has expired.
pub(super) async fn given_back(stage: &Stage) -> Result<Verdict> {
    let (mut slow, mut next) = (stage.client("B").await?, stage.client("C").await?);
    let mut first = stage.holder("A").await?;
    slow.acquire_until(|words| words[0] == "GET").await?;
    first.release().await?;
    slow.go_on_until(|words| matches!(words[0], "DEL" | "GETSET")).await?;
    stage.until_held(&mut next).await?;
    let taken = slow.go_on().await?;
    Ok(stage.judge(&next, &slow, taken, "B sees C's value, and gives up"))
}

/// The clocks of two clients differ.
pub(super) async fn clocks_differ(stage: &Stage) -> Result<Verdict> {
    let ahead = 2 * stage.ttl();
    let mut fast = stage.client_ahead("B", ahead).await?;
    stage.story.note(format!("B's clock is {} s ahead of A's", ahead.as_secs()));
    let holder = stage.holder("A").await?;
    let taken = fast.acquire().await?;
    Ok(stage.judge(&holder, &fast, taken, "B is denied"))
}

/// A holder is paused between its last look at the lock and its write, for longer than its lock
/// lasts.
pub(super) async fn late_write(stage: &Stage) -> Result<Verdict> {
    let (mut second, mut first) = (stage.client("B").await?, stage.holder("A").await?);
    first.stall();
    stage.outlast().await?;
    stage.until_held(&mut second).await?;
    second.write();
    first.wake();
    // Behind its last look: whatever it would see now, it does not look.
    let accepted = first.write();
    if !first.holds() {
        let what = "A's guard reports the loss, but A does not check it again before the write";
        stage.story.note(what);
    }
    Ok(if accepted {
        let why = "A writes after B, under a lock that has expired: no lock can prevent that";
        Verdict::Unsafe(why.to_owned())
    } else {
        Verdict::Fenced("the store refuses A's write: its token is smaller than B's".to_owned())
    })
}
