//! Runs nodes as containers on a private network.

mod engine;
mod host;
mod image;
mod marker;
mod network;
mod shortage;
mod sweep;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::engine::{mentions, run, run_blocking};
pub(crate) use self::host::{engine_host, explain};
pub(crate) use self::image::find_image;
pub(crate) use self::network::Network;
pub(crate) use self::shortage::is_out_of_networks;
use crate::cluster::access::{PORT_TRIES, READY_TIMEOUT, free_loopback};
use crate::error::Error;

const NODE_PORT: u16 = 6379;
/// The phrases with which Docker Engine, Docker Desktop and Podman report that a published port is
/// in use.
const PORT_IS_TAKEN: [&str; 3] =
    ["address already in use", "port is already allocated", "ports are not available"];
const RETRY_PORT_EVERY: Duration = Duration::from_millis(100);

/// A container with a fixed address on its network.
#[derive(Debug)]
pub(crate) struct ContainerNode {
    name: String,
    address: Ipv4Addr,
    /// The published address, if this process cannot reach the container directly.
    published: Option<SocketAddr>,
    network: Arc<Network>,
}

impl ContainerNode {
    /// Starts the container for node `index`. Its server may not be ready yet when this returns.
    pub(crate) async fn start(
        image: &str,
        network: Arc<Network>,
        index: usize,
    ) -> Result<Self, Error> {
        let args = ["--protected-mode", "no", "--save", "", "--appendonly", "no"];
        Self::start_with(image, network, index, &[], &args).await
    }

    /// Like [`start`](Self::start), with additional `options` for the engine, and with these `args`
    /// for the server.
    pub(crate) async fn start_with(
        image: &str,
        network: Arc<Network>,
        index: usize,
        options: &[String],
        args: &[&str],
    ) -> Result<Self, Error> {
        let options = options.iter().map(String::as_str);
        let command: Vec<_> = options.chain([image, "redis-server"]).chain(args.to_vec()).collect();
        let (name, address) = (network.container(index), network.hosts[index]);
        let mut node = Self { name, address, published: None, network };
        // Another program can take the port between our check and the engine's bind.
        for _ in 1..PORT_TRIES {
            match node.create(&command).await {
                Err(error) if mentions(&error, &PORT_IS_TAKEN) => {
                    run(&["rm", "--force", "--volumes", &node.name]).await?;
                }
                result => return result.map(|()| node),
            }
        }
        node.create(&command).await.map(|()| node)
    }

    /// Returns the address at which this process reaches the server.
    pub(crate) fn addr(&self) -> SocketAddr {
        self.published.unwrap_or_else(|| self.peer_addr())
    }

    /// Returns the address at which other containers on the network reach the server.
    pub(crate) fn peer_addr(&self) -> SocketAddr {
        (self.address, NODE_PORT).into()
    }

    pub(crate) fn location(&self) -> String {
        format!("{}, container {}", self.addr(), self.name)
    }

    /// Disconnects the container from the network, which drops its packets in both directions.
    pub(crate) async fn disconnect(&self) -> Result<(), Error> {
        run(&["network", "disconnect", &self.network.name, &self.name]).await.map(drop)
    }

    /// Reconnects the container to the network at its previous address.
    pub(crate) async fn connect(&self) -> Result<(), Error> {
        let address = self.address.to_string();
        let mac_option = self.mac_option();
        let mut args = vec!["network", "connect", "--ip", &address];
        args.extend(mac_option.as_deref());
        args.extend([self.network.name.as_str(), &self.name]);
        run_when_port_is_free(&args).await
    }

    pub(crate) fn log(&self) -> String {
        run_blocking(&["logs", &self.name]).unwrap_or_else(|error| format!("no log: {error}"))
    }

    /// Like [`log`](Self::log), but does not block while the engine replies.
    pub(crate) async fn fetch_log(&self) -> String {
        run(&["logs", &self.name]).await.unwrap_or_else(|error| format!("no log: {error}"))
    }

    /// Runs `docker pause`, `unpause`, `kill` or `start` on this container.
    pub(crate) async fn control(&self, verb: &str) -> Result<(), Error> {
        run_when_port_is_free(&[verb, &self.name]).await
    }

    /// Runs the container. `command` is the end of the command line, including the image.
    async fn create(&mut self, command: &[&str]) -> Result<(), Error> {
        if let Some(host) = self.network.publishes_on {
            // This cannot check the ports of another host, but the caller retries on a conflict.
            let none = || self.network.failed("no loopback port is free".to_owned());
            let port = free_loopback().ok_or_else(none)?.port();
            self.published = Some((host, port).into());
        }
        let (network, address) = (&self.network, self.address.to_string());
        let mut args = vec!["run", "--detach", "--pull", "never", "--name", &self.name];
        args.extend(network.label_options());
        args.extend(["--network", &network.name, "--ip", &address]);
        let mac_option = self.mac_option();
        args.extend(mac_option.as_deref());
        // Choose the port here, because the engine would pick a different one on every start.
        let publish = self.published.map(|published| format!("{published}:{NODE_PORT}"));
        args.extend(publish.iter().flat_map(|publish| ["--publish", publish]));
        args.extend(command);
        run(&args).await.map(drop)
    }

    /// Returns the option that gives the container a fixed MAC address on Podman.
    ///
    /// Podman otherwise picks a new one whenever the container restarts or reconnects, and the host
    /// keeps sending packets to the old one. Docker's `network connect` has no such option.
    fn mac_option(&self) -> Option<String> {
        let [a, b, c, d] = self.address.octets();
        let option = format!("--mac-address=02:42:{a:02x}:{b:02x}:{c:02x}:{d:02x}");
        self.network.is_podman.then_some(option)
    }
}

/// Runs a command that may bind a published port again, and retries while the port is in use. A
/// node keeps its address, so it cannot move to another port.
async fn run_when_port_is_free(args: &[&str]) -> Result<(), Error> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match run(args).await {
            Err(error) if mentions(&error, &PORT_IS_TAKEN) && Instant::now() < deadline => {
                sleep(RETRY_PORT_EVERY).await;
            }
            result => return result.map(drop),
        }
    }
}
