//! Servers of ours in front of a node: one answers some commands itself, as a proxy or a managed
//! service does, one leads to another server later, as a name does.

use quorlock_testkit::Cluster;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// What becomes of a command.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    /// The node answers it.
    HandOn,
    /// These bytes are the answer.
    Says(Vec<u8>),
    /// These bytes, and then the end of the connection.
    HangsUp(&'static [u8]),
    /// Nothing, to this and to all that follows.
    Silence,
}

/// A connection begins with a command without words: then nothing is said where that is handed on.
type Rule = dyn Fn(&[String]) -> Act + Send + Sync;

/// Dropped, it ends with all of its connections.
pub(crate) struct InBetween {
    pub(crate) address: SocketAddr,
    heard: Arc<Mutex<Vec<String>>>,
    _serving: JoinSet<()>,
}

impl InBetween {
    pub(crate) async fn start(
        node: SocketAddr,
        rule: impl Fn(&[String]) -> Act + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port");
        let address = listener.local_addr().expect("it is bound");
        let heard = Arc::<Mutex<Vec<String>>>::default();
        let mut serving = JoinSet::new();
        serving.spawn(serve(listener, node, Arc::new(rule), Arc::clone(&heard)));
        Self { address, heard, _serving: serving }
    }

    /// All commands so far, each with its arguments.
    pub(crate) fn heard(&self) -> Vec<String> {
        self.heard.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// One in front of each of the last `count` nodes, and the URLs by which all nodes are reached.
pub(crate) async fn in_front_of_last(
    cluster: &Cluster,
    count: usize,
    rule: impl Fn(&[String]) -> Act + Clone + Send + Sync + 'static,
) -> (Vec<InBetween>, Vec<String>) {
    let (mut all, mut urls) = (Vec::new(), cluster.urls());
    for (node, url) in cluster.nodes().iter().zip(&mut urls).skip(cluster.len() - count) {
        let node = node.addr();
        let between = InBetween::start(node, rule.clone()).await;
        *url = url.replace(&node.to_string(), &between.address.to_string());
        all.push(between);
    }
    (all, urls)
}

async fn serve(
    listener: TcpListener,
    node: SocketAddr,
    rule: Arc<Rule>,
    heard: Arc<Mutex<Vec<String>>>,
) {
    let mut connections = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        let (rule, heard) = (Arc::clone(&rule), Arc::clone(&heard));
        connections.spawn(async move {
            // An error is that one of the two has left.
            drop(converse(near, node, &*rule, &heard).await);
        });
    }
}

async fn converse(
    near: TcpStream,
    node: SocketAddr,
    rule: &Rule,
    heard: &Mutex<Vec<String>>,
) -> io::Result<()> {
    let (near_read, mut near) = near.into_split();
    let (far_read, mut far) = TcpStream::connect(node).await?.into_split();
    let (mut commands, mut answers) = (BufReader::new(near_read), BufReader::new(far_read));
    let mut words = Vec::new();
    let mut bytes = Vec::new();
    loop {
        match rule(&words) {
            Act::HandOn if words.is_empty() => {}
            Act::HandOn => {
                far.write_all(&bytes).await?;
                near.write_all(&answer(&mut answers).await?).await?;
            }
            Act::Says(said) => near.write_all(&said).await?,
            Act::HangsUp(said) => return near.write_all(said).await,
            Act::Silence => std::future::pending().await,
        }
        bytes = value(&mut commands).await?;
        words = words_of(&bytes);
        heard.lock().unwrap_or_else(PoisonError::into_inner).push(words.join(" "));
    }
}

/// The next answer, with what the node tells unasked before it.
async fn answer(read: &mut BufReader<OwnedReadHalf>) -> io::Result<Vec<u8>> {
    let mut all = Vec::new();
    loop {
        let next = value(read).await?;
        all.extend_from_slice(&next);
        if !next.starts_with(b">") {
            return Ok(all);
        }
    }
}

/// The bytes of one value, whatever it is made of.
async fn value(read: &mut BufReader<OwnedReadHalf>) -> io::Result<Vec<u8>> {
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

/// Those of a command, which is a list of strings.
fn words_of(command: &[u8]) -> Vec<String> {
    match redis::parse_redis_value(command) {
        Ok(redis::Value::Array(words)) => {
            let text = |word| redis::from_redis_value(word).unwrap_or_default();
            words.into_iter().map(text).collect()
        }
        _ => vec![String::from_utf8_lossy(command).into_owned()],
    }
}

/// Dropped, it ends with all of its connections.
pub(crate) struct Forwarding {
    pub(crate) address: SocketAddr,
    leads_to: Arc<Mutex<SocketAddr>>,
    _serving: JoinSet<()>,
}

impl Forwarding {
    /// Hands on every connection to `address`, where port 0 is any that is free.
    pub(crate) async fn from(address: &str, server: SocketAddr) -> Self {
        let listener = TcpListener::bind(address).await.expect("the port is free there");
        let address = listener.local_addr().expect("it is bound");
        let leads_to = Arc::new(Mutex::new(server));
        let mut serving = JoinSet::new();
        serving.spawn(forward(listener, Arc::clone(&leads_to)));
        Self { address, leads_to, _serving: serving }
    }

    pub(crate) fn leads_to(&self, server: SocketAddr) {
        *self.leads_to.lock().unwrap_or_else(PoisonError::into_inner) = server;
    }
}

async fn forward(listener: TcpListener, leads_to: Arc<Mutex<SocketAddr>>) {
    let mut connections = JoinSet::new();
    while let Ok((mut near, _)) = listener.accept().await {
        let to = *leads_to.lock().unwrap_or_else(PoisonError::into_inner);
        connections.spawn(async move {
            let Ok(mut far) = TcpStream::connect(to).await else { return };
            // Ends when one of them does.
            let _ = copy_bidirectional(&mut near, &mut far).await;
        });
    }
}
