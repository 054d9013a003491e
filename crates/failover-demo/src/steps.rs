//! What happens in each step of the script, and what is seen of it. An error is what was not
//! expected.

use std::time::{Duration, Instant};

use quorlock::NodeStatus;
use quorlock_testkit::proxy::Proxy;
use tokio::time::{sleep, timeout};

use crate::{
    Result,
    client::{Client, Held, Loss},
    demo::{Demo, LEDGER, Slot},
    nodes::{Access, Condition, LOOK_EVERY},
    options::TTL,
    record::Record,
};

/// The longest time in which nobody may hold the lock while a majority is there: what a lease takes
/// to run out that nobody can give back, and a quarter of that until a waiting worker sees it.
const AVAILABLE_WITHIN: Duration = TTL.saturating_add(Duration::from_millis(500));
/// Within which the lock is available again: leases that nobody could give back run out, and
/// connections come back.
const BACK_WITHIN: Duration = TTL.saturating_mul(2);
/// The same for a client that was cut off: connections that were being opened are given up after
/// two seconds, and opened anew within another.
const RECONNECTED_WITHIN: Duration = TTL.saturating_mul(3);
/// How long taking a guard may take.
const TAKEN_WITHIN: Duration = Duration::from_secs(5);
/// How long "lost" is waited for. It is due before one TTL is over.
const LOST_WITHIN: Duration = TTL.saturating_mul(3);
/// How long the keeper of a guard may take to give a node its key again. It extends at a third of
/// the TTL.
const REPAIRED_WITHIN: Duration = TTL.saturating_mul(3);

/// Nothing happens: what the other steps are compared with.
pub(crate) async fn healthy(demo: &Demo, slot: Slot) -> Result<String> {
    rest(demo, slot).await;
    went_on(demo, slot.since)
}

/// One node takes commands and answers none, then wakes up.
pub(crate) async fn freeze_one(demo: &Demo, slot: Slot) -> Result<String> {
    demo.nodes.freeze(0, slot.length).await?;
    rest(demo, slot).await;
    let seen = went_on(demo, slot.since);
    demo.nodes.heal().await?;
    seen
}

/// As many nodes die as can be spared: two of five. They stay dead until the step that heals.
pub(crate) async fn kill_two(demo: &Demo, slot: Slot) -> Result<String> {
    for index in demo.nodes.quorum()..demo.nodes.count() {
        demo.nodes.kill(index).await?;
    }
    rest(demo, slot).await;
    went_on(demo, slot.since)
}

/// So many nodes freeze that a majority is gone: a holder has to hear it in time, and whoever asks
/// has to be told why.
pub(crate) async fn lose_majority(demo: &Demo, slot: Slot) -> Result<String> {
    let (mut holder, mut asker) = (demo.client("holder"), demo.client("asker"));
    let mut held = holder.lock("witness", TAKEN_WITHIN).await?;
    let conditions = demo.nodes.conditions().get();
    let living: Vec<usize> =
        (0..conditions.len()).filter(|index| conditions[*index] == Condition::Up).collect();
    let frozen = (living.len() + 1).saturating_sub(demo.nodes.quorum());
    for index in living.into_iter().take(frozen) {
        demo.nodes.freeze(index, slot.length.max(LOST_WITHIN)).await?;
    }
    let since = demo.clock.now();
    let (text, is_expected) = without_majority(&mut held, &mut asker).await;
    // A majority is gone: a release cannot succeed, and every node is owed one.
    held.release().await.ok();
    rest(demo, slot).await;
    match demo.holds().iter().filter(|hold| hold.asked > since).count() {
        0 => judged(is_expected, text),
        taken => Err(format!("{text}; {taken} turns of workers").into()),
    }
}

