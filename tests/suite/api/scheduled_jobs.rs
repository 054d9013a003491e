//! Tests scheduled jobs on nodes: damaged records, retired jobs, and many jobs that are due together.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use quorlock::{Builder, Error, Event, MissCause, Redlock, ScheduledJob};
use quorlock_testkit::command_proxy::{Action, intercept};
use quorlock_testkit::embedded::{ClockJump, EmbeddedNode, PipeNet};
use quorlock_testkit::{Backend, skip};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::support::embedded::{PausedClock, START_OF_NODE_CLOCKS};
use crate::support::{
    Events, MAX_TTL, MINUTE, MS, TTL, pipes, plaintext_cluster, redlock_as, set_user,
};

const SECOND: Duration = Duration::from_secs(1);
/// The key of the record of job `a`'s latest run.
const KEY: &str = "quorlock:done:a latest ";

/// Returns simulated nodes whose clocks agree with this host's, as a scheduled job requires.
pub(super) fn synchronized_pipes(size: usize) -> (Vec<EmbeddedNode>, PipeNet, Builder) {
    let (nodes, net, builder) = pipes(size);
    let behind = UNIX_EPOCH.elapsed().expect("the clock is set") - START_OF_NODE_CLOCKS;
    nodes.iter().for_each(|node| node.jump_clock(behind, ClockJump::Forward));
    (nodes, net, builder)
}

/// Returns a daily job that was due several hours ago, whenever the test runs.
pub(super) fn due_job(redlock: &Redlock, name: &str) -> ScheduledJob {
    let hours = UNIX_EPOCH.elapsed().expect("the clock is set").as_secs() / 3600;
    let job = redlock.lock(name).schedule(&format!("0 {} * * *", (hours + 12) % 24));
    job.expect("the schedule is valid").catch_up(Duration::MAX)
}

/// Starts `count` jobs whose work never ends, and returns their tasks and the number that have begun.
fn start_jobs(redlock: &Redlock, count: usize) -> (JoinSet<()>, Arc<AtomicUsize>) {
    let begun = Arc::new(AtomicUsize::new(0));
    let mut tasks = JoinSet::new();
    for index in 0..count {
        let begun = Arc::clone(&begun);
        let work = async move |_| {
            begun.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<Result<(), Error>>().await
        };
        let job = due_job(redlock, &index.to_string());
        tasks.spawn(job.run_until(sleep(60 * MINUTE), work, |error| panic!("{error}")));
    }
    (tasks, begun)
}

