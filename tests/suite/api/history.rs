//! Tests what `with_history` records, what it costs, and the bounds on the stored data.

use std::future::pending;
use std::time::Duration;

use futures::FutureExt;
use quorlock::seam::cli::history::{Ending, MAX_ATTEMPTS, MAX_UNSCHEDULED_JOBS, Plan};
use quorlock::{Error, InvalidInput, JobOutcome, Redlock, Resources};
use tokio::time::{Instant, advance, sleep, timeout};

use crate::support::{BOUND, MINUTE, cluster, patient, pipes};

async fn run(redlock: &Redlock, run: &str, output: Result<(), ()>) {
    let outcome = redlock.lock("a").with_history().run_job(run, async { output }).await;
    assert_eq!(outcome.expect("the nodes are healthy").into_result(), output.map(Some));
}

async fn endings(redlock: &Redlock) -> Vec<Option<Ending>> {
    let attempts = redlock.history().attempts("a", 2 * MAX_ATTEMPTS).await.value.recent;
    attempts.iter().map(|attempt| attempt.end.map(|(ending, _)| ending)).collect()
}

#[tokio::test(start_paused = true)]
async fn every_outcome_of_a_job_is_recorded() {
    let redlock = pipes(3).2.build().unwrap();
    run(&redlock, "1", Err(())).await;
    let request = || redlock.lock("a").with_history();
    let hangs = || pending::<Result<(), ()>>();
    let lost = request().max_hold(MINUTE).run_job("1", hangs()).await;
    assert!(matches!(lost, Err(Error::Lost { .. })));
    assert!(timeout(MINUTE, request().fenced().run_job("1", |_| hangs())).await.is_err());
    let work = async {
        assert_eq!(endings(&redlock).await.pop(), Some(None), "the start is recorded");
        Ok::<_, ()>(())
    };
    assert_eq!(request().run_job("1", work).await.unwrap(), JobOutcome::Succeeded(()));
    assert_eq!(request().run_job("1", hangs()).await.unwrap(), JobOutcome::AlreadyDone);
    let expected =
        [Ending::Failed(None), Ending::TimedOut, Ending::Failed(None), Ending::Succeeded(None)];
    assert_eq!(endings(&redlock).await, expected.map(Some));
}

#[tokio::test(start_paused = true)]
async fn a_lost_lock_is_not_recorded_as_a_timeout() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    let work = async {
        nodes[0].run(&["SET", "a", "other"]);
        pending::<Result<(), ()>>().await
    };
    redlock.lock("a").with_history().run_job("1", work).await.unwrap_err();
    assert_eq!(endings(&redlock).await, [Some(Ending::LockLost)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocking_job_is_recorded_on_servers() {
    let cluster = cluster(3).await;
    let redlock = patient(&cluster).build_blocking().unwrap();
    let job = move || redlock.try_lock("a").with_history().run_job("1", |_| Err::<(), _>(3));
    assert_eq!(tokio::task::spawn_blocking(job).await.unwrap().unwrap(), JobOutcome::Failed(3));
    let reader = patient(&cluster).build().unwrap();
    reader.connect().await.unwrap();
    assert_eq!(endings(&reader).await, [Some(Ending::Failed(None))]);
    assert!(reader.history().names().await.value.iter().eq(["a"]));
}

#[tokio::test(start_paused = true)]
async fn recording_costs_two_commands_and_no_round_trip() {
    const ROUND_TRIP: Duration = Duration::from_millis(20);
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    // End between two checks of the eviction policy, which are 30 seconds apart.
    redlock.lock("warm-up").run(sleep(MINUTE + MINUTE / 4)).await.unwrap();
    nodes.iter().for_each(|node| node.slow(ROUND_TRIP));
    let cost = async |request: quorlock::LockRequest, run| {
        let (start, commands) = (Instant::now(), nodes[0].commands());
        let work = async { Ok::<_, ()>(start.elapsed()) };
        let before = request.run_job(run, work).await.unwrap().into_result().unwrap().unwrap();
        let round_trips =
            [before, start.elapsed()].map(|it| it.as_millis() / ROUND_TRIP.as_millis());
        (round_trips, nodes[0].commands() - commands)
    };
    let (round_trips, commands) = cost(redlock.lock("a"), "1").await;
    assert!(!nodes[0].keys().iter().any(|key| key.contains(":history:") || key.contains(":jobs:")));
    assert_eq!(round_trips, [3, 5]);
    assert_eq!(cost(redlock.lock("a").with_history(), "2").await, (round_trips, commands + 2));
}

#[tokio::test(start_paused = true)]
async fn old_attempts_are_dropped_but_the_last_success_is_kept() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    run(&redlock, "first", Ok(())).await;
    run(&redlock, "second", Ok(())).await;
    for _ in 0..MAX_ATTEMPTS {
        run(&redlock, "third", Err(())).await;
    }
    assert_eq!(endings(&redlock).await, [Some(Ending::Failed(None)); MAX_ATTEMPTS]);
    let last_success = redlock.history().attempts("a", 1).await.value.last_success;
    assert_eq!(last_success.unwrap().run.as_deref(), Some("second"));
    redlock.close(BOUND).await.unwrap();
    drop(redlock);
    sleep(36 * 24 * 60 * MINUTE).await;
    assert!(nodes[0].keys().iter().all(|key| key.contains(":marker:")), "{:?}", nodes[0].keys());
}

#[tokio::test(start_paused = true)]
async fn generated_names_leave_room_for_scheduled_jobs() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    redlock.connect().await.unwrap();
    let add = |names: std::ops::Range<usize>, expiry| {
        names.for_each(|name| {
            drop(nodes[0].run(&["ZADD", "quorlock:jobs:", expiry, &name.to_string()]))
        });
    };
    let is_recorded = async |name, is_scheduled: bool| {
        let plan = Plan { schedule: "02:00".into(), zone: "UTC".into(), due: 0, next: 0 };
        let recording =
            redlock.history().begin(name, 1, None, 1, Duration::ZERO, is_scheduled.then_some(plan));
        recording.end(Ending::LockLost).await.has_quorum
    };
    add(1..MAX_UNSCHEDULED_JOBS, "9000000000000");
    add(9_000..9_050, "1");
    assert!(is_recorded("a", false).await, "expired jobs make room");
    assert!(!is_recorded("b", false).await);
    assert!(is_recorded("a", false).await && is_recorded("c", true).await);
    add(3_000..3_499, "9000000000000");
    assert!(!is_recorded("d", true).await);
}

