//! Generates the configuration files for the members of a group.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::access::{self, PASSWORD, USER, rights};

/// The name under which the sentinels monitor the primary.
pub const NAME: &str = "locks";
/// A key prefix with a hash tag. In a cluster, the test kit's faults target the slot of this prefix.
pub const PREFIX: &str = "{locks}:";
/// The ACL user that clients under test log in as on a restricted sentinel.
pub const SENTINEL_USER: &str = "quorlock-sentinel";
/// The ACL rules of [`SENTINEL_USER`].
pub const SENTINEL_RIGHTS: &str = "-@all +sentinel|myid +sentinel|master \
    +sentinel|get-master-addr-by-name +sentinel|replicas +sentinel|sentinels";
/// The ACL rules that clients of a cluster need in addition to [`rights`].
pub const CLUSTER_RIGHTS: &str = "+cluster|nodes +cluster|myid";

pub(super) const SENTINEL_PASSWORD: &str = "watch-sesame";
/// The password of the default user in a restricted group. The members use it among themselves.
pub(super) const ADMIN_PASSWORD: &str = "admin-sesame";
pub(super) const HOSTNAME: &str = "localhost";
/// The time that Sentinel allows for a failover. After a failed election, it waits twice as long.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(4);

/// The mechanism that chooses a group's primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Topology {
    /// A primary and its replicas, monitored by Redis Sentinel.
    Sentinel,
    /// Redis Cluster.
    Cluster,
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Sentinel => "sentinel",
            Self::Cluster => "cluster",
        })
    }
}

/// The PEM files for a group that uses TLS.
///
/// All members share the certificate. They also present it to each other as a client certificate,
/// so it must not be restricted to server authentication.
#[derive(Debug, Clone)]
pub struct Certificates {
    /// The certificate of the authority that signed `certificate`.
    pub authority: PathBuf,
    /// The members' certificate.
    pub certificate: PathBuf,
    /// The private key for `certificate`.
    pub key: PathBuf,
}

/// The settings that apply to all members of a group.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) topology: Topology,
    pub(super) shards: usize,
    pub(super) replicas: usize,
    pub(super) sentinels: usize,
    pub(super) detection: Duration,
    pub(super) extra_lines: Vec<String>,
    pub(super) is_restricted: bool,
    pub(super) uses_hostnames: bool,
    pub(super) tls: Option<Certificates>,
}

/// The addresses of one member.
#[derive(Debug, Clone, Copy)]
pub(super) struct Addresses {
    /// The address that the server listens on.
    pub(super) private: SocketAddr,
    /// The address that the server announces. In a proxied group, a proxy listens on it.
    pub(super) public: SocketAddr,
    /// The port that the server listens on for the cluster bus.
    pub(super) private_bus: u16,
    /// The port that the server announces for the cluster bus.
    pub(super) public_bus: u16,
    /// The source address that the server must use so that the proxies can identify it.
    pub(super) source: Option<IpAddr>,
}

impl Settings {
    pub(super) fn servers(&self) -> usize {
        self.shards * (self.replicas + 1)
    }

    /// Returns the initial configuration of member `index`, given the addresses of all members.
    pub(super) fn configuration(
        &self,
        index: usize,
        all: &[Addresses],
        directory: &Path,
    ) -> String {
        let mut lines = self.common_lines(all[index], directory);
        if index < self.servers() {
            lines.extend(self.server_lines(index, all));
        } else {
            lines.extend(self.sentinel_lines(index, all));
        }
        lines.join("\n") + "\n"
    }

    fn common_lines(&self, own: Addresses, directory: &Path) -> Vec<String> {
        let port = own.private.port();
        let mut lines = vec![
            format!("bind {}", own.private.ip()),
            format!("unixsocket {:?}", access::socket(directory)),
            "protected-mode no".to_owned(),
        ];
        lines.extend(own.source.map(|source| format!("bind-source-addr {source}")));
        match &self.tls {
            None => lines.push(format!("port {port}")),
            Some(Certificates { authority, certificate, key }) => lines.push(format!(
                "port 0\ntls-port {port}\ntls-ca-cert-file {authority:?}\n\
                 tls-cert-file {certificate:?}\ntls-key-file {key:?}\n\
                 tls-auth-clients optional\ntls-replication yes\ntls-cluster yes"
            )),
        }
        if self.is_restricted {
            lines.push(format!("requirepass {ADMIN_PASSWORD}"));
        }
        lines
    }

