//! Decides when a connection is *silent*, which means that its node seems to have stopped replying.
//!
//! That is the case if a request is in flight, no reply arrives for one request timeout, and a `PING`
//! gets no reply for another. Replies arrive in order, so it is enough to time the connection instead
//! of each request. The `PING` covers a client that was paused itself: when it resumes, its timer has
//! expired even if the node replied in the meantime.
//!
//! If a reply arrives after all, the silence was a *false alarm*. A slow node would cause one with
//! every request, so a connection that has proved to be slow gets a grace period until it replies
//! promptly again. Every wait ends early if a held lock cannot afford it.

use std::time::{Duration, Instant};

use crate::redis_node::connect::attempts::lock_cannot_wait;
use crate::redis_node::core::NodeCore;
use crate::redis_node::core::session::Doubt;
use crate::redis_node::protocol::values::words;
use crate::redis_node::wire::in_flight::NodePipeline;
use crate::runtime::clock::saturating_add;

/// The minimum length of each of the two waits. It keeps a very short request timeout from turning
/// every brief pause of the server into a silence.
const MIN_TIMEOUT: Duration = Duration::from_millis(50);
/// How often to check for replies, and so how soon an idle connection is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The extra time that a slow connection gets to reply.
const GRACE: Duration = Duration::from_secs(3);
/// A slow connection has recovered once this many `PING`s in a row get a reply in time.
const PROMPT_PINGS: u32 = 6;
/// The pause before each of them.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// Two false alarms within this time make a connection slow.
const MEMORY: Duration = Duration::from_secs(30);

/// Watches one connection for silences.
pub(super) struct SilenceDetector<'a> {
    node: &'a NodeCore,
    pipeline: &'a NodePipeline,
    /// When the latest false alarm ended.
    false_alarm: Option<Instant>,
    /// Whether the connection has been slow for more than a single pause, and has not recovered.
    has_grace: bool,
}

impl<'a> SilenceDetector<'a> {
    pub(super) fn new(node: &'a NodeCore, pipeline: &'a NodePipeline) -> Self {
        Self { node, pipeline, false_alarm: None, has_grace: false }
    }

    /// Resolves when the connection is silent.
    pub(super) async fn detect(mut self) -> Self {
        loop {
            tokio::select! {
                biased;
                () = self.node.doubted(Doubt::Suspected) => self.ping(),
                () = self.replies_stop() => {}
                () = self.recovers(), if self.has_grace => {
                    self.has_grace = false;
                    continue;
                }
            }
            if self.node.suspect_if_stale()
                || !self.has_grace
                || self.stays_quiet_during_grace().await
            {
                return self;
            }
            self.false_alarm = Some(self.node.clock.now());
            self.node.mark_alive();
        }
    }

    /// Like [`detect`](Self::detect), for a connection whose silence has just ended.
    pub(super) async fn detect_again(mut self) -> Self {
        self.has_grace = self.has_recent_false_alarm() || !self.replies_in_time().await;
        self.false_alarm = Some(self.node.clock.now());
        self.detect().await
    }

    /// Resolves when a request and a `PING` have both timed out.
    ///
    /// When the connection is idle, this also frees the buffer space used by the last burst of
    /// requests. Doing so after every burst would slow down a busy client considerably.
    async fn replies_stop(&self) {
        loop {
            if self.node.is_idle() {
                self.pipeline.shrink();
                self.node.shrink_outbox();
                self.node.becomes_busy().await;
                continue;
            }
            let timeout = self.timeout();
            if self.times_out(timeout).await {
                self.ping();
                if self.times_out(timeout).await {
                    return;
                }
            }
        }
    }

    /// Like [`stays_quiet`](Self::stays_quiet), but does not let a lock expire. `timeout` may be that
    /// of another lock, with a much longer TTL.
    async fn times_out(&self, timeout: Duration) -> bool {
        let before = self.node.replies();
        tokio::select! {
            biased;
            is_quiet = self.stays_quiet(timeout) => is_quiet,
            () = lock_cannot_wait(self.node, self.node.clock.now()) => self.node.replies() == before,
        }
    }

    /// Returns whether no reply arrives for `span`.
    async fn stays_quiet(&self, span: Duration) -> bool {
        let clock = &self.node.clock;
        let before = self.node.replies();
        let end = saturating_add(clock.now(), span);
        while self.node.replies() == before {
            let now = clock.now();
            if now >= end {
                return true;
            }
            clock.sleep_until(saturating_add(now, POLL_INTERVAL).min(end)).await;
        }
        false
    }

    async fn stays_quiet_during_grace(&self) -> bool {
        let before = self.node.replies();
        tokio::select! {
            biased;
            is_quiet = self.stays_quiet(GRACE) => is_quiet,
            () = self.node.urgently(|urgency| urgency.critical_at) => self.node.replies() == before,
        }
    }

    /// Resolves when a slow connection replies promptly again.
    async fn recovers(&self) {
        let mut prompt = 0;
        while prompt < PROMPT_PINGS {
            self.node.sleep(PING_INTERVAL).await;
            let due = saturating_add(self.node.clock.now(), self.timeout());
            drop(self.pipeline.ask(words(&["PING"])).await);
            prompt = if self.node.clock.now() < due { prompt + 1 } else { 0 };
        }
    }

    async fn replies_in_time(&self) -> bool {
        tokio::select! {
            biased;
            () = self.node.sleep(self.timeout()) => false,
            () = lock_cannot_wait(self.node, self.node.clock.now()) => false,
            _ = self.pipeline.ask(words(&["PING"])) => true,
        }
    }

    fn ping(&self) {
        self.pipeline.send(&words(&["PING"]));
    }

    fn timeout(&self) -> Duration {
        self.node.longest_timeout().max(MIN_TIMEOUT)
    }

    fn has_recent_false_alarm(&self) -> bool {
        self.false_alarm.is_some_and(|at| self.node.clock.now() < saturating_add(at, MEMORY))
    }
}
