//! Decides whether a reply of a group's primary may count, and when a new primary may be used.

use std::time::{Duration, Instant};

use crate::error::Failure;
use crate::quorum::message::Verb;
use crate::redis_node::address::group::Endpoint;
use crate::runtime::clock::saturating_add;

/// How long after its start a roll call covers replies. All versions of quorlock must agree on
/// this, because one client's pause has to outlast every other client's roll calls.
const COVERAGE: Duration = Duration::from_secs(1);
/// The age of the latest roll call at which a request starts another one. The replies of a busy
/// client are then never held back.
pub(crate) const REFRESH: Duration = Duration::from_millis(500);
/// The age that a tenure's membership record must reach before its primary is used. It exceeds
/// [`COVERAGE`] by an allowance for clock drift, because the server's clock measures it.
pub(crate) const PAUSE: Duration = Duration::from_millis(1200);

/// A period in which one server is the primary of a group.
///
/// The address is not part of a tenure, so a connection outlives a change of the announced address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tenure {
    /// The server's `run_id`, or its ID in the cluster.
    pub(crate) id: String,
    /// The configuration epoch, which grows with every failover.
    pub(crate) epoch: u64,
}

/// A tenure and the addresses of its server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Primary {
    pub(crate) tenure: Tenure,
    /// The address to try first.
    pub(crate) endpoint: Endpoint,
    /// Other addresses that the witnesses give for the same server.
    pub(crate) alternatives: Vec<Endpoint>,
}

impl Primary {
    pub(crate) fn new(tenure: Tenure, endpoint: Endpoint) -> Self {
        Self { tenure, endpoint, alternatives: Vec::new() }
    }

    /// Returns all addresses, in order of preference.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        [&self.endpoint].into_iter().chain(&self.alternatives)
    }
}

/// The outcomes of the most recent roll calls.
#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    /// When the most recent roll call began.
    latest: Option<Instant>,
    /// When the most recent successful roll call began, and what it confirmed.
    confirmed: Option<(Instant, Primary)>,
    /// When the most recent roll call ended, and why it failed, if it did.
    failed: Option<(Instant, Failure)>,
    /// Whether `failed` belongs to a roll call that has timed out, but may still succeed.
    is_overdue: bool,
}

/// The decision on data that was read from the primary of a tenure.
#[derive(Debug)]
pub(crate) enum Ruling {
    Counts,
    /// The data never counts, because the witnesses have confirmed this other primary.
    Replaced(Endpoint),
    /// No roll call covers the data, and the roll call that should have done so has failed.
    Unconfirmed(Failure),
}

impl Confirmations {
    /// Records a roll call. `began` must have been read before the first question was sent.
    pub(crate) fn record(
        &mut self,
        began: Instant,
        ended: Instant,
        outcome: Result<Primary, Failure>,
    ) {
        self.latest = Some(began);
        self.is_overdue = false;
        match outcome {
            Ok(primary) => {
                self.confirmed = Some((began, primary));
                self.failed = None;
            }
            Err(failure) => self.failed = Some((ended, failure)),
        }
    }

    /// Records that a roll call has timed out, but continues. Connection attempts then fail, while
    /// data that is being held back keeps waiting.
    pub(crate) fn record_overdue(&mut self, now: Instant, why: Failure) {
        self.failed = Some((now, why));
        self.is_overdue = true;
    }

    /// Returns `true` until a roll call has finished or timed out.
    pub(crate) fn is_empty(&self) -> bool {
        self.confirmed.is_none() && self.failed.is_none()
    }

    pub(crate) fn needs_refresh(&self, now: Instant) -> bool {
        self.latest.is_none_or(|began| now.saturating_duration_since(began) > REFRESH)
    }

    /// Returns the primary if a roll call that began at `asked` or later has confirmed it, or the
    /// failure if a roll call has failed since then. Otherwise, another roll call is needed.
    pub(crate) fn since(&self, asked: Instant) -> Option<Result<Primary, Failure>> {
        match &self.confirmed {
            Some((began, primary)) if *began >= asked => Some(Ok(primary.clone())),
            _ => self.failure_since(asked).map(Err),
        }
    }

    /// Like [`since`](Self::since), but waits for a roll call that is merely overdue.
    pub(crate) fn finished_since(&self, asked: Instant) -> Option<Result<Primary, Failure>> {
        self.since(asked).filter(|outcome| outcome.is_ok() || !self.is_overdue)
    }

    /// Returns what the most recent successful roll call confirmed.
    pub(crate) fn primary(&self) -> Option<&Primary> {
        self.confirmed.as_ref().map(|(_, primary)| primary)
    }

    /// Returns the address of the confirmed primary if its tenure is not `tenure`.
    pub(crate) fn successor(&self, tenure: &Tenure) -> Option<Endpoint> {
        let (_, primary) = self.confirmed.as_ref()?;
        (primary.tenure != *tenure).then(|| primary.endpoint.clone())
    }

    /// Decides on data from the primary of `tenure`, or returns `None` if another roll call is
    /// needed. `read_at` must have been read after the data.
    pub(crate) fn ruling(&self, tenure: &Tenure, read_at: Instant) -> Option<Ruling> {
        if let Some(successor) = self.successor(tenure) {
            return Some(Ruling::Replaced(successor));
        }
        match self.confirmed {
            Some((began, _)) if read_at.saturating_duration_since(began) <= COVERAGE => {
                Some(Ruling::Counts)
            }
            _ if self.is_overdue => None,
            _ => self.failure_since(read_at).map(Ruling::Unconfirmed),
        }
    }

