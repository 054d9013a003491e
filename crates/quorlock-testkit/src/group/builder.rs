//! Configures a group, starts its members and joins them together.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use socket2::{Domain, Socket, Type};

use super::config::{Addresses, Settings, cluster_bus_setting, parse_version, slot};
use super::network::Network;
use super::runner::Machines;
use super::state::{check_link, until};
use super::{Certificates, Group, Member, Topology};
use crate::cluster::access::{NEWER_RIGHTS, USER};
use crate::cluster::backend::{self, Backend};
use crate::cluster::runtime;
use crate::cluster::{open_files, pool, selection};
use crate::error::Error;
use crate::skip;

const MAX_MEMBERS: usize = 100;
/// The ports of the first container. Each member has different ones, because they identify it.
const CONTAINER_PORTS: [u16; 2] = [7000, 17_000];
const SLOTS: usize = 16_384;
/// The first version of Redis with `bind-source-addr`, `cluster-port` and `SENTINEL DEBUG`.
const MIN_VERSION: u32 = 7;

/// A builder for a [`Group`], created by [`Group::sentinel`] or [`Group::cluster`].
#[derive(Debug, Clone)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct GroupBuilder {
    settings: Settings,
    backend: Backend,
    is_proxied: bool,
    loopback: IpAddr,
}

