//! The commands that wait to be sent, in their order, and the batch in which releases share one
//! command.
//!
//! Releases that leave at the same moment share one script call, because beginning and ending a
//! script is half of what a release costs a server. They do not wait for one another: the batch
//! leaves when the driver takes what is queued, behind all other requests, because a caller waits
//! for an acquire in order to begin, and for a release only in order to continue. It is closed
//! earlier if it is full, or if a request follows for one of its keys. Acquires do not share a
//! command: with a fencing token, nearly all that one costs a server is the commands inside of the
//! script.

use std::collections::VecDeque;

use futures::channel::oneshot;
use redis::{Cmd, RedisResult, Value};

use crate::redis_node::pipeline::decoder::MAX_NUMBERS;

/// The most requests in a batch: the decoder's fast path reads as many answers, and a server runs
/// nothing else during a script.
pub(crate) const MAX_BATCH: usize = MAX_NUMBERS;
/// Buffers that have grown beyond this in a burst are shrunk to it when the connection is idle:
/// bytes to send, and answers to wait for.
pub(crate) const KEPT_BYTES: usize = 64 << 10;
pub(crate) const KEPT_ANSWERS: usize = 256;

/// A request that is queued as a command, and comes back with the answer to it.
pub(crate) trait Batchable: Sized {
    /// Appends its command.
    fn pack(&self, out: &mut Vec<u8>);

    /// How many answers the server gives to that.
    fn answers(&self) -> usize {
        1
    }

    /// Whether it may share a command with others.
    fn is_batchable(&self) -> bool;

    /// Called before `pack` for a batchable request that leaves by itself.
    fn unbatch(&mut self);

    /// Appends one command for the whole batch. The server answers with a list of one answer each,
    /// with 1 for all, or with an error.
    fn pack_batch(batch: &[Self], out: &mut Vec<u8>);

    /// Whether the two have to reach the server in their order.
    fn shares_key_with(&self, other: &Self) -> bool;

    /// A bit for each of its keys. Two requests that share no bit share no key.
    fn key_marks(&self) -> u64;
}

/// What has been queued since the driver took the last.
pub(crate) struct SendQueue<R> {
    /// Packed commands.
    out: Vec<u8>,
    /// What the answers to them belong to, in the order of the commands.
    awaited: VecDeque<Awaited<R>>,
    /// The open batch: its command will be behind `out`.
    batch: Vec<R>,
    /// The key marks of the whole batch. Most requests share none of them, and need not be compared
    /// with each release: with 64 tasks that saves a lock a tenth of its instructions.
    waiter_keys: u64,
    /// A burst has enlarged the buffers.
    is_large: bool,
    /// The driver is to shrink the buffers.
    shrinks: bool,
    is_closed: bool,
}

/// What the next answer belongs to.
pub(crate) enum Awaited<R> {
    Command(oneshot::Sender<RedisResult<Value>>),
    Request(R),
    /// One answer belongs to this many requests, which follow.
    Batch(usize),
    /// This many answers belong to the one request that follows.
    Several(usize),
}

impl<R: Batchable> SendQueue<R> {
    pub(crate) fn new() -> Self {
        Self {
            out: Vec::new(),
            awaited: VecDeque::new(),
            batch: Vec::new(),
            waiter_keys: 0,
            is_large: false,
            shrinks: false,
            is_closed: false,
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.out.is_empty() && self.batch.is_empty()
    }

    /// Whether the connection has ended: nothing may be pushed any more.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    #[inline]
    pub(crate) fn push(&mut self, request: R) {
        if request.is_batchable() {
            self.waiter_keys |= request.key_marks();
            self.batch.push(request);
            if self.batch.len() == MAX_BATCH {
                self.close_batch();
            }
            return;
        }
        if self.waiter_keys & request.key_marks() != 0
            && self.batch.iter().any(|earlier| request.shares_key_with(earlier))
        {
            self.close_batch();
        }
        self.push_alone(request);
    }

    fn push_alone(&mut self, request: R) {
        request.pack(&mut self.out);
        let answers = request.answers();
        if answers > 1 {
            self.awaited.push_back(Awaited::Several(answers));
        }
        self.awaited.push_back(Awaited::Request(request));
    }

    /// Queues a command whose answer goes to `answered`.
    pub(crate) fn push_command(
        &mut self,
        command: &Cmd,
        answered: oneshot::Sender<RedisResult<Value>>,
    ) {
        self.close_batch();
        command.write_packed_command(&mut self.out);
        self.awaited.push_back(Awaited::Command(answered));
    }

    /// Queues the open batch as it is. Whatever is pushed from now on leaves behind it.
    pub(crate) fn close_batch(&mut self) {
        self.waiter_keys = 0;
        if self.batch.len() > 1 {
            R::pack_batch(&self.batch, &mut self.out);
            self.awaited.push_back(Awaited::Batch(self.batch.len()));
            self.awaited.extend(self.batch.drain(..).map(Awaited::Request));
        } else if let Some(mut request) = self.batch.pop() {
            request.unbatch();
            self.push_alone(request);
        }
    }

    /// Moves everything that is queued into `sending`, which is empty, and behind what is
    /// `awaited`. Returns whether there was anything.
    #[inline]
    pub(crate) fn drain_into(
        &mut self,
        sending: &mut Vec<u8>,
        awaited: &mut VecDeque<Awaited<R>>,
    ) -> bool {
        if self.shrinks {
            self.shrinks = false;
            [&mut *sending, &mut self.out]
                .into_iter()
                .for_each(|bytes| bytes.shrink_to(KEPT_BYTES));
            [&mut *awaited, &mut self.awaited]
                .into_iter()
                .for_each(|all| all.shrink_to(KEPT_ANSWERS));
        }
        if self.is_empty() {
            return false;
        }
        self.close_batch();
        std::mem::swap(sending, &mut self.out);
        if awaited.is_empty() {
            std::mem::swap(awaited, &mut self.awaited);
        } else {
            awaited.append(&mut self.awaited);
        }
        self.is_large |= sending.capacity() > KEPT_BYTES || awaited.capacity() > KEPT_ANSWERS;
        true
    }

    /// Has the next [`drain_into`](Self::drain_into) shrink the buffers if a burst has enlarged
    /// them. Returns whether it has to.
    pub(crate) fn shrink(&mut self) -> bool {
        self.shrinks |= std::mem::take(&mut self.is_large);
        self.shrinks
    }

    /// Returns what was queued and will never be sent.
    pub(crate) fn close(&mut self) -> impl Iterator<Item = Awaited<R>> + use<R> {
        self.is_closed = true;
        self.out = Vec::new();
        let batch = std::mem::take(&mut self.batch).into_iter().map(Awaited::Request);
        std::mem::take(&mut self.awaited).into_iter().chain(batch)
    }
}
