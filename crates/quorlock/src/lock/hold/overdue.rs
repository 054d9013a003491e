//! Decides which failures of a lock's automatic renewals are retried and reported.
//!
//! A renewal that has timed out is *overdue*: it keeps counting replies while its retry runs. Several
//! renewals can therefore overlap, and on a slow network each of them times out before it succeeds.

use std::time::{Duration, Instant};

use crate::runtime::clock::saturating_add;

/// The number of TTLs for which timeouts are not reported after a late success.
const QUIET_TTLS: u32 = 3;

/// The recent automatic renewals of one lock.
#[derive(Debug, Default)]
pub(super) struct Renewals {
    successes: u32,
    overdue: u32,
    /// Until when timeouts are not reported, because a late success has followed one.
    quiet_until: Option<Instant>,
}

/// Identifies a renewal in progress.
pub(super) struct Ticket {
    /// The number of successes when it began.
    successes: u32,
    is_overdue: bool,
    is_reported: bool,
}

/// What to do about a failure or a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reaction {
    pub(super) retry: bool,
    pub(super) report: bool,
}

impl Renewals {
    pub(super) fn begin(&self) -> Ticket {
        Ticket { successes: self.successes, is_overdue: false, is_reported: false }
    }

    /// Records that a renewal has become overdue.
    pub(super) fn time_out(&mut self, ticket: &mut Ticket, now: Instant) -> Reaction {
        let retry = self.is_needed(ticket);
        let is_quiet = self.quiet_until.is_some_and(|until| now < until);
        let report = retry && self.overdue == 0 && !is_quiet;
        self.overdue += 1;
        ticket.is_overdue = true;
        ticket.is_reported = report;
        Reaction { retry, report }
    }

    /// Records that a renewal has failed for good.
    pub(super) fn fail(&mut self, ticket: Ticket) -> Reaction {
        let is_needed = self.is_needed(&ticket);
        if ticket.is_overdue {
            self.overdue -= 1;
            return Reaction { retry: false, report: is_needed && !ticket.is_reported };
        }
        // While an overdue renewal may still succeed, silent connections refuse its retries.
        Reaction { retry: is_needed, report: is_needed && self.overdue == 0 }
    }

    /// Records the success of a renewal that began at `start`.
    pub(super) fn succeed(&mut self, ticket: Ticket, start: Instant, ttl: Duration) {
        self.successes = self.successes.wrapping_add(1);
        if ticket.is_overdue {
            self.overdue -= 1;
            self.quiet_until = Some(saturating_add(start, ttl.saturating_mul(QUIET_TTLS)));
        }
    }

    /// Returns `false` if another renewal has succeeded since this one began. That renewal has also
    /// scheduled the next one.
    fn is_needed(&self, ticket: &Ticket) -> bool {
        self.successes == ticket.successes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock::{Clock, SystemClock};

    const TTL: Duration = Duration::from_secs(1);

    #[test]
    fn an_overdue_renewal_is_retried_and_reported_only_once() {
        let mut renewals = Renewals::default();
        for _ in 0..2 {
            let mut ticket = renewals.begin();
            let reaction = renewals.time_out(&mut ticket, SystemClock.now());
            assert!(reaction.retry && reaction.report);
            let reaction = renewals.fail(ticket);
            assert!(!reaction.retry && !reaction.report);
        }
    }

    #[test]
    fn failures_are_ignored_once_another_renewal_has_succeeded() {
        let now = SystemClock.now();
        let mut renewals = Renewals::default();
        let [failed, mut slow, successful] = [(); 3].map(|()| renewals.begin());
        renewals.succeed(successful, now, TTL);
        for reaction in
            [renewals.fail(failed), renewals.time_out(&mut slow, now), renewals.fail(slow)]
        {
            assert!(!reaction.retry && !reaction.report);
        }
    }

    #[test]
    fn timeouts_are_reported_again_after_a_slow_period() {
        let start = SystemClock.now();
        let mut renewals = Renewals::default();
        for (ttls, is_reported) in [(0, true), (2, false), (5, true)] {
            let now = start + ttls * TTL;
            let mut ticket = renewals.begin();
            assert_eq!(renewals.time_out(&mut ticket, now).report, is_reported, "{ttls}");
            renewals.succeed(ticket, now, TTL);
        }
    }
}
