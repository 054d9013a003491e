//! Implements the steps of the script.
//!
//! Each step returns a description of what it observed, as an error if the result was unexpected.

use std::time::{Duration, Instant};

use quorlock::{Guard, NodeStatus};
use quorlock_testkit::proxy::Proxy;
use tokio::time::{sleep, timeout};

use crate::{
    Result,
    client::{Client, Refusal},
    demo::{Demo, LEDGER, Slot},
    nodes::{Condition, NodeAccess, POLL_INTERVAL},
    options::TTL,
    record::OTHERS,
};

/// The longest time for which the lock may be idle while a quorum is available. This allows one TTL
/// for a lease that cannot be released to expire, and another quarter for a waiting worker to
/// notice.
const AVAILABLE_WITHIN: Duration = TTL.saturating_add(Duration::from_millis(500));
/// How soon the lock must be available after the nodes are restored. Leases that could not be
/// released have to expire, and clients have to reconnect.
const RECOVERED_WITHIN: Duration = TTL.saturating_mul(2);
/// How soon a disconnected client must get the lock after its network is restored. Pending
/// connection attempts time out after two seconds, and are retried within another second.
const RECONNECTED_WITHIN: Duration = TTL.saturating_mul(3);
/// The wait timeout when a step acquires a lock.
const ACQUIRED_WITHIN: Duration = Duration::from_secs(5);
/// How long to wait for a guard to report that its lock is lost. The report is due within one TTL.
const LOST_WITHIN: Duration = TTL.saturating_mul(3);
/// How long the renewal task may take to restore a key on a node. It renews after a third of the
/// TTL.
const REPAIRED_WITHIN: Duration = TTL.saturating_mul(3);

/// Injects no fault. This is the baseline for the other steps.
pub(crate) async fn healthy(demo: &Demo, slot: Slot) -> Result<String> {
    wait_out_slot(demo, slot).await;
    check_progress(demo, slot.since).await
}

/// Freezes one node, so that it accepts commands but does not reply, and then resumes it.
pub(crate) async fn freeze_one(demo: &Demo, slot: Slot) -> Result<String> {
    demo.nodes.freeze(0, slot.length).await?;
    wait_out_slot(demo, slot).await;
    let seen = check_progress(demo, slot.since).await;
    demo.nodes.heal().await?;
    seen
}

/// Kills as many nodes as the quorum can spare, which is two of five. They stay down until [`heal`]
/// runs.
pub(crate) async fn kill_two(demo: &Demo, slot: Slot) -> Result<String> {
    for index in demo.nodes.quorum()..demo.nodes.count() {
        demo.nodes.kill(index).await?;
    }
    wait_out_slot(demo, slot).await;
    check_progress(demo, slot.since).await
}

/// Freezes enough nodes to lose the quorum. A holder must be notified in time, and a new
/// acquisition must fail with a no-quorum error.
pub(crate) async fn lose_majority(demo: &Demo, slot: Slot) -> Result<String> {
    let holder = demo.client(&slot.name("client"));
    let rival = demo.client(&slot.name("rival"));
    let held = holder.lock("witness", ACQUIRED_WITHIN).await?;
    let conditions = demo.nodes.conditions().get();
    let living: Vec<usize> =
        (0..conditions.len()).filter(|index| conditions[*index] == Condition::Up).collect();
    let frozen = (living.len() + 1).saturating_sub(demo.nodes.quorum());
    for index in living.into_iter().take(frozen) {
        demo.nodes.freeze(index, slot.length.max(LOST_WITHIN)).await?;
    }
    let since = demo.clock.now();
    let (text, is_expected) = check_quorum_loss(&holder, &held, &rival).await;
    // The release cannot succeed without a quorum, so it stays pending.
    held.release().await.ok();
    wait_out_slot(demo, slot).await;
    match demo.holds().iter().filter(|hold| hold.asked > since).count() {
        0 => into_result(is_expected, text),
        taken => Err(format!("{text}; the workers acquired the lock {taken} times").into()),
    }
}

