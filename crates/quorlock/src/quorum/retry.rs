//! Computes the backoff between attempts to acquire a lock.

use std::time::Duration;

use crate::error::invalid_input::InvalidInput;
use crate::runtime::Entropy;

/// The backoff policy for retrying a [`lock`](crate::Redlock::lock) call.
///
/// Waiting clients normally do not poll. A node notifies them when the lock is released, and the
/// call at the front of the queue then tries again. As a fallback, that call also checks the
/// lock every 0.5 to 1 seconds. This policy applies only if the servers do not support notifications
/// (which require RESP3), or while no quorum is available.
///
/// The policy is exponential backoff with jitter, so that competing clients do not collide
/// repeatedly. Each delay is chosen at random between two bounds:
///
/// - The lower bound is `shortest`, or twice the measured duration of an attempt if that is longer.
/// - The upper bound doubles with each attempt until it reaches `longest`, or twice the lower bound
///   if that is longer.
///
/// If the call has a wait timeout, it reserves time equal to the lower bound for one final attempt
/// before the timeout expires, but at most a quarter of the timeout.
///
/// With the default policy, a call that has polled for five seconds slows down to one cheap read every
/// 250 ms, while the same writer keeps holding its only resource. If the servers keep rejecting its
/// attempts with errors, it slows down to one attempt a second. Any other policy applies to the whole
/// wait.
///
/// The policy does not affect the pauses between the polls of an
/// [overloaded](crate::Event::OverloadDetected) handle, or the additional pauses of many calls that
/// have timed out.
///
/// Set the policy with [`Builder::retry`](crate::Builder::retry).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    shortest: Duration,
    longest: Duration,
}

impl Retry {
    /// The default policy, with delays from [`DEFAULT_SHORTEST`](Self::DEFAULT_SHORTEST) to
    /// [`DEFAULT_LONGEST`](Self::DEFAULT_LONGEST).
    pub const DEFAULT: Self = Self::between(Self::DEFAULT_SHORTEST, Self::DEFAULT_LONGEST);
    /// The default minimum delay of 1 ms, which avoids flooding a busy node on the local network.
    pub const DEFAULT_SHORTEST: Duration = Duration::from_millis(1);
    /// The default maximum delay of 100 ms, which limits how long a free lock goes unnoticed by a
    /// polling client.
    pub const DEFAULT_LONGEST: Duration = Duration::from_millis(100);

    /// Creates a policy with delays between `shortest` and `longest`.
    ///
    /// The delays can be longer if the nodes are slow, as described for [`Retry`].
    /// [`Builder::build`](crate::Builder::build) rejects the policy if either bound is zero.
    #[must_use = "a retry policy does nothing until it is passed to `Builder::retry`"]
    pub const fn between(shortest: Duration, longest: Duration) -> Self {
        Self { shortest, longest }
    }

    /// Rejects a delay of zero, which would cause a busy loop.
    pub(crate) fn check(self) -> Result<Self, InvalidInput> {
        if self.shortest.is_zero() || self.longest.is_zero() {
            return Err(InvalidInput::ZeroLimit { setting: "retry" });
        }
        Ok(self)
    }

    /// Returns the sequence of delays for one call. `round_trip` is the typical duration of an
    /// attempt.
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

/// An infinite iterator over the delays of a [`Retry`] policy.
#[derive(Debug)]
pub(crate) struct Delays<'a> {
    low: Duration,
    high: Duration,
    longest: Duration,
    entropy: &'a Entropy,
}

impl Delays<'_> {
    /// Returns the lower bound of the delays.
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

/// Returns a random duration between `low` and `high`.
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
    fn the_shortest_delay_is_at_least_two_round_trips() {
        let entropy = Entropy::seeded(1);
        let retry = Retry::between(2 * MS, 40 * MS);
        assert_eq!(retry.delays(Duration::ZERO, &entropy).shortest(), 2 * MS);
        assert_eq!(retry.delays(5 * MS, &entropy).shortest(), 10 * MS);
    }

    #[test]
    fn a_zero_delay_is_rejected() {
        assert!(Retry::between(Duration::ZERO, MS).check().is_err());
        assert!(Retry::between(MS, Duration::ZERO).check().is_err());
        assert!(Retry::DEFAULT.check().is_ok());
    }
}
