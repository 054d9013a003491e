//! The `slope` scenario, which detects leaks by fitting a line to the memory that remains allocated
//! after each of many batches of locks.

use std::time::Duration;

use tokio::time::Instant;

use crate::Outcome;
use crate::console::report;
use crate::fit::Line;
use crate::load::{self, WARM_UP};
use crate::memory::{Reading, allocations};
use crate::plan::Plan;

/// The number of locks in one batch.
const BATCH: u64 = 500;

pub(crate) async fn run(plan: &Plan) -> Outcome {
    let redlock = plan.with_long_timeout().build()?;
    load::cycles(&redlock, WARM_UP).await;
    let (started, limit) = (Instant::now(), Duration::from_secs(plan.slope));
    // Allocate this in advance, so that its own growth does not look like a leak.
    let mut samples = Vec::with_capacity(1 << 20);
    let before = Reading::quiet(plan.nodes()).await?;
    let (allocated, mut failed) = (allocations(), 0);
    while samples.len() < usize::try_from(plan.batches)? || started.elapsed() < limit {
        failed += load::cycles(&redlock, BATCH).await;
        let bytes = Reading::quiet(plan.nodes()).await?.bytes - before.bytes;
        samples.push((samples.len() as f64 * BATCH as f64, bytes as f64));
    }
    let cycles = samples.len() as u64 * BATCH;
    let allocated = allocations() - allocated;
    let (line, late) = (Line::fit(&samples), Line::fit(&samples[samples.len() / 2..]));
    let bytes = || samples.iter().map(|(_, bytes)| *bytes);
    report("seconds", started.elapsed().as_secs());
    report("cycles", cycles);
    report("looks", samples.len());
    report("cycles_failed", failed);
    report("allocations_per_cycle", allocated as f64 / cycles as f64);
    report("bytes_least", bytes().fold(f64::INFINITY, f64::min));
    report("bytes_most", bytes().fold(f64::NEG_INFINITY, f64::max));
    report("bytes_per_cycle", line.slope);
    report("bytes_per_cycle_error", line.error);
    // Buffers grow to the size of the largest burst, mostly early in the run. Growth that continues
    // in the second half is more likely to be a leak.
    report("bytes_per_cycle_second_half", late.slope);
    report("bytes_per_cycle_second_half_error", late.error);
    redlock.close(Duration::from_secs(20)).await?;
    Ok(())
}
