//! Holds back what a group's primary sends until the witnesses have confirmed its tenure.
//!
//! This works on the byte stream, below the parser. It therefore covers every reply and
//! notification, and adds no work to the connections of independent nodes.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::error::{Cause, Failure, NodeErrorKind};
use crate::redis_node::address::group::Endpoint;
use crate::redis_node::group::Group;
use crate::redis_node::group::tenure::{Primary, Ruling};
use crate::redis_node::wire::transport::Wire;
use crate::runtime::lock;

/// Ties one connection to one tenure.
pub(crate) struct Gate {
    pub(super) group: Arc<Group>,
    pub(crate) primary: Primary,
    /// The reason why the connection must not be used anymore.
    closed: OnceLock<Failure>,
    /// Whether data is being held back.
    is_holding: AtomicBool,
}

impl Gate {
    pub(super) fn new(group: Arc<Group>, primary: Primary) -> Self {
        Self { group, primary, closed: OnceLock::new(), is_holding: AtomicBool::new(false) }
    }

    /// Returns `wire` with this gate in front of everything that is read from it.
    pub(super) fn guard(self: &Arc<Self>, wire: Box<dyn Wire>) -> Box<dyn Wire> {
        Box::new(GatedWire { wire, gate: Arc::clone(self), held: None })
    }

    /// Records that this connection is now the node's connection. Returns whether the previous one
    /// belonged to another tenure.
    pub(crate) fn note_connected(&self) -> bool {
        let tenure = &self.primary.tenure;
        let previous = lock(&self.group.state).connected_tenure.replace(tenure.clone());
        previous.is_some_and(|previous| previous != *tenure)
    }

    /// Returns why no new lock may be acquired from this primary now, if a sentinel objects to it.
    pub(crate) fn objection(&self) -> Option<Failure> {
        let state = lock(&self.group.state);
        state.objection.as_ref()?.against(&self.primary.tenure, self.group.clock.now())
    }

    /// Checks with a new roll call that the connection's tenure is still the current one.
    ///
    /// # Errors
    ///
    /// Otherwise, this closes the connection and returns the reason.
    pub(crate) async fn confirm(&self) -> Result<(), Failure> {
        // Slow witnesses must not close a connection that renewals still need.
        let asked = self.group.clock.now();
        match poll_fn(|cx| self.group.poll_roll_calls(cx, |it| it.finished_since(asked))).await {
            Ok(primary) if primary.tenure == self.primary.tenure => Ok(()),
            Ok(primary) => Err(self.close(replaced_by(&primary.endpoint))),
            Err(failure) => Err(self.close(failure)),
        }
    }

    /// Closes the connection because the server itself says that it is not the primary.
    pub(crate) fn step_down(&self) -> Failure {
        let endpoint = &self.primary.endpoint;
        let witnesses = self.group.address.kind.witnesses();
        let why = format!("its {witnesses} name {endpoint}, which is not the primary anymore");
        self.close(Failure::with_source(NodeErrorKind::Unconfirmed, why))
    }

    /// Turns a cluster's redirection into a temporary failure. If the slot has moved for good, this
    /// also closes the connection.
    pub(crate) fn reinterpret(&self, failure: Failure) -> Failure {
        if !failure.is_redirection() {
            return failure;
        }
        if failure.is_caused_by(&Cause::SlotMoved) {
            self.step_down();
        }
        failure.restated_as(NodeErrorKind::Refused)
    }

    /// Makes the next read fail, and returns `why`.
    fn close(&self, why: Failure) -> Failure {
        if self.closed.set(why.clone()).is_ok() {
            self.group.wake_waiting();
        }
        why
    }

    pub(super) fn closed(&self) -> Option<Failure> {
        self.closed.get().cloned()
    }

    /// Returns why the connection has failed, if the cause lies with the witnesses. A server whose
    /// replies are being held back only appears to be silent.
    pub(crate) fn failure(&self) -> Option<Failure> {
        let is_holding = self.is_holding.load(Ordering::Relaxed);
        let late = || {
            let witnesses = self.group.address.kind.witnesses();
            let why = format!("the primary replied, but most of its {witnesses} did not in time");
            Failure::with_source(NodeErrorKind::Unconfirmed, why)
        };
        self.closed().or_else(|| is_holding.then(late))
    }

    /// Resolves when the data that was read at `read_at` may count, and fails if it never will. If
    /// there is no data, this only checks that the tenure has not been replaced.
    ///
    /// In either case, the task is woken when the next roll call finishes.
    fn poll_pass(&self, cx: &Context<'_>, read_at: Option<Instant>) -> Poll<io::Result<()>> {
        let tenure = &self.primary.tenure;
        let ruling = self.group.poll_roll_calls(cx, |roll_calls| match read_at {
            Some(read_at) => roll_calls.ruling(tenure, read_at),
            None => Some(roll_calls.successor(tenure).map_or(Ruling::Counts, Ruling::Replaced)),
        });
        self.is_holding.store(ruling.is_pending(), Ordering::Relaxed);
        let failure = match (self.closed.get(), ruling) {
            (Some(failure), _) => failure.clone(),
            (None, Poll::Pending) => return Poll::Pending,
            (None, Poll::Ready(Ruling::Counts)) => return Poll::Ready(Ok(())),
            (None, Poll::Ready(Ruling::Replaced(successor))) => self.close(replaced_by(&successor)),
            (None, Poll::Ready(Ruling::Unconfirmed(failure))) => self.close(failure),
        };
        Poll::Ready(Err(io::Error::other(failure.to_detail())))
    }
}

fn replaced_by(successor: &Endpoint) -> Failure {
    Failure::with_source(NodeErrorKind::Down, format!("{successor} has become the primary"))
}

/// The stream to a group's primary.
struct GatedWire {
    wire: Box<dyn Wire>,
    gate: Arc<Gate>,
    /// The data that is being held back, and when it was read. Nothing more is read until it has
    /// been delivered, so it never exceeds the reader's buffer.
    held: Option<(Vec<u8>, Instant)>,
}

impl AsyncRead for GatedWire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { wire, gate, held } = &mut *self;
        if let Some((data, read_at)) = held {
            ready!(gate.poll_pass(cx, Some(*read_at)))?;
            buf.put_slice(data.drain(..data.len().min(buf.remaining())).as_slice());
            held.take_if(|(data, _)| data.is_empty());
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        if Pin::new(wire).poll_read(cx, buf)?.is_pending() {
            // A primary that is cut off sends nothing, so do not wait for data to notice a failover.
            ready!(gate.poll_pass(cx, None))?;
            return Poll::Pending;
        }
        if buf.filled().len() == before {
            return Poll::Ready(Ok(()));
        }
        let read_at = gate.group.clock.now();
        let passed = gate.poll_pass(cx, Some(read_at));
        if !matches!(passed, Poll::Ready(Ok(()))) {
            *held = Some((buf.filled()[before..].to_vec(), read_at));
            buf.set_filled(before);
        }
        passed
    }
}

impl AsyncWrite for GatedWire {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.wire).poll_write(cx, buf);
        self.gate.group.refresh();
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}
