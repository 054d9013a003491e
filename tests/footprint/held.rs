//! The `held` scenario, which measures many locks that are held and automatically renewed at the
//! same time.

use std::time::Duration;

use futures::{StreamExt, stream};
use quorlock::{Guard, Redlock};

use crate::Outcome;
use crate::console::report;
use crate::load::{self, CONCURRENCY, Counts, WARM_UP};
use crate::memory::Reading;
use crate::plan::Plan;

pub(crate) async fn run(plan: &Plan) -> Outcome {
    let counts = Counts::new();
    let ttl = Duration::from_secs(plan.ttl);
    let redlock = plan.with_long_timeout().ttl(ttl).observer(counts.clone()).build()?;
    let idle = plan.nodes();
    load::cycles(&redlock, WARM_UP).await;
    // Allocate this before the baseline, so that it is not counted as the library's memory.
    let mut guards = Vec::with_capacity(usize::try_from(plan.locks)?);
    let before = Reading::quiet(idle).await?;
    let each = |bytes: i64| bytes as f64 / plan.locks as f64;
    report("locks", plan.locks);
    report("guard_bytes", size_of::<Guard>());

    let first = acquire_all(plan, &redlock, &mut guards).await?;
    report("bytes_per_lock", each(first.bytes - before.bytes));
    report("blocks_per_lock", each(first.blocks - before.blocks));
    report("tasks_per_lock", each(first.tasks - before.tasks));

    extend(&guards).await?;
    let extended = Reading::quiet(idle).await?;
    report("bytes_per_lock_extended", each(extended.bytes - before.bytes));
    if plan.hold > 0 {
        let already = load::read(&counts.extended);
        let (peak, mean) = Reading::peak_and_mean(Duration::from_secs(plan.hold)).await;
        report("extends_per_lock_kept", each((load::read(&counts.extended) - already) as i64));
        report("bytes_per_lock_kept_mean", each(mean - before.bytes));
        report("bytes_per_lock_kept_most", each(peak.bytes - before.bytes));
        report("tasks_per_lock_kept_most", each(peak.tasks - before.tasks));
    }

    release_all(&mut guards).await;
    let after = Reading::quiet(idle).await?;
    report("bytes_left", after.bytes - before.bytes);

    let second = acquire_all(plan, &redlock, &mut guards).await?;
    report("bytes_per_lock_second_time", each(second.bytes - before.bytes));
    release_all(&mut guards).await;
    let after = Reading::quiet(idle).await?;
    report("bytes_left_second_time", after.bytes - before.bytes);
    report("tasks_left", after.tasks - before.tasks);
    redlock.close(Duration::from_secs(20)).await?;
    Ok(())
}

/// Acquires all of the locks, and returns a reading once the process is idle.
async fn acquire_all(plan: &Plan, redlock: &Redlock, guards: &mut Vec<Guard>) -> Outcome<Reading> {
    load::take(redlock, plan.locks, guards).await?;
    Reading::quiet(plan.nodes()).await
}

/// Renews each lock once, as the renewal task would.
async fn extend(guards: &[Guard]) -> Outcome {
    let mut extends = stream::iter(guards).map(Guard::extend).buffer_unordered(CONCURRENCY);
    while let Some(extended) = extends.next().await {
        extended?;
    }
    Ok(())
}

/// Releases all of the locks, including any that were lost.
async fn release_all(guards: &mut Vec<Guard>) {
    let releases = stream::iter(guards.drain(..)).map(Guard::release).buffer_unordered(CONCURRENCY);
    releases.for_each(async |released| drop(released)).await;
}
