//! Records what clients did and when, as input for the [`checker`](crate::checker).
//!
//! A [`Recording`] builds a [`History`] from quorlock's guards. For any other kind of lock, create
//! the events yourself with a [`Recorder`]. A history can be saved and loaded as JSON lines.

mod guards;
mod recording;
mod tracker;

use std::collections::HashMap;
use std::io::{self, BufRead, Write};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::guards::Recordable;
pub use self::recording::{Recorded, Recording};

/// All events of a run, in any order.
#[derive(Clone, Debug, Default)]
pub struct History {
    events: Vec<Event>,
    open: HashMap<(String, Duration, Option<u64>, Discriminant<Action>), usize>,
}

impl History {
    /// Creates an empty history.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds an event.
    ///
    /// A completed event replaces the open event that has the same client, attempt, kind of action
    /// and start time, if there is one.
    pub fn push(&mut self, event: Event) {
        let id = (event.client.clone(), event.inv, event.attempt(), discriminant(&event.action));
        if event.ret.is_none() {
            self.open.insert(id, self.events.len());
        } else if let Some(index) = self.open.remove(&id) {
            self.events[index] = event;
            return;
        }
        self.events.push(event);
    }

    /// Returns the events, with one entry per operation.
    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Returns the latest start or end time of any event.
    #[must_use]
    pub fn end(&self) -> Duration {
        self.events.iter().map(|event| event.ret.unwrap_or(event.inv)).max().unwrap_or_default()
    }

    /// Writes each event as one line of JSON.
    ///
    /// # Errors
    ///
    /// Returns an error if writing fails or an event cannot be serialized.
    pub fn write_lines(&self, mut to: impl Write) -> io::Result<()> {
        self.events.iter().try_for_each(|event| writeln!(to, "{}", event.to_line()?))
    }

    /// Reads a history in the format of [`write_lines`](Self::write_lines).
    ///
    /// # Errors
    ///
    /// Returns an error if reading fails or a line is not a valid event.
    pub fn read_lines(from: impl BufRead) -> io::Result<Self> {
        from.lines().map(|line| Ok(Event::from_line(&line?)?)).collect()
    }
}

impl Extend<Event> for History {
    fn extend<T: IntoIterator<Item = Event>>(&mut self, events: T) {
        events.into_iter().for_each(|event| self.push(event));
    }
}

impl FromIterator<Event> for History {
    fn from_iter<T: IntoIterator<Item = Event>>(events: T) -> Self {
        let mut history = Self::new();
        history.extend(events);
        history
    }
}

/// An operation that a client performed, or a notification that it received.
///
/// Times are offsets from a base instant that all clients in the history share. They come either
/// from virtual time or from the host's monotonic clock (see [`HostClock`](crate::HostClock)).
///
/// An event is serialized as one flat object, for [JSON lines](History::write_lines). Like its
/// [`Action`], it therefore needs a self-describing format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The client's name, which must be unique within the history.
    pub client: String,
    /// The invocation time, taken before the call.
    #[serde(with = "nanos")]
    pub inv: Duration,
    /// The return time, taken after the call. If this is `None`, the event is *open*: its outcome
    /// is unknown, and it may take effect at any time.
    #[serde(with = "optional_nanos", default)]
    pub ret: Option<Duration>,
    /// The operation or notification.
    #[serde(flatten)]
    pub action: Action,
}

/// The operation or notification that an [`Event`] describes.
///
/// Each client numbers its acquisitions. The `attempt` field links an event to the acquisition that
/// it belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub enum Action {
    /// The client tried to lock a resource. A lock on several resources is recorded as one event
    /// per resource, each with its own attempt number.
    Acquire {
        /// The number of this acquisition.
        attempt: u64,
        /// The name of the resource.
        resource: String,
        /// The result of the acquisition.
        outcome: Outcome,
    },
    /// The client tried to renew a lease, either manually or automatically.
    Extend {
        /// The number of the acquisition.
        attempt: u64,
        /// The result of the renewal.
        outcome: Outcome,
    },
    /// From this point on, the client holds the lease as a reader and may share it with other
    /// readers.
    Shares {
        /// The number of the acquisition.
        attempt: u64,
    },
    /// The client released the resource. The lease ends when the release starts, regardless of how
    /// the nodes reply.
    Release {
        /// The number of the acquisition.
        attempt: u64,
    },
    /// The guard reported that the lock was lost.
    Lost {
        /// The number of the acquisition.
        attempt: u64,
        /// The scheduling delay of the host, measured by how late a control timer for the same
        /// instant fired. This is zero if there was no control timer.
        #[serde(with = "nanos", default)]
        lag: Duration,
    },
    /// The client wrote to the store that the lock protects.
    Write {
        /// The resource whose lock protects the store.
        resource: String,
        /// The fencing token that the write carried, if any.
        token: Option<u64>,
        /// The store's response to the write.
        verdict: Verdict,
    },
    /// The client acted as the leader.
    Leads {
        /// The resource used for the leader election.
        resource: String,
        /// The leader's term, which is its fencing token.
        term: u64,
    },
    /// The client's process exited, which ended all of its leases.
    Died,
}

