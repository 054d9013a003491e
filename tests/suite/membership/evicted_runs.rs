//! Tests when a scheduled run is refused because its record may have been evicted along with its copy.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use quorlock::{Error, ScheduledJob};
use tokio::time::{Instant, sleep_until, timeout};

use super::caches::{Caches, SECOND, evict_other_key};
use crate::support::embedded::{PausedClock, START_OF_NODE_CLOCKS};
use crate::support::{MINUTE, MS};

/// The nodes' clocks start at 22:13:20, which is this long before the first run.
const UNTIL_DUE: Duration = Duration::from_secs(40);
const SCHEDULE: &str = "14 * * * *";
const FIRST_RUN: &str = "2023-11-14T22:14:00Z";

/// Caches, and the time at which their clocks started.
struct Site {
    caches: Caches,
    start: Instant,
}

impl Site {
    /// `policy` is `None` for servers that hide it.
    fn new(count: usize, policy: Option<&'static str>) -> Self {
        let caches = Caches::new(count);
        for node in &caches.0 {
            node.set_eviction_policy(policy.unwrap_or("allkeys-lru"));
            node.override_info("maxmemory_policy", policy);
        }
        Self { caches, start: Instant::now() }
    }

    /// Returns a new instance of the job.
    fn job(&self) -> ScheduledJob {
        let clock = PausedClock(self.start, UNIX_EPOCH + START_OF_NODE_CLOCKS);
        let redlock = self.caches.builder("").clock(Arc::new(clock)).build();
        let job = redlock.expect("the settings are valid").lock("job").schedule(SCHEDULE);
        job.expect("the schedule is valid").catch_up(30 * MINUTE)
    }

    async fn sleep_past_due(&self, delay: Duration) {
        sleep_until(self.start + UNTIL_DUE + delay).await;
    }
}

/// Completes the job's next run and returns its ID, or returns the refusal.
async fn run_next(job: &mut ScheduledJob) -> Result<String, Error> {
    loop {
        match job.next().await {
            Ok(attempt) => {
                let run_id = attempt.run_id().to_owned();
                attempt.run(async { Ok::<_, Error>(()) }).await?.into_result()?;
                return Ok(run_id);
            }
            Err(Error::Quarantined { .. }) => {}
            Err(error) => return Err(error),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn g9_a_run_whose_record_and_copy_were_evicted_is_refused_at_once_and_the_next_one_starts() {
    for policy in [Some("allkeys-lru"), None] {
        let site = Site::new(1, policy);
        site.sleep_past_due(SECOND).await;
        assert_eq!(run_next(&mut site.job()).await.unwrap(), FIRST_RUN);
        site.sleep_past_due(10 * MINUTE).await;
        site.caches.0[0].evict(|_| true);

        let mut late = site.job();
        let error = timeout(SECOND, late.next()).await.unwrap().unwrap_err();
        assert!(matches!(&error, Error::MayHaveSucceeded { run_id, .. } if run_id == FIRST_RUN));
        assert!(error.to_string().contains("may have been evicted"), "{error}");
        assert_eq!(run_next(&mut late).await.unwrap(), "2023-11-14T23:14:00Z");
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_is_refused_only_if_too_many_nodes_began_evictable_copies_too_late() {
    let limit = 5 * MINUTE;
    // The columns are the policy, the numbers of nodes and of those that evict, and when they do so.
    for case @ (policy, count, evicting, delay, is_refused) in [
        ("allkeys-lru", 1, 1, limit, false),
        ("allkeys-lru", 1, 1, limit + MS, true),
        ("allkeys-lru", 1, 0, 2 * limit, false),
        ("volatile-lru", 1, 1, 2 * limit, false),
        ("allkeys-lru", 2, 1, 2 * limit, true),
        ("allkeys-lru", 3, 1, 2 * limit, false),
        ("allkeys-lru", 3, 2, 2 * limit, true),
    ] {
        let site = Site::new(count, Some(policy));
        site.sleep_past_due(delay).await;
        site.caches.0[..evicting].iter().for_each(evict_other_key);
        match run_next(&mut site.job()).await {
            Ok(run_id) => assert!(!is_refused && run_id == FIRST_RUN, "{case:?}: {run_id}"),
            Err(Error::MayHaveSucceeded { nodes, .. }) => {
                assert!(is_refused && nodes.len() == evicting, "{case:?}: {nodes:?}");
            }
            Err(error) => panic!("{case:?}: {error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn g9_a_late_run_starts_on_a_nearly_full_server_that_has_evicted_nothing() {
    let site = Site::new(1, Some("allkeys-lru"));
    site.sleep_past_due(10 * MINUTE).await;
    // A restart leaves this entry, because it may have hidden evictions.
    site.caches.0[0].run(&["SET", super::caches::KEY, "0 0"]);
    site.caches.0[0].set_used_memory(u64::MAX);
    assert_eq!(run_next(&mut site.job()).await.unwrap(), FIRST_RUN);
}
