//! Reconstructs leases from the events in a history, and reports malformed events.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::violation::{Ended, Flaw, Hold, Violation};
use crate::history::{Action, Event, History, Outcome};

/// A [`Hold`] with the additional data that the checks need.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) hold: Hold,
    /// The last deadline that the lease had while it was held.
    pub(super) deadline: Duration,
    /// When the lease became a read lease, or `Duration::MAX` if it stayed exclusive.
    pub(super) shared_from: Duration,
    /// When the guard reported the loss, minus the host's scheduling delay.
    pub(super) reported: Option<Duration>,
}

/// The leases in a history, sorted by resource and then by start time.
#[derive(Debug)]
pub(super) struct Leases(Vec<Lease>);

impl Leases {
    /// Returns the leases in `history`, and a violation for each malformed event.
    pub(super) fn read(history: &History) -> (Self, Vec<Violation>) {
        let mut reader = Reader::default();
        let mut events: Vec<&Event> = history.events().iter().collect();
        // A renewal takes effect when it returns. Every other event takes effect when it starts.
        events.sort_by_key(|event| (event.attempt(), order(event)));
        events.iter().for_each(|event| reader.read(event));
        let mut leases: Vec<Lease> =
            reader.leases.into_values().map(|l| l.ended(&reader.deaths)).collect();
        leases
            .sort_by(|a, b| (&a.hold.resource, a.hold.from).cmp(&(&b.hold.resource, b.hold.from)));
        (Self(leases), reader.flaws)
    }

    pub(super) fn all(&self) -> &[Lease] {
        &self.0
    }

    /// Returns the leases grouped by resource. Each group is sorted by start time.
    pub(super) fn by_resource(&self) -> impl Iterator<Item = &[Lease]> {
        self.0.chunk_by(|a, b| a.hold.resource == b.hold.resource)
    }

    /// Returns the leases on one resource, sorted by start time.
    pub(super) fn of(&self, resource: &str) -> &[Lease] {
        let from = self.0.partition_point(|lease| lease.hold.resource.as_str() < resource);
        let until = self.0.partition_point(|lease| lease.hold.resource.as_str() <= resource);
        &self.0[from..until]
    }

    /// Returns the leases on all resources, sorted by start time.
    pub(super) fn by_begin(&self) -> impl Iterator<Item = &Lease> {
        let mut leases: Vec<&Lease> = self.0.iter().collect();
        leases.sort_by_key(|lease| lease.hold.from);
        leases.into_iter()
    }
}

/// Returns the sort key for the events of one lease. The acquisition comes first, followed by the
/// other events in the order in which they take effect.
fn order(event: &Event) -> (u8, Duration) {
    match event.action {
        Action::Acquire { .. } => (0, event.inv),
        Action::Extend { .. } => (1, event.ret.unwrap_or(Duration::MAX)),
        _ => (1, event.inv),
    }
}

#[derive(Default)]
struct Reader {
    leases: BTreeMap<(String, u64), Lease>,
    deaths: BTreeMap<String, Duration>,
    /// All acquisitions, including those that were not granted.
    seen: BTreeSet<(String, u64)>,
    flaws: Vec<Violation>,
}

impl Reader {
    fn read(&mut self, event: &Event) {
        if let Some(flaw) = self.flaw(event) {
            self.flaws.push(Violation::Malformed { event: event.clone(), flaw });
            return;
        }
        match &event.action {
            Action::Acquire { attempt, resource, outcome } => {
                self.seen.insert((event.client.clone(), *attempt));
                if let (Outcome::Granted { deadline, token }, Some(ret)) = (*outcome, event.ret) {
                    let lease = Lease::granted(event, *attempt, resource, (ret, deadline), token);
                    self.leases.insert((event.client.clone(), *attempt), lease);
                }
            }
            Action::Died => {
                let death = self.deaths.entry(event.client.clone()).or_insert(event.inv);
                *death = event.inv.min(*death);
            }
            Action::Write { .. } | Action::Leads { .. } => {}
            Action::Extend { attempt, .. }
            | Action::Shares { attempt }
            | Action::Release { attempt }
            | Action::Lost { attempt, .. } => {
                if let Some(lease) = self.leases.get_mut(&(event.client.clone(), *attempt)) {
                    lease.follow(event);
                }
            }
        }
    }

    fn flaw(&self, event: &Event) -> Option<Flaw> {
        if event.ret.is_some_and(|ret| ret < event.inv) {
            return Some(Flaw::EndsBeforeItBegins);
        }
        match &event.action {
            Action::Acquire { outcome, .. } | Action::Extend { outcome, .. }
                if event.ret.is_none() && *outcome != Outcome::Unknown =>
            {
                Some(Flaw::OutcomeWithoutEnd)
            }
            Action::Acquire { attempt, .. } => self
                .seen
                .contains(&(event.client.clone(), *attempt))
                .then_some(Flaw::NumberUsedTwice),
            Action::Extend { attempt, .. }
            | Action::Shares { attempt }
            | Action::Release { attempt }
            | Action::Lost { attempt, .. } => {
                (!self.leases.contains_key(&(event.client.clone(), *attempt)))
                    .then_some(Flaw::NothingHeld)
            }
            Action::Write { .. } | Action::Leads { .. } | Action::Died => None,
        }
    }
}

impl Lease {
    fn granted(
        event: &Event,
        attempt: u64,
        resource: &str,
        (from, deadline): (Duration, Duration),
        token: Option<u64>,
    ) -> Self {
        let hold = Hold {
            client: event.client.clone(),
            attempt,
            resource: resource.to_owned(),
            asked: event.inv,
            from,
            until: Duration::MAX,
            ended: Ended::Expired,
            token,
        };
        Self { hold, deadline, shared_from: Duration::MAX, reported: None }
    }

    /// Returns the time at which the lease stops being exclusive.
    pub(super) fn exclusive_until(&self) -> Duration {
        self.hold.until.min(self.shared_from)
    }

    /// Applies the next event of this lease.
    fn follow(&mut self, event: &Event) {
        match event.action {
            Action::Extend { outcome: Outcome::Granted { deadline, .. }, .. } => {
                // A renewal cannot revive a lease that has been lost, released or has expired.
                let limit = self.deadline.min(self.hold.until);
                if event.ret.is_some_and(|ret| ret < limit) {
                    self.deadline = deadline;
                }
            }
            Action::Shares { .. } => self.shared_from = self.shared_from.min(event.inv),
            Action::Release { .. } => self.end(event.inv, Ended::Released),
            Action::Lost { lag, .. } => {
                self.reported.get_or_insert_with(|| event.inv.saturating_sub(lag));
                self.end(event.inv, Ended::Lost);
            }
            _ => {}
        }
    }

    fn end(&mut self, at: Duration, how: Ended) {
        if at < self.hold.until {
            self.hold.until = at;
            self.hold.ended = how;
        }
    }

    /// Ends the lease when its process exits or its deadline passes, unless it ended earlier.
    fn ended(mut self, deaths: &BTreeMap<String, Duration>) -> Self {
        if let Some(death) = deaths.get(&self.hold.client) {
            self.end(*death, Ended::Died);
        }
        self.end(self.deadline, Ended::Expired);
        self
    }
}