/// Restores every node. Frozen nodes keep their data, and killed nodes restart empty.
pub(crate) async fn heal(demo: &Demo, slot: Slot) -> Result<String> {
    demo.nodes.heal().await?;
    let back = demo.wait_until_acquired(RECOVERED_WITHIN).await?.as_millis();
    let since = demo.clock.now();
    wait_out_slot(demo, slot).await;
    let back = format!("the lock was acquired {back} ms after the last node was restored");
    // Too little of the step was left to measure the workers' progress.
    if demo.clock.now() - since < TTL / 2 {
        return Ok(back);
    }
    Ok(format!("{back}; {}", check_progress(demo, since).await?))
}

/// Kills and restarts each node in turn while a client holds a lock. After each restart, the
/// renewal task restores the key on the empty node.
pub(crate) async fn rolling_restart(demo: &Demo, slot: Slot) -> Result<String> {
    let (resource, count) = ("survivor", demo.nodes.count());
    let slowest = hold_through(demo, slot, resource, async {
        let mut slowest = Duration::ZERO;
        // Nodes that were just restored receive the key only with the first renewal. Until then,
        // the key may be on a bare majority, and restarting any of those nodes could lose the lock.
        let lock_value = wait_for_key_on_all_nodes(demo, resource).await?;
        for index in 0..count {
            // Wait until the workers can spare a node. The previous node may still be in
            // quarantine.
            demo.wait_until_voting(demo.nodes.quorum() + 1).await?;
            restart(demo, index).await?;
            slowest = slowest.max(wait_for_key(demo, index, resource, Some(&lock_value)).await?.1);
        }
        Ok(slowest)
    });
    let slowest = slowest.await?.as_millis();
    Ok(format!(
        "the lock survived the restart of all {count} nodes, and its key was restored on each \
         within {slowest} ms; {}",
        check_progress(demo, slot.since).await?
    ))
}

/// Restarts as many nodes as the quorum can spare, back to back, while one client holds a lock and
/// a rival keeps trying to acquire it. The restarted nodes have lost the key, so they must not
/// vote, and the renewal task must restore the key on them.
pub(crate) async fn restart_two(demo: &Demo, slot: Slot) -> Result<String> {
    let (resource, all) = ("coveted", demo.nodes.count());
    let restarted = 0..all - demo.nodes.quorum();
    demo.wait_until_voting(all).await?;
    let client = demo.client_on(&slot.name("rival"), demo.access.handle("rival")?);
    let mut rival = Rival::default();
    let slowest = hold_through(demo, slot, resource, async {
        // An acquisition returns as soon as it has a quorum, so the rival could otherwise reach the
        // remaining nodes before the holder does.
        let lock_value = wait_for_key_on_all_nodes(demo, resource).await?;
        let restart_all = async {
            for index in restarted.clone() {
                restart(demo, index).await?;
            }
            let mut slowest = Duration::ZERO;
            for index in restarted.clone() {
                slowest =
                    slowest.max(wait_for_key(demo, index, resource, Some(&lock_value)).await?.1);
            }
            demo.wait_until_voting(all).await?;
            Ok::<_, crate::Error>(slowest)
        };
        tokio::select! {
            biased;
            () = rival.retry_until_acquired(&client, resource) => Err("the rival also acquired the lock".into()),
            restarted = restart_all => restarted,
        }
    });
    let slowest = slowest.await?.as_millis();
    let rival = rival.check(restarted)?;
    Ok(format!(
        "the lock survived, and its key was restored on both nodes within {slowest} ms; {rival}; {}",
        check_progress(demo, slot.since).await?
    ))
}

