//! Delays between attempts where no node notifies of a release. Pure.

use std::time::Duration;

use crate::error::invalid_input::InvalidInput;
use crate::runtime::Entropy;

/// How a waiting [`lock`](crate::Redlock::lock) spaces its attempts while no node notifies it:
/// where the servers do not support notifications (RESP3), and without a quorum.
///
/// Where a node notifies, the first waiting call of a handle sends a request when the lock is
/// released, and after half a second to a second in any case.
///
/// Each delay is random between a low and a growing high bound, so that clients do not collide
/// again and again. The low bound is `shortest`, or twice the measured time of an acquire if that
/// is longer. The high bound doubles with each attempt, up to `longest` or twice the low bound. The
/// time of one low bound is kept before the end of `wait_for`, for a last request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    shortest: Duration,
    longest: Duration,
}

impl Retry {
    /// [`DEFAULT_SHORTEST`](Self::DEFAULT_SHORTEST) to [`DEFAULT_LONGEST`](Self::DEFAULT_LONGEST).
    pub const DEFAULT: Self = Self::between(Self::DEFAULT_SHORTEST, Self::DEFAULT_LONGEST);
    /// 1 ms, so that a busy node on the same network is not flooded.
    pub const DEFAULT_SHORTEST: Duration = Duration::from_millis(1);
    /// 100 ms: how long a lock may be free before a waiting client finds out.
    pub const DEFAULT_LONGEST: Duration = Duration::from_millis(100);

    /// Sets the bounds of the delays, which are longer on slow nodes; see the type.
    #[must_use = "a policy does nothing until it is given to a builder"]
    pub const fn between(shortest: Duration, longest: Duration) -> Self {
        Self { shortest, longest }
    }

    /// # Errors
    ///
    /// A delay of zero, which would be a busy loop.
    pub(crate) fn check(self) -> Result<Self, InvalidInput> {
        if self.shortest.is_zero() || self.longest.is_zero() {
            return Err(InvalidInput::ZeroLimit { setting: "retry" });
        }
        Ok(self)
    }

    /// The delays of one call. `round_trip`: what an acquire takes.
    pub(crate) fn delays(self, round_trip: Duration, entropy: &Entropy) -> Delays<'_> {
        let low = self.shortest.max(round_trip.saturating_mul(2));
        Delays { low, high: low, longest: self.longest.max(low.saturating_mul(2)), entropy }
    }
}

impl Default for Retry {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// An endless iterator of delays; see [`Retry`].
#[derive(Debug)]
pub(crate) struct Delays<'a> {
    low: Duration,
    high: Duration,
    longest: Duration,
    entropy: &'a Entropy,
}

impl Delays<'_> {
    /// The low bound.
    pub(crate) fn shortest(&self) -> Duration {
        self.low
    }
}

impl Iterator for Delays<'_> {
    type Item = Duration;

    fn next(&mut self) -> Option<Duration> {
        self.high = self.high.saturating_mul(2).min(self.longest);
        Some(jittered(self.low, self.high, self.entropy))
    }
}

/// A random duration between the two.
pub(crate) fn jittered(low: Duration, high: Duration, entropy: &Entropy) -> Duration {
    low + high.saturating_sub(low).mul_f64(entropy.unit())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn delays_stay_within_their_bounds_and_grow() {
        let entropy = Entropy::seeded(1);
        let delays: Vec<_> =
            Retry::between(2 * MS, 40 * MS).delays(MS, &entropy).take(200).collect();
        assert!(delays.iter().all(|d| (2 * MS..=40 * MS).contains(d)));
        assert!(delays[0] <= 4 * MS);
        assert!(delays.iter().any(|d| *d > 30 * MS));
    }

    #[test]
    fn a_slow_acquire_stretches_the_delays() {
        let entropy = Entropy::seeded(1);
        let mut delays = Retry::between(MS, 5 * MS).delays(20 * MS, &entropy).take(50);
        assert!(delays.all(|delay| delay >= 40 * MS && delay <= 80 * MS));
    }

    #[test]
    fn the_shortest_delay_is_what_a_round_is_expected_to_take_twice() {
        let entropy = Entropy::seeded(1);
        let retry = Retry::between(2 * MS, 40 * MS);
        assert_eq!(retry.delays(Duration::ZERO, &entropy).shortest(), 2 * MS);
        assert_eq!(retry.delays(5 * MS, &entropy).shortest(), 10 * MS);
    }

    #[test]
    fn no_rest_is_refused() {
        assert!(Retry::between(Duration::ZERO, MS).check().is_err());
        assert!(Retry::between(MS, Duration::ZERO).check().is_err());
        assert!(Retry::DEFAULT.check().is_ok());
    }
}
