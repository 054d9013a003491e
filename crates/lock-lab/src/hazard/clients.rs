//! Hazards in which a client crashes, is paused, is slow or has a wrong clock.

use super::MAJORITY;
use crate::log::Verdict;
use crate::recipe::{Expiration, Servers};
use crate::session::KEY;
use crate::stage::Stage;
use crate::{Error, Result};

/// Crashes a client partway through the commands that acquire the lock.
pub(super) async fn crash(stage: &Stage) -> Result<Verdict> {
    if stage.info.servers == Servers::Five {
        leave_partial_lock(stage).await?;
        return acquire_after_crash(stage).await;
    }
    let last = match stage.info.expiration {
        Expiration::KeyTtl => 2,
        Expiration::Timestamp => leave_expired_lock(stage).await?,
    };
    let mut commands = 0;
    let stop = move |_: &[&str]| {
        commands += 1;
        commands == last
    };
    let mut client = stage.client("A").await?;
    if client.acquire_until(stop).await?.is_some() {
        return Ok(Verdict::NotApplicable(
            "the recipe acquires the lock with a single command".to_owned(),
        ));
    }
    client.crash();
    acquire_after_crash(stage).await
}

/// Leaves an expired lock behind, and returns the number of commands needed to take it over.
///
/// The timestamp recipes acquire a free lock with a single command, so only a takeover can be
/// interrupted.
async fn leave_expired_lock(stage: &Stage) -> Result<usize> {
    stage.holder("Z").await?.crash();
    stage.advance_past_ttl().await?;
    Ok(if stage.info.name == "del-stale" { 4 } else { 3 })
}

/// Sets the keys that a quorlock client leaves behind if it crashes during an attempt.
///
/// quorlock sends its requests to all nodes concurrently, so only some of them may arrive before
/// the crash. Here, two of the five do.
async fn leave_partial_lock(stage: &Stage) -> Result<()> {
    for index in 0..MAJORITY - 1 {
        stage.set_key(index, "A (crashed)").await?;
    }
    stage.log.note("A crashes after setting its key on two of five nodes");
    Ok(())
}

/// Crashes the holder while another client keeps trying to acquire the lock.
pub(super) async fn dead_holder(stage: &Stage) -> Result<Verdict> {
    let mut holder = stage.client("A").await?;
    if !holder.acquire().await? {
        return Err(Error::Scene("A failed to acquire a free lock".to_owned()));
    }
    holder.crash();
    acquire_after_crash(stage).await
}

/// Checks whether a new client can eventually acquire a lock whose holder has crashed.
async fn acquire_after_crash(stage: &Stage) -> Result<Verdict> {
    let mut next = stage.client("B").await?;
    if next.acquire().await? {
        return Ok(Verdict::Safe("B acquires the lock immediately".to_owned()));
    }
    let after_expiry =
        Verdict::Safe("B acquires the lock after the crashed holder's lock expires".to_owned());
    if stage.info.servers != Servers::Five && stage.info.expiration == Expiration::KeyTtl {
        if logged_ttl(stage).await? == -1 {
            let why = "the holder has crashed, and its key never expires";
            return Ok(Verdict::Blocked(why.to_owned()));
        }
        stage.advance(stage.ttl() / 2).await?;
        let before = logged_ttl(stage).await?;
        // On a slow host, the other half of the TTL may have elapsed in real time.
        if next.acquire().await? {
            return Ok(after_expiry);
        }
        if logged_ttl(stage).await? > before {
            let why = "B's attempts renew the crashed holder's key, so the lock never expires as long as clients retry more than once per TTL";
            return Ok(Verdict::Blocked(why.to_owned()));
        }
    }
    stage.advance_past_ttl().await?;
    stage.until_held(&mut next).await?;
    Ok(after_expiry)
}

/// Returns the key's `PTTL` and adds it to the log.
async fn logged_ttl(stage: &Stage) -> Result<i64> {
    let left = stage.ttl_left().await?;
    // Round to tenths of a second so that the log is the same in every run.
    let shown =
        if left < 0 { left.to_string() } else { format!("{:.1} s", (left as f64) / 1000.0) };
    stage.log.note(format!("PTTL {KEY}: {shown}"));
    Ok(left)
}

/// Lets the holder work for longer than the TTL.
pub(super) async fn outlived(stage: &Stage) -> Result<Verdict> {
    let (mut second, first) = (stage.client("B").await?, stage.holder("A").await?);
    stage.advance_past_ttl().await?;
    let taken = second.acquire().await?;
    Ok(stage.judge(&first, &second, taken, "A's lock is renewed while A works"))
}

