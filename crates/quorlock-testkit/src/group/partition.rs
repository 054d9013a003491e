//! Injects network faults into a proxied group: partitions, and addresses that change hands.

use super::network::Network;
use super::{Group, Host, Member, Side, unavailable};
use crate::error::Error;

impl Group {
    /// Returns all members and both sides of clients.
    pub fn hosts(&self) -> Vec<Host> {
        self.members.iter().map(Member::host).chain(Side::ALL.map(Side::host)).collect()
    }

    /// Blocks all traffic between each host in `these` and each host in `those`, in addition to any
    /// earlier cuts. Open connections stall, and new ones receive no reply.
    ///
    /// # Errors
    ///
    /// Returns [`Error::FaultUnavailable`] if the group is not
    /// [`proxied`](super::GroupBuilder::proxied).
    pub fn cut(&self, these: &[Host], those: &[Host]) -> Result<(), Error> {
        let network = self.network("partition")?;
        for &one in these {
            for &other in those.iter().filter(|other| **other != one) {
                network.cut(one, other);
            }
        }
        Ok(())
    }

    /// [Cuts](Self::cut) `hosts` off from all other hosts. They still reach each other.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`cut`](Self::cut).
    pub fn isolate(&self, hosts: &[Host]) -> Result<(), Error> {
        let mut others = self.hosts();
        others.retain(|host| !hosts.contains(host));
        self.cut(hosts, &others)
    }

    /// Replaces all cuts with those that [`isolate`](Self::isolate) makes. Unlike healing first, this
    /// lets no data cross between hosts that are separated both before and after.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`cut`](Self::cut).
    pub fn repartition(&self, hosts: &[Host]) -> Result<(), Error> {
        self.isolate(hosts)?;
        self.network("partition")?
            .heal(|one, other| hosts.contains(&one) == hosts.contains(&other));
        Ok(())
    }

    /// Removes all cuts. Stalled connections deliver their data, and connections that were attempted
    /// during a cut are reset.
    pub fn heal(&self) {
        if let Some(network) = &self.network {
            network.heal(|_, _| true);
        }
    }

    /// Makes the address of `member` lead to `other` for the given hosts, as after a pod was replaced.
    /// All other hosts still reach `member`. `other` may belong to a different group.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`cut`](Self::cut).
    pub fn divert(&self, hosts: &[Host], member: &Member, other: &Member) -> Result<(), Error> {
        let network = self.network("divert")?;
        for &host in hosts {
            network.divert(host, member.host(), member.addr(), other.addresses().private);
        }
        Ok(())
    }

    /// Restarts `sentinel` at a new address, with its ID and state. For clients, the old address then
    /// leads to `successor`, which may belong to a different group.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`cut`](Self::cut) and [`Member::restart`].
    pub async fn relocate(&self, sentinel: &Member, successor: &Member) -> Result<(), Error> {
        let network = self.network("relocate")?;
        if !self.sentinels().contains(sentinel) {
            return Err(unavailable("relocate", "only a sentinel of this group can be relocated"));
        }
        sentinel.crash().await?;
        self.divert(&Side::ALL.map(Side::host), sentinel, successor)?;
        let public = network.expose(sentinel.index(), sentinel.addresses().private);
        sentinel.announce(public.map_err(Error::io("a local port"))?)?;
        sentinel.restart().await
    }

    fn network(&self, fault: &str) -> Result<&Network, Error> {
        self.network.as_ref().ok_or_else(|| unavailable(fault, "the group is not `proxied()`"))
    }
}
