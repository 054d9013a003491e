//! Provides timestamps that are comparable across the processes on one host.

use std::io;
use std::time::{Duration, Instant};

use crate::platform::monotonic;

/// The number of times that the two clocks are sampled. The sample that took the least time gives
/// the most accurate offset.
const READINGS: usize = 16;

/// The host's monotonic clock, which is shared by all of its processes.
///
/// An [`Instant`] cannot be sent to another process. `HostClock` converts it to a [`Duration`] on
/// the shared clock, so that several processes can contribute to one
/// [`History`](crate::history::History).
#[derive(Clone, Copy, Debug)]
pub struct HostClock {
    instant: Instant,
    /// The reading of the host's clock at `instant`, or slightly earlier.
    monotonic: Duration,
}

impl HostClock {
    /// Measures the constant offset between [`Instant`] and the host's clock.
    ///
    /// # Errors
    ///
    /// Returns an error if the system's monotonic clock cannot be read.
    pub fn new() -> io::Result<Self> {
        let mut best = Self::read()?;
        for _ in 1..READINGS {
            let reading = Self::read()?;
            if reading.0 < best.0 {
                best = reading;
            }
        }
        Ok(best.1)
    }

    /// Returns a clock that measures time from `begin`. A history is easier to read if its
    /// timestamps start near zero.
    #[must_use]
    pub fn since(self, begin: Duration) -> Self {
        Self { monotonic: self.monotonic.saturating_sub(begin), ..self }
    }

    /// Returns the current time.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.at(Instant::now())
    }

    /// Converts `instant` to a time on this clock.
    #[must_use]
    pub fn at(&self, instant: Instant) -> Duration {
        match instant.checked_duration_since(self.instant) {
            Some(after) => self.monotonic + after,
            None => self.monotonic.saturating_sub(self.instant.duration_since(instant)),
        }
    }

    /// Returns a clock that reads zero at `instant`. Its times are not comparable across processes.
    pub(crate) fn starting_at(instant: Instant) -> Self {
        Self { instant, monotonic: Duration::ZERO }
    }

    fn read() -> io::Result<(Duration, Self)> {
        let before = monotonic()?;
        let instant = Instant::now();
        let after = monotonic()?;
        Ok((after.saturating_sub(before), Self { instant, monotonic: before }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLACK: Duration = Duration::from_millis(1);

    #[test]
    fn converted_instants_match_the_monotonic_clock() {
        let clock = HostClock::new().unwrap();
        let before = monotonic().unwrap();
        let now = clock.now();
        let after = monotonic().unwrap();
        assert!(before <= now + SLACK && now <= after + SLACK, "{before:?} {now:?} {after:?}");
        let earlier = Instant::now() - Duration::from_secs(1);
        assert!(clock.at(earlier) < now);
    }

    #[test]
    fn since_shifts_times_by_the_given_offset() {
        let clock = HostClock::new().unwrap();
        let begin = clock.now();
        let at = Instant::now() + Duration::from_secs(1);
        let offset = clock.at(at) - clock.since(begin).at(at);
        assert!(offset <= begin && begin <= offset + SLACK, "{offset:?} {begin:?}");
    }
}
