//! The terms of a lock: what every request for it to the nodes has in common, and for how long it
//! is valid. Pure.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::invalid_input::InvalidInput;
use crate::quorum::fencing::Fencing;
use crate::quorum::lock_value::LockValue;
use crate::quorum::message::{Access, Fence, NodeRequest, Packed, Verb};
use crate::resources::Keys;
use crate::runtime::clock::{millis, saturating_add};

/// Lua on the nodes counts in doubles, which above this limit cannot represent single milliseconds.
const MAX_TTL_MILLIS: u128 = 1 << 53;
/// Covers the rounding of expiry to whole milliseconds on the nodes (H36, rounded expiry).
const DRIFT_FLOOR: Duration = Duration::from_millis(2);
/// The share of the TTL by which clocks may differ, as the published algorithm has it: 1%.
pub(crate) const DEFAULT_DRIFT_FACTOR: f64 = 0.01;
const NOTICE_FLOOR: Duration = Duration::from_millis(5);
const TIME_LIMIT_FLOOR: Duration = Duration::from_millis(5);
const TIME_LIMIT_CAP: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub(crate) struct LockSpec {
    pub(crate) keys: Keys,
    pub(crate) access: Access,
    pub(crate) validity: Validity,
    /// For how long other clients do not get the lock, counted from the start of the round, even if
    /// it is released earlier.
    pub(crate) hold_at_least: Duration,
    pub(crate) fencing: Fencing,
    /// How long the replies of one round may take.
    pub(crate) time_limit: Duration,
}

impl LockSpec {
    /// How long the nodes keep the keys if nothing else is sent.
    pub(crate) fn key_ttl(&self) -> Duration {
        self.validity.covering(self.hold_at_least).ttl()
    }

    pub(crate) fn request(
        &self,
        verb: Verb,
        lock_value: &Arc<LockValue>,
        asked: Instant,
    ) -> NodeRequest {
        let lift = match verb {
            // A node that has lost its fence counters gets them back from the holder.
            Verb::Extend | Verb::Repair => self.fencing.token(),
            _ => None,
        };
        NodeRequest {
            verb,
            access: self.access,
            keys: self.keys.clone(),
            lock_value: Arc::clone(lock_value),
            ttl: self.key_ttl(),
            fence: lift.map(|token| Fence::Lift(token.get())),
            time_limit: self.time_limit,
            asked,
            record: None,
            packed: Packed::default(),
        }
    }
}

/// A TTL in whole milliseconds, and the clock drift that is subtracted from it:
/// `validity = ttl - drift`.
///
/// The formula of <https://redis.io/docs/latest/develop/clients/patterns/distributed-locks/>, steps
/// 3 and 4: `deadline = start + ttl - drift`, where `start` is read before the first byte is sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Validity {
    ttl: Duration,
    drift: Duration,
    drift_factor: f64,
}

