//! Varies the delay of each message, so that messages on different connections can cross.

use std::sync::Mutex;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::wire::lock;

/// The jitter of one relay, which all of its connections share. It is off by default.
#[derive(Debug, Default)]
pub(crate) struct Jitter(Mutex<Option<Source>>);

#[derive(Debug)]
struct Source {
    fraction: f64,
    random: StdRng,
}

impl Jitter {
    pub(crate) fn set(&self, fraction: f64, seed: u64) {
        *lock(&self.0) = Some(Source { fraction, random: StdRng::seed_from_u64(seed) });
    }

    /// Returns the delay of the next message, which is never longer than `delay`.
    pub(crate) fn shorten(&self, delay: Duration) -> Duration {
        let Some(source) = &mut *lock(&self.0) else { return delay };
        let saved = delay.mul_f64(source.fraction * source.random.random::<f64>());
        delay.saturating_sub(saved)
    }
}
