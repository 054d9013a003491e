//! Finds out which server the witnesses of a group consider the primary, and waits for them to agree.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::config::slot;
use super::{Group, Member, NAME, PREFIX, Topology};
use crate::error::Error;

/// The time allowed for a group to reach a state. It covers several failed elections.
const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_EVERY: Duration = Duration::from_millis(250);

type Fields = HashMap<String, String>;

/// The primary according to one witness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct View {
    /// The primary's index in [`Group::members`].
    pub primary: usize,
    /// The primary's configuration epoch.
    pub epoch: u64,
}

impl Group {
    /// Asks one witness for the primary. Returns `None` if it names no member of this group.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Command`] if the witness is not running.
    pub async fn view(&self, witness: &Member) -> Result<Option<View>, Error> {
        let named = match self.topology() {
            Topology::Sentinel => {
                let fields: Fields = witness.query(&["SENTINEL", "MASTER", NAME]).await?;
                // During a failover, only this command already names the new primary.
                let (_, port): (String, u16) =
                    witness.query(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", NAME]).await?;
                field(&fields, "config-epoch").parse().ok().map(|epoch| (port, epoch))
            }
            Topology::Cluster => {
                let owner = cluster_nodes(witness).await?.into_iter().find(|node| node.owns_slot);
                owner.map(|owner| (owner.bus_port, owner.epoch))
            }
        };
        Ok(named.and_then(|(port, epoch)| Some(View { primary: self.at(port)?.index(), epoch })))
    }

    /// Returns the view that more than half of all witnesses have right now, if there is one.
    pub async fn majority_view(&self) -> Option<View> {
        let views = join_all(self.witnesses().iter().map(|witness| self.view(witness))).await;
        let views: Vec<_> = views.into_iter().flatten().flatten().collect();
        let votes = |view: &View| views.iter().filter(|other| *other == view).count();
        views.iter().copied().find(|view| 2 * votes(view) > self.witnesses().len())
    }

    /// Returns the majority's view and the primary's `run_id`, if the group could serve a client right
    /// now: the primary accepts writes, and a majority of the witnesses knows its current process.
    pub async fn serving_view(&self) -> Option<(View, String)> {
        let view = self.majority_view().await?;
        let primary = &self.members[view.primary];
        primary.command(&["DEL", PREFIX]).await.ok()?;
        let run_id = primary.info("run_id").await.ok()?;
        // A sentinel can take ten seconds to notice that a server has restarted.
        let mut informed = 0;
        for sentinel in self.sentinels() {
            let known = known_members(sentinel).await.unwrap_or_default();
            informed += usize::from(known.iter().any(|it| field(it, "runid") == run_id));
        }
        let is_known = self.sentinels().is_empty() || 2 * informed > self.sentinels().len();
        is_known.then_some((view, run_id))
    }

    /// Waits until more than half of all witnesses name the same primary, and returns it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unsettled`] if that does not happen within 90 seconds.
    pub async fn primary(&self) -> Result<&Member, Error> {
        self.primary_other_than(None).await
    }

    /// Waits until more than half of all witnesses name the same primary other than `old`, and
    /// returns it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unsettled`] if that does not happen within 90 seconds.
    pub async fn successor_of(&self, old: &Member) -> Result<&Member, Error> {
        self.primary_other_than(Some(old.index())).await
    }

    /// Returns the running servers that are configured to replicate `primary`.
    pub async fn replicas_of(&self, primary: &Member) -> Vec<&Member> {
        let (port, mut replicas) = (primary.addr().port().to_string(), Vec::new());
        for server in self.servers() {
            if server.info("master_port").await.is_ok_and(|it| it == port) {
                replicas.push(server);
            }
        }
        replicas
    }

    /// Waits until the group is ready for the next failover, and returns its primary. All running
    /// witnesses then agree, and all running replicas are connected.
    ///
    /// Sentinel takes ten to twenty seconds to turn a former primary into a replica.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Unsettled`] if that does not happen within 90 seconds, for example because of
    /// a partition.
    pub async fn settle(&self) -> Result<&Member, Error> {
        until("the group has settled", || self.check_settled()).await
    }

    async fn primary_other_than(&self, old: Option<usize>) -> Result<&Member, Error> {
        until("the witnesses name a suitable primary", || async {
            let view = self.majority_view().await.ok_or("no majority agrees")?;
            let primary = &self.members[view.primary];
            require(Some(view.primary) != old, primary, "is still the primary")?;
            Ok(primary)
        })
        .await
    }

    async fn check_settled(&self) -> Result<&Member, Obstacle> {
        let view = self.majority_view().await.ok_or("no majority agrees")?;
        let primary = &self.members[view.primary];
        require(primary.info("role").await? == "master", primary, "is not a primary")?;
        for witness in self.witnesses().iter().filter(|it| it.is_running()) {
            require(self.view(witness).await? == Some(view), witness, "disagrees")?;
            match self.topology() {
                Topology::Sentinel => self.check_sentinel(witness, primary).await?,
                Topology::Cluster => self.check_cluster_member(witness).await?,
            }
        }
        if self.topology() == Topology::Sentinel {
            let replicas = self.replicas_of(primary).await;
            for server in self.servers().iter().filter(|it| it.is_running() && *it != primary) {
                require(replicas.contains(&server), server, "does not replicate the primary")?;
                check_link(server).await?;
            }
        }
        Ok(primary)
    }

    /// Checks that the sentinel is active, and is connected to every running member.
    async fn check_sentinel(&self, sentinel: &Member, primary: &Member) -> Result<(), Obstacle> {
        require(sentinel.info("sentinel_tilt").await? == "0", sentinel, "is in TILT mode")?;
        let known = known_members(sentinel).await?;
        for member in self.members.iter().filter(|it| it.is_running() && *it != sentinel) {
            let port = member.addr().port().to_string();
            let role = match member {
                _ if member == primary => "master",
                _ if self.servers().contains(member) => "slave",
                _ => "sentinel",
            };
            let is_connected = known.iter().any(|it| {
                field(it, "port") == port
                    // This flag describes the other sentinel's last vote, and can outlast a failover.
                    && field(it, "flags").replace(",master_down", "") == role
                    && !field(it, "runid").is_empty()
            });
            require(is_connected, sentinel, &format!("is not connected to {}", member.name()))?;
        }
        Ok(())
    }

    /// Checks that the member serves requests, and knows the role of every running member.
    async fn check_cluster_member(&self, member: &Member) -> Result<(), Obstacle> {
        let info: String = member.query(&["CLUSTER", "INFO"]).await?;
        require(info.contains("cluster_state:ok"), member, "reports that the cluster is down")?;
        if member.info("role").await? != "master" {
            check_link(member).await?;
        }
        let nodes = cluster_nodes(member).await?;
        for other in self.members.iter().filter(|it| it.is_running()) {
            let role = other.info("role").await?;
            let is_known = nodes.iter().any(|node| {
                node.bus_port == self.identifying_port(other)
                    && node.flags.trim_start_matches("myself,") == role
            });
            require(is_known, member, &format!("has outdated flags for {}", other.name()))?;
        }
        Ok(())
    }

    fn at(&self, port: u16) -> Option<&Member> {
        self.members.iter().find(|member| self.identifying_port(member) == port)
    }

    /// Returns the port by which a member is recognized in a witness's reply. With TLS, a cluster
    /// reports the client port only over TLS, which the test kit's own connections do not use.
    fn identifying_port(&self, member: &Member) -> u16 {
        match self.topology() {
            Topology::Sentinel => member.addr().port(),
            Topology::Cluster => member.addresses().public_bus,
        }
    }
}

/// The reason why a group is not yet in the expected state.
#[derive(Debug)]
pub(super) struct Obstacle(String);

impl<T: std::fmt::Display> From<T> for Obstacle {
    fn from(reason: T) -> Self {
        Self(reason.to_string())
    }
}

/// Repeats `attempt` until it succeeds. `goal` completes the phrase "waiting until".
pub(super) async fn until<T, F>(goal: &str, attempt: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Obstacle>>,
{
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(Obstacle(obstacle)) if Instant::now() > deadline => {
                return Err(Error::Unsettled { goal: goal.to_owned(), waited: TIMEOUT, obstacle });
            }
            Err(_) => sleep(POLL_EVERY).await,
        }
    }
}