impl GroupBuilder {
    pub(super) fn new(topology: Topology) -> Self {
        let (shards, replicas, sentinels) = match topology {
            Topology::Sentinel => (1, 2, 3),
            Topology::Cluster => (3, 1, 0),
        };
        let settings = Settings {
            topology,
            shards,
            replicas,
            sentinels,
            detection: Duration::from_secs(2),
            extra_lines: Vec::new(),
            is_restricted: false,
            uses_hostnames: false,
            tls: None,
        };
        Self {
            settings,
            backend: Backend::Processes,
            is_proxied: false,
            loopback: Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// Sets the backend. The default is [`Backend::Processes`], even if `QUORLOCK_BACKEND` selects
    /// containers, because processes start much faster.
    ///
    /// Containers must be directly reachable, as with a local Docker Engine on Linux. They cannot be
    /// combined with `QUORLOCK_ENGINE_HOST`, [`hostnames`](Self::hostnames) or [`ipv6`](Self::ipv6).
    pub fn backend(mut self, backend: Backend) -> Self {
        self.backend = backend;
        self
    }

    /// Sets the number of replicas for each primary.
    pub fn replicas(mut self, replicas: usize) -> Self {
        self.settings.replicas = replicas;
        self
    }

    /// Sets the number of sentinels in a Sentinel group. Their quorum is a majority.
    pub fn sentinels(mut self, sentinels: usize) -> Self {
        self.settings.sentinels = sentinels;
        self
    }

    /// Sets the number of shards in a cluster.
    pub fn shards(mut self, shards: usize) -> Self {
        self.settings.shards = shards;
        self
    }

    /// Sets how long a member may be silent before it is considered down: Sentinel's
    /// `down-after-milliseconds`, or `cluster-node-timeout`. The default is two seconds.
    pub fn detection(mut self, detection: Duration) -> Self {
        self.settings.detection = detection;
        self
    }

    /// Adds a line to the configuration of every data server, such as `min-replicas-to-write 1`.
    pub fn config(mut self, line: impl Into<String>) -> Self {
        self.settings.extra_lines.push(line.into());
        self
    }

    /// Routes all traffic through proxies, which [partitions](Group::cut) require. This needs more
    /// than one IPv4 loopback address, which macOS does not have by default.
    pub fn proxied(mut self) -> Self {
        self.is_proxied = true;
        self
    }

    /// Requires a login on every member, and restricts clients under test to the ACL permissions
    /// that quorlock needs. Sentinels and data servers have different users.
    pub fn least_rights(mut self) -> Self {
        self.settings.is_restricted = true;
        self
    }

    /// Uses TLS for all connections. Clients do not need a certificate.
    pub fn tls(mut self, certificates: Certificates) -> Self {
        self.settings.tls = Some(certificates);
        self
    }

    /// Makes the members announce the host name `localhost`, and uses that name in the URLs.
    pub fn hostnames(mut self) -> Self {
        self.settings.uses_hostnames = true;
        self
    }

    /// Uses the address `::1` instead of `127.0.0.1`. This cannot be combined with
    /// [`proxied`](Self::proxied).
    pub fn ipv6(mut self) -> Self {
        self.loopback = Ipv6Addr::LOCALHOST.into();
        self
    }

    /// Starts the members, and waits until the group has [settled](Group::settle).
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidGroup`] if the settings contradict each other.
    /// - [`Error::PausedTime`] if tokio's time is paused.
    /// - [`Error::BackendUnavailable`] if this machine cannot run the group, or if
    ///   `QUORLOCK_BACKEND` is `embedded`.
    /// - [`Error::NotReady`], [`Error::Engine`] or [`Error::Io`] if a member fails to start.
    /// - [`Error::Unsettled`] if the members do not find each other.
    pub async fn start(mut self) -> Result<Group, Error> {
        self.validate().map_err(Error::InvalidGroup)?;
        runtime::require_real_time()?;
        let (machines, version) = self.find_machines().await?;
        if self.settings.topology == Topology::Cluster {
            self.settings.extra_lines.insert(0, cluster_bus_setting(&version).to_owned());
        }
        open_files::raise_limit();
        let network = self.is_proxied.then(|| self.network(&machines));
        let allocated = (0..self.size()).map(|it| self.allocate(it, &machines, network.as_ref()));
        let (addresses, ports): (Vec<_>, Vec<_>) =
            allocated.collect::<io::Result<_>>().map_err(Error::io("a local port"))?;
        let member = |(index, ports)| {
            Member::new(machines.clone(), &self.settings, index, &addresses, ports)
        };
        let members = ports.into_iter().enumerate().map(member).collect::<Result<_, _>>()?;
        let group = Group { settings: self.settings, members, network };
        if let Err(error) = group.assemble().await {
            runtime::stop((group, machines)).await;
            return Err(error);
        }
        Ok(group)
    }

    /// Like [`start`](Self::start), but if this machine cannot run the group, prints that the test is
    /// skipped and returns `None`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`start`](Self::start), except [`Error::BackendUnavailable`].
    pub async fn start_or_skip(self) -> Result<Option<Group>, Error> {
        match self.start().await {
            Err(Error::BackendUnavailable { reason, .. }) => {
                skip(reason);
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    fn size(&self) -> usize {
        self.settings.servers() + self.settings.sentinels
    }

    fn validate(&self) -> Result<(), String> {
        let Settings { topology, shards, replicas, sentinels, .. } = self.settings;
        if shards.max(replicas).max(sentinels) > MAX_MEMBERS || self.size() > MAX_MEMBERS {
            return Err(format!("a group has at most {MAX_MEMBERS} members"));
        }
        let problem = match topology {
            Topology::Sentinel if shards != 1 => "a Sentinel group has exactly one shard",
            Topology::Sentinel if sentinels == 0 => "a Sentinel group needs a sentinel",
            Topology::Cluster if shards == 0 => "a cluster needs a shard",
            Topology::Cluster if sentinels != 0 => "a cluster has no sentinels",
            _ if self.is_proxied && self.loopback.is_ipv6() => "a proxied group cannot use IPv6",
            _ if self.backend == Backend::Containers
                && (self.settings.uses_hostnames || self.loopback.is_ipv6()) =>
            {
                "containers cannot use `localhost` or `::1`"
            }
            _ => return Ok(()),
        };
        Err(problem.to_owned())
    }

    /// Finds out where the members can run, and also returns the version of their server.
    async fn find_machines(&self) -> Result<(Machines, String), Error> {
        let unavailable = |reason: &str| Err(self.backend.unavailable(reason));
        if self.backend == Backend::Embedded || selection::requested()? == Some(Backend::Embedded) {
            return unavailable("a group needs real servers, but the embedded backend is selected");
        }
        let ip = if self.is_proxied { Network::loopback_source(0) } else { self.loopback };
        if TcpListener::bind((ip, 0)).is_err() {
            return unavailable(&format!("this machine does not have the loopback address {ip}"));
        }
        let (machines, version) = match self.backend {
            Backend::Containers => self.containers().await?,
            _ => processes().await?,
        };
        if parse_version(&version).is_some_and(|(major, _)| major < MIN_VERSION) {
            return unavailable("the test kit's groups need Redis 7.0 or later");
        }
        Ok((machines, version))
    }

    /// Creates the network for the containers, and also returns the version of their server.
    async fn containers(&self) -> Result<(Machines, String), Error> {
        let image = backend::image().await?;
        let network = Arc::new(pool::create_network(&image, self.size()).await?);
        if network.local_address.is_none() {
            runtime::stop(network).await;
            return Err(self.backend.unavailable("a group cannot use published ports"));
        }
        let tls = self.settings.tls.iter().cloned();
        let mut shared_files: Vec<_> =
            tls.flat_map(|it| [it.authority, it.certificate, it.key]).collect();
        shared_files.sort();
        shared_files.dedup();
        match network.server_version(&image).await {
            Ok(version) => Ok((Machines::Containers { image, network, shared_files }, version)),
            Err(error) => {
                runtime::stop(network).await;
                Err(error)
            }
        }
    }

    fn network(&self, machines: &Machines) -> Network {
        match machines {
            Machines::Processes(_) => {
                Network::new(self.loopback, (0..self.size()).map(Network::loopback_source))
            }
            Machines::Containers { network, .. } => {
                let ip = network.local_address.map_or(self.loopback, IpAddr::from);
                Network::new(ip, network.hosts.iter().copied().map(IpAddr::from))
            }
        }
    }

    /// Chooses the addresses of a member. Returns them with the sockets that reserve its ports.
    fn allocate(
        &self,
        index: usize,
        machines: &Machines,
        network: Option<&Network>,
    ) -> io::Result<(Addresses, Vec<Socket>)> {
        let mut reserved = Vec::new();
        let mut port = |first_container_port: u16| {
            let private = if let Machines::Containers { network, .. } = machines {
                (network.hosts[index], first_container_port + index as u16).into()
            } else {
                let (private, socket) = reserve_port(self.loopback)?;
                // Only Linux lets a server listen on a port that another socket is bound to.
                reserved.extend(cfg!(target_os = "linux").then_some(socket));
                private
            };
            io::Result::Ok((private, network.map_or(Ok(private), |it| it.expose(index, private))?))
        };
        let (private, public) = port(CONTAINER_PORTS[0])?;
        let (private_bus, public_bus) = match self.settings.topology {
            Topology::Sentinel => (0, 0),
            Topology::Cluster => port(CONTAINER_PORTS[1]).map(|it| (it.0.port(), it.1.port()))?,
        };
        let needs_source = network.is_some() && matches!(machines, Machines::Processes(_));
        let source = needs_source.then(|| Network::loopback_source(index));
        Ok((Addresses { private, public, private_bus, public_bus, source }, reserved))
    }
}

impl Group {
    async fn assemble(&self) -> Result<(), Error> {
        // A replica that cannot reach its primary waits for a second before it tries again.
        self.members[0].restart().await?;
        try_join_all(self.servers().iter().map(Member::restart)).await?;
        if self.settings.is_restricted {
            try_join_all(self.servers().iter().map(grant_newer_commands)).await?;
        }
        match self.topology() {
            Topology::Sentinel => {
                for replica in &self.servers()[1..] {
                    until("the replicas are synchronized", || check_link(replica)).await?;
                }
                try_join_all(self.sentinels().iter().map(Member::restart)).await?;
            }
            Topology::Cluster => self.form_cluster().await?,
        }
        self.settle().await.map(drop)
    }

    async fn form_cluster(&self) -> Result<(), Error> {
        let shards = self.settings.shards;
        for (index, member) in self.members.iter().enumerate() {
            member.command(&["CLUSTER", "SET-CONFIG-EPOCH", &(index + 1).to_string()]).await?;
            if index < shards {
                let [first, last] = slot_range(index, shards).map(|slot| slot.to_string());
                member.command(&["CLUSTER", "ADDSLOTSRANGE", &first, &last]).await?;
            }
        }
        // Introducing every pair is much faster than waiting for gossip.
        for (index, member) in self.members.iter().enumerate() {
            for other in self.members[..index].iter().map(Member::addresses) {
                let (ip, port) = (other.public.ip().to_string(), other.public.port().to_string());
                let bus = other.public_bus.to_string();
                member.command(&["CLUSTER", "MEET", &ip, &port, &bus]).await?;
            }
        }
        for (index, replica) in self.members.iter().enumerate().skip(shards) {
            let primary = self.members[index % shards].id().await?;
            until("each replica knows its primary", || async {
                Ok(replica.command(&["CLUSTER", "REPLICATE", &primary]).await?)
            })
            .await?;
        }
        Ok(())
    }
}

/// Finds the server executable, and also returns its version.
async fn processes() -> Result<(Machines, String), Error> {
    let server = backend::server().await?;
    let output = tokio::process::Command::new(&server).arg("--version").output().await;
    let version = String::from_utf8_lossy(&output.map_err(Error::io(&server))?.stdout).into_owned();
    Ok((Machines::Processes(server), version))
}

/// Grants those of [`NEWER_RIGHTS`] that the server supports, and keeps them across restarts.
async fn grant_newer_commands(server: &Member) -> Result<(), Error> {
    for rule in NEWER_RIGHTS {
        // A server rejects a rule for a command that it does not have.
        let _ = server.command(&["ACL", "SETUSER", USER, rule]).await;
    }
    server.command(&["CONFIG", "REWRITE"]).await.map(drop)
}

/// Returns the first and last slot of a shard. Shard 0 gets the slot of the locks.
fn slot_range(shard: usize, shards: usize) -> [usize; 2] {
    let start = |part: usize| (SLOTS * part).div_ceil(shards);
    let part = (usize::from(slot()) * shards / SLOTS + shard) % shards;
    [start(part), start(part + 1) - 1]
}

/// Binds a socket to a free port without listening on it. The operating system then gives the port
/// to no other program, even while the member is down.
fn reserve_port(ip: IpAddr) -> io::Result<(SocketAddr, Socket)> {
    let any_port = SocketAddr::new(ip, 0);
    let socket = Socket::new(Domain::for_address(any_port), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&any_port.into())?;
    Ok((socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?, socket))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shards_cover_every_slot_once_and_the_first_has_the_locks() {
        for shards in 1..=MAX_MEMBERS {
            let mut ranges: Vec<_> = (0..shards).map(|shard| slot_range(shard, shards)).collect();
            assert!((ranges[0][0]..=ranges[0][1]).contains(&usize::from(slot())), "{shards}");
            ranges.sort_unstable();
            assert!(ranges.iter().flat_map(|[first, last]| *first..=*last).eq(0..SLOTS));
        }
    }

    #[test]
    fn only_redis_8_12_and_later_get_the_setting_for_the_cluster_bus() {
        for (output, version, is_needed) in [
            ("Redis server v=6.2.6 sha=00000000:0 bits=64", (6, 2), false),
            ("Redis server v=8.8.0", (8, 8), false),
            ("Redis server v=8.12.0", (8, 12), true),
            ("Redis server v=9.0.0", (9, 0), true),
            ("Valkey server v=10.1.0 sha=00000000:0", (10, 1), false),
        ] {
            assert_eq!(parse_version(output), Some(version));
            assert_eq!(!cluster_bus_setting(output).is_empty(), is_needed, "{output}");
        }
    }
}
