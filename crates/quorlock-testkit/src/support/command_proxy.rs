//! Delays, rejects or answers individual commands on their way to a node, for quorlock's own tests.
//!
//! A [`Rule`] chooses an [`Action`] for each command. [`CommandProxy`] applies it over TCP, and
//! [`intercept`] applies it in paused time. Replies stay in the order of their commands, and push
//! messages are forwarded as they arrive.
//!
//! A client may find out during its handshake which commands make a proxy hang up, but must not send
//! them afterward, because the hang-up also fails the requests in flight. The handshake ends once a
//! `SET` or a script has been forwarded. After a later hang-up, the proxy fails the test: it serves no
//! further connection, and dropping a [`CommandProxy`] panics.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::Duration;
use std::{fmt, io};

use futures::future::BoxFuture;
use quorlock::seam::{Abort, Connector, Server, Wire};
use redis_protocol::resp2;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{SetOnce, mpsc};
use tokio::task::JoinSet;

use crate::embedded::{PIPE_CAPACITY, PipeNet};
use crate::proxy::wire::{Port, lock};

/// What the proxy does with a command.
#[derive(Clone, Debug)]
pub enum Action {
    /// Forwards the command.
    Forward,
    /// Forwards the command after this time. Later commands on the connection wait for it.
    Delay(Duration),
    /// Forwards the command once the cell is set. Later commands on the connection wait for it.
    HoldUntil(Arc<SetOnce<()>>),
    /// Replies with these bytes.
    Reply(Vec<u8>),
    /// Replies with these bytes, and then closes the connection.
    HangUp(&'static [u8]),
    /// Closes the connection without replying to the pipeline's earlier commands, as twemproxy does.
    Abort,
    /// Like `Abort`, but imitates an outage, so it is allowed after the handshake too.
    Disconnect,
}

impl Action {
    /// Replies with an error, such as `LOADING the dataset`.
    pub fn reject(error: &str) -> Self {
        Self::Reply(format!("-{error}\r\n").into_bytes())
    }

    /// Returns a rule that applies this action to the matching commands, and forwards the others.
    pub fn when(self, matches: impl Fn(&[String]) -> bool + Send + Sync + 'static) -> impl Rule {
        move |words: &[String]| if matches(words) { self.clone() } else { Self::Forward }
    }

    /// Returns a rule that applies this action to the commands that contain `text`. It does not
    /// search the source of a script, which may mention keys that the command does not use.
    pub fn on(self, text: &'static str) -> impl Rule {
        self.when(move |words| {
            let words: Vec<_> =
                words.iter().filter(|word| !word.contains("redis.")).cloned().collect();
            words.join(" ").contains(text)
        })
    }
}

/// Chooses the action for a command, given its name and arguments.
pub trait Rule: Fn(&[String]) -> Action + Send + Sync + 'static {}

impl<F: Fn(&[String]) -> Action + Send + Sync + 'static> Rule for F {}

/// A TCP proxy that applies a [`Rule`]. Dropping it closes its connections.
#[derive(Debug)]
pub struct CommandProxy {
    port: Port,
    filter: Arc<Filter>,
}

impl CommandProxy {
    /// Starts a proxy for `node`. It runs on another thread, so the test may block.
    pub fn start(node: SocketAddr, rule: impl Rule) -> Self {
        Self::listen(node, Filter::new(None, rule))
    }

    /// Starts a proxy that performs `action` as soon as a client connects, and for every command.
    pub fn always(node: SocketAddr, action: Action) -> Self {
        Self::listen(node, Filter::new(Some(action.clone()), action.when(|_| true)))
    }

    /// Returns the address for clients.
    pub fn addr(&self) -> SocketAddr {
        self.port.addr()
    }

    /// Returns the commands received so far, each joined with its arguments by spaces.
    pub fn received(&self) -> Vec<String> {
        lock(&self.filter.received).clone()
    }

    /// Returns the number of bytes that the node has sent.
    pub fn reply_bytes(&self) -> usize {
        self.filter.reply_bytes.load(Ordering::SeqCst)
    }