/// The result of an acquisition or renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The client holds the lock until the deadline.
    Granted {
        /// The time at which the lock's validity ends.
        #[serde(with = "nanos")]
        deadline: Duration,
        /// The fencing token, if the lock has one.
        #[serde(default)]
        token: Option<u64>,
    },
    /// The operation was denied or failed, so the client did not acquire the lock or move its
    /// deadline.
    Refused,
    /// The result is unknown, or the operation is still in progress.
    Unknown,
}

/// A store's response to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The store applied the write.
    Accepted,
    /// The store rejected the write because of its fencing token.
    Refused,
    /// The result is unknown, or the write is still in progress.
    Unknown,
}

impl Event {
    /// Completes a successful acquisition or renewal. For other events, this only sets the return
    /// time.
    #[must_use]
    pub fn granted(self, ret: Duration, deadline: Duration, token: Option<u64>) -> Self {
        self.returned(ret, Outcome::Granted { deadline, token })
    }

    /// Completes an acquisition or renewal that was denied or failed.
    #[must_use]
    pub fn refused(self, ret: Duration) -> Self {
        self.returned(ret, Outcome::Refused)
    }

    /// Completes a release or write by setting its return time.
    #[must_use]
    pub fn done(mut self, ret: Duration) -> Self {
        self.ret = Some(ret);
        self
    }

    /// Completes a write with the store's response.
    #[must_use]
    pub fn answered(mut self, ret: Duration, response: Verdict) -> Self {
        if let Action::Write { verdict, .. } = &mut self.action {
            *verdict = response;
        }
        self.done(ret)
    }

    /// Returns the event with all of its times measured from `begin`.
    #[must_use]
    pub fn since(mut self, begin: Duration) -> Self {
        self.inv = self.inv.saturating_sub(begin);
        self.ret = self.ret.map(|ret| ret.saturating_sub(begin));
        if let Action::Acquire { outcome: Outcome::Granted { deadline, .. }, .. }
        | Action::Extend { outcome: Outcome::Granted { deadline, .. }, .. } = &mut self.action
        {
            *deadline = deadline.saturating_sub(begin);
        }
        self
    }

    fn returned(mut self, ret: Duration, result: Outcome) -> Self {
        if let Action::Acquire { outcome, .. } | Action::Extend { outcome, .. } = &mut self.action {
            *outcome = result;
        }
        self.done(ret)
    }

    /// Returns the number of the acquisition that the event belongs to, or `None` for
    /// [`Action::Write`], [`Action::Leads`] and [`Action::Died`].
    #[must_use]
    pub fn attempt(&self) -> Option<u64> {
        match &self.action {
            Action::Acquire { attempt, .. }
            | Action::Extend { attempt, .. }
            | Action::Shares { attempt }
            | Action::Release { attempt }
            | Action::Lost { attempt, .. } => Some(*attempt),
            Action::Write { .. } | Action::Leads { .. } | Action::Died => None,
        }
    }

    /// Serializes the event as one line of JSON, without a trailing newline.
    ///
    /// # Errors
    ///
    /// Returns an error if a time exceeds `u64::MAX` nanoseconds (about 584 years).
    pub fn to_line(&self) -> serde_json::Result<String> {
        serde_json::to_string(self)
    }

    /// Parses an event in the format of [`to_line`](Self::to_line).
    ///
    /// # Errors
    ///
    /// Returns an error if the line is not a valid event.
    pub fn from_line(line: &str) -> serde_json::Result<Self> {
        serde_json::from_str(line)
    }
}

/// Creates the events for one client and numbers its acquisitions.
///
/// This is the low-level interface. To record quorlock's guards, use a [`Recording`].
///
/// **Unrecorded renewals hide overlaps.** The checker ends a lease at the last deadline that you
/// recorded, so record every renewal with [`extend`](Self::extend), including the automatic ones.
/// Otherwise, the checker misses any overlap after the first TTL, and reports a loss that did not
/// happen.
///
/// A recorder never reads a clock. You supply every timestamp, and must take all of them from the
/// same clock.
///
/// Methods that start an operation return an open event, which you complete with a method such as
/// [`Event::granted`]. If the client might exit before the result is known, add the open event to
/// the history first. Adding the completed event later replaces it (see [`History::push`]).
#[derive(Clone, Debug)]
pub struct Recorder {
    client: String,
    attempts: u64,
}

impl Recorder {
    /// Creates a recorder for the client with this name.
    pub fn new(client: impl Into<String>) -> Self {
        Self { client: client.into(), attempts: 0 }
    }

