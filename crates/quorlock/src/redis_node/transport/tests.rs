//! Tests of `redis_node/transport/mod.rs`.

use std::future::ready;

use futures::channel::oneshot;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::net::TcpListener;

use super::*;

#[tokio::test]
async fn a_stream_sends_at_once_and_notices_a_dead_server() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let names = Names::default();
    let wire = TcpWire::open(&names, "127.0.0.1", port, Abort::default()).await.unwrap();
    let socket = SockRef::from(&wire.stream);
    assert!(socket.tcp_nodelay().unwrap() && socket.keepalive().unwrap());
    #[cfg(target_os = "linux")]
    assert_eq!(socket.tcp_user_timeout().unwrap(), Some(KEEPALIVE));
}

/// What the server reads when the stream is dropped.
async fn end_of_a_stream(abort: bool) -> io::Result<usize> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    let given_up = Abort::default();
    let server = Server::Tcp { host: "127.0.0.1".to_owned(), port };
    let wire = Sockets::default().connect(server, given_up.clone()).await?;
    let (mut peer, _) = listener.accept().await?;
    if abort {
        given_up.set();
    }
    drop(wire);
    peer.read(&mut [0; 8]).await
}

/// The address of a server that answers no connection, since its queue is full. Other systems than
/// Linux refuse instead.
#[cfg(target_os = "linux")]
async fn silent() -> (socket2::Socket, Vec<TcpStream>, SocketAddr) {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
    let socket = socket.expect("there are sockets");
    let any: SocketAddr = ([127, 0, 0, 1], 0).into();
    socket.bind(&any.into()).expect("there are ports");
    socket.listen(0).expect("it listens");
    let address = socket.local_addr().ok().and_then(|it| it.as_socket()).expect("it has one");
    let mut queued = Vec::new();
    while let Ok(stream) = tokio::time::timeout(HEAD_START, TcpStream::connect(address)).await {
        queued.push(stream.expect("it is queued"));
    }
    (socket, queued, address)
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_silent_or_refusing_address_does_not_delay_the_next_one() {
    let (_socket, _queued, silent) = silent().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let good = listener.local_addr().unwrap();
    let refusing = {
        let gone = TcpListener::bind("127.0.0.1:0").await.unwrap();
        gone.local_addr().unwrap()
    };
    for first in [silent, refusing] {
        // The operating system gives up only after two minutes.
        let attempts = tokio::time::timeout(KEEPALIVE, dial([first, good].into_iter())).await;
        let stream = attempts.expect("the next one is tried beside it").unwrap();
        assert_eq!(stream.peer_addr().unwrap(), good);
    }
    let error = dial([refusing; 2].into_iter()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    assert_eq!(dial([].into_iter()).await.unwrap_err().kind(), io::ErrorKind::NotFound);
}

#[tokio::test]
async fn a_stream_that_is_given_up_is_reset_and_any_other_is_closed() {
    assert_eq!(end_of_a_stream(false).await.unwrap(), 0);
    let error = end_of_a_stream(true).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test(start_paused = true)]
async fn while_a_fetch_hangs_the_last_value_is_used_and_no_other_fetch_begins() {
    let latest = LastGood::default();
    assert_eq!(latest.get(|| ready(Ok(1)).boxed()).await.unwrap(), 1);
    let (end, ended) = oneshot::channel();
    let slow = || ended.map(|it| it.map_err(io::Error::other)).boxed();
    assert_eq!(latest.get(slow).await.unwrap(), 1);
    for _ in 0..3 {
        assert_eq!(latest.get(|| panic!("another fetch is running")).await.unwrap(), 1);
    }
    end.send(2).unwrap();
    // The running fetch has ended since.
    assert_eq!(latest.get(|| ready(Ok(3)).boxed()).await.unwrap(), 3);
    let failed = latest.get(|| ready(Err(io::Error::other("no such file"))).boxed()).await;
    assert_eq!(failed.unwrap_err().to_string(), "no such file");
    assert_eq!(latest.last(), Some(3));
}

#[tokio::test(start_paused = true)]
async fn all_callers_wait_for_the_first_value() {
    let latest = LastGood::default();
    let slow = || {
        let done = SystemClock.sleep_until(saturating_add(SystemClock.now(), 9 * PATIENCE));
        done.map(|()| Ok(1)).boxed()
    };
    let (one, another) =
        tokio::join!(latest.get(slow), latest.get(|| panic!("another fetch is running")));
    assert_eq!((one.unwrap(), another.unwrap()), (1, 1));
}

/// Reads `count` bytes that the server sends.
async fn read(
    limited: &mut ReadLimited,
    server: &mut (impl AsyncWrite + Unpin),
    count: usize,
) -> io::Result<usize> {
    let bytes = vec![b'x'; count];
    let mut sink = vec![0; count];
    let (sent, read) = tokio::join!(server.write_all(&bytes), limited.read_exact(&mut sink));
    sent?;
    read
}

#[tokio::test]
async fn only_more_than_was_requested_ends_the_stream() {
    let (mut server, client) = duplex(WITHOUT_REQUEST);
    let mut limited = ReadLimited::new(Box::new(client));
    limited.end_handshake();
    assert_eq!(read(&mut limited, &mut server, WITHOUT_REQUEST).await.unwrap(), WITHOUT_REQUEST);
    limited.write_all(b"0123456789").await.unwrap();
    let answer = 10 * FOR_EACH_BYTE;
    assert_eq!(read(&mut limited, &mut server, answer).await.unwrap(), answer);
    let error = read(&mut limited, &mut server, 1).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[tokio::test]
async fn requests_do_not_raise_the_limit_of_the_handshake() {
    let (mut server, client) = duplex(2 * HANDSHAKE);
    let mut limited = ReadLimited::new(Box::new(client));
    limited.write_all(&[b'x'; HANDSHAKE]).await.unwrap();
    assert_eq!(read(&mut limited, &mut server, HANDSHAKE).await.unwrap(), HANDSHAKE);
    let error = read(&mut limited, &mut server, 1).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}
