//! Creates the private network for a cluster of containers, and assigns their addresses.

use std::net::{IpAddr, Ipv4Addr, TcpListener};

use serde_json::Value;

use super::engine::{run, run_blocking};
use super::shortage::{Wait, has_no_free_subnet, is_subnet_taken, tests_have_networks};
use super::sweep::sweep;
use super::{host, marker};
use crate::cluster::reaper::Run;
use crate::cluster::runtime;
use crate::error::Error;
use crate::notice;

const PUBLISH_PORTS: &str = "QUORLOCK_PUBLISH_PORTS";
const SUBNET_TRIES: usize = 10;
const CLAIM_TRIES: usize = 3;
const OFFSET_TRIES: usize = 100;

/// A container network. Dropping it removes the network and its containers, and blocks until the
/// engine has done so.
#[derive(Debug)]
pub(crate) struct Network {
    pub(super) name: String,
    label_options: Vec<String>,
    size: usize,
    pub(crate) hosts: Vec<Ipv4Addr>,
    /// The address of this machine on the network, if the containers are directly reachable.
    pub(crate) local_address: Option<Ipv4Addr>,
    /// The address on which ports are published, if this process reaches the containers that way.
    pub(super) publishes_on: Option<IpAddr>,
    pub(super) is_podman: bool,
}

impl Network {
    /// Creates a network for `size` containers of `image`.
    ///
    /// If tests are using the engine's last networks, this waits for one. It calls `make_room`
    /// between its attempts, which should remove the networks that this process can spare, and may
    /// block.
    pub(crate) async fn create(image: &str, size: usize, make_room: fn()) -> Result<Self, Error> {
        let publishes_on = configured_address().await;
        let publishes_on = publishes_on.map_err(|reason| Error::BackendUnavailable {
            backend: crate::Backend::Containers,
            reason,
        })?;
        let run = Run::current()?;
        run.uses_containers()?;
        let label_options = marker::start_and_label(run, image).await;
        let mut network = Self {
            name: format!("quorlock-{}-{}", run.id(), run.next_serial()),
            label_options,
            size,
            hosts: Vec::new(),
            local_address: None,
            publishes_on,
            is_podman: false,
        };
        if let Err(error) = network.set_up(run, make_room).await {
            runtime::stop(network).await;
            return Err(error);
        }
        Ok(network)
    }

    /// Returns the output of `redis-server --version` in `image`.
    pub(crate) async fn server_version(&self, image: &str) -> Result<String, Error> {
        let mut args = vec!["run", "--rm", "--pull", "never", "--network", "none"];
        args.extend(self.label_options());
        args.extend([image, "redis-server", "--version"]);
        run(&args).await
    }

    /// Returns the options that label a container or network as belonging to this run.
    pub(super) fn label_options(&self) -> impl Iterator<Item = &str> {
        self.label_options.iter().map(String::as_str)
    }

    pub(super) fn container(&self, index: usize) -> String {
        format!("{}-node-{index}", self.name)
    }

    /// Creates the network in the engine, and chooses the addresses of the containers.
    async fn set_up(&mut self, run: &Run, make_room: fn()) -> Result<(), Error> {
        let mut wait = Wait::new();
        let subnet = loop {
            sweep(run).await;
            match self.create_with_chosen_subnet().await {
                Ok(subnet) => break subnet,
                Err(error) => wait.pause(error, notice).await?,
            }
            runtime::unblock(make_room).await;
        };
        // With Docker Engine on Linux, this machine is the gateway and reaches containers directly.
        // With Docker Desktop and rootless engines, the network is in a VM or another namespace.
        if self.publishes_on.is_none() {
            match TcpListener::bind((subnet.gateway, 0)) {
                Ok(_) => self.local_address = Some(subnet.gateway),
                Err(_) => self.publishes_on = Some(Ipv4Addr::LOCALHOST.into()),
            }
        }
        let hosts = subnet.pick_hosts(self.size);
        self.hosts = hosts.ok_or_else(|| self.failed(format!("{subnet} is too small")))?;
        Ok(())
    }