    /// Returns an open event for a new acquisition. Later events refer to the acquisition by its
    /// [`attempt`](Self::attempt) number.
    pub fn acquire(&mut self, resource: &str, now: Duration) -> Event {
        self.attempts += 1;
        let outcome = Outcome::Unknown;
        self.event(
            now,
            Action::Acquire { attempt: self.attempts, resource: resource.to_owned(), outcome },
        )
    }

    /// Returns the number of the most recent acquisition.
    #[must_use]
    pub fn attempt(&self) -> u64 {
        self.attempts
    }

    /// Returns an open event for a renewal.
    #[must_use]
    pub fn extend(&self, attempt: u64, now: Duration) -> Event {
        self.event(now, Action::Extend { attempt, outcome: Outcome::Unknown })
    }

    /// Returns an event that marks the client as a reader from `now` on.
    #[must_use]
    pub fn shares(&self, attempt: u64, now: Duration) -> Event {
        self.event(now, Action::Shares { attempt }).done(now)
    }

    /// Returns an open event for a release.
    #[must_use]
    pub fn release(&self, attempt: u64, now: Duration) -> Event {
        self.event(now, Action::Release { attempt })
    }

    /// Returns an event for a guard reporting that its lock was lost. `lag` is how late a control
    /// timer for the same instant fired.
    #[must_use]
    pub fn lost(&self, attempt: u64, now: Duration, lag: Duration) -> Event {
        self.event(now, Action::Lost { attempt, lag }).done(now)
    }

    /// Returns an open event for a write to the protected store.
    #[must_use]
    pub fn write(&self, resource: &str, token: Option<u64>, now: Duration) -> Event {
        let verdict = Verdict::Unknown;
        self.event(now, Action::Write { resource: resource.to_owned(), token, verdict })
    }

    /// Returns an event for an action that the client took as the leader in `term`.
    #[must_use]
    pub fn leads(&self, resource: &str, term: u64, now: Duration) -> Event {
        self.event(now, Action::Leads { resource: resource.to_owned(), term }).done(now)
    }

    /// Returns an event for the exit of the client's process.
    #[must_use]
    pub fn died(&self, now: Duration) -> Event {
        self.event(now, Action::Died).done(now)
    }

    fn event(&self, inv: Duration, action: Action) -> Event {
        Event { client: self.client.clone(), inv, ret: None, action }
    }
}

/// Serializes a `Duration` as whole nanoseconds, for use with `#[serde(with)]`.
mod nanos {
    use std::time::Duration;

    use serde::ser::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        u64::try_from(time.as_nanos())
            .map_err(|_| S::Error::custom("cannot serialize a time of more than 584 years"))?
            .serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_nanos)
    }
}

/// Like [`nanos`], but for an `Option<Duration>`.
mod optional_nanos {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        time: &Option<Duration>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        match time {
            Some(time) => super::nanos::serialize(time, to),
            None => to.serialize_none(),
        }
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Duration>, D::Error> {
        Ok(Option::<u64>::deserialize(from)?.map(Duration::from_nanos))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn events_round_trip_through_json_lines() {
        let mut client = Recorder::new("a");
        let mut history = History::new();
        history.push(client.acquire("r", ms(1)).granted(ms(2), ms(100), Some(7)));
        history.push(client.extend(1, ms(3)).refused(ms(4)));
        history.push(client.write("r", Some(7), ms(5)).answered(ms(6), Verdict::Accepted));
        history.push(client.lost(1, ms(7), ms(1)));
        history.push(client.release(1, ms(8)));
        history.push(client.died(ms(9)));
        let mut lines = Vec::new();
        history.write_lines(&mut lines).unwrap();
        let read = History::read_lines(lines.as_slice()).unwrap();
        assert_eq!(read.events(), history.events());
        assert_eq!(lines.iter().filter(|byte| **byte == b'\n').count(), 6);
    }

    #[test]
    fn a_completed_event_replaces_the_open_event() {
        let mut client = Recorder::new("a");
        let begun = client.acquire("r", ms(1));
        let ended = begun.clone().granted(ms(2), ms(9), None);
        let history: History =
            [begun, client.release(1, ms(3)), ended.clone()].into_iter().collect();
        assert_eq!(history.events(), [ended, client.release(1, ms(3))]);
    }

    #[test]
    fn since_shifts_every_time_in_an_event() {
        let taken = |by: u64| {
            Recorder::new("a").acquire("r", ms(by + 1)).granted(ms(by + 2), ms(by + 9), None)
        };
        assert_eq!(taken(70).since(ms(70)), taken(0));
    }

    #[test]
    fn an_operation_without_an_end_stays_open() {
        let mut client = Recorder::new("a");
        let history: History = [client.acquire("r", ms(1))].into_iter().collect();
        assert_eq!(history.events()[0].ret, None);
        assert_eq!(history.end(), ms(1));
    }

    #[test]
    fn an_invalid_line_is_an_error() {
        assert!(History::read_lines("{\"client\":\"a\"}\n".as_bytes()).is_err());
    }
}