/// Every node comes back: the frozen ones with what they knew, the dead ones empty.
pub(crate) async fn heal(demo: &Demo, slot: Slot) -> Result<String> {
    demo.nodes.heal().await?;
    let back = demo.until_acquired(BACK_WITHIN).await?.as_millis();
    let since = demo.clock.now();
    rest(demo, slot).await;
    let back = format!("the lock was taken {back} ms after the last node came back");
    // With little time left there is nothing more to see.
    if demo.clock.now() - since < TTL / 2 {
        return Ok(back);
    }
    Ok(format!("{back}; {}", went_on(demo, since)?))
}

/// Every node dies and comes back empty, one after the other, while one guard is held: after each
/// restart the guard's keeper gives the node its key again.
pub(crate) async fn rolling_restart(demo: &Demo, slot: Slot) -> Result<String> {
    let (resource, count) = ("survivor", demo.nodes.count());
    let slowest = hold_through(demo, slot, resource, async {
        let mut slowest = Duration::ZERO;
        // Nodes that had just come back get the key with the first extend; until then a bare
        // majority may hold it, which no node may be taken from.
        let token = until_everywhere(demo, resource).await?;
        for index in 0..count {
            // So many that the workers can spare one: the node before this one may still not vote.
            demo.until_voting(demo.nodes.quorum() + 1).await?;
            restart(demo, index).await?;
            slowest = slowest.max(until_kept(demo, index, resource, Some(&token)).await?.1);
        }
        Ok(slowest)
    });
    let slowest = slowest.await?.as_millis();
    Ok(format!(
        "one guard outlived the restart of all {count} nodes, each had its key again within {slowest} ms; {}",
        went_on(demo, slot.since)?
    ))
}

/// As many nodes as can be spared come back empty, one directly after the other, while a guard is
/// held and a rival asks for it without a pause: nodes that may have forgotten the guard do not
/// vote, and are given its key again.
pub(crate) async fn restart_two(demo: &Demo, slot: Slot) -> Result<String> {
    let (resource, all) = ("coveted", demo.nodes.count());
    let restarted = 0..all - demo.nodes.quorum();
    demo.until_voting(all).await?;
    let mut client = demo.client_on("rival", demo.access.handle("rival")?);
    let mut rival = Rival::default();
    let slowest = hold_through(demo, slot, resource, async {
        // Where its key arrives after the guard was had already, a rival could for a moment be
        // there before it.
        let token = until_everywhere(demo, resource).await?;
        let restart_all = async {
            for index in restarted.clone() {
                restart(demo, index).await?;
            }
            let mut slowest = Duration::ZERO;
            for index in restarted.clone() {
                slowest = slowest.max(until_kept(demo, index, resource, Some(&token)).await?.1);
            }
            demo.until_voting(all).await?;
            Ok::<_, crate::Error>(slowest)
        };
        tokio::select! {
            biased;
            () = rival.until_won(&mut client, resource) => Err("the rival got the lock too".into()),
            restarted = restart_all => restarted,
        }
    });
    let slowest = slowest.await?.as_millis();
    let rival = rival.judge(restarted)?;
    Ok(format!(
        "the guard was kept, both nodes had its key again within {slowest} ms; {rival}; {}",
        went_on(demo, slot.since)?
    ))
}

