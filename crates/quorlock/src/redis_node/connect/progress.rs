//! Records how far a connection attempt has come, which explains a delay and paces further attempts.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use crate::error::{Cause, Failure, NodeErrorKind};
use crate::quorum::node::CONNECT_TIMEOUT;
use crate::redis_node::group::route::Route;
use crate::redis_node::wire::transport::Abort;
use crate::runtime::clock::saturating_add;
use crate::runtime::lock;

/// The progress of one connection attempt.
pub(crate) struct Progress {
    pub(super) started: Instant,
    pub(super) abort: Abort,
    route: Mutex<Option<Arc<Route>>>,
    /// When the first stream opened or a reply last arrived. Opening is not a reply, because a frozen
    /// server accepts connections too.
    heard_at: Mutex<Option<Instant>>,
    replied_at: Mutex<Option<Instant>>,
}

impl Progress {
    pub(super) fn new(started: Instant) -> Self {
        let abort = Abort::default();
        Self {
            started,
            abort,
            route: Mutex::new(None),
            heard_at: Mutex::new(None),
            replied_at: Mutex::new(None),
        }
    }

    pub(super) fn note_route(&self, route: &Arc<Route>) {
        *lock(&self.route) = Some(Arc::clone(route));
        // Earlier replies may have come from another server.
        *lock(&self.replied_at) = None;
    }

    pub(super) fn note_open(&self, now: Instant) {
        // A proxy without a server may hang up on each handshake, and accept the next one.
        lock(&self.heard_at).get_or_insert(now);
    }

    /// Returns when the attempt last heard from the server.
    pub(super) fn heard_at(&self) -> Option<Instant> {
        *lock(&self.heard_at)
    }

    pub(super) fn note_reply(&self, now: Instant) {
        *lock(&self.heard_at) = Some(now);
        *lock(&self.replied_at) = Some(now);
    }

    pub(super) fn has_reply(&self) -> bool {
        lock(&self.replied_at).is_some()
    }

    /// Returns until when the attempt counts as receiving replies, or `None` if it has had none.
    /// The slower it has been so far, the longer its next reply may take.
    pub(super) fn active_until(&self) -> Option<Instant> {
        let replied_at = (*lock(&self.replied_at))?;
        let so_far = replied_at.saturating_duration_since(self.started);
        Some(saturating_add(replied_at, so_far.min(CONNECT_TIMEOUT) * 2))
    }

    /// Returns whether [`delay`](Self::delay) knows more than that the server has not replied.
    pub(crate) fn explains_delay(&self) -> bool {
        self.abort.is_preparing() || self.has_reply()
    }

    /// Returns why the attempt has not finished yet.
    pub(crate) fn delay(&self) -> Failure {
        if !self.has_reply() {
            return self.abort.timeout_failure();
        }
        let why = "slow, it has replied but the handshake has not finished";
        Failure::with_source(NodeErrorKind::NoAnswer, Cause::SlowHandshake.described_as(why))
    }

    /// Like [`delay`](Self::delay), but a group also names its primary, and prefers another of the
    /// primary's addresses next time.
    pub(super) fn timeout_failure(&self) -> Failure {
        let route = lock(&self.route).clone();
        match route {
            Some(route) => route.explain(self.delay()),
            None => self.delay(),
        }
    }
}
