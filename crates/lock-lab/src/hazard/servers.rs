//! What goes wrong with servers: their clocks jump, they forget, a replica takes over, or somebody
//! deletes a key there.

use quorlock_testkit::Backend;
use quorlock_testkit::embedded::ClockJump;

use super::MAJORITY;
use crate::recipe::Servers;
use crate::seat::KEY;
use crate::stage::{LASTS, Needs, Stage};
use crate::story::Verdict;
use crate::{Error, Result};

/// Servers whose clocks can be set: others have the clock of this machine.
pub(super) const OWN_CLOCKS: Needs = Needs { backend: Some(Backend::Embedded), ..LASTS };

/// The clocks of the first servers are set.
pub(super) async fn clocks_jump(stage: &Stage, servers: usize) -> Result<Verdict> {
    let (mut second, first) = (stage.client("B").await?, stage.holder("A").await?);
    stage.until_spread(servers).await?;
    for node in &stage.nodes()[..servers] {
        let embedded =
            node.embedded().ok_or_else(|| Error::Scene("an embedded node".to_owned()))?;
        embedded.jump_clock(2 * stage.ttl(), ClockJump::Forward);
        stage.story.note(format!("the clock of {} is set forward", node.name()));
    }
    let taken = second.acquire().await?;
    Ok(stage.judge(&first, &second, taken, "B is denied"))
}

/// A replica takes the place of its primary before it has heard of the lock.
pub(super) async fn fail_over(stage: &Stage) -> Result<Verdict> {
    if stage.backend() == Backend::Embedded {
        let why = "embedded nodes have no replicas: needs real servers";
        return Ok(Verdict::NotApplicable(why.to_owned()));
    }
    let mut first = stage.client("A").await?;
    stage.promote().await?;
    stage.story.note(
        "node-1, the replica, is promoted, since the monitor cannot reach node-0; A still can",
    );
    stage.until_held(&mut first).await?;
    stage.node(0).crash().await?;
    stage.fail_over();
    stage.story.note("node-0 is gone; clients are sent to node-1");
    let mut second = stage.client("B").await?;
    let taken = second.acquire().await?;
    Ok(stage.judge(&first, &second, taken, "B is denied"))
}

/// Servers restart empty.
pub(super) async fn restart(stage: &Stage) -> Result<Verdict> {
    let first = stage.holder("A").await?;
    // All before any is back: a node that is back alone gets A's key again.
    let nodes = &stage.nodes()[..enough(stage)];
    for node in nodes {
        node.crash().await?;
        stage.story.note(format!("{} crashes", node.name()));
    }
    for node in nodes {
        node.restart().await?;
        stage.story.note(format!("{} is back, empty", node.name()));
    }
    let mut second = stage.client("B").await?;
    let taken = second.acquire().await?;
    let why = "restarted nodes refuse new locks until every lock that they may have forgotten has expired; A's next extend reports \
               the loss";
    Ok(stage.judge(&first, &second, taken, why))
}

/// Somebody deletes the lock's key, by hand or by a script that tidies up (assumption A4: nobody
/// does).
pub(super) async fn delete_by_hand(stage: &Stage) -> Result<Verdict> {
    let (mut second, first) = (stage.client("B").await?, stage.holder("A").await?);
    stage.until_spread(enough(stage)).await?;
    for index in 0..enough(stage) {
        stage.delete_key(index).await?;
        stage.story.note(format!("an operator: DEL {KEY} on {}", stage.node(index).name()));
    }
    let taken = second.acquire().await?;
    Ok(stage.judge(&first, &second, taken, "B is denied"))
}

/// How many servers the lock hangs on: the one, or a majority of five.
fn enough(stage: &Stage) -> usize {
    if stage.about.servers == Servers::Five { MAJORITY } else { 1 }
}