/// One client is cut off from a majority of the nodes while it holds what the workers want; nothing
/// is wrong with the nodes.
pub(crate) async fn cut_off(demo: &Demo, slot: Slot) -> Result<String> {
    let proxies = demo.nodes.proxies().await?;
    let urls = proxies.iter().map(Proxy::url).collect();
    let redlock = Access { urls, ..demo.access.clone() }.handle("cut-off")?;
    let mut holder = demo.client_on("cut-off", redlock.clone());
    let mut asker = demo.client_on("cut-off-asker", redlock.clone());
    let mut held = holder.lock(LEDGER, TAKEN_WITHIN).await?;
    let majority = &proxies[..demo.nodes.quorum()];
    majority.iter().for_each(|proxy| proxy.partition());
    let (text, is_expected) = without_majority(&mut held, &mut asker).await;
    // It reaches a minority: the others are owed a release.
    held.release().await.ok();
    let available = demo.until_acquired(AVAILABLE_WITHIN).await;
    let went_on = available.and_then(|_| went_on(demo, slot.since));
    majority.iter().for_each(|proxy| proxy.repair());
    let repaired = Instant::now();
    let held = holder.lock(LEDGER, RECONNECTED_WITHIN).await;
    let held = held.map_err(|error| format!("reconnected, it got no lock: {error}"))?;
    let back = repaired.elapsed().as_millis();
    held.release().await?;
    redlock.close(RECONNECTED_WITHIN).await?;
    rest(demo, slot).await;
    let (text, went_on) = (judged(is_expected, text)?, went_on?);
    Ok(format!("{text}; meanwhile {went_on}; reconnected, it got the lock again after {back} ms"))
}

/// The workers end, everything is given back, and the nodes are searched for what is left.
pub(crate) async fn end_workers(demo: &mut Demo) -> Result<String> {
    let left: Vec<String> =
        demo.close().await?.iter().map(|key| format!("{} on {}", key.key, key.node)).collect();
    if left.is_empty() {
        return Ok(format!("none of {} nodes has a key", demo.nodes.count()));
    }
    Err(left.join(", ").into())
}

fn judged(is_expected: bool, text: String) -> Result<String> {
    if is_expected { Ok(text) } else { Err(text.into()) }
}

/// Lets the workers work until a step's time is over, or the person at the keyboard wants the next
/// step.
async fn rest(demo: &Demo, slot: Slot) {
    let left = (slot.since + slot.length).saturating_sub(demo.clock.now());
    tokio::select! {
        () = sleep(left) => {}
        () = demo.screen.wants_next() => {}
    }
}

/// What was seen of the workers since then, where the lock had to be available.
fn went_on(demo: &Demo, since: Duration) -> Result<String> {
    let taken = demo.holds().iter().filter(|hold| hold.from >= since).count();
    let longest = demo.unavailable_since(since);
    let text = format!("{taken} turns, the longest break took {} ms", longest.as_millis());
    judged(taken > 0 && longest <= AVAILABLE_WITHIN, text)
}

/// Lets one ask for a free lock until the holder of another has heard that his is lost, where a
/// majority is gone. Says what both heard, and whether that was "lost" in time and a refusal in
/// time that says why.
async fn without_majority(
    held: &mut Held<'_, Record>,
    asker: &mut Client<Record>,
) -> (String, bool) {
    /// How long the one who asks is ready to wait.
    const WAIT_FOR: Duration = Duration::from_secs(1);
    /// What an acquire may take beyond that: its last round ends within its own limit, which is far
    /// below a TTL.
    const ROUND_WITHIN: Duration = TTL;
    let ask = async {
        let asked = Instant::now();
        let answer = asker.lock("vain", WAIT_FOR).await.map(drop);
        (answer, asked.elapsed())
    };
    let (lost, (answer, took)) = tokio::join!(timeout(LOST_WITHIN, held.lost()), ask);
    let (lost, in_time) = match lost {
        Err(_) => (format!("the holder was not notified within {LOST_WITHIN:?}"), false),
        Ok(Loss { at, lag, deadline, .. }) => match deadline.checked_sub(at) {
            Some(early) => {
                let early = early.as_millis();
                (format!("the holder was notified {early} ms before its lock ended"), true)
            }
            None => {
                let late = at.saturating_sub(deadline);
                let text = format!(
                    "the holder was notified {late:?} late (the machine's timers: {lag:?})"
                );
                (text, late <= lag)
            }
        },
    };
    let (why, failed) = match answer {
        Ok(()) => ("a client got a lock".to_owned(), false),
        Err(error) => (error.to_string(), matches!(error, quorlock::Error::NoQuorum { .. })),
    };
    let text = format!(
        "{lost}; an acquire that was to wait {} ms failed after {} ms: {why}",
        WAIT_FOR.as_millis(),
        took.as_millis()
    );
    (text, in_time && failed && took <= WAIT_FOR + ROUND_WITHIN)
}