    fn server_lines(&self, index: usize, all: &[Addresses]) -> Vec<String> {
        let own = all[index];
        let mut lines = vec![
            "save \"\"\nrepl-diskless-sync-delay 0\nrepl-ping-replica-period 1".to_owned(),
            format!("replica-announce-ip {}", self.host(own)),
            format!("replica-announce-port {}", own.public.port()),
        ];
        let mut rules = rights().to_owned();
        if self.topology == Topology::Cluster {
            lines.extend(self.cluster_lines(own));
            rules = format!("{rules} {CLUSTER_RIGHTS}");
        } else if index > 0 {
            lines.push(format!("replicaof {} {}", self.host(all[0]), all[0].public.port()));
        }
        if self.is_restricted {
            lines.push(format!("masterauth {ADMIN_PASSWORD}\nuser {USER} on >{PASSWORD} {rules}"));
        }
        lines.extend(self.extra_lines.iter().cloned());
        lines
    }

    fn cluster_lines(&self, own: Addresses) -> Vec<String> {
        let port_setting = if self.tls.is_some() { "tls-port" } else { "port" };
        let mut lines = vec![
            // A replica that migrates to another shard would surprise the test.
            "cluster-enabled yes\ncluster-allow-replica-migration no".to_owned(),
            format!("cluster-node-timeout {}", self.detection.as_millis()),
            format!("cluster-port {}", own.private_bus),
            format!("cluster-announce-ip {}", own.public.ip()),
            format!("cluster-announce-{port_setting} {}", own.public.port()),
            format!("cluster-announce-bus-port {}", own.public_bus),
        ];
        if self.uses_hostnames {
            lines.push(format!("cluster-announce-hostname {HOSTNAME}"));
        }
        lines
    }

    fn sentinel_lines(&self, index: usize, all: &[Addresses]) -> Vec<String> {
        let endpoint = |it: Addresses| format!("{} {}", self.host(it), it.public.port());
        let id = |it: Addresses| sha1_smol::Sha1::from(it.private.to_string()).digest();
        let mut lines = Vec::new();
        if self.uses_hostnames {
            lines
                .push("sentinel resolve-hostnames yes\nsentinel announce-hostnames yes".to_owned());
        }
        lines.extend([
            format!("sentinel announce-ip {}", self.host(all[index])),
            format!("sentinel announce-port {}", all[index].public.port()),
            format!("sentinel monitor {NAME} {} {}", endpoint(all[0]), self.sentinels / 2 + 1),
            format!("sentinel down-after-milliseconds {NAME} {}", self.detection.as_millis()),
            format!("sentinel failover-timeout {NAME} {}", FAILOVER_TIMEOUT.as_millis()),
            format!("sentinel myid {}", id(all[index])),
        ]);
        // Listing the other members saves the seconds that it takes to discover them.
        for (other, &it) in all.iter().enumerate().skip(1).filter(|(other, _)| *other != index) {
            lines.push(if other < self.servers() {
                format!("sentinel known-replica {NAME} {}", endpoint(it))
            } else {
                format!("sentinel known-sentinel {NAME} {} {}", endpoint(it), id(it))
            });
        }
        if self.is_restricted {
            lines.push(format!("sentinel auth-pass {NAME} {ADMIN_PASSWORD}"));
            lines.push(format!("user {SENTINEL_USER} on >{SENTINEL_PASSWORD} {SENTINEL_RIGHTS}"));
        }
        lines
    }

    fn host(&self, member: Addresses) -> String {
        if self.uses_hostnames { HOSTNAME.to_owned() } else { member.public.ip().to_string() }
    }
}

/// Removes everything from a sentinel's initial configuration that an operator would leave to the
/// sentinel: its ID, and the other members.
pub(super) fn without_discovered_state(configuration: &str) -> String {
    let is_state = |line: &&str| {
        ["sentinel myid", "sentinel known-"].iter().any(|start| line.starts_with(start))
    };
    configuration.lines().filter(|line| !is_state(line)).flat_map(|line| [line, "\n"]).collect()
}

/// Returns the line that lets a server open its cluster bus without TLS, given the output of its
/// `--version`. Redis 8.12 and later need that line, and other servers may reject it.
#[doc(hidden)]
pub fn cluster_bus_setting(version: &str) -> &'static str {
    let is_protected = version.contains("Redis server") && parse_version(version) >= Some((8, 12));
    if is_protected { "cluster-bus-port-protected-mode no" } else { "" }
}

/// Returns the major and minor version in the output of `redis-server --version`.
pub(super) fn parse_version(output: &str) -> Option<(u32, u32)> {
    let mut numbers = output.split_once(" v=")?.1.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Returns the cluster slot of [`PREFIX`].
pub(super) fn slot() -> u16 {
    redis_protocol::redis_keyslot(PREFIX.as_bytes())
}
