//! The commands and answers of one connection: commands leave in the order in which they were
//! pushed, and each answer goes to the request that waits for it.
//!
//! A caller only leaves its command in the [`Pipeline`]. The [`Driver`] does the input and output:
//! the task that serves all connections of a handle polls it, and it sends everything that is
//! queued at once.

mod batch;
pub(crate) mod decoder;

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::channel::oneshot;
use futures::future::join_all;
use futures::task::AtomicWaker;
use redis::{Cmd, PushInfo, RedisError, RedisResult, Value};
use tokio::io::AsyncWrite;

use self::batch::{Awaited, Batchable, KEPT_ANSWERS, MAX_BATCH, SendQueue};
use self::decoder::Decoder;
use crate::error::NodeErrorKind;
use crate::quorum::message::Reply;
use crate::quorum::node::ReplyTo;
use crate::redis_node::protocol::command::{ExpectedRecord, Form};
use crate::redis_node::protocol::reply::{Outcome, is_read_only};
use crate::redis_node::protocol::{command, reply};
use crate::redis_node::tracking::Invalidations;
use crate::redis_node::transport::ReadLimited;
use crate::runtime::event_loop::WriteCoalescer;
use crate::runtime::lock;

/// After this many answers a poll returns, though more may have arrived. With the requests of one
/// more batch they fit into the room that is kept.
pub(crate) const ANSWERS_PER_POLL: usize = KEPT_ANSWERS - MAX_BATCH;

/// Where commands are queued. `R` is a request that comes back with its answer.
pub(crate) struct Pipeline<R> {
    queue: Mutex<SendQueue<R>>,
    /// Wakes the driver.
    driver: AtomicWaker,
}

impl<R: Batchable> Pipeline<R> {
    /// Queues `request`, or returns it if the connection has ended.
    pub(crate) fn push(&self, request: R) -> Result<(), R> {
        let mut queue = lock(&self.queue);
        if queue.is_closed() {
            return Err(request);
        }
        let is_first = queue.is_empty();
        queue.push(request);
        drop(queue);
        // One wake-up is enough: the driver sends everything that is queued by then.
        if is_first {
            self.driver.wake();
        }
        Ok(())
    }

    /// Queues one command and ignores the answer.
    pub(crate) fn send(&self, command: &Cmd) {
        drop(self.push_commands(std::slice::from_ref(command)));
    }

    /// Queues one command and waits for its answer.
    pub(crate) async fn ask(&self, command: Cmd) -> RedisResult<Value> {
        let mut answers = self.ask_all(&[command]).await;
        answers.pop().unwrap_or_else(|| Err(broken()))
    }

    /// Queues commands with nothing between them, and waits for their answers.
    pub(crate) async fn ask_all(&self, commands: &[Cmd]) -> Vec<RedisResult<Value>> {
        let answers = self.push_commands(commands).into_iter();
        let answers = answers.map(async |answer| answer.await.unwrap_or_else(|_| Err(broken())));
        join_all(answers).await.into_iter().map(|answer| answer?.extract_error()).collect()
    }

    fn push_commands(&self, commands: &[Cmd]) -> Vec<oneshot::Receiver<RedisResult<Value>>> {
        let mut queue = lock(&self.queue);
        let push = |command| {
            let (answered, answer) = oneshot::channel();
            if !queue.is_closed() {
                queue.push_command(command, answered);
            }
            answer
        };
        let answers = commands.iter().map(push).collect();
        drop(queue);
        self.driver.wake();
        answers
    }

    /// Whatever is pushed from now on leaves behind everything that is queued, releases included.
    pub(crate) fn close_batch(&self) {
        lock(&self.queue).close_batch();
    }

    /// Gives back the memory that a burst has taken. For an idle connection: a busy one would take
    /// it again at once.
    pub(crate) fn shrink(&self) {
        if lock(&self.queue).shrink() {
            self.driver.wake();
        }
    }
}

fn broken() -> RedisError {
    io::Error::from(io::ErrorKind::BrokenPipe).into()
}

