//! Connects clients to embedded nodes through in-memory pipes, with a fault-injecting relay in
//! front of each node.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use quorlock::Builder;
use quorlock::seam::{Abort, Connector, Server, Wire};
use tokio::io::DuplexStream;

use super::{EmbeddedNode, PIPE_CAPACITY};
use crate::proxy::wire::{Pipe, lock};
use crate::proxy::{Admission, Direction, Relay};
use crate::seed;

/// An in-memory network that maps host names to embedded nodes.
///
/// A fault affects every client on the network. To inject a fault between a node and just one
/// client, give each client its own `PipeNet` with the same nodes.
///
/// Clones refer to the same network. Its connections are closed when the last clone is dropped.
#[derive(Clone, Debug, Default)]
pub struct PipeNet(Arc<Mutex<BTreeMap<String, Host>>>);

#[derive(Clone, Debug)]
struct Host {
    node: EmbeddedNode,
    relay: Relay,
}

impl PipeNet {
    /// Creates a network that contains `nodes`, using each node's name as its host name.
    pub fn new(nodes: impl IntoIterator<Item = EmbeddedNode>) -> Self {
        let net = Self::default();
        for node in nodes {
            net.add(&node.name(), node);
        }
        net
    }

    /// Adds a node under the name `host`, with a new relay. This replaces any node that had the
    /// same host name.
    pub fn add(&self, host: &str, node: EmbeddedNode) {
        let relay = Relay::new();
        lock(&self.0).insert(host.to_owned(), Host { node, relay });
    }

    /// Makes the handle that `builder` builds connect through this network instead of TCP.
    pub fn attach(&self, builder: Builder) -> Builder {
        builder.connector(Arc::new(self.clone()))
    }

    /// Opens a connection to `host`. Must be called inside a tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns a `NotFound` error if the host is unknown, and `ConnectionRefused` if the node has
    /// crashed or its relay is refusing connections.
    ///
    /// A client cannot detect a crash while the relay is holding or dropping traffic. In that case,
    /// this returns a connection that receives no replies.
    pub fn connect(&self, host: &str) -> io::Result<DuplexStream> {
        let Host { node, relay } = self.host(host)?;
        let conditions = relay.conditions();
        if conditions.admission == Admission::Refuse || (conditions.is_clear() && !node.is_up()) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let server = node.connect().map(Pipe);
        let (client, near) = tokio::io::duplex(PIPE_CAPACITY);
        relay.join(Pipe(near), ready(server));
        Ok(client)
    }

    /// Returns the relay in front of `host`, which provides the full set of faults and counters.
    ///
    /// # Panics
    ///
    /// Panics if the host is unknown, as do the methods below that are shortcuts for the relay.
    #[track_caller]
    pub fn relay(&self, host: &str) -> Relay {
        match self.host(host) {
            Ok(host) => host.relay,
            Err(error) => panic!("{error}"),
        }
    }

    /// Drops all traffic between the clients and `host`. See [`Relay::partition`].
    #[track_caller]
    pub fn partition(&self, host: &str) {
        self.relay(host).partition();
    }

    /// Drops the traffic of `host` in one direction. See [`Relay::partition_oneway`].
    #[track_caller]
    pub fn partition_oneway(&self, host: &str, direction: Direction) {
        self.relay(host).partition_oneway(direction);
    }

    /// Clears all network faults for `host`. See [`Relay::repair`].
    #[track_caller]
    pub fn repair(&self, host: &str) {
        self.relay(host).repair();
    }

    /// Buffers all traffic between the clients and `host`. See [`Relay::hold`].
    #[track_caller]
    pub fn hold(&self, host: &str) {
        self.relay(host).hold();
    }

    /// Delivers the buffered traffic for `host`. See [`Relay::release`].
    #[track_caller]
    pub fn release(&self, host: &str) {
        self.relay(host).release();
    }

    fn host(&self, name: &str) -> io::Result<Host> {
        lock(&self.0).get(name).cloned().ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::NotFound,
                format!("no node named '{name}' in this network"),
            )
        })
    }
}

/// Lets quorlock connect through this network. See [`PipeNet::attach`].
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
                other => Err(io::Error::other(format!(
                    "cannot connect to {other:?}: a PipeNet only supports host names"
                ))),
            }
        })
    }

    /// Derives a seed from `QUORLOCK_SEED`. If the variable is unset, a random value is used and
    /// printed.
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
    async fn delayed_requests_on_an_old_connection_do_not_block_a_new_one() {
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
    async fn requests_in_flight_are_delivered_after_the_client_side_closes() {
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
