//! Hazards in which a server loses the lock through a clock jump, failover, restart or manual
//! deletion.

use quorlock_testkit::Backend;
use quorlock_testkit::embedded::ClockJump;

use super::MAJORITY;
use crate::log::Verdict;
use crate::recipe::Servers;
use crate::session::KEY;
use crate::stage::{LONG_TTL, Needs, Stage};
use crate::{Error, Result};

/// Selects embedded nodes, whose clocks can be changed. Real servers use the host's clock.
pub(super) const ADJUSTABLE_CLOCKS: Needs = Needs { backend: Some(Backend::Embedded), ..LONG_TTL };

/// Moves the clocks of the first `servers` nodes forward by twice the TTL.
pub(super) async fn clocks_jump(stage: &Stage, servers: usize) -> Result<Verdict> {
    let (mut second, first) = (stage.client("B").await?, stage.holder("A").await?);
    stage.until_key_on(servers).await?;
    for node in &stage.nodes()[..servers] {
        let embedded = node.embedded().ok_or_else(|| {
            Error::Scene("only the clock of an embedded node can be changed".to_owned())
        })?;
        embedded.jump_clock(2 * stage.ttl(), ClockJump::Forward);
        stage.log.note(format!("the clock of {} jumps forward", node.name()));
    }
    let taken = second.acquire().await?;
    Ok(stage.judge(&first, &second, taken, "B is denied"))
}

/// Promotes a replica that has not received the lock.
pub(super) async fn fail_over(stage: &Stage) -> Result<Verdict> {
    if stage.backend() == Backend::Embedded {
        let why = "this hazard needs real servers, because embedded nodes have no replicas";
        return Ok(Verdict::NotApplicable(why.to_owned()));
    }
    let mut first = stage.client("A").await?;
    stage.promote().await?;
    stage.log.note(
        "the failover monitor cannot reach node-0 and promotes its replica, node-1; A is still connected to node-0",
    );
    stage.until_held(&mut first).await?;
    stage.node(0).crash().await?;
    stage.fail_over();
    stage.log.note("node-0 crashes, and new clients connect to node-1");
    let mut second = stage.client("B").await?;
    let taken = second.acquire().await?;
    Ok(stage.judge(&first, &second, taken, "B is denied"))
}

/// Restarts the server, or a majority of the nodes, without its data.
pub(super) async fn restart(stage: &Stage) -> Result<Verdict> {
    let first = stage.holder("A").await?;
    // Crash all of them before restarting any. Otherwise, A would repair its key on each node as
    // soon as that node came back.
    let nodes = &stage.nodes()[..quorum_size(stage)];
    for node in nodes {
        node.crash().await?;
        stage.log.note(format!("{} crashes", node.name()));
    }
    for node in nodes {
        node.restart().await?;
        stage.log.note(format!("{} restarts without its data", node.name()));
    }
    let mut second = stage.client("B").await?;
    let taken = second.acquire().await?;
    let why = "the restarted nodes refuse new locks until every lock that they may have forgotten \
               has expired, and A's next renewal reports the loss";
    Ok(stage.judge(&first, &second, taken, why))
}

/// Deletes the lock's key, as an operator or a cleanup script might. This violates assumption A4.
pub(super) async fn delete_by_hand(stage: &Stage) -> Result<Verdict> {
    let (mut second, first) = (stage.client("B").await?, stage.holder("A").await?);
    stage.until_key_on(quorum_size(stage)).await?;
    for index in 0..quorum_size(stage) {
        stage.delete_key(index).await?;
        stage.log.note(format!("an operator runs DEL {KEY} on {}", stage.node(index).name()));
    }
    let taken = second.acquire().await?;
    Ok(stage.judge(&first, &second, taken, "B is denied"))
}

/// Returns the number of servers that must grant the lock.
fn quorum_size(stage: &Stage) -> usize {
    if stage.info.servers == Servers::Five { MAJORITY } else { 1 }
}