/// Holds a lock while nodes restart, and returns what that does.
async fn hold_through<T>(
    demo: &Demo,
    slot: Slot,
    resource: &str,
    restart: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut holder = demo.client(resource);
    let mut held = holder.lock(resource, TAKEN_WITHIN).await?;
    let restarted = tokio::select! {
        biased;
        loss = held.lost() => Err(loss.to_string().into()),
        restarted = restart => restarted,
    };
    let valid = held.is_valid();
    let released = held.release().await;
    // Where a restart was broken off half way.
    demo.nodes.heal().await?;
    rest(demo, slot).await;
    let restarted = restarted?;
    if !valid {
        return Err("the guard was no longer valid".into());
    }
    released.map_err(|error| format!("the release failed: {error}"))?;
    Ok(restarted)
}

async fn restart(demo: &Demo, index: usize) -> Result<()> {
    demo.nodes.kill(index).await?;
    demo.nodes.heal_one(index).await
}

/// Waits until every node holds the guard's key, and says its value.
async fn until_everywhere(demo: &Demo, resource: &str) -> Result<String> {
    let mut token = None;
    for index in 0..demo.nodes.count() {
        token = Some(until_kept(demo, index, resource, token.as_deref()).await?.0);
    }
    Ok(token.unwrap_or_default())
}

/// Waits until a node holds the guard's key, with that value if one is given. Says which value, and
/// how long it took.
async fn until_kept(
    demo: &Demo,
    index: usize,
    resource: &str,
    token: Option<&str>,
) -> Result<(String, Duration)> {
    let begun = Instant::now();
    while begun.elapsed() < REPAIRED_WITHIN {
        match demo.nodes.value(index, &demo.access.key(resource)).await? {
            Some(other) if token.is_some_and(|token| token != other) => {
                return Err(format!("node-{index} has the key of another lease").into());
            }
            Some(value) => return Ok((value, begun.elapsed())),
            None => sleep(LOOK_EVERY).await,
        }
    }
    Err(format!("node-{index} did not have the guard's key within {REPAIRED_WITHIN:?}").into())
}

/// What became of one who asks for a lock that another holds.
#[derive(Debug, Default)]
struct Rival {
    denied: usize,
    failed: usize,
    /// Of each node, how often it did not vote, since it may have forgotten locks.
    abstained: Vec<usize>,
}

impl Rival {
    /// Asks until there is a yes.
    async fn until_won(&mut self, client: &mut Client<Record>, resource: &str) {
        /// Its only rest.
        const PAUSE: Duration = Duration::from_millis(1);
        loop {
            match client.try_lock(resource).await {
                Ok(Some(_)) => return,
                Ok(None) => self.denied += 1,
                Err(_) => self.failed += 1,
            }
            let nodes = client.nodes();
            self.abstained.resize(nodes.len(), 0);
            for (times, (_, standing)) in self.abstained.iter_mut().zip(&nodes) {
                *times += usize::from(matches!(standing, NodeStatus::Quarantined { .. }));
            }
            sleep(PAUSE).await;
        }
    }

    /// It was denied, and saw that the restarted nodes did not vote.
    fn judge(&self, restarted: std::ops::Range<usize>) -> Result<String> {
        let times = |index: usize| self.abstained.get(index).copied().unwrap_or_default();
        let abstained: Vec<usize> = restarted.map(times).collect();
        let text = format!(
            "the rival was denied {} times and failed {} times; the restarted nodes refused it {} times",
            self.denied,
            self.failed,
            abstained.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
        );
        judged(self.denied > 0 && !abstained.contains(&0), text)
    }
}