impl Validity {
    /// Cuts `ttl` to whole milliseconds. The drift is `ttl * drift_factor + 2 ms`.
    ///
    /// # Errors
    ///
    /// A TTL below a millisecond, above 2^53 ms, or not longer than its drift.
    pub(crate) fn new(ttl: Duration, drift_factor: f64) -> Result<Self, InvalidInput> {
        let millis = ttl.as_millis();
        if millis == 0 {
            return Err(InvalidInput::TtlTooShort { ttl });
        }
        if millis > MAX_TTL_MILLIS {
            return Err(InvalidInput::TtlTooLong { ttl });
        }
        // At most 2^53, so it fits.
        let whole = Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX));
        let drift = whole.mul_f64(drift_factor) + DRIFT_FLOOR;
        if whole <= drift {
            return Err(InvalidInput::TtlNotAboveDrift { ttl, drift });
        }
        Ok(Self { ttl: whole, drift, drift_factor })
    }

    /// How long the nodes keep the keys.
    pub(crate) fn ttl(self) -> Duration {
        self.ttl
    }

    /// The TTL in milliseconds of keys that keep others out for `left`.
    pub(crate) fn ttl_for(self, left: Duration) -> u64 {
        millis(self.zero().covering(left).ttl)
    }

    /// How long the holder may trust the lease, from the start of the round.
    pub(crate) fn length(self) -> Duration {
        self.ttl - self.drift
    }

    /// Zero, so that [`covering`](Self::covering) a lease extends it no further than its present
    /// deadline.
    pub(crate) fn zero(self) -> Self {
        Self { ttl: Duration::ZERO, drift: Duration::ZERO, ..self }
    }

    /// `self`, or the shortest validity of at least `left`, whichever is longer.
    pub(crate) fn covering(self, left: Duration) -> Self {
        if self.length() >= left {
            return self;
        }
        let ttl = (left + DRIFT_FLOOR).div_f64(1.0 - self.drift_factor);
        let of = |ttl| Self::new(ttl, self.drift_factor).ok();
        // `new` cuts the quotient to whole milliseconds, so it may take one more.
        let shortest = of(ttl).filter(|validity| validity.length() >= left);
        shortest.or_else(|| of(ttl + Duration::from_millis(1))).unwrap_or(self)
    }

    /// `self`, or the validity of `ttl`, whichever is longer.
    pub(crate) fn at_least(self, ttl: Duration) -> Self {
        if self.ttl >= ttl {
            return self;
        }
        Self::new(ttl, self.drift_factor).unwrap_or(self)
    }

    /// When a lease ends whose round started at `start`.
    pub(crate) fn deadline(self, start: Instant) -> Instant {
        saturating_add(start, self.length())
    }

    /// When the loss of a lease that ends at `deadline` is reported (G5, loss reported in time):
    /// `max(5 ms, ttl / 100)` before it, but no more than half of the validity, so that a very
    /// short lease is not lost from the beginning.
    pub(crate) fn notice(self, deadline: Instant) -> Instant {
        let margin = NOTICE_FLOOR.max(self.ttl / 100).min(self.length() / 2);
        deadline.checked_sub(margin).unwrap_or(deadline)
    }

    /// A third of the TTL. The keeper extends a lease that long after its start, and a verdict
    /// counts only within that time after the start of its round: a longer one could rest on a node
    /// that has lost its data since (`crates/quorlock-model`).
    pub(crate) fn third(self) -> Duration {
        self.ttl / 3
    }

    /// Until when the verdict of a round counts that started at `start`.
    pub(crate) fn verdict_by(self, start: Instant) -> Instant {
        saturating_add(start, self.third().min(self.length()))
    }

    /// The default time limit of a round: small compared with the TTL.
    pub(crate) fn default_time_limit(self) -> Duration {
        (self.ttl / 20).clamp(TIME_LIMIT_FLOOR, TIME_LIMIT_CAP)
    }
}