    /// Creates the network with an explicit subnet, which containers need in order to have fixed
    /// addresses.
    ///
    /// To find a free subnet, this lets the engine choose one for a temporary network, then
    /// recreates the network with that subnet. It retries if another program takes the subnet in
    /// between, and returns the first error if no attempt succeeds.
    async fn create_with_chosen_subnet(&mut self) -> Result<Subnet, Error> {
        let mut errors = Vec::new();
        while errors.len() < SUBNET_TRIES {
            match self.try_create().await {
                Ok(subnet) => return Ok(subnet),
                Err(error) if has_no_free_subnet(&error) && tests_have_networks().await => {
                    return Err(error);
                }
                Err(error) => errors.push(error),
            }
        }
        // No test had a network to release, so waiting would not help.
        if errors.iter().all(has_no_free_subnet) {
            return Err(crate::Backend::Containers.unavailable(
                "the engine has no free network; remove unused networks, or check whether a VPN's \
                 routes cover its address pools",
            ));
        }
        Err(errors.swap_remove(0))
    }

    async fn try_create(&mut self) -> Result<Subnet, Error> {
        self.create_network(&[]).await?;
        let description = run(&["network", "inspect", &self.name]).await;
        let removed = run(&["network", "rm", &self.name]).await;
        let description = description?;
        removed?;
        // Only Podman's own command describes a network with this key.
        self.is_podman = description.contains(r#""subnets""#);
        let subnet = Subnet::of_network(&description)
            .ok_or_else(|| self.failed(format!("no IPv4 subnet in {description:?}")))?;
        self.claim(subnet).await?;
        Ok(subnet)
    }

    /// Creates the network with this subnet.
    ///
    /// If the subnet is taken, that may only be by another process's temporary network. Looking for
    /// a subnet again right away would then take this one from that process in turn.
    async fn claim(&self, subnet: Subnet) -> Result<(), Error> {
        let range = subnet.to_string();
        let gateway = subnet.gateway.to_string();
        let args = ["--subnet", &range, "--gateway", &gateway];
        for _ in 1..CLAIM_TRIES {
            match self.create_network(&args).await {
                Err(error) if is_subnet_taken(&error) => {}
                result => return result,
            }
        }
        self.create_network(&args).await
    }

    async fn create_network(&self, extra_args: &[&str]) -> Result<(), Error> {
        let mut args = vec!["network", "create"];
        args.extend(self.label_options());
        args.extend(extra_args);
        args.push(&self.name);
        run(&args).await.map(drop)
    }

    pub(super) fn failed(&self, output: String) -> Error {
        Error::Engine { command: format!("network {}", self.name), output }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let containers: Vec<_> = (0..self.size).map(|index| self.container(index)).collect();
        let mut args = vec!["rm", "--force", "--volumes"];
        args.extend(containers.iter().map(String::as_str));
        // If either command fails, the reaper cleans up later.
        let _ = run_blocking(&args);
        let _ = run_blocking(&["network", "rm", &self.name]);
    }
}

/// Returns the address on which the environment asks for ports to be published, if it does.
async fn configured_address() -> Result<Option<IpAddr>, String> {
    let is_forced = is_publishing_forced()?;
    match host::engine_host() {
        Some(host) => host::resolve(&host).await.map(Some),
        None => Ok(is_forced.then_some(Ipv4Addr::LOCALHOST.into())),
    }
}

/// Reads `QUORLOCK_PUBLISH_PORTS`.
fn is_publishing_forced() -> Result<bool, String> {
    let value = std::env::var_os(PUBLISH_PORTS).unwrap_or_default();
    match value.to_string_lossy().trim().to_lowercase().as_str() {
        "1" | "true" | "yes" => Ok(true),
        "" | "0" | "false" | "no" => Ok(false),
        _ => Err(format!("{PUBLISH_PORTS} must be 1 or 0, not {value:?}")),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Subnet {
    base: Ipv4Addr,
    bits: u32,
    gateway: Ipv4Addr,
}

impl Subnet {
    /// Finds the first IPv4 subnet in the JSON output of Docker's or Podman's `network inspect`.
    fn of_network(description: &str) -> Option<Self> {
        let description: Value = serde_json::from_str(description).ok()?;
        let formats =
            [("/0/IPAM/Config", "Subnet", "Gateway"), ("/0/subnets", "subnet", "gateway")];
        formats.into_iter().find_map(|(list, range, gateway)| {
            let mut subnets = description.pointer(list)?.as_array()?.iter();
            subnets.find_map(|it| Self::parse(it[range].as_str()?, it[gateway].as_str()))
        })
    }

    /// Parses a range such as `172.18.0.0/16`. The gateway defaults to its first host.
    fn parse(range: &str, gateway: Option<&str>) -> Option<Self> {
        let (base, bits) = range.split_once('/')?;
        let (base, bits): (Ipv4Addr, u32) = (base.parse().ok()?, bits.parse().ok()?);
        let gateway = gateway.and_then(|gateway| gateway.parse().ok());
        let gateway = gateway.unwrap_or_else(|| Ipv4Addr::from_bits(base.to_bits() | 1));
        (1..=30).contains(&bits).then_some(Self { base, bits, gateway })
    }

    /// Picks `count` consecutive addresses at a random offset in the subnet.
    ///
    /// The engine soon reuses the subnet for another network. A random offset makes it unlikely
    /// that a client that is still looking for the old nodes reaches the new ones.
    fn pick_hosts(self, count: usize) -> Option<Vec<Ipv4Addr>> {
        let count = u32::try_from(count).ok()?;
        let last_first =
            (1_u32 << (32 - self.bits)).checked_sub(1 + count).filter(|last| *last > 1)?;
        let host = |offset| Ipv4Addr::from_bits(self.base.to_bits() + offset);
        std::iter::repeat_with(|| rand::random_range(1..=last_first))
            .take(OFFSET_TRIES)
            .map(|first| (first..first + count).map(host).collect::<Vec<_>>())
            .find(|hosts| !hosts.contains(&self.gateway))
    }
}

impl std::fmt::Display for Subnet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.base, self.bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_come_from_the_subnet_that_the_engine_chose() {
        for (range, gateway, bits) in
            [("172.18.0.0/16", "172.18.0.1", 16), ("10.1.2.16/28", "10.1.2.20", 28)]
        {
            let subnet = Subnet::parse(range, Some(gateway)).expect("the subnet is valid");
            assert_eq!(subnet.to_string(), range);
            for _ in 0..50 {
                let hosts = subnet.pick_hosts(5).expect("the subnet has room for five hosts");
                let network = |host: &Ipv4Addr| host.to_bits() >> (32 - bits);
                assert!(
                    hosts.iter().all(|host| network(host) == network(&subnet.base)),
                    "{hosts:?}"
                );
                assert!(
                    !hosts.contains(&subnet.gateway) && !hosts.contains(&subnet.base),
                    "{hosts:?}"
                );
                assert!(
                    !hosts.iter().any(|host| host.to_bits().trailing_ones() >= 32 - bits),
                    "{hosts:?}"
                );
            }
        }
    }

    #[test]
    fn a_subnet_that_is_too_small_is_rejected() {
        let subnet = Subnet::parse("10.1.2.16/30", None).expect("the subnet is valid");
        assert_eq!(subnet.pick_hosts(5), None);
        assert_eq!(subnet.pick_hosts(2), None);
    }

    #[test]
    fn the_ipv4_subnet_is_found_in_the_output_of_docker_and_podman() {
        let expected = Subnet::parse("10.89.0.0/24", Some("10.89.0.1"));
        assert!(expected.is_some());
        for description in [
            r#"[{"IPAM": {"Config": [{"Subnet": "10.89.0.0/24", "Gateway": "10.89.0.1"}]}}]"#,
            r#"[{"IPAM": {"Config": [{"Subnet": "fd00::/64"}, {"Subnet": "10.89.0.0/24"}]}}]"#,
            r#"[{"subnets": [{"subnet": "10.89.0.0/24", "gateway": "10.89.0.1"}]}]"#,
        ] {
            assert_eq!(Subnet::of_network(description), expected, "{description}");
        }
        for description in ["", "[]", r#"[{"IPAM": {"Config": [{"Subnet": "fd00::/64"}]}}]"#] {
            assert_eq!(Subnet::of_network(description), None, "{description}");
        }
    }
}
