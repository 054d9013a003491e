//! Checks a log of calls against the fairness guarantees.
//!
//! The margins are multiples of the slowest round trip between a client and a node.

use std::fmt;
use std::time::Duration;

use crate::simulation::episode::{HEAD_START, LAST_ATTEMPT, MEMORY};
use crate::simulation::exemption::Exemption;
use crate::simulation::outcome::{Census, Finding};

/// Within this time, a writer that holds the lock learns of a waiter, and a writer that waits for
/// readers blocks new ones.
const NOTICE: u32 = 8;
/// The waiter whose turn it is acquires a free lock within this time.
const HANDOVER: u32 = 6;
/// A client whose connection was reset pauses for up to `RECONNECT_DELAY`, and then needs this long
/// to reconnect.
const HANDSHAKE: u32 = 6;
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// How long a dead waiter can keep its position.
const ENTRY_TTL: Duration = Duration::from_secs(3);
/// How long a handle may poll after a severe delay.
pub(super) const OVERLOAD_MEMORY: Duration = Duration::from_secs(30);

/// An overload that a client reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overload {
    pub(super) client: usize,
    pub(super) reported: Duration,
}

/// One call that requested the lock. Times count from the start of the episode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) client: usize,
    pub(super) task: usize,
    pub(super) is_reader: bool,
    pub(super) began: Duration,
    /// When the wait timeout expires, if there is one.
    pub(super) deadline: Option<Duration>,
    pub(super) acquired: Option<Duration>,
    /// When the call failed or began to release the lock.
    pub(super) ended: Option<Duration>,
}

/// A call that acquired the lock, and the time for which it held it.
#[derive(Clone, Copy)]
struct Hold<'a> {
    call: &'a Call,
    from: Duration,
    until: Duration,
}

/// The log of an episode.
pub(super) struct Log<'a> {
    calls: &'a [Call],
    /// The holds, in the order in which they began.
    holds: Vec<Hold<'a>>,
    round_trip: Duration,
    overloads: Vec<Overload>,
}