/// Reads and writes. Dropping it closes the connection, and whatever still waits for an answer gets
/// an error.
pub(crate) struct Driver<R: Batchable> {
    wire: ReadLimited,
    pipeline: Arc<Pipeline<R>>,
    decoder: Decoder,
    /// The commands that are being written, and how many of their bytes have been.
    sending: Vec<u8>,
    sent: usize,
    /// What the next answers belong to, in their order.
    awaited: VecDeque<Awaited<R>>,
    /// The first answers to a request that gets several.
    parts: Vec<Value>,
    is_flushed: bool,
    /// The server takes no more bytes. What it sent before can still be read.
    is_write_closed: bool,
    coalescer: WriteCoalescer,
    on_push: Box<dyn Fn(PushInfo) + Send>,
}

impl<R: Batchable> Driver<R> {
    /// For a new connection. `on_push` receives what the server sends without a request.
    pub(crate) fn new(
        wire: ReadLimited,
        coalescer: WriteCoalescer,
        on_push: impl Fn(PushInfo) + Send + 'static,
    ) -> (Arc<Pipeline<R>>, Self) {
        let (queue, driver) = (Mutex::new(SendQueue::new()), AtomicWaker::new());
        let pipeline = Arc::new(Pipeline { queue, driver });
        let driver = Self {
            wire,
            pipeline: Arc::clone(&pipeline),
            decoder: Decoder::new(),
            sending: Vec::new(),
            sent: 0,
            awaited: VecDeque::new(),
            parts: Vec::new(),
            is_flushed: true,
            is_write_closed: false,
            coalescer,
            on_push: Box::new(on_push),
        };
        (pipeline, driver)
    }

    /// Writes what is queued, and gives the requests whose answers have arrived to `receive`. Ready
    /// when there was at least one. After fewer than [`ANSWERS_PER_POLL`] the task is woken by the
    /// next bytes; after more it has to poll again.
    ///
    /// # Errors
    ///
    /// The connection has ended, and `receive` was given all other requests with that error.
    pub(crate) fn poll_answers(
        &mut self,
        cx: &mut Context<'_>,
        receive: &mut impl FnMut(R, RedisResult<Value>),
    ) -> Poll<RedisResult<()>> {
        // Before the queue is looked at: whatever is pushed later wakes the task.
        self.pipeline.driver.register(cx.waker());
        // While several callers wait for replies, all requests are written together, a moment later
        // (`runtime/event_loop.rs`).
        if !self.coalescer.defers_write(|| self.has_output(), cx.waker()) {
            self.write(cx);
        }
        let mut received = 0;
        let end = loop {
            if received >= ANSWERS_PER_POLL {
                self.coalescer.note_replies();
                return Poll::Ready(Ok(()));
            }
            match self.decoder.poll_next(&mut self.wire, cx) {
                Poll::Pending if received == 0 => return Poll::Pending,
                Poll::Pending => {
                    self.coalescer.note_replies();
                    return Poll::Ready(Ok(()));
                }
                Poll::Ready(Ok(Value::Push { kind, data })) => {
                    (self.on_push)(PushInfo { kind, data });
                }
                Poll::Ready(Ok(answer)) => match self.awaited.pop_front() {
                    Some(Awaited::Request(request)) => {
                        received += 1;
                        receive(request, Ok(answer));
                    }
                    Some(Awaited::Batch(count)) => {
                        received += count;
                        self.receive_batch(count, answer, receive);
                    }
                    Some(Awaited::Several(count)) => {
                        received += self.receive_part(count, answer, receive);
                    }
                    // The caller may have stopped waiting.
                    Some(Awaited::Command(caller)) => drop(caller.send(Ok(answer))),
                    None => break unrequested(),
                },
                Poll::Ready(Err(error)) => break error,
            }
        };
        let never_sent = lock(&self.pipeline.queue).close();
        for awaited in self.awaited.drain(..).chain(never_sent) {
            match awaited {
                Awaited::Request(request) => receive(request, Err(end.clone())),
                Awaited::Command(caller) => drop(caller.send(Err(end.clone()))),
                // The requests follow, and each gets the error.
                Awaited::Batch(_) | Awaited::Several(_) => {}
            }
        }
        Poll::Ready(Err(end))
    }

