//! The `frozen` scenario, which measures memory under full load while one node is frozen, and again
//! after it has resumed.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::Outcome;
use crate::console::{Console, report};
use crate::load::{self, Counts, WARM_UP, read};
use crate::memory::Reading;
use crate::plan::Plan;

const TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) async fn run(plan: &Plan, console: &mut Console) -> Outcome {
    let counts = Counts::new();
    let redlock = plan.with_defaults().observer(counts.clone()).build()?;
    load::cycles(&redlock, WARM_UP).await;
    let before = Reading::quiet(plan.nodes()).await?;

    console.request_fault("freeze").await?;
    let started = Instant::now();
    let load = async {
        let first = load::cycles(&redlock, plan.cycles).await;
        until(&counts.downs, 1, "the node is declared down").await?;
        let first = (first, Reading::quiet(plan.nodes()).await?);
        let (mut cycles, mut failed) = (plan.cycles, first.0);
        let limit = Duration::from_secs(plan.frozen);
        while cycles < 4 * plan.cycles || started.elapsed() < limit {
            failed += load::cycles(&redlock, plan.cycles).await;
            cycles += plan.cycles;
        }
        let last = Reading::quiet(plan.nodes()).await?;
        Outcome::Ok((first.1, last, cycles, failed))
    };
    let mut peak = before;
    let (first, last, cycles, failed) = tokio::select! {
        biased;
        done = load => done?,
        never = watch(&mut peak) => never,
    };
    report("seconds", started.elapsed().as_secs());
    report("cycles_first", plan.cycles);
    report("bytes_first", first.bytes - before.bytes);
    report("cycles_last", cycles);
    report("bytes_last", last.bytes - before.bytes);
    report("bytes_most", peak.bytes - before.bytes);
    report("tasks_most", peak.tasks - before.tasks);
    report("cycles_failed", failed);

    let connected = read(&counts.connected);
    console.request_fault("thaw").await?;
    until(&counts.connected, connected + 1, "the node reconnects").await?;
    let after = Reading::quiet(plan.nodes()).await?;
    report("releases_owed", read(&counts.owed));
    report("releases_forgotten", read(&counts.forgotten));
    report("bytes_left", after.bytes - before.bytes);
    report("tasks_left", after.tasks - before.tasks);
    redlock.close(Duration::from_secs(20)).await?;
    Ok(())
}

/// Samples continuously, and keeps the peak byte and task counts in `peak`.
async fn watch(peak: &mut Reading) -> ! {
    loop {
        let now = Reading::now();
        peak.bytes = peak.bytes.max(now.bytes);
        peak.tasks = peak.tasks.max(now.tasks);
        sleep(Duration::from_millis(5)).await;
    }
}

/// Waits until `counter` reaches `count`. `what` describes the event for the timeout error.
async fn until(counter: &AtomicU64, count: u64, what: &str) -> Outcome {
    let counted = async {
        while read(counter) < count {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, counted).await.map_err(|_| format!("timed out waiting until {what}").into())
}
