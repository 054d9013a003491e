//! How a stream of bytes to a server is opened, limited and closed. Tests replace the
//! [`Connector`].
//!
//! Addresses of names and certificates are fetched anew for every connection, by a thread for
//! blocking work. All of these threads may be busy or stuck, so the last good value is used when
//! fetching takes too long. A stream fails when the server sends far more than the client has
//! requested: the parser keeps each answer until it is complete, so an answer without end would
//! fill the memory.

#[cfg(feature = "tls")]
pub(crate) mod tls;

use std::collections::BTreeMap;
use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryFutureExt};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, lookup_host};

use crate::redis_node::protocol::address::Server;
use crate::runtime::clock::{Clock, SystemClock, saturating_add};
use crate::runtime::lock;

/// The most common reason why a connection is accepted and then closed without a reply.
pub(crate) const DOWN_BEHIND_PROXY: &str =
    "the server may be down behind a proxy or a published container port";

/// After how long a silent server is probed, and how long sent bytes may stay unacknowledged.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// How long one address is tried alone before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(250);

/// How long a fetch is waited for where there is an older value. An attempt to connect has time for
/// two of these.
const PATIENCE: Duration = Duration::from_millis(500);

/// The most bytes that may come during the handshake, whose answers are a few kilobytes.
const HANDSHAKE: usize = 64 << 10;
/// The most bytes that may come without a request after the handshake. Replies about locks have a
/// few bytes.
const WITHOUT_REQUEST: usize = 4 << 20;
/// How many bytes more may come for each byte that is sent after the handshake.
const FOR_EACH_BYTE: usize = 64;

/// A stream of bytes to a server.
pub trait Wire: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Wire for T {}

/// Opens streams.
pub trait Connector: fmt::Debug + Send + Sync + 'static {
    /// Opens a stream to `server`. Once `abort` is set, closing the stream discards all that the
    /// server has not acknowledged.
    fn connect(
        &self,
        server: Server,
        abort: Abort,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>>;

    /// Returns a seed for all random choices of one new handle. A simulated network provides one to
    /// make tests reproducible. Handles that share a node must get different seeds.
    fn next_seed(&self) -> Option<u64> {
        None
    }
}

/// Whether a stream has to be closed with linger 0: the commands that are still on their way on an
/// abandoned connection must not arrive after those of a newer one (H5, late delivery).
#[derive(Clone, Debug, Default)]
pub struct Abort {
    is_set: Arc<AtomicBool>,
    awaits_tls: Arc<AtomicBool>,
}

impl Abort {
    pub(crate) fn set(&self) {
        self.is_set.store(true, Ordering::SeqCst);
    }

    fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Whether the server still has to answer the TLS handshake. A server without TLS waits for the
    /// end of a line instead.
    pub(crate) fn awaits_tls(&self) -> bool {
        self.awaits_tls.load(Ordering::SeqCst)
    }

    #[cfg(feature = "tls")]
    fn note_awaits_tls(&self, awaits: bool) {
        self.awaits_tls.store(awaits, Ordering::SeqCst);
    }
}

/// Sockets of the operating system.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sockets {
    pub(crate) names: Names,
    #[cfg(feature = "tls")]
    pub(crate) certificates: tls::Certificates,
}

impl Connector for Sockets {
    fn connect(
        &self,
        server: Server,
        abort: Abort,
    ) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        #[cfg(feature = "tls")]
        let certificates = self.certificates.clone();
        let names = self.names.clone();
        Box::pin(async move {
            let wire: Box<dyn Wire> = match server {
                Server::Tcp { host, port } => {
                    Box::new(TcpWire::open(&names, &host, port, abort).await?)
                }
                #[cfg(feature = "tls")]
                Server::Tls { host, port, name } => {
                    let tcp = TcpWire::open(&names, &host, port, abort.clone()).await?;
                    abort.note_awaits_tls(true);
                    let tls = tls::wrap(name, tcp, certificates).await;
                    abort.note_awaits_tls(false);
                    Box::new(tls?)
                }
                #[cfg(unix)]
                Server::Unix { path } => Box::new(tokio::net::UnixStream::connect(path).await?),
                #[allow(unreachable_patterns, reason = "which kinds are left depends on features")]
                other => {
                    let what = format!("{other:?} is not supported by this build");
                    return Err(io::Error::new(io::ErrorKind::Unsupported, what));
                }
            };
            Ok(wire)
        })
    }
}

/// Connects to one of these addresses, in their order. A silent address does not delay the next one
/// for long (RFC 8305).
async fn dial(mut addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = FuturesUnordered::new();
    let mut error = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    loop {
        let next = addresses.next();
        let head_start = match next {
            Some(_) => SystemClock.sleep_until(saturating_add(SystemClock.now(), HEAD_START)),
            None => Box::pin(pending()),
        };
        attempts.extend(next.map(TcpStream::connect));
        tokio::select! {
            biased;
            outcome = attempts.next() => match outcome {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(why)) => error = why,
                None => return Err(error),
            },
            () = head_start => {}
        }
    }
}

/// A TCP stream that is reset when it is dropped, once its [`Abort`] is set.
pub(crate) struct TcpWire {
    stream: TcpStream,
    abort: Abort,
}

impl TcpWire {
    async fn open(names: &Names, host: &str, port: u16, abort: Abort) -> io::Result<Self> {
        let stream = dial(names.addresses(host, port).await?.into_iter()).await?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        socket.set_tcp_keepalive(
            &TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE),
        )?;
        #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
        socket.set_tcp_user_timeout(Some(KEEPALIVE))?;
        Ok(Self { stream, abort })
    }
}

