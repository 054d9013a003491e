//! Test helpers: a minimal client that compares replies byte for byte, and polling with a timeout.

use std::time::Duration;

use quorlock_testkit::poll;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// A TCP or in-memory connection to a node.
pub(crate) struct Raw<S>(pub(crate) S);

impl<S: AsyncRead + AsyncWrite + Unpin> Raw<S> {
    /// Sends a space-separated command without waiting for the reply.
    pub(crate) async fn send(&mut self, command: &str) {
        let words: Vec<&str> = command.split(' ').collect();
        let mut bytes = format!("*{}\r\n", words.len());
        for word in words {
            bytes += &format!("${}\r\n{word}\r\n", word.len());
        }
        self.0.write_all(bytes.as_bytes()).await.expect("the connection should be open");
    }

    /// Asserts that the next bytes received are exactly `bytes`.
    #[track_caller]
    pub(crate) fn expect(&mut self, bytes: &str) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        async move {
            let mut read = vec![0; bytes.len()];
            let result = tokio::time::timeout(TIMEOUT, self.0.read_exact(&mut read)).await;
            assert!(
                matches!(result, Ok(Ok(_))),
                "{caller}: expected {bytes:?}, got {result:?} after reading {:?}",
                String::from_utf8_lossy(&read)
            );
            assert_eq!(String::from_utf8_lossy(&read), bytes, "{caller}");
        }
    }

    /// Sends a command and asserts that the reply is `reply`.
    pub(crate) async fn ask(&mut self, command: &str, reply: &str) {
        self.send(command).await;
        self.expect(reply).await;
    }

    /// Asserts that for one second, nothing is received and the connection stays open.
    pub(crate) async fn expect_silence(&mut self) {
        let read = tokio::time::timeout(Duration::from_secs(1), self.0.read_u8()).await;
        assert!(read.is_err(), "expected no data, got {read:?}");
    }

    /// Waits for the peer to close the connection and returns the kind of the resulting read error.
    pub(crate) async fn end(&mut self) -> std::io::ErrorKind {
        let read = tokio::time::timeout(TIMEOUT, self.0.read_u8()).await;
        read.expect("the connection should close in time")
            .expect_err("expected no more data")
            .kind()
    }
}

/// The timeout for operations in these tests. It is far longer than any of them should take.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// Polls `condition` until it returns `true`, and panics if that takes longer than [`TIMEOUT`].
#[track_caller]
pub(crate) fn eventually(what: &str, condition: impl Fn() -> bool) -> impl Future<Output = ()> {
    poll::eventually(TIMEOUT, what, async move || condition())
}