#[tokio::test]
async fn a_name_that_cannot_be_shown_is_rejected_only_with_history() {
    let redlock = Redlock::in_memory();
    for name in [&b"a\nb"[..], b"\xff"] {
        let request = redlock.lock(Resources::from_bytes([name]));
        let rejected = request.clone().with_history().run_job("1", async { Ok::<_, ()>(()) }).await;
        assert!(matches!(rejected, Err(Error::InvalidInput(InvalidInput::HistoryName { .. }))));
        assert!(request.run_job("1", async { Ok::<_, ()>(()) }).await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn g9_a_job_that_blocks_until_its_lock_expires_is_lost_and_records_no_success() {
    let redlock = pipes(3).2.build().unwrap();
    let blocks = async { Ok::<_, ()>(advance(MINUTE).now_or_never()) };
    let outcome = redlock.lock("a").with_history().run_job("1", blocks).await;
    assert!(matches!(outcome, Err(Error::Lost { .. })), "{outcome:?}");
    assert!(redlock.successes("a", ["1"]).await.unwrap().is_empty());
    assert_eq!(endings(&redlock).await, [Some(Ending::LockLost)]);
}

/// An attempt that has neither an ending nor the lock would be shown as dead.
#[tokio::test(start_paused = true)]
async fn a_failure_is_recorded_before_the_lock_is_released() {
    let (nodes, _net, builder) = pipes(1);
    let redlock = builder.build().unwrap();
    run(&redlock, "1", Err(())).await;
    assert!(nodes[0].log().iter().any(|command| command.contains("end=failed")));
}

#[tokio::test(start_paused = true)]
async fn a_history_key_of_another_type_is_reported_but_a_node_that_is_down_is_not() {
    let (nodes, _net, builder) = pipes(3);
    let redlock = builder.build().unwrap();
    nodes[0].run(&["SET", &redlock.history().key("a"), "junk"]);
    nodes[1].crash();
    redlock.connect().await.unwrap();
    let malformed_on = redlock.history().attempts("a", 1).await.value.malformed_on;
    assert!(malformed_on.iter().eq([&redlock.nodes()[0].0]), "{malformed_on:?}");
}

#[tokio::test(start_paused = true)]
async fn forget_job_rejects_a_name_that_cannot_have_a_history() {
    let outcome = Redlock::in_memory().forget_job("a\n").await;
    assert!(matches!(outcome, Err(Error::InvalidInput(_))), "{outcome:?}");
}
