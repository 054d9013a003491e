//! Runs random workloads, which mix every kind of call.

use quorlock_testkit::{scaled, seed};

use crate::healthy::checks::findings;
use crate::healthy::driver::run;
use crate::healthy::workload::Workload;

/// The number of workloads at full scale. Different values of `QUORLOCK_SEED` share none of them.
const WORKLOADS: u64 = 40;

#[tokio::test(start_paused = true)]
async fn random_workloads_cause_no_error_and_no_alarm() {
    let first = seed().wrapping_mul(WORKLOADS);
    let mut failures = Vec::new();
    for offset in 0..scaled(2, WORKLOADS) {
        let workload = Workload::random(first.wrapping_add(offset));
        let history = run(&workload).await;
        for finding in findings(&workload, &history).await {
            let Workload { seed, round_trips, jitter, .. } = &workload;
            failures.push(format!("workload {seed}, {round_trips:?}, jitter {jitter}: {finding}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