    /// Takes one of `count` answers to the next request. Returns how many requests are answered by
    /// that.
    fn receive_part(
        &mut self,
        count: usize,
        answer: Value,
        receive: &mut impl FnMut(R, RedisResult<Value>),
    ) -> usize {
        self.parts.push(answer);
        if self.parts.len() < count {
            self.awaited.push_front(Awaited::Several(count));
            return 0;
        }
        let parts = std::mem::take(&mut self.parts);
        match self.awaited.pop_front() {
            Some(Awaited::Request(request)) => receive(request, Ok(Value::Array(parts))),
            // Never: the request was queued right behind the count.
            _ => return 0,
        }
        1
    }

    /// Takes the answer to the batch of the next `count` requests.
    fn receive_batch(
        &mut self,
        count: usize,
        answer: Value,
        receive: &mut impl FnMut(R, RedisResult<Value>),
    ) {
        let (each, all) = match answer {
            Value::Array(each) if each.len() == count => (each, Value::Nil),
            all @ (Value::Int(1) | Value::ServerError(_)) => (Vec::new(), all),
            // Anything else answers none of them.
            _ => (Vec::new(), Value::Nil),
        };
        let mut each = each.into_iter();
        for awaited in self.awaited.drain(..count) {
            if let Awaited::Request(request) = awaited {
                receive(request, Ok(each.next().unwrap_or_else(|| all.clone())));
            }
        }
    }

    /// The handshake is over: from now on the server may send as much as the requests call for.
    pub(crate) fn has_joined(&mut self) {
        self.wire.end_handshake();
    }

    fn has_output(&self) -> bool {
        self.sent < self.sending.len() || !self.is_flushed || !lock(&self.pipeline.queue).is_empty()
    }

    /// Writes everything that is queued, as far as the server takes it.
    fn write(&mut self, cx: &mut Context<'_>) {
        while !self.is_write_closed && (self.sent < self.sending.len() || self.take_queued()) {
            match Pin::new(&mut self.wire).poll_write(cx, &self.sending[self.sent..]) {
                Poll::Pending => return,
                Poll::Ready(Ok(0) | Err(_)) => self.is_write_closed = true,
                Poll::Ready(Ok(written)) => {
                    self.sent += written;
                    self.is_flushed = false;
                }
            }
        }
        if !self.is_flushed && !self.is_write_closed {
            match Pin::new(&mut self.wire).poll_flush(cx) {
                Poll::Pending => {}
                Poll::Ready(Ok(())) => self.is_flushed = true,
                Poll::Ready(Err(_)) => self.is_write_closed = true,
            }
        }
    }

    fn take_queued(&mut self) -> bool {
        self.sending.clear();
        self.sent = 0;
        lock(&self.pipeline.queue).drain_into(&mut self.sending, &mut self.awaited)
    }
}

impl<R: Batchable> Drop for Driver<R> {
    fn drop(&mut self) {
        // Not under the mutex: dropping a request sends its caller a reply, and the caller may do
        // anything.
        let never_sent = lock(&self.pipeline.queue).close();
        drop(never_sent);
    }
}

fn unrequested() -> RedisError {
    io::Error::new(io::ErrorKind::InvalidData, "it sent an answer without a request").into()
}

pub(crate) type NodePipeline = Pipeline<InFlight>;
pub(crate) type NodeDriver = Driver<InFlight>;

/// A request that waits for its answer.
pub(crate) struct InFlight {
    pub(crate) to: ReplyTo,
    pub(crate) form: Form,
    /// Of a release: its number in the outbox.
    pub(crate) release: Option<u64>,
    /// Of an acquire.
    pub(crate) check: Option<GrantCheck>,
}

