//! TCP servers that sit between a client and a node.
//!
//! [`Interceptor`] replies to some commands itself, like a proxy or a managed service.
//! [`Forwarder`] can be pointed at a different server, like a host name whose address changes.

use quorlock_testkit::Cluster;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// How an [`Interceptor`] handles a command.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// Forwards the command to the node and relays the reply.
    Forward,
    /// Replies with these bytes.
    Sends(Vec<u8>),
    /// Replies with these bytes, then closes the connection.
    HangsUp(&'static [u8]),
    /// Never replies to this command or to any later command on the connection.
    Silence,
}

/// Chooses the action for a command.
///
/// The rule is also called with an empty slice when a connection opens, so that it can act before
/// the first command. In that case `Forward` does nothing.
type Rule = dyn Fn(&[String]) -> Action + Send + Sync;

/// A proxy that applies a [`Rule`] to each command. Dropping it closes all of its connections.
pub(crate) struct Interceptor {
    pub(crate) address: SocketAddr,
    received: Arc<Mutex<Vec<String>>>,
    _serving: JoinSet<()>,
}

impl Interceptor {
    pub(crate) async fn start(
        node: SocketAddr,
        rule: impl Fn(&[String]) -> Action + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port is free");
        let address = listener.local_addr().expect("the listener is bound");
        let received = Arc::<Mutex<Vec<String>>>::default();
        let mut serving = JoinSet::new();
        serving.spawn(serve(listener, node, Arc::new(rule), Arc::clone(&received)));
        Self { address, received, _serving: serving }
    }

    /// Returns the commands received so far, each joined with its arguments by spaces.
    pub(crate) fn received(&self) -> Vec<String> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Puts an [`Interceptor`] in front of each of the last `count` nodes. Returns them along with the
/// URLs to use for all nodes.
pub(crate) async fn intercept_last(
    cluster: &Cluster,
    count: usize,
    rule: impl Fn(&[String]) -> Action + Clone + Send + Sync + 'static,
) -> (Vec<Interceptor>, Vec<String>) {
    let (mut all, mut urls) = (Vec::new(), cluster.urls());
    for (node, url) in cluster.nodes().iter().zip(&mut urls).skip(cluster.len() - count) {
        let node = node.addr();
        let proxy = Interceptor::start(node, rule.clone()).await;
        *url = url.replace(&node.to_string(), &proxy.address.to_string());
        all.push(proxy);
    }
    (all, urls)
}

async fn serve(
    listener: TcpListener,
    node: SocketAddr,
    rule: Arc<Rule>,
    received: Arc<Mutex<Vec<String>>>,
) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let (rule, received) = (Arc::clone(&rule), Arc::clone(&received));
        connections.spawn(async move {
            // An error means that the client or the node has disconnected.
            drop(relay(client, node, &*rule, &received).await);
        });
    }
}

async fn relay(
    client: TcpStream,
    node: SocketAddr,
    rule: &Rule,
    received: &Mutex<Vec<String>>,
) -> io::Result<()> {
    let (client_read, mut client) = client.into_split();
    let (server_read, mut server) = TcpStream::connect(node).await?.into_split();
    let (mut commands, mut replies) = (BufReader::new(client_read), BufReader::new(server_read));
    let mut words = Vec::new();
    let mut bytes = Vec::new();
    loop {
        match rule(&words) {
            Action::Forward if words.is_empty() => {}
            Action::Forward => {
                server.write_all(&bytes).await?;
                client.write_all(&read_reply(&mut replies).await?).await?;
            }
            Action::Sends(reply) => client.write_all(&reply).await?,
            Action::HangsUp(reply) => return client.write_all(reply).await,
            Action::Silence => std::future::pending().await,
        }
        bytes = read_value(&mut commands).await?;
        words = parse_command(&bytes);
        received.lock().unwrap_or_else(PoisonError::into_inner).push(words.join(" "));
    }
}

/// Reads the next reply, together with any push messages that precede it.
async fn read_reply(read: &mut BufReader<OwnedReadHalf>) -> io::Result<Vec<u8>> {
    let mut all = Vec::new();
    loop {
        let next = read_value(read).await?;
        all.extend_from_slice(&next);
        // `SUBSCRIBE` is confirmed by a push message.
        if !next.starts_with(b">") || next.starts_with(b">3\r\n$9\r\nsubscribe") {
            return Ok(all);
        }
    }
}

/// Reads the raw bytes of one RESP value, including its nested values.
async fn read_value(read: &mut BufReader<OwnedReadHalf>) -> io::Result<Vec<u8>> {
    let (mut bytes, mut left) = (Vec::new(), 1);
    while left > 0 {
        left -= 1;
        let begin = bytes.len();
        if read.read_until(b'\n', &mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let line = String::from_utf8_lossy(&bytes[begin..]).into_owned();
        let count: usize = line[1..].trim_end().parse().unwrap_or_default();
        match line.as_bytes()[0] {
            b'$' | b'=' | b'!' if !line.starts_with("$-1") => {
                let end = bytes.len();
                bytes.resize(end + count + 2, 0);
                read.read_exact(&mut bytes[end..]).await?;
            }
            b'*' | b'~' | b'>' => left += count,
            b'%' => left += 2 * count,
            _ => {}
        }
    }
    Ok(bytes)
}

/// Splits a RESP command into its name and arguments. Any other input is returned as one string.
fn parse_command(command: &[u8]) -> Vec<String> {
    match redis::parse_redis_value(command) {
        Ok(redis::Value::Array(words)) => {
            let text = |word| redis::from_redis_value(word).unwrap_or_default();
            words.into_iter().map(text).collect()
        }
        _ => vec![String::from_utf8_lossy(command).into_owned()],
    }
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