impl Drop for TcpWire {
    fn drop(&mut self) {
        if self.abort.is_set() {
            // If this fails, the next connection still has the server close this one
            // (`CLIENT KILL`).
            drop(SockRef::from(&self.stream).set_linger(Some(Duration::ZERO)));
        }
    }
}

impl AsyncRead for TcpWire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TcpWire {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// The last addresses of each name that a handle has looked up.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names(Arc<Mutex<BTreeMap<String, Addresses>>>);

/// The addresses of one name. Their port is that of the node that was looked up last.
type Addresses = Arc<LastGood<Vec<SocketAddr>>>;

impl Names {
    /// Looks a name up. If that fails or takes too long, returns the last addresses: every new
    /// connection checks which server answers before that may grant locks.
    ///
    /// # Errors
    ///
    /// The lookup has failed, and the name never had an address.
    pub(crate) async fn addresses(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(vec![(address, port).into()]);
        }
        let known = Arc::clone(lock(&self.0).entry(host.to_owned()).or_default());
        let name = host.to_owned();
        let look_up = || async move { Ok(lookup_host((name, port)).await?.collect()) }.boxed();
        let mut addresses = match known.get(look_up).await {
            Ok(addresses) => addresses,
            Err(error) => known.last().ok_or(error)?,
        };
        addresses.iter_mut().for_each(|address| address.set_port(port));
        Ok(addresses)
    }
}

type Fetch<T> = Shared<BoxFuture<'static, Result<T, Arc<io::Error>>>>;

/// A value that one thread at a time fetches: all who need it meanwhile wait for the same fetch.
pub(crate) struct LastGood<T: Clone>(Mutex<Cache<T>>);

struct Cache<T: Clone> {
    last: Option<T>,
    fetching: Option<Fetch<T>>,
}

impl<T: Clone> Cache<T> {
    fn end(&mut self, fetch: &Fetch<T>, fetched: &Result<T, Arc<io::Error>>) {
        if self.fetching.as_ref().is_some_and(|fetching| fetching.ptr_eq(fetch)) {
            self.fetching = None;
            if let Ok(fetched) = fetched {
                self.last = Some(fetched.clone());
            }
        }
    }
}

impl<T: Clone + Send + Sync + 'static> LastGood<T> {
    pub(crate) fn last(&self) -> Option<T> {
        lock(&self.0).last.clone()
    }

    /// Fetches the value, or waits for the fetch that is running. If that takes too long and there
    /// is an older value, returns the older one, and the fetch goes on.
    ///
    /// # Errors
    ///
    /// `fetch` has failed.
    pub(crate) async fn get(
        &self,
        fetch: impl FnOnce() -> BoxFuture<'static, io::Result<T>>,
    ) -> io::Result<T> {
        let (fetching, last) = self.begin(fetch);
        let too_long = match last {
            Some(_) => SystemClock.sleep_until(saturating_add(SystemClock.now(), PATIENCE)),
            None => Box::pin(pending()),
        };
        tokio::select! {
            biased;
            fetched = fetching.clone() => {
                lock(&self.0).end(&fetching, &fetched);
                fetched.map_err(|error| io::Error::new(error.kind(), error))
            }
            () = too_long => last.ok_or_else(|| io::ErrorKind::TimedOut.into()),
        }
    }

    fn begin(
        &self,
        fetch: impl FnOnce() -> BoxFuture<'static, io::Result<T>>,
    ) -> (Fetch<T>, Option<T>) {
        let mut state = lock(&self.0);
        // A fetch whose callers have all stopped waiting may have ended long ago.
        if let Some(left) = state.fetching.clone()
            && let Some(fetched) = left.clone().now_or_never()
        {
            state.end(&left, &fetched);
        }
        let begin = || fetch().map_err(Arc::new).boxed().shared();
        (state.fetching.get_or_insert_with(begin).clone(), state.last.clone())
    }
}

impl<T: Clone> Default for LastGood<T> {
    fn default() -> Self {
        Self(Mutex::new(Cache { last: None, fetching: None }))
    }
}

impl<T: Clone> fmt::Debug for LastGood<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LastGood")
    }
}

/// A stream that counts how many bytes may still come.
pub(crate) struct ReadLimited {
    wire: Box<dyn Wire>,
    allowed: usize,
    /// How many bytes more may come for each byte that is sent: none during the handshake.
    for_each_byte: usize,
}

impl ReadLimited {
    pub(crate) fn new(wire: Box<dyn Wire>) -> Self {
        Self { wire, allowed: HANDSHAKE, for_each_byte: 0 }
    }

    /// Ends the handshake: from now on each request allows more bytes.
    pub(crate) fn end_handshake(&mut self) {
        (self.allowed, self.for_each_byte) = (WITHOUT_REQUEST, FOR_EACH_BYTE);
    }
}

impl AsyncRead for ReadLimited {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.wire).poll_read(cx, buf);
        let came = buf.filled().len() - before;
        match self.allowed.checked_sub(came) {
            Some(left) => {
                self.allowed = left;
                read
            }
            None => Poll::Ready(Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it sent far more than it was asked for",
            ))),
        }
    }
}

impl AsyncWrite for ReadLimited {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.wire).poll_write(cx, buf);
        if let Poll::Ready(Ok(bytes)) = &written {
            self.allowed = WITHOUT_REQUEST
                .min(self.allowed.saturating_add(bytes.saturating_mul(self.for_each_byte)));
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
