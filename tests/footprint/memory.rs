//! Reads this process's heap usage and its number of tokio tasks.

use std::alloc::System;
use std::time::Duration;

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};

use crate::Outcome;

#[global_allocator]
static COUNTED: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const POLL: Duration = Duration::from_millis(10);
/// The number of identical consecutive readings after which the process counts as idle.
///
/// Together they must take longer than the interval at which the library checks whether a
/// connection is idle.
const STABLE_READINGS: u32 = 15;
const TIMEOUT: Duration = Duration::from_mins(2);

/// Returns the total number of allocations and reallocations so far.
pub(crate) fn allocations() -> usize {
    let stats = COUNTED.stats();
    stats.allocations + stats.reallocations
}

/// A snapshot of heap usage and live tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reading {
    /// The number of bytes that are currently allocated.
    pub(crate) bytes: i64,
    /// The number of live allocations.
    pub(crate) blocks: i64,
    pub(crate) tasks: i64,
}

impl Reading {
    pub(crate) fn now() -> Self {
        let stats = COUNTED.stats();
        let difference = |more: usize, less: usize| more.wrapping_sub(less).cast_signed() as i64;
        Self {
            bytes: difference(stats.bytes_allocated, stats.bytes_deallocated),
            blocks: difference(stats.allocations, stats.deallocations),
            tasks: Handle::current().metrics().num_alive_tasks() as i64,
        }
    }

    /// Waits until at most `tasks` tasks are alive and the readings have stopped changing, and
    /// returns the last reading.
    ///
    /// # Errors
    ///
    /// Fails if that does not happen within [`TIMEOUT`].
    pub(crate) async fn quiet(tasks: usize) -> Outcome<Self> {
        let quiet = async {
            let (mut last, mut same) = (Self::now(), 0);
            while same < STABLE_READINGS {
                sleep(POLL).await;
                let now = Self::now();
                same = if now == last && now.tasks <= tasks as i64 { same + 1 } else { 0 };
                last = now;
            }
            last
        };
        let quiet = timeout(TIMEOUT, quiet).await;
        quiet.map_err(|_| {
            format!("did not become idle with {tasks} tasks: {:?}", Self::now()).into()
        })
    }

    /// Samples for the duration of `span`, and returns the peak values and the mean number of
    /// bytes.
    pub(crate) async fn peak_and_mean(span: Duration) -> (Self, i64) {
        let (mut peak, mut sum, mut samples) = (Self::now(), 0, 0);
        let sampling = async {
            loop {
                let now = Self::now();
                sum += now.bytes;
                samples += 1;
                peak.bytes = peak.bytes.max(now.bytes);
                peak.tasks = peak.tasks.max(now.tasks);
                sleep(POLL).await;
            }
        };
        // The loop is infinite, so the timeout is the expected outcome.
        timeout(span, sampling).await.unwrap_or(());
        (peak, sum / samples.max(1))
    }
}