#[tokio::test(start_paused = true)]
async fn a_damaged_record_of_the_latest_run_is_replaced() {
    let future = "1;run=2999-01-01,32472144000,32472230400;attempts=9;deaths=9";
    for damage in [&["SET", KEY, "junk"][..], &["SET", KEY, future], &["ZADD", KEY, "1", "x"]] {
        let (nodes, _net, builder) = synchronized_pipes(3);
        nodes.iter().for_each(|node| drop(node.run(damage)));
        let job = due_job(&builder.build().unwrap(), "a").max_attempts(1);
        job.run_until(sleep(SECOND), async |_| Ok::<_, Error>(()), |error| panic!("{error}")).await;
        let record = nodes[0].run(&["GET", KEY]);
        assert!(record.text().unwrap().contains(";attempts=1;deaths=0;success="), "{record:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_record_of_the_latest_run_is_replaced_while_a_node_is_down() {
    let (nodes, _net, builder) = synchronized_pipes(3);
    nodes.iter().for_each(|node| drop(node.run(&["ZADD", KEY, "1", "x"])));
    nodes[2].crash();
    let job = due_job(&builder.build().unwrap(), "a");
    job.run_until(sleep(MINUTE), async |_| Ok::<_, Error>(()), |error| panic!("{error}")).await;
    assert!(nodes[0].run(&["GET", KEY]).text().unwrap().contains(";success="));
}

#[tokio::test(start_paused = true)]
async fn an_oversized_record_of_the_latest_run_is_replaced() {
    // These exceed the limits for a line and for a reply.
    for junk in ["x".repeat(1 << 17), format!("{:999}\r\n", "x").repeat(5_000)] {
        let (nodes, _net, builder) = synchronized_pipes(1);
        nodes[0].run(&["SET", KEY, &junk]);
        let job = due_job(&builder.build().unwrap(), "a");
        job.run_until(sleep(MINUTE), async |_| Ok::<_, Error>(()), drop).await;
        assert!(nodes[0].run(&["GET", KEY]).text().unwrap().contains(";success="));
    }
}

#[tokio::test]
async fn a_job_runs_if_its_user_may_not_read_the_record_of_the_latest_run() {
    let cluster = plaintext_cluster(1).await;
    if cluster.backend() == Backend::Embedded {
        return skip("this test needs real servers");
    }
    set_user(&cluster, "app", &["+@all", "~a", "~quorlock:[^d]*", "~quorlock:done:a?2*"]).await;
    let redlock = redlock_as(&cluster, "app");
    let mut job = due_job(&redlock, "a");
    let outcome = job.next().await.unwrap().run(async { Ok::<_, ()>(7) }).await.unwrap();
    assert_eq!(outcome.into_result(), Ok(Some(7)));
    redlock.close(5 * SECOND).await.expect("the rejected record is not pending");
}

#[tokio::test(start_paused = true)]
async fn a_timeout_of_the_latest_run_is_reported_and_allows_no_extra_attempt() {
    let (nodes, net, builder) = synchronized_pipes(3);
    let slow = Redlock::builder(nodes.iter().map(EmbeddedNode::url)).ttl(TTL).max_ttl(MAX_TTL);
    let slow = slow.connector(intercept(&net, Action::Delay(SECOND + SECOND / 10).on(KEY)));
    let slow = slow.time_limit(SECOND);
    let [first, second] = [builder, slow].map(|it| due_job(&it.build().unwrap(), "a"));
    first.run_until(sleep(SECOND), async |_| Err("failed"), drop).await;

    let mut errors = Vec::new();
    let work = async |_| Err("an extra attempt");
    second.max_attempts(1).run_until(sleep(MINUTE), work, |error| errors.push(error)).await;
    assert!(!errors.is_empty());
    assert!(errors.iter().all(|error| matches!(error, Error::NoQuorum { .. })), "{errors:?}");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_reconnects_does_not_reset_the_attempts_of_the_others() {
    let (nodes, net, builder) = synchronized_pipes(3);
    let isolated = builder.build().unwrap();
    let other = Redlock::builder(nodes.iter().map(EmbeddedNode::url)).ttl(TTL).max_ttl(MAX_TTL);
    let other = other.connector(Arc::new(PipeNet::new(nodes.clone()))).build().unwrap();

    let fail_in_partition = async |_| {
        nodes.iter().for_each(|node| net.partition(&node.name()));
        Err("the first attempt")
    };
    due_job(&isolated, "a").run_until(sleep(SECOND), fail_in_partition, drop).await;
    sleep(MINUTE).await;
    due_job(&other, "a").run_until(sleep(SECOND), async |_| Err("the second attempt"), drop).await;
    nodes.iter().for_each(|node| net.repair(&node.name()));
    sleep(MINUTE).await;

    let mut job = due_job(&isolated, "a").max_attempts(2);
    let third = job.next().await;
    assert!(matches!(third, Err(Error::Missed { cause: MissCause::MaxAttempts, .. })), "{third:?}");
}

#[tokio::test(start_paused = true)]
async fn forgetting_a_job_deletes_its_history_but_not_its_successes() {
    let (nodes, _net, builder) = synchronized_pipes(3);
    let redlock = builder.build().unwrap();
    let job = redlock.lock("a").with_history().run_job("1", async { Ok::<_, ()>(()) });
    job.await.unwrap().into_result().unwrap();
    nodes[0].run(&["SET", KEY, "1"]);
    assert!(redlock.forget_job("a").await.unwrap());
    assert_eq!(nodes[0].run(&["EXISTS", KEY]).int(), Some(0));
    assert!(!redlock.forget_job("a").await.unwrap());
    assert!(redlock.history().names().await.value.is_empty());
    assert_eq!(redlock.successes("a", ["1"]).await.unwrap().len(), 1);

    nodes[0].slow(MINUTE);
    let error = redlock.forget_job("a").await.unwrap_err();
    assert!(matches!(&error, Error::NoQuorum { failures, .. } if failures.len() == 1), "{error}");
    assert!(!Redlock::in_memory().forget_job("a").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_handle_starts_64_jobs_at_a_time_but_runs_any_number() {
    let (nodes, _net, builder) = synchronized_pipes(1);
    let redlock = builder.build().unwrap();
    redlock.lock("warm-up").run(sleep(SECOND)).await.unwrap();
    nodes[0].slow(SECOND / 10);
    let before = nodes[0].commands();
    let (_tasks, begun) = start_jobs(&redlock, 65);
    sleep(SECOND / 20).await;
    assert_eq!(nodes[0].commands() - before, 64, "each job begins with one lookup");
    nodes[0].slow(Duration::ZERO);
    sleep(SECOND).await;
    assert_eq!(begun.load(Ordering::Relaxed), 65);
}

#[tokio::test(start_paused = true)]
async fn a_handle_queues_for_256_jobs_and_still_takes_over_the_others() {
    let (nodes, _net, builder) = synchronized_pipes(1);
    for index in 0..257 {
        nodes[0].run(&["SET", &index.to_string(), "other", "PX", "2000"]);
    }
    let (_tasks, begun) = start_jobs(&builder.build().unwrap(), 258);
    sleep(SECOND / 4).await;
    let queues = nodes[0].keys().into_iter().filter(|key| key.starts_with("quorlock:queue:"));
    // A queue consists of three keys.
    assert_eq!((queues.count() / 3, begun.load(Ordering::Relaxed)), (256, 1));
    sleep(2 * SECOND).await;
    assert_eq!(begun.load(Ordering::Relaxed), 258);
}

#[tokio::test(start_paused = true)]
async fn a_job_beyond_the_queue_limit_tries_its_lock_every_30_seconds() {
    let memory = quorlock::InMemory::new();
    let holder = memory.redlock();
    let mut guards = Vec::new();
    for index in 0..256 {
        guards.push(holder.lock(index.to_string()).await.unwrap());
    }
    let _last = holder.lock("last").max_hold(2 * SECOND).await.unwrap();
    let standby = memory.redlock();
    let _queued = start_jobs(&standby, 256);
    sleep(SECOND).await;
    let start = Instant::now();
    let mut job = due_job(&standby, "last");
    let _attempt = timeout(MINUTE, job.next()).await.unwrap().unwrap();
    assert_eq!(start.elapsed().as_secs(), 30);
}

/// Returns a node and a connected handle whose clocks both follow paused time.
async fn paused_node(events: Events) -> (EmbeddedNode, Redlock) {
    let (mut nodes, _net, builder) = pipes(1);
    let clock = PausedClock(Instant::now(), UNIX_EPOCH + START_OF_NODE_CLOCKS);
    let redlock =
        builder.clock(Arc::new(clock)).observer(events).build().expect("the settings are valid");
    redlock.connect().await.expect("the handle is open");
    (nodes.remove(0), redlock)
}

#[tokio::test(start_paused = true)]
async fn a_run_does_not_start_if_the_next_one_became_due_during_its_claim() {
    for early in (25..500).step_by(50) {
        let next_due = Instant::now() + 40 * SECOND;
        let (node, redlock) = paused_node(Events::default()).await;
        sleep_until(next_due - early * MS).await;
        node.slow(50 * MS);
        let mut job = redlock.lock("a").schedule("* * * * *").unwrap();
        match job.next().await {
            Ok(attempt) => {
                assert_eq!(attempt.run_id().ends_with("13:00Z"), Instant::now() < next_due)
            }
            Err(error) => assert!(matches!(error, Error::Missed { .. }), "{error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_attempt_is_offered_if_the_lock_ends_during_its_claim() {
    let (node, redlock) = paused_node(Events::default()).await;
    node.slow(50 * MS);
    let mut job = redlock.lock("a").max_hold(20 * MS).schedule("22:00").unwrap();
    assert!(matches!(job.next().await, Err(Error::Lost { .. })));
}

#[tokio::test(start_paused = true)]
async fn g9_a_damaged_completion_record_stops_only_its_own_run() {
    for (date, is_stopped) in [("2023-11-13", false), ("2023-11-14", true)] {
        let (node, redlock) = paused_node(Events::default()).await;
        node.run(&["ZADD", &format!("quorlock:done:a {date}"), "1", "x"]);
        let mut job = redlock.lock("a").schedule("22:00").unwrap();
        assert_eq!(job.next().await.is_err(), is_stopped, "{date}");
    }
}

#[tokio::test(start_paused = true)]
async fn g9_the_records_of_a_yearly_job_outlast_its_next_run() {
    let (node, redlock) = paused_node(Events::default()).await;
    let job = redlock.lock("a").schedule("0 22 14 11 *").unwrap();
    job.run_until(sleep(SECOND), async |_| Ok::<_, Error>(()), |error| panic!("{error}")).await;
    for key in ["quorlock:done:a 2023-11-14", "quorlock:history:a", KEY] {
        let days = node.run(&["PTTL", key]).int().unwrap() / 86_400_000;
        assert!(days >= 366, "{key} lasts for {days} days");
    }
}

#[tokio::test(start_paused = true)]
async fn the_lifetime_of_a_completion_record_depends_on_the_schedule() {
    for (schedule, run_id, expected_days) in [
        (None, "1", 35),
        (Some("0 22 * * *"), "2023-11-14", 35),
        (Some("0 10,22 * * *"), "2023-11-14T22:00:00Z", 2),
        (Some("0 22 14 11 *"), "2023-11-14", 367),
    ] {
        let (node, redlock) = paused_node(Events::default()).await;
        let work = async { Ok::<_, ()>(()) };
        let outcome = if let Some(schedule) = schedule {
            let mut job = redlock.lock("a").schedule(schedule).unwrap();
            job.next().await.unwrap().run(work).await
        } else {
            redlock.lock("a").run_job(run_id, work).await
        };
        assert_eq!(outcome.unwrap().into_result(), Ok(Some(())), "{schedule:?}");
        let left = node.run(&["PTTL", &format!("quorlock:done:a {run_id}")]).int().unwrap();
        let days = u64::try_from(left).unwrap().div_ceil(86_400_000);
        assert_eq!(days, expected_days, "{schedule:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_completed_run_is_reported_as_skipped_only_by_the_other_instances() {
    let events = Events::default();
    let (_node, redlock) = paused_node(events.clone()).await;
    for skips in [0, 1] {
        let job = redlock.lock("a").schedule("22:00").unwrap();
        job.run_until(sleep(MINUTE), async |_| Ok::<_, Error>(()), |error| panic!("{error}")).await;
        assert_eq!(events.count(|event| matches!(event, Event::JobSkipped { .. })), skips);
    }
}

#[tokio::test(start_paused = true)]
async fn an_instance_does_not_repeat_its_own_run_if_the_record_is_lost() {
    let (node, redlock) = paused_node(Events::default()).await;
    let mut job = redlock.lock("a").schedule("22:00").unwrap();
    let _ = job.next().await.unwrap().run(async { Ok::<_, ()>(()) }).await.unwrap();
    assert_eq!(node.run(&["DEL", "quorlock:done:a 2023-11-14"]).int(), Some(1));
    timeout(MINUTE, job.next()).await.expect_err("there is no attempt and no error");
}

#[tokio::test(start_paused = true)]
async fn a_new_instance_does_not_resume_a_run_that_succeeded_hours_ago_and_has_lost_its_record() {
    let (node, redlock) = paused_node(Events::default()).await;
    let job = || redlock.lock("a").schedule("20:00").unwrap();
    job()
        .catch_up(Duration::MAX)
        .run_until(sleep(SECOND), async |_| Ok::<_, Error>(()), drop)
        .await;
    assert_eq!(node.run(&["DEL", "quorlock:done:a 2023-11-14"]).int(), Some(1));
    timeout(MINUTE, job().next()).await.expect_err("there is no attempt and no error");
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_run_is_reported_even_if_the_first_read_of_its_record_fails() {
    let (_nodes, net, builder) = pipes(1);
    let is_refusing = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_refusing);
    let refuse_once = Action::reject("BUSY running a script")
        .when(move |words| words == ["GET", KEY] && flag.swap(false, Ordering::Relaxed));
    let clock = Arc::new(PausedClock(Instant::now(), UNIX_EPOCH + START_OF_NODE_CLOCKS));
    let redlock = builder.clock(clock).connector(intercept(&net, refuse_once)).build().unwrap();
    let job = |schedule| redlock.lock("a").schedule(schedule).unwrap();
    job("0 * * * *").run_until(sleep(SECOND), async |_| Err("the work fails"), drop).await;
    is_refusing.store(true, Ordering::Relaxed);
    assert!(matches!(job("10 * * * *").next().await, Err(Error::Missed { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_handle_starts_the_claims_of_at_most_64_jobs_at_a_time() {
    let next_due = Instant::now() + 40 * SECOND;
    let (node, redlock) = paused_node(Events::default()).await;
    for index in 0..70 {
        let mut job =
            redlock.lock(index.to_string()).schedule("14 * * * *").unwrap().catch_up(SECOND);
        tokio::spawn(async move { job.next().await.map(drop) });
    }
    sleep_until(next_due - MS).await;
    node.slow(50 * MS);
    sleep(10 * MS).await;
    assert_eq!(node.log().iter().filter(|command| command.contains("T22:14:00Z")).count(), 64);
}

#[tokio::test(start_paused = true)]
async fn forgetting_a_job_on_a_dropped_connection_finds_its_history_in_either_try() {
    for without_history in 0..2 {
        let (nodes, net, builder) = pipes(2);
        let redlock = builder.build().unwrap();
        let job = redlock.lock("a").with_history().run_job("1", async { Ok::<_, ()>(()) });
        job.await.unwrap().into_result().unwrap();
        sleep(MINUTE).await;
        assert_eq!(
            nodes[without_history].run(&["DEL", "quorlock:history:a", "quorlock:jobs:"]).int(),
            Some(2)
        );
        net.partition(&nodes[0].name());
        let forgetting = tokio::spawn(redlock.forget_job("a"));
        sleep(MS).await;
        net.repair(&nodes[0].name());
        assert!(forgetting.await.unwrap().unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_of_the_history_gets_the_whole_request_timeout_and_limits_the_scheduled_attempts() {
    let (_nodes, net, builder) = pipes(1);
    let delay =
        Action::Delay(6 * SECOND).when(|words| words.windows(2).any(|it| it == ["50", "20"]));
    let redlock = builder
        .ttl(MINUTE)
        .time_limit(9 * SECOND)
        .connector(intercept(&net, delay))
        .build()
        .unwrap();
    redlock.connect().await.unwrap();
    let start = Instant::now();
    assert!(redlock.history().attempts("a", 50).await.has_quorum);
    assert!(start.elapsed() >= 6 * SECOND, "the request should name both limits");
}