    fn listen(node: SocketAddr, filter: Arc<Filter>) -> Self {
        static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
            let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
            runtime.expect("the proxy's runtime should start")
        });
        let _runtime = RUNTIME.enter();
        let connections = Mutex::new(JoinSet::new());
        let shared = Arc::clone(&filter);
        let port = Port::open(move |client| {
            let filter = Arc::clone(&shared);
            lock(&connections).spawn(async move {
                let server = TcpStream::connect(node).await?;
                server.set_nodelay(true)?;
                client.set_nodelay(true)?;
                filter.serve(client, server).await
            });
        });
        Self { port: port.expect("a loopback port should be free"), filter }
    }
}

impl Drop for CommandProxy {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.filter.assert_no_late_hang_up();
        }
    }
}

/// Returns a connector that applies `rule` to the commands for every node of `net`.
pub fn intercept(net: &PipeNet, rule: impl Rule) -> Arc<dyn Connector> {
    Arc::new(FilteredNet { net: net.clone(), filter: Filter::new(None, rule) })
}

/// Splits a stream into RESP values.
#[derive(Debug)]
pub struct RespReader<R> {
    stream: R,
    buffer: Vec<u8>,
}

impl<R: AsyncRead + Unpin> RespReader<R> {
    /// Creates a reader for `stream`.
    pub fn new(stream: R) -> Self {
        Self { stream, buffer: Vec::new() }
    }

    /// Returns the next command's name and arguments, or `None` if the stream has no more commands.
    pub async fn command(&mut self) -> Option<Vec<String>> {
        words(&self.value().await.ok()?)
    }

    /// Returns the bytes of the next RESP2 or RESP3 value. This method is cancel safe.
    async fn value(&mut self) -> io::Result<Vec<u8>> {
        loop {
            if let Some(length) = value_length(&self.buffer) {
                return Ok(self.buffer.drain(..length).collect());
            }
            self.buffer.reserve(PIPE_CAPACITY);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
}

/// Returns the length of the first value in `bytes`, or `None` if that value is incomplete. The RESP3
/// decoder of `redis_protocol` is unsuitable, because it rejects the reply to `COMMAND INFO`.
fn value_length(bytes: &[u8]) -> Option<usize> {
    let mut length = 0;
    let mut missing = 1;
    while missing > 0 {
        let rest = bytes.get(length..)?;
        let line = &rest[..=rest.iter().position(|byte| *byte == b'\n')?];
        length += line.len();
        missing -= 1;
        match (line[0], String::from_utf8_lossy(&line[1..]).trim_end().parse::<usize>()) {
            (b'$' | b'=' | b'!', Ok(count)) => length += count + 2,
            (b'*' | b'~' | b'>', Ok(count)) => missing += count,
            (b'%', Ok(count)) => missing += 2 * count,
            _ => {}
        }
    }
    (length <= bytes.len()).then_some(length)
}

fn words(command: &[u8]) -> Option<Vec<String>> {
    let (frame, _) = resp2::decode::decode(command).ok()??;
    let words = crate::embedded::words(frame)?;
    Some(words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect())
}

#[derive(Debug)]
struct FilteredNet {
    net: PipeNet,
    filter: Arc<Filter>,
}

impl Connector for FilteredNet {
    fn connect(&self, to: Server, abort: Abort) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let connecting = Connector::connect(&self.net, to, abort);
        let filter = Arc::clone(&self.filter);
        Box::pin(async move {
            let (near, far) = tokio::io::duplex(PIPE_CAPACITY);
            tokio::spawn(filter.serve(far, connecting.await?));
            Ok(Box::new(near) as Box<dyn Wire>)
        })
    }

    fn next_seed(&self) -> Option<u64> {
        self.net.next_seed()
    }
}

/// A rule, and a record of the traffic to which it was applied.
struct Filter {
    on_connect: Option<Action>,
    rule: Box<dyn Rule>,
    received: Mutex<Vec<String>>,
    reply_bytes: AtomicUsize,
    /// The name of the first command that has caused a hang-up after a handshake.
    late_hang_up: OnceLock<String>,
}

impl fmt::Debug for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Filter").finish_non_exhaustive()
    }
}