/// Refuses a share of the TTL that is negative, not a number, or 1 or more.
pub(crate) fn check_drift_factor(factor: f64) -> Result<f64, InvalidInput> {
    if (0.0..1.0).contains(&factor) {
        return Ok(factor);
    }
    Err(InvalidInput::DriftFactor { factor })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[expect(
        clippy::disallowed_methods,
        reason = "any instant will do, and there is no other way to have one"
    )]
    fn some_instant() -> Instant {
        Instant::now()
    }

    fn millis(ms: u64) -> Validity {
        Validity::new(Duration::from_millis(ms), DEFAULT_DRIFT_FACTOR).unwrap()
    }

    #[test]
    fn ten_seconds_are_trusted_for_9898_ms() {
        assert_eq!(millis(10_000).length(), Duration::from_millis(9_898));
    }

    #[test]
    fn a_ttl_that_cannot_work_is_refused() {
        let of = |ttl| Validity::new(ttl, DEFAULT_DRIFT_FACTOR);
        assert!(matches!(of(Duration::ZERO), Err(InvalidInput::TtlTooShort { .. })));
        assert!(matches!(of(Duration::from_micros(999)), Err(InvalidInput::TtlTooShort { .. })));
        let at_drift = Duration::from_millis(2);
        assert!(matches!(of(at_drift), Err(InvalidInput::TtlNotAboveDrift { .. })));
        assert!(of(Duration::from_millis(3)).is_ok());
        assert!(of(Duration::from_millis(1 << 53)).is_ok());
        let above = Duration::from_millis((1 << 53) + 1);
        assert!(matches!(of(above), Err(InvalidInput::TtlTooLong { .. })));
        assert!(matches!(of(Duration::MAX), Err(InvalidInput::TtlTooLong { .. })));
    }

    #[test]
    fn the_time_limit_is_a_twentieth_within_its_bounds() {
        assert_eq!(millis(50).default_time_limit(), Duration::from_millis(5));
        assert_eq!(millis(2_000).default_time_limit(), Duration::from_millis(100));
        assert_eq!(millis(60_000).default_time_limit(), Duration::from_millis(500));
    }

    #[test]
    fn what_the_platform_cannot_say_is_about_a_century_away() {
        let year = Duration::from_secs(365 * 24 * 3600);
        let (now, far) = (some_instant(), saturating_add(some_instant(), Duration::MAX));
        assert!(far > now + 99 * year && far < now + 101 * year);
    }

    #[test]
    fn a_loss_is_reported_by_the_promised_margin_before_the_deadline() {
        let deadline = some_instant() + Duration::from_secs(3_600);
        let margin = |ms| deadline - millis(ms).notice(deadline);
        assert_eq!(margin(60_000), Duration::from_millis(600));
        assert_eq!(margin(500), Duration::from_millis(5));
        assert_eq!(margin(400), Duration::from_millis(5));
        // Half of 7.9 ms.
        assert_eq!(margin(10), Duration::from_micros(3_950));
    }

    #[test]
    fn a_share_of_the_ttl_is_at_least_nothing_and_less_than_all() {
        for bad in [-0.1, 1.0, f64::NAN, f64::INFINITY] {
            assert!(check_drift_factor(bad).is_err(), "{bad}");
        }
        assert!(check_drift_factor(0.1).is_ok());
    }

    proptest! {
        #[test]
        fn validity_is_shorter_than_the_ttl_and_notice_comes_before_the_deadline(
            ms in 3u64..=1 << 53, factor in 0.0..0.3f64,
        ) {
            let start = some_instant();
            let Ok(validity) = Validity::new(Duration::from_millis(ms), factor) else { return Ok(()) };
            prop_assert!(validity.length() > Duration::ZERO);
            prop_assert!(validity.length() + DRIFT_FLOOR <= validity.ttl());
            let deadline = validity.deadline(start);
            prop_assert!(deadline > start);
            prop_assert!(validity.notice(deadline) < deadline);
            prop_assert!(validity.notice(deadline) > start);
        }

        #[test]
        fn what_is_set_already_is_not_shortened(
            ms in 3u64..100_000, set in 0u64..200_000, factor in 0.0..0.3f64,
        ) {
            let Ok(validity) = Validity::new(Duration::from_millis(ms), factor) else { return Ok(()) };
            let set = Duration::from_millis(set);
            let longer = validity.at_least(set);
            prop_assert_eq!(longer.ttl(), validity.ttl().max(set));
            prop_assert_eq!(longer, Validity::new(longer.ttl(), factor).unwrap());
        }

        #[test]
        fn covering_is_long_enough_and_not_much_longer(
            ms in 3u64..100_000, left in 0u64..10_000_000, factor in 0.0..0.3f64,
        ) {
            let Ok(validity) = Validity::new(Duration::from_millis(ms), factor) else { return Ok(()) };
            let left = Duration::from_millis(left);
            let covering = validity.covering(left);
            prop_assert!(covering.length() >= left);
            prop_assert!(covering == validity || covering.length() <= left + Duration::from_millis(2));
            // So that the longest `hold_at_least` needs no TTL above `max_ttl`.
            prop_assert_eq!(validity.zero().covering(validity.length()), validity);
        }
    }
}
