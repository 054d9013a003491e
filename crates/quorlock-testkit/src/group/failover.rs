//! Replaces the primary of a group with one of its replicas.

use super::state::{require, until};
use super::{Group, Member, NAME, Topology, unavailable};
use crate::error::Error;

/// The cause of a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Failover {
    /// `CLUSTER FAILOVER`, or `SENTINEL FAILOVER` once the replicas have caught up.
    Planned,
    /// `CLUSTER FAILOVER FORCE`, or `SENTINEL FAILOVER` without waiting for the replicas.
    Forced,
    /// `CLUSTER FAILOVER TAKEOVER`, which holds no election. With Sentinel, this is the same as
    /// [`Forced`](Self::Forced).
    Takeover,
    /// The primary is killed, and the witnesses replace it. It stays down until it is restarted.
    Crash,
}

impl Group {
    /// Causes a failover, waits until a majority of the witnesses names the new primary, and returns
    /// that primary. Call [`settle`](Self::settle) before the next failover.
    ///
    /// In a cluster, also let twice the [detection time](super::GroupBuilder::detection) pass before
    /// the same server stands for election again. Otherwise Redis can reuse the earlier votes and
    /// their outdated epoch, and the other members never accept the result.
    ///
    /// # Errors
    ///
    /// Returns [`Error::FaultUnavailable`] if the primary has no running replica, and
    /// [`Error::Unsettled`] if the failover does not finish within 90 seconds.
    pub async fn fail_over(&self, how: Failover) -> Result<&Member, Error> {
        let old = self.primary().await?;
        let replicas = self.replicas_of(old).await;
        let replica = replicas.first();
        let replica = replica.ok_or_else(|| unavailable("failover", "no replica is running"))?;
        if how == Failover::Planned {
            wait_for_replication(old, &replicas).await?;
        }
        match (how, self.topology()) {
            (Failover::Crash, _) => old.crash().await?,
            (_, Topology::Sentinel) => self.order_sentinel_failover().await?,
            (_, Topology::Cluster) => {
                let option: &[&str] = match how {
                    Failover::Forced => &["FORCE"],
                    Failover::Takeover => &["TAKEOVER"],
                    Failover::Planned | Failover::Crash => &[],
                };
                replica.command(&[&["CLUSTER", "FAILOVER"], option].concat()).await?;
            }
        }
        self.successor_of(old).await
    }

    /// Retries, because a sentinel refuses until it has recent information about a replica.
    async fn order_sentinel_failover(&self) -> Result<(), Error> {
        until("a sentinel has started the failover", || async {
            let sentinel = self.sentinels().iter().find(|it| it.is_running());
            sentinel.ok_or("none is running")?.command(&["SENTINEL", "FAILOVER", NAME]).await?;
            Ok(())
        })
        .await
    }
}

/// Waits until the replicas have everything that `primary` has executed so far.
async fn wait_for_replication(primary: &Member, replicas: &[&Member]) -> Result<(), Error> {
    let offset = |reported: String| reported.parse::<u64>().unwrap_or(0);
    let target = offset(primary.info("master_repl_offset").await?);
    until("the replicas have caught up", || async {
        for replica in replicas {
            let reached = offset(replica.info("slave_repl_offset").await?);
            require(reached >= target, replica, "lags behind")?;
        }
        Ok(())
    })
    .await
}
