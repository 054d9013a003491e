//! Makes a long wait cheap on nodes that cannot report changes, by reading the lock's key at
//! intervals instead of making attempts.
//!
//! A reading delays the handover, so the attempts stop only behind one long hold. The age of a call
//! cannot decide that. In a backlog every call is old, and slow handovers would keep it that way.
//!
//! A hold is long once two consecutive readings show the same writer on a quorum. Only calls for one
//! name with the default `retry` setting make readings.

use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::error::NodeErrorKind;
use crate::lock::wait::timing::{LONG_WAIT, REFRESH_INTERVAL, Timing};
use crate::lock::wait::waiter_keys::Caller;
use crate::quorum::node::HolderId;
use crate::runtime::clock::saturating_add;

/// The time between two readings during a long hold. The call must see a release while other calls
/// still defer to its claim (`priority.rs`).
const INTERVAL: Duration = Duration::from_millis(250);

/// The state of one call's readings.
#[derive(Default)]
pub(super) struct Poller {
    next_reading: Option<Instant>,
    /// The writer that the latest reading found on a quorum.
    writer: Option<HolderId>,
    /// Whether the reading before it found the same writer.
    is_long_hold: bool,
    /// Whether the user lacks the ACL permission to read the key.
    is_refused: bool,
}

impl Poller {
    pub(super) fn sees_writer(&self) -> bool {
        self.is_long_hold && !self.is_refused
    }

    /// Returns the time until the next reading if a writer still holds the lock, or `None` if the
    /// call has to make attempts as usual.
    pub(super) async fn pause_for_writer(
        &mut self,
        caller: &Caller<'_>,
        timing: &Timing,
    ) -> Option<Duration> {
        let [key] = caller.spec.keys.as_slice() else { return None };
        if !timing.has_default_retry || self.is_refused {
            return None;
        }
        // It takes two readings to recognize a long hold.
        let sampling_interval = LONG_WAIT / 2;
        let now = caller.now();
        let due = *self.next_reading.get_or_insert_with(|| caller.after(sampling_interval));
        if due <= now {
            let writer = Box::pin(self.read_writer(caller, key.as_str())).await;
            self.is_long_hold = writer.is_some() && writer == self.writer;
            self.writer = writer;
            let interval = if self.is_long_hold { INTERVAL } else { sampling_interval };
            self.next_reading = Some(saturating_add(now, interval));
        }
        let next_reading = self.next_reading.filter(|_| self.is_long_hold)?;
        Some(next_reading.saturating_duration_since(caller.now()))
    }

    /// Returns the writer that has `key` on a quorum of the nodes, if there is one.
    async fn read_writer(&mut self, caller: &Caller<'_>, key: &str) -> Option<HolderId> {
        let quorum = caller.nodes.quorum();
        let usable = caller.nodes.list.iter().filter(|node| node.status().may_grant());
        let command = ["GETRANGE", key, "0", HolderId::LAST_BYTE];
        let mut replies: FuturesUnordered<_> =
            usable.map(|node| node.raw_command(&command)).collect();
        let end = caller.after(caller.spec.time_limit.min(REFRESH_INTERVAL[0]));
        let mut writers: Vec<HolderId> = Vec::new();
        while writers.len() + replies.len() >= quorum {
            let reply = tokio::select! {
                biased;
                reply = replies.next() => reply?,
                () = caller.sleep_until(Some(end)) => return None,
            };
            let value = match reply {
                Ok(parts) => parts.concat(),
                Err(failure) => {
                    self.is_refused |= failure.kind() == NodeErrorKind::Misconfigured;
                    continue;
                }
            };
            let holder = HolderId::from_value(value.as_bytes());
            if value.is_empty() || holder.are_readers() {
                continue;
            }
            writers.push(holder.clone());
            if writers.iter().filter(|writer| **writer == holder).count() >= quorum {
                return Some(holder);
            }
        }
        None
    }
}
