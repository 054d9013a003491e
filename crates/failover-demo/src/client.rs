//! Wraps a handle so that every lock operation is recorded in the history.
//!
//! Both the workers and the demo's own clients use this wrapper. It records each lease
//! conservatively, so the checker never sees a longer lease than the library guaranteed.

use std::{
    fmt,
    time::{Duration, Instant},
};

use quorlock::{Error, Guard, LostReason, NodeStatus, Redlock, ReleaseReport};
use quorlock_testkit::{
    HostClock,
    history::{Event, Recorder},
};
use tokio::time::{sleep, sleep_until};

use crate::options::TTL;

/// How often a held guard's deadline is polled. Renewals happen much less often.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A destination for history events.
pub(crate) trait Log {
    /// Records an event.
    fn note(&mut self, event: Event);
}

/// A lock client that records its operations.
#[derive(Debug)]
pub(crate) struct Client<L> {
    redlock: Redlock,
    recorder: Recorder,
    clock: HostClock,
    log: L,
}

impl<L: Log> Client<L> {
    /// Creates a client. `name` must be unique.
    pub(crate) fn new(name: &str, redlock: Redlock, clock: HostClock, log: L) -> Self {
        Self { redlock, recorder: Recorder::new(name), clock, log }
    }

    /// Acquires the lock, waiting for at most `wait_for`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no lock is held, and the history shows an acquisition with an
    /// unknown outcome.
    pub(crate) async fn lock(
        &mut self,
        resource: &str,
        wait_for: Duration,
    ) -> Result<Held<'_, L>, Error> {
        let begun = self.record_request(resource);
        match self.redlock.lock(resource).wait_for(wait_for).await {
            Ok(guard) => Ok(self.granted(begun, guard)),
            Err(error) => {
                self.log.note(begun.refused(self.clock.now()));
                Err(error)
            }
        }
    }

    /// Acquires the lock if it is free, without waiting.
    ///
    /// # Cancel safety
    ///
    /// Cancellation has the same effect as for [`lock`](Self::lock).
    pub(crate) async fn try_lock(&mut self, resource: &str) -> Result<Option<Held<'_, L>>, Error> {
        let begun = self.record_request(resource);
        match self.redlock.try_lock(resource).await {
            Ok(Some(guard)) => Ok(Some(self.granted(begun, guard))),
            other => {
                self.log.note(begun.refused(self.clock.now()));
                other.map(|_| None)
            }
        }
    }

    /// Returns the status of each node, as seen by this client.
    pub(crate) fn nodes(&self) -> Vec<(String, NodeStatus)> {
        self.redlock.nodes()
    }

    fn record_request(&mut self, resource: &str) -> Event {
        let begun = self.recorder.acquire(resource, self.clock.now());
        self.log.note(begun.clone());
        begun
    }

    fn granted(&mut self, begun: Event, guard: Guard) -> Held<'_, L> {
        let now = self.clock.now();
        // If the lock is already lost, record a lease of zero length.
        let deadline = guard.valid_until().map_or(now, |until| self.clock.at(until));
        self.log.note(begun.granted(now, deadline, None));
        let attempt = self.recorder.attempt();
        Held { client: self, guard, attempt, deadline }
    }
}

/// A guard, together with the state needed to record its lease.
#[derive(Debug)]
pub(crate) struct Held<'a, L> {
    client: &'a mut Client<L>,
    guard: Guard,
    attempt: u64,
    deadline: Duration,
}

/// The details of a lost lock.
#[derive(Debug)]
pub(crate) struct Loss {
    /// The reason that the guard reported.
    pub(crate) reason: LostReason,
    /// The time of the report.
    pub(crate) at: Duration,
    /// How late a reference timer for the same instant fired. This much delay is caused by the host
    /// rather than the library.
    pub(crate) lag: Duration,
    /// The lease's last recorded deadline.
    pub(crate) deadline: Duration,
}

impl<L: Log> Held<'_, L> {
    /// Returns the sequence number of the acquisition.
    pub(crate) fn attempt(&self) -> u64 {
        self.attempt
    }

    /// Returns whether the guard is still valid.
    pub(crate) fn is_valid(&self) -> bool {
        self.guard.is_valid()
    }

    /// Waits until the guard reports that the lock is lost, and records renewals in the meantime.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe.
    pub(crate) async fn lost(&mut self) -> Loss {
        let mut lost = self.guard.lost();
        let mut lag = None;
        loop {
            let due = self.loss_due();
            let reported = tokio::select! {
                biased;
                reason = &mut lost => Some(reason),
                () = sleep_until(due.into()), if lag.is_none() => None,
                () = sleep(POLL_INTERVAL) => None,
            };
            // The first poll at or after the due time measures the timer lag. The guard's own timer
            // cannot be expected to fire any earlier.
            let late = Instant::now().checked_duration_since(due);
            lag = lag.or(late);
            if let Some(reason) = reported {
                return self.report(reason, lag.unwrap_or_default());
            }
            if self.record_extension() {
                lag = None;
            }
        }
    }

    /// Releases the lock. If this fails, the keys are left to expire.
    pub(crate) async fn release(mut self) -> Result<ReleaseReport, Error> {
        self.record_extension();
        let Self { client, guard, attempt, .. } = self;
        let begun = client.recorder.release(attempt, client.clock.now());
        client.log.note(begun.clone());
        let report = guard.release().await;
        client.log.note(begun.done(client.clock.now()));
        report
    }

    /// Returns the time by which the guard must report the loss if no further renewal succeeds.
    fn loss_due(&self) -> Instant {
        let margin = (TTL / 100).max(Duration::from_millis(5));
        self.guard
            .valid_until()
            .and_then(|until| until.checked_sub(margin))
            .unwrap_or_else(Instant::now)
    }

    /// Records a renewal if the deadline has moved, and returns whether it has. The renewal is
    /// recorded at the current time, which is later than it actually completed.
    fn record_extension(&mut self) -> bool {
        let now = self.client.clock.now();
        let Some(until) = self.guard.valid_until() else { return false };
        let deadline = self.client.clock.at(until);
        if deadline <= self.deadline {
            return false;
        }
        self.deadline = deadline;
        let extend = self.client.recorder.extend(self.attempt, now);
        self.client.log.note(extend.granted(now, deadline, None));
        true
    }

    fn report(&mut self, reason: LostReason, lag: Duration) -> Loss {
        let at = self.client.clock.now();
        self.client.log.note(self.client.recorder.lost(self.attempt, at, lag));
        Loss { reason, at, lag, deadline: self.deadline }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the lock was lost: {} (host timer lag: {:?})", self.reason, self.lag)
    }
}
