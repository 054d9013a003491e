//! Puts TCP servers between a client and its nodes.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use quorlock_testkit::Cluster;
use quorlock_testkit::command_proxy::{CommandProxy, Rule};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Puts a [`CommandProxy`] in front of each of the last `count` nodes. Returns them along with the
/// URLs to use for all nodes.
pub(crate) fn intercept_last(
    cluster: &Cluster,
    count: usize,
    rule: impl Rule + Clone,
) -> (Vec<CommandProxy>, Vec<String>) {
    let mut proxies = Vec::new();
    let mut urls = cluster.urls();
    for (node, url) in cluster.nodes().iter().zip(&mut urls).skip(cluster.len() - count) {
        let proxy = CommandProxy::start(node.addr(), rule.clone());
        *url = url.replace(&node.addr().to_string(), &proxy.addr().to_string());
        proxies.push(proxy);
    }
    (proxies, urls)
}

/// A TCP forwarder whose target can be changed. Dropping it closes all of its connections.
pub(crate) struct Forwarder {
    pub(crate) address: SocketAddr,
    target: Arc<Mutex<SocketAddr>>,
    _serving: JoinSet<()>,
}

impl Forwarder {
    /// Listens on `address` and forwards each connection to `server`. Port 0 selects a free port.
    pub(crate) async fn from(address: &str, server: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.expect("the address is available");
        let address = listener.local_addr().expect("the listener is bound");
        let target = Arc::new(Mutex::new(server));
        let mut serving = JoinSet::new();
        serving.spawn(forward(listener, Arc::clone(&target)));
        Self { address, target, _serving: serving }
    }

    /// Forwards new connections to `server`. Existing connections are not affected.
    pub(crate) fn redirect_to(&self, server: SocketAddr) {
        *self.target.lock().unwrap_or_else(PoisonError::into_inner) = server;
    }
}

async fn forward(listener: TcpListener, target: Arc<Mutex<SocketAddr>>) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let to = *target.lock().unwrap_or_else(PoisonError::into_inner);
        connections.spawn(async move {
            let Ok(mut server) = TcpStream::connect(to).await else { return };
            // The copy ends when the connection is closed or fails.
            let _ = copy_bidirectional(&mut client, &mut server).await;
        });
    }
}
