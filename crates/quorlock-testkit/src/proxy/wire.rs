//! Wraps sockets, in-memory pipes and listening ports so that any task can close or reset them at
//! any time.

use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio_util::either::Either;

/// Locks a mutex and ignores poisoning, since the test that panicked has already failed.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A TCP connection or an in-memory pipe.
pub(crate) type Stream = Either<TcpStream, DuplexStream>;
pub(crate) use Either::{Left as Tcp, Right as Pipe};

/// A shared slot for a stream. If the slot is empty, reads return end of file and writes fail.
///
/// Closing the wire does not wake a task that is waiting on it. The caller must stop that task.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wire(Arc<Mutex<Option<Stream>>>);

impl Wire {
    pub(crate) fn new(stream: Stream) -> Self {
        let wire = Self::default();
        wire.fill(stream);
        wire
    }

    pub(crate) fn fill(&self, stream: Stream) {
        if let Tcp(tcp) = &stream {
            // Nagle's algorithm would distort the timing of faults. An error only means that the
            // socket is already closed.
            let _ = tcp.set_nodelay(true);
        }
        *lock(&self.0) = Some(stream);
    }

    pub(crate) async fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| {
            let mut slot = lock(&self.0);
            let Some(stream) = slot.as_mut() else { return Poll::Ready(Ok(0)) };
            let mut buf = ReadBuf::new(buf);
            ready!(Pin::new(stream).poll_read(cx, &mut buf))?;
            Poll::Ready(Ok(buf.filled().len()))
        })
        .await
    }

    pub(crate) async fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        poll_fn(|cx| match lock(&self.0).as_mut() {
            Some(stream) => Pin::new(stream).poll_write(cx, bytes),
            None => Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
        })
        .await
    }

    pub(crate) async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.write(bytes).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                n => bytes = &bytes[n..],
            }
        }
        Ok(())
    }

    /// Shuts down the write half of the connection. The read half stays open.
    pub(crate) async fn shutdown_write(&self) {
        // An error only means that the peer has already closed the connection.
        let _ = poll_fn(|cx| match lock(&self.0).as_mut() {
            Some(stream) => Pin::new(stream).poll_shutdown(cx),
            None => Poll::Ready(Ok(())),
        })
        .await;
    }

    /// Closes the connection.
    pub(crate) fn close(&self) {
        drop(lock(&self.0).take());
    }

    /// Resets the connection (TCP RST). A pipe cannot be reset, so it is closed instead.
    pub(crate) fn reset(&self) {
        if let Some(Tcp(tcp)) = lock(&self.0).take() {
            // A zero linger time turns the close into a reset. An error only means that the
            // connection is already closed.
            let _ = SockRef::from(&tcp).set_linger(Some(Duration::ZERO));
        }
    }
}

const BACKLOG: u32 = 1024;

/// A loopback port that stays reserved until this value is dropped.
///
/// A second socket is bound to the port but never listens. It keeps other programs from getting the
/// port while the listener is closed, and the operating system refuses connections during that
/// time.
#[derive(Debug)]
pub(crate) struct Port {
    addr: SocketAddr,
    /// `None` if the operating system allows only one socket per port.
    _placeholder: Option<TcpSocket>,
    listening: Option<Listening>,
    /// The runtime that serves the connections.
    runtime: Handle,
}

impl Port {
    /// Finds a free port and starts listening on it.
    pub(crate) fn open(on_accept: impl Fn(TcpStream) + Send + 'static) -> io::Result<Self> {
        Self::open_on(Ipv4Addr::LOCALHOST.into(), on_accept)
    }

    /// Like [`open`](Self::open), but on another IPv4 address of this machine.
    pub(crate) fn open_on(
        ip: IpAddr,
        on_accept: impl Fn(TcpStream) + Send + 'static,
    ) -> io::Result<Self> {
        crate::cluster::open_files::raise_limit();
        let placeholder = bind(SocketAddr::new(ip, 0))?;
        let addr = placeholder.local_addr()?;
        let (socket, placeholder) = match bind(addr) {
            Ok(socket) => (socket, Some(placeholder)),
            Err(_) => (placeholder, None),
        };
        let listening = Some(Listening::start(socket.listen(BACKLOG)?, on_accept));
        Ok(Self { addr, _placeholder: placeholder, listening, runtime: Handle::current() })
    }

    /// Stops listening, so that new connections are refused.
    pub(crate) fn close(&mut self) {
        self.listening = None;
    }

    /// Starts listening again after [`close`](Self::close).
    pub(crate) fn reopen(
        &mut self,
        on_accept: impl Fn(TcpStream) + Send + 'static,
    ) -> io::Result<()> {
        let _runtime = self.runtime.enter();
        self.listening = Some(Listening::start(bind(self.addr)?.listen(BACKLOG)?, on_accept));
        Ok(())
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }
}

fn bind(addr: SocketAddr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    Ok(socket)
}

/// A listening socket and its accept task. Connections are refused as soon as this is dropped.
#[derive(Debug)]
struct Listening {
    socket: Arc<Mutex<Option<TcpListener>>>,
    task: AbortHandle,
}

impl Listening {
    fn start(listener: TcpListener, on_accept: impl Fn(TcpStream) + Send + 'static) -> Self {
        let socket = Arc::new(Mutex::new(Some(listener)));
        let task = tokio::spawn(accept(Arc::clone(&socket), on_accept)).abort_handle();
        Self { socket, task }
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.task.abort();
        if let Some(listener) = lock(&self.socket).take() {
            // Closing the socket is not enough, because a child process that another thread is
            // spawning briefly holds a copy of it. Some operating systems cannot shut down a
            // listener, in which case it is only closed.
            let _ = SockRef::from(&listener).shutdown(Shutdown::Both);
        }
    }
}

async fn accept(socket: Arc<Mutex<Option<TcpListener>>>, on_accept: impl Fn(TcpStream)) {
    loop {
        let accepted = poll_fn(|cx| match lock(&socket).as_ref() {
            Some(listener) => listener.poll_accept(cx).map(Some),
            None => Poll::Ready(None),
        });
        match accepted.await {
            Some(Ok((stream, _))) => on_accept(stream),
            // The process is probably out of file descriptors, so an immediate retry would fail
            // too.
            Some(Err(_)) => tokio::time::sleep(Duration::from_millis(10)).await,
            None => return,
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::ErrorKind;
    use std::os::fd::AsFd;

    use super::*;

    #[tokio::test]
    async fn a_duplicated_socket_does_not_keep_the_port_open() {
        let mut port = Port::open(drop).unwrap();
        let listening = port.listening.as_ref().unwrap();
        let copy = lock(&listening.socket).as_ref().unwrap().as_fd().try_clone_to_owned().unwrap();
        port.close();
        let refused =
            std::net::TcpStream::connect(port.addr()).expect_err("the port should be closed");
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        port.reopen(drop).unwrap();
        TcpStream::connect(port.addr()).await.unwrap();
        drop(copy);
    }
}
