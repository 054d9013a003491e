//! Imitates the sentinels of one group, including the delays with which real ones learn.
//!
//! A sentinel reads each server's ID and role every ten seconds. It discards the primary's ID when
//! it switches to a new primary or is reset.

use std::collections::BTreeSet;
use std::future::ready;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use quorlock::seam::{Abort, Connector, Server, Wire};
use redis_protocol::resp2::decode::decode;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::sleep;

use crate::embedded::{EmbeddedNode, PipeNet, Protocol, Reply, words};
use crate::proxy::Relay;
use crate::proxy::wire::{Pipe, lock};

/// The interval at which a sentinel reads `INFO` from each server.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The number of bytes that a connection to a sentinel buffers.
const PIPE_CAPACITY: usize = 4 << 10;

/// The sentinels and the servers that they monitor. Sentinel `i` has the ID `id{i}` and the host
/// `s{i}`.
#[derive(Clone, Debug)]
pub(super) struct Sentinels {
    pub(super) servers: Vec<EmbeddedNode>,
    state: Arc<Mutex<Vec<Sentinel>>>,
}

/// What one sentinel believes.
#[derive(Clone, Debug)]
pub(super) struct Sentinel {
    pub(super) is_down: bool,
    /// The time that an answer takes, in addition to the client's round trip.
    pub(super) delay: Duration,
    /// The sentinels that it knows, including itself.
    pub(super) knows: BTreeSet<usize>,
    pub(super) primary: usize,
    pub(super) epoch: u64,
    /// The replica that this sentinel has promoted, until it switches to it.
    pub(super) promoted: Option<usize>,
    /// What it has last read from each server.
    pub(super) seen: Vec<Option<Seen>>,
}

#[derive(Clone, Debug)]
pub(super) struct Seen {
    pub(super) run_id: String,
    role: String,
}

impl Sentinels {
    pub(super) fn new(servers: Vec<EmbeddedNode>) -> Self {
        Self { servers, state: Arc::default() }
    }

    /// Starts a sentinel that first polls the servers again after `phase`, and returns its number.
    pub(super) fn add(&self, primary: usize, epoch: u64, phase: Duration) -> usize {
        let mut all = lock(&self.state);
        let number = all.len();
        all.push(Sentinel {
            is_down: false,
            delay: Duration::ZERO,
            knows: [number].into(),
            primary,
            epoch,
            promoted: None,
            seen: self.servers.iter().map(read_info).collect(),
        });
        let this = self.clone();
        drop(tokio::spawn(async move {
            sleep(phase).await;
            loop {
                (0..this.servers.len()).for_each(|server| this.poll(number, server));
                sleep(POLL_INTERVAL).await;
            }
        }));
        number
    }

    pub(super) fn with<T>(&self, number: usize, change: impl FnOnce(&mut Sentinel) -> T) -> T {
        change(&mut lock(&self.state)[number])
    }

    /// Makes a sentinel read a server's ID and role, if the server answers.
    pub(super) fn poll(&self, number: usize, server: usize) {
        if let Some(seen) = read_info(&self.servers[server]) {
            self.with(number, |sentinel| sentinel.seen[server] = Some(seen));
        }
    }

    /// Makes a sentinel name `primary`, whose ID it lacks until its next poll.
    pub(super) fn switch(&self, number: usize, primary: usize, epoch: u64) {
        self.with(number, |sentinel| {
            sentinel.primary = primary;
            sentinel.epoch = epoch;
            sentinel.promoted = None;
            sentinel.seen.fill(None);
        });
        let replicas = (0..self.servers.len()).filter(|server| *server != primary);
        replicas.for_each(|server| self.poll(number, server));
    }

    /// Returns the connector of a client that reaches all sentinels through `relay`.
    pub(super) fn connector(&self, net: PipeNet, relay: Relay) -> Arc<dyn Connector> {
        Arc::new(Network { sentinels: self.clone(), net, relay })
    }

    /// Answers the commands on one connection. A question is answered from the state at its start.
    async fn serve(self, number: usize, mut stream: DuplexStream) -> io::Result<()> {
        let mut received = Vec::new();
        while stream.read_buf(&mut received).await? > 0 {
            let sentinel = self.with(number, |sentinel| sentinel.clone());
            if sentinel.is_down {
                break;
            }
            let mut replies = Vec::new();
            while let Ok(Some((frame, length))) = decode(&received) {
                received.drain(..length);
                let command = words(frame).unwrap_or_default();
                let subcommand = command.get(1).map_or_default(Vec::as_slice);
                replies.extend(self.reply(number, &sentinel, subcommand).encode(Protocol::Resp2));
            }
            sleep(sentinel.delay).await;
            stream.write_all(&replies).await?;
        }
        Ok(())
    }

    fn reply(&self, number: usize, sentinel: &Sentinel, subcommand: &[u8]) -> Reply {
        let list = |text: String| Reply::Array(text.split(' ').map(Reply::bulk).collect());
        let describe = |server: usize| {
            let seen = sentinel.seen[server].as_ref();
            let (id, role) = seen.map_or(("", ""), |seen| (&*seen.run_id, &*seen.role));
            format!("ip {} port 6379 runid {id} role-reported {role}", self.servers[server].name())
        };
        match subcommand {
            b"MYID" => Reply::bulk(format!("id{number}")),
            b"MASTER" => {
                let primary = describe(sentinel.primary);
                list(format!("{primary} config-epoch {} quorum 2", sentinel.epoch))
            }
            b"GET-MASTER-ADDR-BY-NAME" => {
                let named = sentinel.promoted.unwrap_or(sentinel.primary);
                list(format!("{} 6379", self.servers[named].name()))
            }
            b"REPLICAS" => {
                let replicas = (0..self.servers.len()).filter(|it| *it != sentinel.primary);
                Reply::Array(replicas.map(describe).map(list).collect())
            }
            b"SENTINELS" => {
                let others = sentinel.knows.iter().filter(|other| **other != number);
                let describe = |other| list(format!("ip s{other} port 26379 runid id{other}"));
                Reply::Array(others.map(describe).collect())
            }
            _ => Reply::error("ERR unknown command"),
        }
    }
}

fn read_info(server: &EmbeddedNode) -> Option<Seen> {
    if !server.is_running() {
        return None;
    }
    let is_replica = server.run(&["INFO", "replication"]).text()?.contains("role:slave");
    let role = if is_replica { "slave" } else { "master" };
    Some(Seen { run_id: server.run_id(), role: role.to_owned() })
}

/// One client's view of the network.
#[derive(Debug)]
struct Network {
    sentinels: Sentinels,
    net: PipeNet,
    relay: Relay,
}

impl Connector for Network {
    fn connect(
        &self,
        server: Server,
        abort: Abort,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let number = match &server {
            Server::Tcp { host, .. } => host.strip_prefix('s').and_then(|it| it.parse().ok()),
            _ => None,
        };
        let Some(number) = number else { return Connector::connect(&self.net, server, abort) };
        let result = if self.sentinels.with(number, |sentinel| sentinel.is_down) {
            Err(io::ErrorKind::ConnectionRefused.into())
        } else {
            let (client, relay_front) = tokio::io::duplex(PIPE_CAPACITY);
            let (relay_back, sentinel) = tokio::io::duplex(PIPE_CAPACITY);
            self.relay.join(Pipe(relay_front), ready(Ok(Pipe(relay_back))));
            drop(tokio::spawn(self.sentinels.clone().serve(number, sentinel)));
            Ok(Box::new(client) as Box<dyn Wire>)
        };
        Box::pin(ready(result))
    }
}