/// Delays a holder's release until its lock has expired and another client has acquired it.
pub(super) async fn stale_delete(stage: &Stage) -> Result<Verdict> {
    let (mut second, mut third) = (stage.client("B").await?, stage.client("C").await?);
    let mut first = stage.holder("A").await?;
    first.release_until_delete().await?;
    stage.advance_past_ttl().await?;
    stage.until_held(&mut second).await?;
    first.resume_release().await?;
    let taken = third.acquire().await?;
    Ok(stage.judge(&second, &third, taken, "A deletes only its own key, so B keeps the lock"))
}

/// Lets two clients clean up the same expired lock concurrently.
pub(super) async fn two_cleaners(stage: &Stage) -> Result<Verdict> {
    let (mut first, mut second) = (stage.client("B").await?, stage.client("C").await?);
    stage.holder("A").await?.crash();
    stage.advance_past_ttl().await?;
    // Pause B after it has seen that the lock is expired.
    first.acquire_until(|words| matches!(words[0], "DEL" | "GETSET")).await?;
    second.acquire().await?;
    let taken = first.resume().await?;
    Ok(stage.judge(&second, &first, taken, "B sees C's value and gives up"))
}

/// Lets the loser of a `GETSET` race overwrite the winner's timestamp with an earlier one.
pub(super) async fn getset_overwrites(stage: &Stage) -> Result<Verdict> {
    let (mut loser, mut winner) = (stage.client("B").await?, stage.client("C").await?);
    let mut next = stage.client("D").await?;
    stage.holder("A").await?.crash();
    stage.advance_past_ttl().await?;
    loser.acquire_until(|words| words[0] == "GETSET").await?;
    // B has already computed its timestamp, which grows stale while B is paused.
    stage.advance(stage.ttl() * 3 / 4).await?;
    stage.until_held(&mut winner).await?;
    loser.resume().await?;
    stage.advance(stage.ttl() / 2).await?;
    let taken = next.acquire().await?;
    Ok(stage.judge(&winner, &next, taken, "C's timestamp is unchanged"))
}

/// Releases the lock while another client is checking whether it has expired.
pub(super) async fn given_back(stage: &Stage) -> Result<Verdict> {
    let (mut slow, mut next) = (stage.client("B").await?, stage.client("C").await?);
    let mut first = stage.holder("A").await?;
    slow.acquire_until(|words| words[0] == "GET").await?;
    first.release().await?;
    slow.resume_until(|words| matches!(words[0], "DEL" | "GETSET")).await?;
    stage.until_held(&mut next).await?;
    let taken = slow.resume().await?;
    Ok(stage.judge(&next, &slow, taken, "B sees C's value and gives up"))
}

/// Sets one client's clock ahead of the holder's by twice the TTL.
pub(super) async fn clocks_differ(stage: &Stage) -> Result<Verdict> {
    let ahead = 2 * stage.ttl();
    let mut fast = stage.client_ahead("B", ahead).await?;
    stage.log.note(format!("B's clock is {} s ahead of A's", ahead.as_secs()));
    let holder = stage.holder("A").await?;
    let taken = fast.acquire().await?;
    Ok(stage.judge(&holder, &fast, taken, "B is denied"))
}

/// Pauses the holder between its last check of the lock and its write, until the lock has expired.
pub(super) async fn late_write(stage: &Stage) -> Result<Verdict> {
    let (mut second, mut first) = (stage.client("B").await?, stage.holder("A").await?);
    first.pause();
    stage.advance_past_ttl().await?;
    stage.until_held(&mut second).await?;
    second.write();
    first.unpause();
    // A has already checked the lock, so it writes without checking again.
    let accepted = first.write();
    if !first.holds() {
        let what = "A's guard reports the loss, but A does not check it again before the write";
        stage.log.note(what);
    }
    Ok(if accepted {
        let why =
            "A's lock has expired, but A overwrites B's write; a lock alone cannot prevent this";
        Verdict::Unsafe(why.to_owned())
    } else {
        Verdict::Fenced(
            "the store rejects A's write because A's token is lower than B's".to_owned(),
        )
    })
}

#[cfg(test)]
mod tests {
    use quorlock_testkit::Backend;

    use super::*;
    use crate::recipe::RECIPES;
    use crate::stage::{LONG_TTL, Needs};

    #[tokio::test]
    async fn a_key_that_expires_early_on_a_slow_host_is_not_reported_as_renewed() {
        let recipe = RECIPES.iter().find(|recipe| recipe.number == 9).unwrap();
        let backend = Some(Backend::for_own_tests().await.unwrap());
        let stage = Stage::set(recipe, Needs { backend, ..LONG_TTL }).await.unwrap();
        stage.holder("A").await.unwrap().crash();
        stage.advance(stage.ttl() / 2).await.unwrap();
        let verdict = acquire_after_crash(&stage).await.unwrap();
        assert!(matches!(verdict, Verdict::Safe(_)), "{verdict:?}");
    }
}
