//! In-memory connections to fake nodes, which reply almost immediately, like a nearby server.
//!
//! `reply.rs` generates the replies.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures::future::{BoxFuture, ready};
use quorlock::seam::{Abort, Connector, Server, Wire};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::reply::{Replies, reply_uncounted};

/// A connector that treats every new connection as a different node.
#[derive(Debug, Default)]
pub(crate) struct Nodes {
    opened: AtomicUsize,
    is_counting: Arc<AtomicBool>,
}

impl Nodes {
    /// Records that callgrind has started counting instructions.
    pub(crate) fn count(&self) {
        self.is_counting.store(true, Ordering::Relaxed);
    }
}

impl Connector for Nodes {
    fn connect(&self, _: Server, _: Abort) -> BoxFuture<'static, io::Result<Box<dyn Wire>>> {
        let pipe = Pipe {
            replies: Replies::new(self.opened.fetch_add(1, Ordering::Relaxed)),
            is_counting: Arc::clone(&self.is_counting),
            output: Vec::new(),
            is_in_transit: false,
        };
        Box::pin(ready(Ok(Box::new(pipe) as Box<dyn Wire>)))
    }
}

struct Pipe {
    replies: Replies,
    is_counting: Arc<AtomicBool>,
    /// The replies that the client has not read yet.
    output: Vec<u8>,
    /// Whether the next read should return `Pending`, because no real server replies instantly.
    is_in_transit: bool,
}

impl AsyncRead for Pipe {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // No waker is needed here. The same task reads and writes, and replies only appear after a
        // write.
        if self.output.is_empty() {
            return Poll::Pending;
        }
        if std::mem::take(&mut self.is_in_transit) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let read = self.output.len().min(into.remaining());
        into.put_slice(&self.output[..read]);
        self.output.drain(..read);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        commands: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Self { replies, is_counting, output, is_in_transit } = &mut *self;
        *is_in_transit = true;
        // `reply_uncounted` toggles counting, so calling it before the measurement would turn
        // counting on instead of off.
        if is_counting.load(Ordering::Relaxed) {
            reply_uncounted(replies, commands, output);
        } else {
            output.extend(replies.to(commands));
        }
        Poll::Ready(Ok(commands.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