pub(super) fn require(condition: bool, member: &Member, otherwise: &str) -> Result<(), Obstacle> {
    if condition { Ok(()) } else { Err(format!("{} {otherwise}", member.name()).into()) }
}

pub(super) async fn check_link(replica: &Member) -> Result<(), Obstacle> {
    require(replica.info("master_link_status").await? == "up", replica, "is not synchronized")
}

/// Returns a sentinel's description of the primary, each replica and each other sentinel.
async fn known_members(sentinel: &Member) -> Result<Vec<Fields>, Error> {
    let mut known = vec![sentinel.query(&["SENTINEL", "MASTER", NAME]).await?];
    for list in ["REPLICAS", "SENTINELS"] {
        known.extend(sentinel.query::<Vec<Fields>>(&["SENTINEL", list, NAME]).await?);
    }
    Ok(known)
}

fn field<'a>(fields: &'a Fields, name: &str) -> &'a str {
    fields.get(name).map_or("", String::as_str)
}

/// One line of `CLUSTER NODES`.
#[derive(Debug, PartialEq, Eq)]
struct ClusterNode {
    bus_port: u16,
    flags: String,
    epoch: u64,
    owns_slot: bool,
}

async fn cluster_nodes(member: &Member) -> Result<Vec<ClusterNode>, Error> {
    let nodes: String = member.query(&["CLUSTER", "NODES"]).await?;
    Ok(nodes.lines().filter_map(|line| ClusterNode::parse(line, slot())).collect())
}

impl ClusterNode {
    fn parse(line: &str, slot: u16) -> Option<Self> {
        let fields: Vec<_> = line.split(' ').collect();
        let [_, address, flags, _, _, _, epoch, _, ranges @ ..] = fields.as_slice() else {
            return None;
        };
        let has_slot = |range: &&str| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            matches!((first.parse(), last.parse()), (Ok(first), Ok(last)) if (first..=last).contains(&slot))
        };
        Some(Self {
            bus_port: address.split(['@', ',']).nth(1)?.parse().ok()?,
            flags: (*flags).to_owned(),
            epoch: epoch.parse().ok()?,
            owns_slot: ranges.iter().any(has_slot),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_that_is_being_imported_is_not_owned() {
        let line = "a1 ::1:7000@17000,localhost myself,master - 0 0 4 connected 0-9 12 [20-<-b2]";
        let owns = |slot| ClusterNode::parse(line, slot).is_some_and(|node| node.owns_slot);
        assert_eq!([0, 9, 10, 12, 20].map(owns), [true, true, false, true, false]);
        let node = ClusterNode::parse(line, 0).expect("the line is valid");
        assert_eq!((node.bus_port, node.epoch), (17000, 4));
    }
}
