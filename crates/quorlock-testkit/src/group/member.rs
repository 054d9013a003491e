//! Runs one data server or sentinel of a group, sends it commands and injects faults into it.

use std::fs;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use redis::FromRedisValue;
use socket2::Socket;
use tokio::time::{Instant, sleep};

use super::config::{ADMIN_PASSWORD, Addresses, Settings, without_discovered_state};
use super::network::Host;
use super::runner::{Machines, Runner};
use crate::cluster::access::{self, READY_TIMEOUT, query};
use crate::cluster::process;
use crate::cluster::reaper::Run;
use crate::error::Error;
use crate::proxy::wire::lock;

const POLL_EVERY: Duration = Duration::from_millis(10);
/// How long a sentinel stays passive after it was paused (TILT mode). The default is 30 seconds.
const TILT_MILLISECONDS: &str = "3000";

/// A data server or a sentinel in a [`Group`](super::Group).
///
/// The methods that inject a fault do nothing if the member is already in the requested state.
#[derive(Debug)]
pub struct Member {
    index: usize,
    is_sentinel: bool,
    runner: Runner,
    /// The URL that the test kit itself uses, with full permissions.
    url: String,
    initial_configuration: String,
    state: Mutex<State>,
    _reserved_ports: Vec<Socket>,
}

#[derive(Debug, Clone, Copy)]
struct State {
    addresses: Addresses,
    is_down: bool,
    is_paused: bool,
}

impl Member {
    /// Writes the configuration of member `index`, without starting it.
    pub(super) fn new(
        machines: Machines,
        settings: &Settings,
        index: usize,
        all: &[Addresses],
        reserved_ports: Vec<Socket>,
    ) -> Result<Self, Error> {
        let directory = Run::current()?.new_directory()?;
        let mut url = format!("redis+unix://{}", access::socket(&directory).display());
        if settings.is_restricted {
            url = format!("{url}?pass={ADMIN_PASSWORD}");
        }
        let member = Self {
            index,
            is_sentinel: index >= settings.servers(),
            initial_configuration: settings.configuration(index, all, &directory),
            runner: Runner::new(machines, index, directory),
            url,
            state: Mutex::new(State { addresses: all[index], is_down: true, is_paused: false }),
            _reserved_ports: reserved_ports,
        };
        member.configure(&member.initial_configuration)?;
        Ok(member)
    }

    /// Returns the member's position in [`Group::members`](super::Group::members).
    pub fn index(&self) -> usize {
        self.index
    }

    /// Returns the member's name, such as `server-0` or `sentinel-3`. The number is its index.
    pub fn name(&self) -> String {
        format!("{}-{}", if self.is_sentinel { "sentinel" } else { "server" }, self.index)
    }

    /// Returns the host that stands for this member in a partition.
    pub fn host(&self) -> Host {
        Host::Member(self.index)
    }

    /// Returns the address that the member announces to clients and to the other members.
    pub fn addr(&self) -> SocketAddr {
        self.addresses().public
    }

    /// Returns whether the member is neither paused nor crashed.
    pub fn is_running(&self) -> bool {
        let state = lock(&self.state);
        !state.is_down && !state.is_paused
    }

    /// Sends a command with full permissions and returns the reply. Partitions do not affect it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Command`] if the member is not running, rejects the command or does not
    /// reply within ten seconds, or if the reply cannot be converted to `T`.
    pub async fn query<T: FromRedisValue>(&self, args: &[&str]) -> Result<T, Error> {
        let reply = if self.is_running() {
            query(&self.url, args, READY_TIMEOUT).await
        } else {
            Err(std::io::Error::other("the server is paused or has crashed").into())
        };
        reply.and_then(|reply| Ok(redis::from_redis_value(reply)?)).map_err(|source| {
            let command = args.first().copied().unwrap_or_default().to_owned();
            Error::Command { node: self.description(), command, source: Box::new(source) }
        })
    }

    /// Like [`query`](Self::query), but returns the reply unconverted.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`query`](Self::query).
    pub async fn command(&self, args: &[&str]) -> Result<redis::Value, Error> {
        self.query(args).await
    }

    /// Returns a field from the output of `INFO`, or an empty string if there is no such field.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`query`](Self::query).
    pub async fn info(&self, field: &str) -> Result<String, Error> {
        let info: String = self.query(&["INFO"]).await?;
        let value = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        Ok(value.unwrap_or_default().to_owned())
    }

