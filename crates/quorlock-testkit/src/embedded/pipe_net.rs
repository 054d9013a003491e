//! A network of in-memory pipes: host names with embedded nodes, and a relay for faults in front of
//! each.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use quorlock::seam::{Abort, Connector, Server, Wire};
use tokio::io::DuplexStream;

use super::{EmbeddedNode, PIPE};
use crate::proxy::wire::{Pipe, lock};
use crate::proxy::{Admission, Direction, Relay};
use crate::seed;

/// Maps host names to embedded nodes. Clones are handles to the same network; its connections end
/// when the last one is dropped.
///
/// A fault affects all clients of this network. For a fault between a node and only one client,
/// give each client a network of its own, with the same nodes.
#[derive(Clone, Debug, Default)]
pub struct PipeNet(Arc<Mutex<BTreeMap<String, Host>>>);

#[derive(Clone, Debug)]
struct Host {
    node: EmbeddedNode,
    relay: Relay,
}

impl PipeNet {
    /// A network of these nodes. The host name of each is its own name.
    pub fn new(nodes: impl IntoIterator<Item = EmbeddedNode>) -> Self {
        let net = Self::default();
        for node in nodes {
            net.add(&node.name(), node);
        }
        net
    }

    /// Adds a node with this host name, and a new relay. Replaces the node that had this name.
    pub fn add(&self, host: &str, node: EmbeddedNode) {
        let relay = Relay::new();
        lock(&self.0).insert(host.to_owned(), Host { node, relay });
    }

    /// Connects to the node with this name. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// `NotFound` for an unknown name. `ConnectionRefused` if the node has crashed, or if its relay
    /// refuses connections. While the relay holds or loses messages, a client cannot notice a
    /// crash: it gets a connection without replies.
    pub fn connect(&self, host: &str) -> io::Result<DuplexStream> {
        let Host { node, relay } = self.host(host)?;
        let conditions = relay.conditions();
        if conditions.admission == Admission::Refuse || (conditions.is_clear() && !node.is_up()) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let server = node.connect().map(Pipe);
        let (client, near) = tokio::io::duplex(PIPE);
        relay.join(Pipe(near), ready(server));
        Ok(client)
    }

    /// The relay in front of this node, with all its faults and counters.
    ///
    /// # Panics
    /// If no node has this name.
    #[track_caller]
    pub fn relay(&self, host: &str) -> Relay {
        match self.host(host) {
            Ok(host) => host.relay,
            Err(error) => panic!("{error}"),
        }
    }

    /// Loses everything between clients and this node, in both directions: see
    /// [`Relay::partition`].
    #[track_caller]
    pub fn partition(&self, host: &str) {
        self.relay(host).partition();
    }

    /// Loses everything in this direction: see [`Relay::partition_oneway`].
    #[track_caller]
    pub fn partition_oneway(&self, host: &str, direction: Direction) {
        self.relay(host).partition_oneway(direction);
    }

    /// Ends all faults of this relay: see [`Relay::repair`].
    #[track_caller]
    pub fn repair(&self, host: &str) {
        self.relay(host).repair();
    }

    /// Holds all bytes back: see [`Relay::hold`].
    #[track_caller]
    pub fn hold(&self, host: &str) {
        self.relay(host).hold();
    }

    /// Delivers what was held back: see [`Relay::release`].
    #[track_caller]
    pub fn release(&self, host: &str) {
        self.relay(host).release();
    }

    fn host(&self, name: &str) -> io::Result<Host> {
        lock(&self.0).get(name).cloned().ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("no node is called '{name}' in this network"),
            )
        })
    }
}

/// Lets quorlock connect over these pipes: for `Builder::connector`, in tests with paused time.
impl Connector for PipeNet {
    fn connect(
        &self,
        server: Server,
        _abort: Abort,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let net = self.clone();
        Box::pin(async move {
            match server {
                Server::Tcp { host, .. } => {
                    Ok(Box::new(Self::connect(&net, &host)?) as Box<dyn Wire>)
                }
                other => Err(io::Error::other(format!("a pipe leads to a host, not to {other:?}"))),
            }
        })
    }

    /// Derives a seed from `QUORLOCK_SEED`, or from a random number that it prints.
    fn next_seed(&self) -> Option<u64> {
        let count = |node: &EmbeddedNode| node.0.seeded_handles.fetch_add(1, Ordering::Relaxed);
        let hosts = lock(&self.0);
        let earlier = hosts.values().map(|host| (host.node.name(), count(&host.node)));
        seed::for_handle(&earlier.collect::<Vec<_>>())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncWriteExt;
    use tokio::time::sleep;

    use super::*;

    const SET: &[u8] = b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nt\r\n";
    const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

    #[tokio::test(start_paused = true)]
    async fn what_an_older_connection_sent_arrives_late_and_does_not_hold_up_a_newer_one() {
        let net = PipeNet::new([EmbeddedNode::pipe("n")]);
        let node = net.host("n").unwrap().node;
        let mut old = net.connect("n").unwrap();
        assert!(net.relay("n").delay_open_links());
        old.write_all(SET).await.unwrap();
        drop(old);
        let mut new = net.connect("n").unwrap();
        new.write_all(PING).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        assert_eq!((node.log(), node.keys().len()), (vec!["PING".to_owned()], 0));
        net.relay("n").deliver();
        sleep(Duration::from_millis(1)).await;
        assert_eq!(node.keys(), ["a"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_is_cut_off_at_its_own_end_is_still_heard() {
        let net = PipeNet::new([EmbeddedNode::pipe("n")]);
        let node = net.host("n").unwrap().node;
        let mut client = net.connect("n").unwrap();
        net.relay("n").slow(Duration::from_millis(50));
        client.write_all(SET).await.unwrap();
        sleep(Duration::from_millis(1)).await;
        net.relay("n").hang_up();
        assert!(client.write_all(SET).await.is_err());
        assert_eq!(node.commands(), 0);
        sleep(Duration::from_millis(100)).await;
        assert_eq!((node.commands(), node.connections()), (1, 0));
        assert_eq!(net.relay("n").connections(), 0);
    }
}