/// Disconnects a client from a majority of the nodes while it holds the workers' lock. The nodes
/// themselves stay healthy.
pub(crate) async fn cut_off(demo: &Demo, slot: Slot) -> Result<String> {
    let proxies = demo.nodes.proxies().await?;
    let urls = proxies.iter().map(Proxy::url).collect();
    let redlock = NodeAccess { urls, ..demo.access.clone() }.handle(OTHERS)?;
    let holder = demo.client_on(&slot.name("client"), redlock.clone());
    let rival = demo.client_on(&slot.name("rival"), redlock.clone());
    let held = holder.lock(LEDGER, ACQUIRED_WITHIN).await?;
    let majority = &proxies[..demo.nodes.quorum()];
    for proxy in majority {
        proxy.partition();
        // The holder reconnects many times per second. A partitioned proxy would keep each of those
        // connections open, which exceeds a low limit on open files.
        proxy.refuse();
    }
    let (text, is_expected) = check_quorum_loss(&holder, &held, &rival).await;
    // The release reaches only a minority, and stays pending on the other nodes.
    held.release().await.ok();
    let available = demo.wait_until_acquired(AVAILABLE_WITHIN).await;
    let progress = match available {
        Ok(_) => check_progress(demo, slot.since).await,
        Err(error) => Err(error),
    };
    majority.iter().for_each(|proxy| proxy.repair());
    let repaired = Instant::now();
    let held = holder.lock(LEDGER, RECONNECTED_WITHIN).await;
    let held = held.map_err(|error| format!("could not lock after reconnecting: {error}"))?;
    let back = repaired.elapsed().as_millis();
    held.release().await?;
    redlock.close(RECONNECTED_WITHIN).await?;
    wait_out_slot(demo, slot).await;
    let (text, progress) = (into_result(is_expected, text)?, progress?);
    Ok(format!(
        "{text}; meanwhile, {progress}; the client reacquired the lock {back} ms after reconnecting"
    ))
}

/// Stops the workers, releases all locks, and checks the nodes for leftover keys.
pub(crate) async fn stop_workers(demo: &mut Demo) -> Result<String> {
    let left: Vec<String> =
        demo.close().await?.iter().map(|key| format!("{} on {}", key.key, key.node)).collect();
    if left.is_empty() {
        return Ok(format!("no keys are left on the {} nodes", demo.nodes.count()));
    }
    Err(left.join(", ").into())
}

fn into_result(is_expected: bool, text: String) -> Result<String> {
    if is_expected { Ok(text) } else { Err(text.into()) }
}

/// Waits until the step's time is up, or until the user skips to the next step.
async fn wait_out_slot(demo: &Demo, slot: Slot) {
    let left = (slot.since + slot.length).saturating_sub(demo.clock.now());
    tokio::select! {
        () = sleep(left) => {}
        () = demo.screen.skip_requested() => {}
    }
}

/// Checks that the workers have made progress since `since`, and describes that progress.
///
/// A step can be shorter than the lock may be idle, so this waits for the first acquisition.
async fn check_progress(demo: &Demo, since: Duration) -> Result<String> {
    let count = || demo.holds().iter().filter(|hold| hold.from >= since).count();
    while count() == 0 && demo.clock.now() < since + AVAILABLE_WITHIN {
        sleep(POLL_INTERVAL).await;
    }
    let taken = count();
    let longest = demo.unavailable_since(since);
    let text = format!("{taken} acquisitions, longest idle time {} ms", longest.as_millis());
    into_result(taken > 0 && longest <= AVAILABLE_WITHIN, text)
}

/// Checks the behavior of two clients that cannot reach a quorum.
///
/// `held` must report the loss of its lock in time, and `rival` must fail in time with a no-quorum
/// error when it requests a free lock. Returns a description of both results, and whether both were
/// as expected.
async fn check_quorum_loss(holder: &Client, held: &Guard, rival: &Client) -> (String, bool) {
    /// The wait timeout of the acquisition.
    const WAIT_FOR: Duration = Duration::from_secs(1);
    /// How far the acquisition may overrun its wait timeout. Its last round is bounded by the
    /// request timeout, which is much shorter than the TTL.
    const ROUND_WITHIN: Duration = TTL;
    let ask = async {
        let asked = Instant::now();
        let result = rival.lock("another-lock", WAIT_FOR).await.map(drop);
        (result, asked.elapsed())
    };
    let (lost, (result, took)) = tokio::join!(timeout(LOST_WITHIN, held.lost()), ask);
    let (lost, in_time) = match lost.ok().and_then(|_| holder.loss()) {
        Some(loss) => (loss.to_string(), loss.is_in_time()),
        None => (format!("the holder was not notified within {LOST_WITHIN:?}"), false),
    };
    let (why, failed) = match result {
        Ok(()) => ("it unexpectedly succeeded".to_owned(), false),
        Err(error) => (error.to_string(), matches!(error, quorlock::Error::NoQuorum { .. })),
    };
    let text = format!(
        "{lost}; an acquisition with a {} ms wait timeout returned after {} ms: {why}",
        WAIT_FOR.as_millis(),
        took.as_millis()
    );
    (text, in_time && failed && took <= WAIT_FOR + ROUND_WITHIN)
}