impl InFlight {
    /// Reads the server's answer to it.
    pub(crate) fn read(self, answer: RedisResult<Value>) -> (Self, Outcome) {
        let answer = reply::read(self.to.request(), self.form, self.compared(), answer);
        (self, answer)
    }

    fn compared(&self) -> Option<&ExpectedRecord> {
        self.check.as_ref()?.compared.as_deref()
    }
}

impl Batchable for InFlight {
    fn pack(&self, out: &mut Vec<u8>) {
        command::pack(self.to.request(), self.form, self.compared(), out);
    }

    fn answers(&self) -> usize {
        match self.compared() {
            Some(compared) if compared.info_follows => command::ANSWERS_WITH_INFO,
            _ => 1,
        }
    }

    fn is_batchable(&self) -> bool {
        self.form == Form::Together
    }

    fn unbatch(&mut self) {
        self.form = self.form.for_one();
    }

    fn pack_batch(batch: &[Self], out: &mut Vec<u8>) {
        command::pack_together(batch.iter().map(|release| release.to.request()), out);
    }

    fn shares_key_with(&self, other: &Self) -> bool {
        self.to.request().keys.meet(&other.to.request().keys)
    }

    fn key_marks(&self) -> u64 {
        self.to.request().keys.waiter_keys()
    }
}

/// The connection on which an answer has arrived.
pub(crate) struct Origin {
    /// Connections to a node are numbered from 1.
    pub(crate) number: u64,
    pub(crate) invalidations: Arc<Invalidations>,
}

/// What this client knows about a node's membership record since it last read it.
#[derive(Debug, Default)]
pub(crate) struct RecordView {
    /// How many changes of the record the server had reported by then.
    pub(crate) changes: u64,
    /// Whether the server will report the next change.
    pub(crate) is_tracked: bool,
    /// The record, for acquires to compare; `None` where the node has none.
    pub(crate) record: Option<Arc<ExpectedRecord>>,
}

impl RecordView {
    /// Whether each acquire has to compare the record, because the server does not report its
    /// changes.
    pub(crate) fn is_untracked(&self) -> bool {
        !self.is_tracked && self.record.is_some()
    }

    /// The check for an acquire that is sent now. The node compares its record where the server
    /// does not report changes, and after it has reported one: that may have been in another
    /// database, which is unknown until the record is read again.
    pub(crate) fn grant_check(&self, invalidations: &Invalidations) -> GrantCheck {
        let is_current = self.is_current(invalidations) && !invalidations.must_compare();
        let compared = if is_current { None } else { self.record.clone() };
        GrantCheck { changes: self.changes, compared }
    }

    /// Whether the server reports changes of the record, and has reported none since the check.
    pub(crate) fn is_current(&self, invalidations: &Invalidations) -> bool {
        self.is_tracked && invalidations.changes() == self.changes
    }
}

/// Decides whether a grant counts: only if the node has forgotten nothing since before the acquire
/// was sent (invariant 5 of `redis_node/mod.rs`).
pub(crate) struct GrantCheck {
    /// How many changes of the membership record had been reported when the acquire was sent.
    changes: u64,
    /// What the node compares its record with before it grants.
    compared: Option<Arc<ExpectedRecord>>,
}

impl GrantCheck {
    /// Returns `reply`, or a failure in the place of a grant that does not count.
    pub(crate) fn apply(&self, reply: Reply, invalidations: &Invalidations) -> Reply {
        match &reply {
            Reply::Failed(failure) if failure.kind() == NodeErrorKind::Forgot => {
                invalidations.note_record_change();
            }
            Reply::Failed(failure) if is_read_only(failure) => invalidations.request_check(),
            Reply::Granted | Reply::Counted(_)
                if self.compared.is_none() && invalidations.changes() != self.changes =>
            {
                invalidations.compare_next();
                return Reply::Failed(NodeErrorKind::Forgot.into());
            }
            _ => {}
        }
        reply
    }
}

#[cfg(test)]
mod tests;