impl Filter {
    fn new(on_connect: Option<Action>, rule: impl Rule) -> Arc<Self> {
        let rule = Box::new(rule);
        let received = Mutex::default();
        let late_hang_up = OnceLock::new();
        Arc::new(Self { on_connect, rule, received, reply_bytes: 0.into(), late_hang_up })
    }

    fn assert_no_late_hang_up(&self) {
        if let Some(command) = self.late_hang_up.get() {
            panic!("the client sent `{command}` after its handshake, and the proxy hung up");
        }
    }

    async fn serve(self: Arc<Self>, client: impl Wire, server: impl Wire) -> io::Result<()> {
        self.assert_no_late_hang_up();
        let (from_client, to_client) = tokio::io::split(client);
        let (from_server, to_server) = tokio::io::split(server);
        let (sender, receiver) = mpsc::unbounded_channel();
        let commands = self.pass_commands(RespReader::new(from_client), to_server, sender);
        let replies = self.pass_replies(RespReader::new(from_server), to_client, receiver);
        futures::future::try_join(commands, replies).await.map(drop)
    }

    /// Applies the rule to each command, and queues its action for [`Self::pass_replies`].
    async fn pass_commands(
        &self,
        mut client: RespReader<impl AsyncRead + Unpin>,
        mut server: impl AsyncWrite + Unpin,
        unanswered: mpsc::UnboundedSender<Action>,
    ) -> io::Result<()> {
        let mut action = self.on_connect.clone().unwrap_or(Action::Reply(Vec::new()));
        let mut command = Vec::new();
        let mut has_shaken_hands = false;
        loop {
            unanswered.send(action.clone()).map_err(io::Error::other)?;
            match action {
                Action::Forward => {}
                Action::Delay(delay) => tokio::time::sleep(delay).await,
                Action::HoldUntil(cell) => *cell.wait().await,
                Action::Reply(_) => command.clear(),
                Action::HangUp(_) => return Ok(()),
                Action::Abort | Action::Disconnect => {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
            }
            server.write_all(&command).await?;
            command = client.value().await.unwrap_or_default();
            let Some(words) = words(&command) else { return Ok(()) };
            lock(&self.received).push(words.join(" "));
            action = (self.rule)(&words);
            match action {
                Action::HangUp(_) | Action::Abort if has_shaken_hands => {
                    self.late_hang_up.get_or_init(|| words[0].clone());
                }
                Action::Forward | Action::Delay(_) | Action::HoldUntil(_) => {
                    has_shaken_hands |= ["SET", "EVAL", "EVALSHA"].contains(&&*words[0]);
                }
                _ => {}
            }
        }
    }

    async fn pass_replies(
        &self,
        mut server: RespReader<impl AsyncRead + Unpin>,
        mut client: impl AsyncWrite + Unpin,
        mut unanswered: mpsc::UnboundedReceiver<Action>,
    ) -> io::Result<()> {
        let mut awaits_server = false;
        loop {
            tokio::select! {
                biased;
                action = unanswered.recv(), if !awaits_server => match action {
                    None => return Ok(()),
                    Some(Action::Reply(reply)) => client.write_all(&reply).await?,
                    Some(Action::HangUp(reply)) => client.write_all(reply).await?,
                    Some(_) => awaits_server = true,
                },
                value = server.value() => {
                    let value = value?;
                    // The reply to `SUBSCRIBE` is a push message.
                    if !value.starts_with(b">") || value.starts_with(b">3\r\n$9\r\nsubscribe") {
                        awaits_server = false;
                    }
                    self.reply_bytes.fetch_add(value.len(), Ordering::SeqCst);
                    client.write_all(&value).await?;
                }
            }
        }
    }
}