    /// Returns the ID of a cluster member or a sentinel.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`query`](Self::query).
    pub async fn id(&self) -> Result<String, Error> {
        self.query(&[if self.is_sentinel { "SENTINEL" } else { "CLUSTER" }, "MYID"]).await
    }

    /// Pauses the member. It still accepts connections, but executes nothing.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Engine`] or [`Error::Io`] if a call to the container engine or the
    /// operating system fails.
    pub async fn pause(&self) -> Result<(), Error> {
        self.set_paused(true).await
    }

    /// Resumes a [paused](Self::pause) member.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Engine`] or [`Error::Io`] if a call to the container engine or the
    /// operating system fails.
    pub async fn resume(&self) -> Result<(), Error> {
        self.set_paused(false).await
    }

    /// Kills the member, even if it is paused.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Engine`] or [`Error::Io`] if a call to the container engine or the
    /// operating system fails.
    pub async fn crash(&self) -> Result<(), Error> {
        if !lock(&self.state).is_down {
            self.runner.kill().await?;
        }
        let mut state = lock(&self.state);
        (state.is_down, state.is_paused) = (true, false);
        Ok(())
    }

    /// Restarts a crashed member at the same address, and waits until it responds.
    ///
    /// The member keeps the configuration that it has rewritten, and with it its role and epochs. A
    /// data server loses all data since its last full synchronization as a replica.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotReady`], [`Error::Engine`] or [`Error::Io`] if the member fails to start.
    pub async fn restart(&self) -> Result<(), Error> {
        if !lock(&self.state).is_down {
            return Ok(());
        }
        self.runner.start(if self.is_sentinel { &["--sentinel"] } else { &[] }).await?;
        lock(&self.state).is_down = false;
        self.wait_until_ready().await?;
        if self.is_sentinel {
            self.command(&["SENTINEL", "DEBUG", "tilt-period", TILT_MILLISECONDS]).await?;
        }
        Ok(())
    }

    /// Crashes a sentinel and restarts it without the configuration that it has rewritten, like a
    /// container without a volume. It gets a new ID, and monitors the group's first server again.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`restart`](Self::restart).
    pub async fn restart_without_state(&self) -> Result<(), Error> {
        self.crash().await?;
        self.configure(&without_discovered_state(&self.initial_configuration))?;
        self.restart().await
    }

    /// Returns the member's log since it was first started.
    pub fn logs(&self) -> String {
        self.runner.log()
    }

    pub(super) fn addresses(&self) -> Addresses {
        lock(&self.state).addresses
    }

    /// Makes a crashed sentinel announce a different address when it restarts.
    pub(super) fn announce(&self, public: SocketAddr) -> Result<(), Error> {
        let file = process::configuration_file(self.runner.directory());
        let current = fs::read_to_string(&file).map_err(Error::io(file))?;
        let line = |addr: SocketAddr| format!("sentinel announce-port {}", addr.port());
        self.configure(&current.replace(&line(self.addr()), &line(public)))?;
        lock(&self.state).addresses.public = public;
        Ok(())
    }

    /// Stops the member for good. If that fails, the reaper stops it later.
    pub(super) fn stop(&self) {
        let _ = self.runner.kill_process();
    }

    async fn set_paused(&self, is_paused: bool) -> Result<(), Error> {
        let state = *lock(&self.state);
        if !state.is_down && state.is_paused != is_paused {
            self.runner.set_paused(is_paused).await?;
            lock(&self.state).is_paused = is_paused;
        }
        Ok(())
    }

    fn configure(&self, text: &str) -> Result<(), Error> {
        let file = process::configuration_file(self.runner.directory());
        fs::write(&file, text).map_err(Error::io(file))
    }

    async fn wait_until_ready(&self) -> Result<(), Error> {
        let deadline = Instant::now() + READY_TIMEOUT;
        // Unlike `PING`, `INFO` also works on a replica that is loading its data.
        while let Err(error) = self.command(&["INFO", "server"]).await {
            if self.runner.has_exited() || Instant::now() > deadline {
                let problem = format!("the server did not start: {error}");
                return Err(Error::NotReady {
                    node: self.description(),
                    problem,
                    log: self.runner.fetch_log().await,
                });
            }
            sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    fn description(&self) -> String {
        format!("{} ({})", self.name(), self.addr())
    }
}

/// Two members are equal only if they are the same member of the same group.
impl PartialEq for Member {
    fn eq(&self, other: &Self) -> bool {
        self.runner.directory() == other.runner.directory()
    }
}