    fn failure_since(&self, since: Instant) -> Option<Failure> {
        let (ended, failure) = self.failed.as_ref()?;
        (*ended >= since).then(|| failure.clone())
    }
}

/// What one node check has found out about the pause. It matters only for a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Pause {
    /// The check failed or refused the membership record, so the pause may not even have begun.
    #[default]
    Unknown,
    /// The pause should be over at this time. Only another check can show that it is.
    Until(Instant),
    Over,
}

impl Pause {
    /// Returns the state of the pause, given the age of the tenure's membership record.
    pub(crate) fn at_age(age: Duration, now: Instant) -> Self {
        match PAUSE.saturating_sub(age) {
            Duration::ZERO => Self::Over,
            left => Self::Until(saturating_add(now, left)),
        }
    }

    pub(crate) fn end(self) -> Option<Instant> {
        match self {
            Self::Until(end) => Some(end),
            Self::Unknown | Self::Over => None,
        }
    }

    /// Returns whether a request may be sent during the pause. Releases and completion records
    /// cannot give anyone a lock.
    pub(crate) fn allows(verb: Verb) -> bool {
        verb.needs_confirmation() || verb == Verb::ReadRecord
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::NodeErrorKind;
    use crate::runtime::clock::{Clock, SystemClock};

    const MS: Duration = Duration::from_millis(1);

    fn primary(id: &str, epoch: u64) -> Primary {
        let endpoint = Endpoint { host: id.to_owned(), port: 1 };
        Primary::new(Tenure { id: id.to_owned(), epoch }, endpoint)
    }

    fn failed() -> Result<Primary, Failure> {
        Err(NodeErrorKind::Unconfirmed.into())
    }

    #[test]
    fn a_roll_call_covers_replies_for_a_second_from_its_start_however_long_it_took() {
        let (mut roll_calls, start, old) =
            (Confirmations::default(), SystemClock.now(), primary("a", 1));
        assert!(roll_calls.ruling(&old.tenure, start).is_none(), "no roll call has finished");
        let began = start + 5000 * MS;
        roll_calls.record(began, began + 900 * MS, Ok(old.clone()));
        for read_at in [start, began, began + 1000 * MS] {
            assert!(matches!(roll_calls.ruling(&old.tenure, read_at), Some(Ruling::Counts)));
        }
        assert!(roll_calls.ruling(&old.tenure, began + 1001 * MS).is_none());
    }

    #[test]
    fn another_id_or_epoch_discards_even_a_reply_that_was_covered() {
        let (now, old) = (SystemClock.now(), primary("a", 1));
        for new in [primary("b", 1), primary("a", 2)] {
            let mut roll_calls = Confirmations::default();
            roll_calls.record(now, now, Ok(old.clone()));
            roll_calls.record(now + MS, now + MS, Ok(new));
            assert!(matches!(roll_calls.ruling(&old.tenure, now), Some(Ruling::Replaced(_))));
        }
    }

    #[test]
    fn a_failed_roll_call_rejects_only_the_uncovered_replies_that_waited_for_it() {
        let (mut roll_calls, now, old) =
            (Confirmations::default(), SystemClock.now(), primary("a", 1));
        roll_calls.record(now, now, Ok(old.clone()));
        roll_calls.record(now + 600 * MS, now + 2000 * MS, failed());
        let ruling = |millis: u32| roll_calls.ruling(&old.tenure, now + millis * MS);
        assert!(matches!(ruling(900), Some(Ruling::Counts)));
        assert!(matches!(ruling(1500), Some(Ruling::Unconfirmed(_))));
        assert!(ruling(2001).is_none());
    }

    #[test]
    fn a_confirmation_needs_a_roll_call_that_began_after_it_asked() {
        let (mut roll_calls, now) = (Confirmations::default(), SystemClock.now());
        roll_calls.record(now, now + 9 * MS, Ok(primary("a", 1)));
        assert!(matches!(roll_calls.since(now), Some(Ok(_))));
        assert!(roll_calls.since(now + MS).is_none());
        roll_calls.record(now + 10 * MS, now + 20 * MS, failed());
        assert!(matches!(roll_calls.since(now + 15 * MS), Some(Err(_))));
        assert!(roll_calls.since(now + 21 * MS).is_none());
    }

    #[test]
    fn requests_start_a_roll_call_twice_per_second_even_while_roll_calls_fail() {
        let (mut roll_calls, now) = (Confirmations::default(), SystemClock.now());
        assert!(roll_calls.needs_refresh(now));
        roll_calls.record(now, now, failed());
        assert!(
            !roll_calls.needs_refresh(now + 500 * MS) && roll_calls.needs_refresh(now + 501 * MS)
        );
    }

    #[test]
    fn the_pause_outlasts_a_roll_call_and_blocks_whatever_could_give_a_lock() {
        let now = SystemClock.now();
        assert_eq!(Pause::at_age(COVERAGE, now), Pause::Until(now + 200 * MS));
        assert_eq!(Pause::at_age(PAUSE, now), Pause::Over);
        for verb in [Verb::Acquire, Verb::Certify, Verb::Extend, Verb::Repair] {
            assert!(!Pause::allows(verb), "{verb:?}");
        }
        for verb in [Verb::Release, Verb::Undo, Verb::ReadRecord, Verb::WriteRecord] {
            assert!(Pause::allows(verb), "{verb:?}");
        }
    }
}
