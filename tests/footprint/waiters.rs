//! The `waiters` scenario, which measures many tasks that wait for one lock.
//!
//! The tasks are measured once while they are idle between attempts, and once while they retry at
//! the default rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorlock::{Builder, Guard, Redlock, Retry};
use quorlock_testkit::poll::eventually;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::Outcome;
use crate::console::report;
use crate::load::{self, Counts, WARM_UP};
use crate::memory::Reading;
use crate::plan::Plan;

/// A retry policy so slow that there are periods in which no task makes an attempt.
const SLOW_RETRY: Retry = Retry::between(Duration::from_secs(8), Duration::from_secs(16));
const TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) async fn run(plan: &Plan) -> Outcome {
    report("waiters", plan.waiters);
    idle(plan).await?;
    if plan.hold > 0 {
        busy(plan).await?;
    }
    Ok(())
}

async fn idle(plan: &Plan) -> Outcome {
    let fixture = Fixture::open(plan, plan.with_long_timeout().retry(SLOW_RETRY)).await?;
    let waiters = fixture.wait(plan).await?;
    let waiting = read_when_idle(&fixture.redlock, plan.nodes() + 1 + waiters.len()).await?;
    let each = |value: i64| value as f64 / plan.waiters as f64;
    report("bytes_per_waiter", each(waiting.bytes - fixture.before.bytes));
    report("blocks_per_waiter", each(waiting.blocks - fixture.before.blocks));
    report("tasks_per_waiter", each(waiting.tasks - fixture.before.tasks));
    drop(waiters);
    let after = read_when_idle(&fixture.redlock, plan.nodes() + 1).await?;
    report("bytes_left", after.bytes - fixture.before.bytes);
    report("tasks_left", after.tasks - fixture.before.tasks);
    Ok(())
}

async fn busy(plan: &Plan) -> Outcome {
    let fixture = Fixture::open(plan, plan.with_long_timeout()).await?;
    let waiters = fixture.wait(plan).await?;
    let (denials, started) = (load::read(&fixture.counts.denied), Instant::now());
    let (peak, mean) = Reading::peak_and_mean(Duration::from_secs(plan.hold)).await;
    let denials = load::read(&fixture.counts.denied) - denials;
    let each = |value: i64| value as f64 / plan.waiters as f64;
    report("rounds_per_second_busy", denials as f64 / started.elapsed().as_secs_f64());
    report("bytes_per_waiter_busy_mean", each(mean - fixture.before.bytes));
    report("bytes_per_waiter_busy_most", each(peak.bytes - fixture.before.bytes));
    report("tasks_per_waiter_busy_most", each(peak.tasks - fixture.before.tasks));
    drop(waiters);
    let after = read_when_idle(&fixture.redlock, plan.nodes() + 1).await?;
    report("bytes_left_busy", after.bytes - fixture.before.bytes);
    Ok(())
}

/// Takes a reading when at most `tasks` tasks are alive and no request is in flight.
///
/// A process that waits for a slow node also looks idle, but each of its requests has a waker, which
/// keeps the memory of a task allocated even after that task has been aborted.
async fn read_when_idle(redlock: &Redlock, tasks: usize) -> Outcome<Reading> {
    wait_for_replies(redlock).await;
    Reading::quiet(tasks).await?;
    // The attempts that were denied or canceled have now sent their rollbacks.
    wait_for_replies(redlock).await;
    Reading::quiet(tasks).await
}

/// Waits until every node has replied to the requests so far, even if it has to be reconnected.
async fn wait_for_replies(redlock: &Redlock) {
    for (node, _) in redlock.nodes() {
        let replies = async || redlock.raw_command(&node, &["PING"]).await.is_ok();
        eventually(TIMEOUT, "the node replies", replies).await;
    }
}

/// A held lock, and a baseline reading from before any task waited for it.
struct Fixture {
    redlock: Redlock,
    counts: Arc<Counts>,
    _held: Guard,
    before: Reading,
}

impl Fixture {
    async fn open(plan: &Plan, builder: Builder) -> Outcome<Self> {
        let counts = Counts::new();
        let redlock = builder.ttl(TIMEOUT * 3).observer(counts.clone()).build()?;
        load::cycles(&redlock, WARM_UP).await;
        let held = redlock.lock("one").await?;
        let before = read_when_idle(&redlock, plan.nodes() + 1).await?;
        Ok(Self { redlock, counts, _held: held, before })
    }

    /// Spawns the waiting tasks, and returns once all of them have started and one has been denied.
    ///
    /// Only one denial is expected, because tasks that join the handle's queue make no attempt.
    async fn wait(&self, plan: &Plan) -> Outcome<JoinSet<()>> {
        let (mut waiters, started) = (JoinSet::new(), Arc::new(AtomicU64::new(0)));
        for _ in 0..plan.waiters {
            let (redlock, started) = (self.redlock.clone(), Arc::clone(&started));
            waiters.spawn(async move {
                started.fetch_add(1, Ordering::SeqCst);
                drop(redlock.lock("one").await);
            });
        }
        let all = async {
            while load::read(&started) < plan.waiters || load::read(&self.counts.denied) == 0 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TIMEOUT, all).await.map_err(|_| "not all tasks started waiting")?;
        Ok(waiters)
    }
}