impl<'a> Log<'a> {
    pub(super) fn new(calls: &'a [Call], round_trip: Duration) -> Self {
        let hold = |call: &'a Call| {
            Some(Hold { call, from: call.acquired?, until: call.ended.unwrap_or(Duration::MAX) })
        };
        let mut holds: Vec<_> = calls.iter().filter_map(hold).collect();
        holds.sort_by_key(|hold| hold.from);
        Self { calls, holds, round_trip, overloads: Vec::new() }
    }

    /// Allows the handles that have reported these overloads to keep no order with other handles.
    pub(super) fn with_overloads(self, overloads: Vec<Overload>) -> Self {
        Self { overloads, ..self }
    }

    /// Checks that only readers have held the lock together. This has no exemption.
    pub(super) fn check_exclusion(&self) -> Option<Finding> {
        for (index, earlier) in self.holds.iter().enumerate() {
            for later in &self.holds[index + 1..] {
                let may_share = earlier.call.is_reader && later.call.is_reader;
                if later.from < earlier.until && !may_share {
                    let text = format!("{} and {}", earlier.call, later.call);
                    return Some(self.finding("two holders", &text));
                }
            }
        }
        None
    }

    /// Checks that every call without a timeout acquired the lock, and that no call overtook an
    /// earlier one except as the guarantee allows.
    pub(super) fn check_order(&self, census: &mut Census) -> Option<Finding> {
        for waiter in self.calls {
            if waiter.deadline.is_none() && waiter.acquired.is_none() {
                return Some(self.finding("waiter starved", &format!("{waiter}")));
            }
            for hold in self.holds.iter().filter(|hold| self.overtakes(hold, waiter)) {
                match self.judge(hold, waiter) {
                    Ok(exemption) => census.count_exemption(exemption),
                    Err(_) if self.is_in_overload(hold, waiter) => {
                        census.count_exemption(Exemption::Overload);
                    }
                    Err(finding) => return Some(finding),
                }
            }
        }
        None
    }

    /// Returns whether `hold` began while `waiter`, a clearly earlier call, was still in the queue.
    fn overtakes(&self, hold: &Hold<'_>, waiter: &Call) -> bool {
        hold.call.began >= waiter.began + HEAD_START * self.round_trip
            && hold.from < waiter.acquired.or(waiter.ended).unwrap_or(Duration::MAX)
            && !self.is_out_of_time(waiter, hold.from)
            && !(hold.call.is_reader && waiter.is_reader)
    }

    /// Returns the exemption that allowed `hold` to overtake `waiter`, or otherwise a finding.
    fn judge(&self, hold: &Hold<'_>, waiter: &Call) -> Result<Exemption, Finding> {
        let call = hold.call;
        if self.is_out_of_time(call, hold.from) {
            return Ok(Exemption::LastAttempt);
        }
        if self.joins_a_reader(hold, waiter) {
            return Ok(Exemption::JoinedReader);
        }
        if hold.from > self.end_of_first_attempt(call) {
            return Err(self.finding("waiter overtaken", &format!("{call} overtook {waiter}")));
        }
        let is_earlier = |it: &&Hold<'_>| it.call.client == call.client && it.from < hold.from;
        let previous = self.holds.iter().rfind(is_earlier);
        let Some(previous) = previous.filter(|it| self.knows_of_waiter(it, call, waiter)) else {
            return Ok(Exemption::FreeOnArrival);
        };
        if self.follows_a_departure(call) {
            return Ok(Exemption::FirstWaiterLeft);
        }
        let text = format!("{call} overtook {waiter}, right after {}", previous.call);
        Err(self.finding("holder did not queue", &text))
    }

    /// Returns the latest time at which the first attempt of `call` ends.
    fn end_of_first_attempt(&self, call: &Call) -> Duration {
        if !call.is_reader {
            return call.began + self.round_trip;
        }
        // A reader may first have to await another attempt of its handle. If that attempt is denied,
        // it takes a second round trip for its rollback.
        let mut end = call.began + 2 * self.round_trip;
        for other in self.calls {
            let is_sibling = other.is_reader && other.client == call.client;
            if is_sibling && other.task != call.task && other.began <= call.began {
                end = end.max(other.began + 3 * self.round_trip);
            }
        }
        end
    }

    /// Returns whether `hold` and `waiter` belong to different handles, one of which has recently
    /// reported an overload.
    fn is_in_overload(&self, hold: &Hold<'_>, waiter: &Call) -> bool {
        let clients = [hold.call.client, waiter.client];
        let applies = |Overload { client, reported }: &Overload| {
            clients.contains(client)
                && (*reported..*reported + OVERLOAD_MEMORY).contains(&hold.from)
        };
        hold.call.client != waiter.client && self.overloads.iter().any(applies)
    }

    /// Returns whether `call` may make its last attempt at `now`, regardless of its position.
    fn is_out_of_time(&self, call: &Call, now: Duration) -> bool {
        let margin = LAST_ATTEMPT * self.round_trip;
        call.deadline.is_some_and(|end| now + margin >= end || call.began + 2 * margin >= end)
    }

    /// Returns whether `hold` is a read that was admitted together with an earlier reader, which
    /// either belongs to the same handle or was itself ahead of `waiter`.
    fn joins_a_reader(&self, hold: &Hold<'_>, waiter: &Call) -> bool {
        let (call, margin) = (hold.call, HANDOVER * self.round_trip);
        let admits = |other: &Hold<'_>| {
            let is_sibling = other.call.client == call.client && other.call.began <= call.began;
            let is_ahead = other.call.began < waiter.began + HEAD_START * self.round_trip;
            let is_concurrent =
                other.from <= hold.from + margin && hold.from <= other.until.saturating_add(margin);
            let is_other_reader = other.call.is_reader && other.call.task != call.task;
            is_other_reader && is_concurrent && (is_sibling || is_ahead)
        };
        call.is_reader && self.holds.iter().any(admits)
    }

    /// Returns whether the handle had time to learn of `waiter` during its `previous` hold, and must
    /// still remember it when `call` begins.
    fn knows_of_waiter(&self, previous: &Hold<'_>, call: &Call, waiter: &Call) -> bool {
        let notice = NOTICE * self.round_trip;
        let is_noticed = previous.from.max(waiter.began) + notice <= previous.until.min(call.began);
        let pause = call.began.saturating_sub(previous.until);
        // A reader is not told about waiters. It is denied only while a writer blocks it.
        let is_soon = if call.is_reader { pause <= self.round_trip } else { pause < MEMORY };
        is_noticed && is_soon
    }

    /// Returns whether another call left the queue just before `call` began. The first waiter sends
    /// the notice or sets the block, and its successor needs time to take over.
    fn follows_a_departure(&self, call: &Call) -> bool {
        let notice = NOTICE * self.round_trip;
        self.calls.iter().any(|other| {
            let left = other.acquired.or(other.ended).unwrap_or(Duration::MAX);
            let is_leaving = left <= call.began || self.is_out_of_time(other, call.began);
            let has_waited = other.began < call.began && other.task != call.task;
            has_waited && is_leaving && left.saturating_add(notice) > call.began
        })
    }

    /// Checks that the waiters that were dead by `killed` did not delay `client` for too long.
    ///
    /// The lock does not count as free while other clients hold it. Each of their tasks may do so
    /// twice after the dead waiters have expired, and each time causes another handover. If
    /// `has_resets` is set, a handover may have to wait for a new connection.
    pub(super) fn check_delay(
        &self,
        client: usize,
        killed: Duration,
        has_resets: bool,
    ) -> Option<Finding> {
        let waiter = self.calls.iter().find(|call| call.client == client)?;
        let (expired, mut handover) = (killed + ENTRY_TTL, HANDOVER * self.round_trip);
        if has_resets {
            handover += RECONNECT_DELAY + HANDSHAKE * self.round_trip;
        }
        let (mut due, mut tasks) = (expired + handover, Vec::new());
        for hold in self.holds.iter().filter(|it| it.call.client != client && it.until > expired) {
            let turns = tasks.iter().filter(|task| **task == hold.call.task).count();
            if hold.from <= due && turns < 2 {
                tasks.push(hold.call.task);
                // A call that took the lock after the kill may have made the waiter back off.
                let delay = if hold.from > killed { 2 * handover } else { handover };
                due = due.max(hold.until.saturating_add(delay));
            }
        }
        waiter.acquired.is_none_or(|at| at > due).then(|| {
            let text = format!("{waiter} was due by {due:?}, after a kill at {killed:?}");
            self.finding("delayed by dead waiters", &text)
        })
    }

    fn finding(&self, kind: &'static str, text: &str) -> Finding {
        let round_trip = self.round_trip;
        Finding::new(kind, format!("{kind}: {text}, with round trips of up to {round_trip:?}"))
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, task, began, .. } = self;
        let access = if self.is_reader { "reader" } else { "writer" };
        write!(f, "the {access} c{client}.t{task} (began at {began:?}")?;
        let steps =
            [("timeout", self.deadline), ("acquired", self.acquired), ("ended", self.ended)];
        for (step, at) in steps {
            at.map_or(Ok(()), |at| write!(f, ", {step} at {at:?}"))?;
        }
        f.write_str(")")
    }
}