/// Holds the lock on `resource` while `restart` runs, and returns the result of `restart`. Fails if
/// the lock is lost or cannot be released.
async fn hold_through<T>(
    demo: &Demo,
    slot: Slot,
    resource: &str,
    restart: impl Future<Output = Result<T>>,
) -> Result<T> {
    let holder = demo.client(&slot.name("client"));
    let held = holder.lock(resource, ACQUIRED_WITHIN).await?;
    let restarted = tokio::select! {
        biased;
        reason = held.lost() => Err(format!("the lock was lost: {reason}").into()),
        restarted = restart => restarted,
    };
    let valid = held.is_valid();
    let released = held.release().await;
    // A restart may have been canceled halfway through.
    demo.nodes.heal().await?;
    wait_out_slot(demo, slot).await;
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

/// Waits until every node has the lock's key, and returns the lock value.
async fn wait_for_key_on_all_nodes(demo: &Demo, resource: &str) -> Result<String> {
    let mut lock_value = None;
    for index in 0..demo.nodes.count() {
        lock_value = Some(wait_for_key(demo, index, resource, lock_value.as_deref()).await?.0);
    }
    Ok(lock_value.unwrap_or_default())
}

/// Waits until a node has the lock's key, and returns the lock value and the time waited. Fails if
/// the value differs from `lock_value`, when that is given.
async fn wait_for_key(
    demo: &Demo,
    index: usize,
    resource: &str,
    lock_value: Option<&str>,
) -> Result<(String, Duration)> {
    let begun = Instant::now();
    while begun.elapsed() < REPAIRED_WITHIN {
        match demo.nodes.value(index, &demo.access.key(resource)).await? {
            Some(other) if lock_value.is_some_and(|lock_value| lock_value != other) => {
                return Err(format!("node-{index} has a key with a different lock value").into());
            }
            Some(value) => return Ok((value, begun.elapsed())),
            None => sleep(POLL_INTERVAL).await,
        }
    }
    Err(format!("node-{index} did not receive the lock's key within {REPAIRED_WITHIN:?}").into())
}

/// Statistics of a client that keeps trying to acquire a lock that another client holds.
#[derive(Debug, Default)]
struct Rival {
    denied: usize,
    failed: usize,
    /// For each node, the number of attempts after which it was in quarantine.
    quarantined: Vec<usize>,
}

impl Rival {
    /// Retries until the lock is acquired.
    async fn retry_until_acquired(&mut self, client: &Client, resource: &str) {
        /// The delay between attempts.
        const PAUSE: Duration = Duration::from_millis(1);
        loop {
            match client.try_lock(resource).await {
                Ok(_) => return,
                Err(Refusal::Denied) => self.denied += 1,
                Err(Refusal::Failed) => self.failed += 1,
            }
            let nodes = client.nodes();
            self.quarantined.resize(nodes.len(), 0);
            for (times, (_, status)) in self.quarantined.iter_mut().zip(&nodes) {
                *times += usize::from(matches!(status, NodeStatus::Quarantined { .. }));
            }
            sleep(PAUSE).await;
        }
    }

    /// Checks that the rival was denied at least once, and saw every restarted node in quarantine.
    fn check(&self, restarted: std::ops::Range<usize>) -> Result<String> {
        let times = |index: usize| self.quarantined.get(index).copied().unwrap_or_default();
        let quarantined: Vec<usize> = restarted.map(times).collect();
        let text = format!(
            "the rival was denied {} times and got {} errors; it found the restarted nodes in \
             quarantine {} times",
            self.denied,
            self.failed,
            quarantined.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
        );
        into_result(self.denied > 0 && !quarantined.contains(&0), text)
    }
}
