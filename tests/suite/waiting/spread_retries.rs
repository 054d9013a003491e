//! Tests which calls of a backlog pause for longer before they retry, and what ends their pauses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorlock::{Error, Event, Redlock};
use quorlock_testkit::embedded::EmbeddedNode;
use quorlock_testkit::{sampled, scaled};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::support::call_kinds::{Kind, SECOND_NAME_SUFFIX};
use crate::support::{BOUND, Events, MINUTE, MS, TTL, pipes};

const SECOND: Duration = Duration::from_secs(1);
/// The request timeout for the tests' TTL.
const TIMEOUT: Duration = Duration::from_millis(100);
/// A round trip at which every probe times out, although the connections stay open.
const TOO_SLOW: Duration = Duration::from_millis(150);
/// The most that one retry takes without the additional pause: a timeout, and the default delay.
const ONE_RETRY: Duration = Duration::from_millis(210);
const LONGEST_PAUSE: Duration = Duration::from_millis(1_500);

type Calls = Vec<JoinHandle<Result<(), Error>>>;

struct Rig {
    nodes: Vec<EmbeddedNode>,
    redlock: Redlock,
    events: Events,
}

impl Rig {
    async fn new(size: usize) -> Self {
        let (nodes, _, builder) = pipes(size);
        let events = Events::default();
        let redlock = builder.observer(events.clone()).build().unwrap();
        drop(redlock.lock("warm-up").wait_for(BOUND).await.unwrap());
        Self { nodes, redlock, events }
    }

    fn set_round_trip(&self, round_trip: Duration) {
        self.nodes.iter().for_each(|node| node.slow(round_trip));
    }

    /// Starts `count` calls for distinct names.
    fn start(&self, kind: Kind, count: usize) -> Calls {
        let spawn = |number: usize| {
            let redlock = self.redlock.clone();
            tokio::spawn(async move { kind.call(&redlock, format!("name{number}")).await })
        };
        (0..count).map(spawn).collect()
    }

    /// Starts `count` calls that cannot succeed, and returns how often each of them fails from the
    /// third to the sixth second.
    async fn failures(&self, kind: Kind, count: usize) -> Vec<usize> {
        let _calls = self.start(kind, count);
        sleep(2 * SECOND).await;
        let earlier = self.events.all().len();
        sleep(4 * SECOND).await;
        let mut failures = vec![0; count];
        for event in &self.events.all()[earlier..] {
            if let Event::AcquireFailed { resources, .. } = event {
                let name = resources.names().next().unwrap().trim_end_matches(SECOND_NAME_SUFFIX);
                failures[name.trim_start_matches("name").parse::<usize>().unwrap()] += 1;
            }
        }
        failures
    }
}

async fn time_until_served(calls: Calls) -> Duration {
    let began = Instant::now();
    for result in join_all(calls).await {
        result.unwrap().unwrap();
    }
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn from_eight_retrying_calls_on_all_but_one_pause_for_longer() {
    for kind in
        sampled(5, [Kind::Exclusive, Kind::Fenced, Kind::Read, Kind::SeveralNames, Kind::AnyOf])
    {
        for (count, expected) in [(7, 7), (8, 1), (40, 1)] {
            let rig = Rig::new(3).await;
            rig.set_round_trip(TOO_SLOW);
            let failures = rig.failures(kind, count).await;
            let prompt_calls = failures.iter().filter(|failures| **failures >= 18).count();
            assert_eq!(prompt_calls, expected, "{kind:?}: {failures:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retries_after_error_replies_are_not_spread_out() {
    let rig = Rig::new(3).await;
    rig.nodes.iter().for_each(|node| node.fail_with(Some("OOM command not allowed".to_owned())));
    let failures = rig.failures(Kind::Exclusive, scaled(8, 16)).await;
    assert!(failures.iter().all(|failures| *failures > 30), "{failures:?}");
}

#[tokio::test(start_paused = true)]
async fn the_longer_attempts_on_a_single_server_follow_each_other_without_a_pause() {
    let rig = Rig::new(1).await;
    rig.set_round_trip(TTL / 3 + 30 * MS);
    let failures = rig.failures(Kind::Exclusive, 16).await;
    assert!(failures.iter().all(|failures| *failures >= 5), "{failures:?}");
}

#[tokio::test(start_paused = true)]
async fn a_backlog_does_not_sleep_through_a_recovery() {
    let kinds = [Kind::Exclusive, Kind::Fenced, Kind::Read, Kind::SeveralNames, Kind::Leader];
    for (number, kind) in (0..).zip(kinds.repeat(3)) {
        let rig = Rig::new(3).await;
        rig.set_round_trip(TOO_SLOW);
        let calls = rig.start(kind, 8);
        sleep(3 * SECOND + number * 70 * MS).await;
        rig.set_round_trip(Duration::ZERO);
        let took = time_until_served(calls).await;
        // The first call that succeeds wakes the others, some of which are in an ordinary retry.
        assert!(took <= TOO_SLOW + ONE_RETRY, "{number} {kind:?}: {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_no_longer_polled_delays_the_others_by_at_most_one_pause() {
    let rig = Rig::new(3).await;
    rig.set_round_trip(TOO_SLOW);
    // One of these calls is the one that does not pause.
    let lock = |number| rig.redlock.lock(format!("abandoned{number}")).into_future();
    let mut abandoned = Box::pin(join_all((0..8).map(lock)));
    assert!(timeout(SECOND, &mut abandoned).await.is_err());
    let calls = rig.start(Kind::Exclusive, 3);
    sleep(3 * SECOND).await;
    rig.set_round_trip(Duration::ZERO);
    let took = time_until_served(calls).await;
    assert!(took <= TOO_SLOW + ONE_RETRY + LONGEST_PAUSE, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn closing_the_handle_ends_the_pauses_of_a_backlog() {
    let rig = Rig::new(3).await;
    rig.set_round_trip(TOO_SLOW);
    let calls = rig.start(Kind::Exclusive, 50);
    sleep(3 * SECOND).await;
    tokio::spawn(async move { rig.redlock.close(MINUTE).await });
    for result in timeout(TIMEOUT, join_all(calls)).await.unwrap() {
        assert!(matches!(result.unwrap(), Err(Error::Closed)));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_woken_calls_keep_running_if_the_first_one_blocks_its_thread() {
    const CALLS: usize = 16;
    let rig = Rig::new(3).await;
    rig.set_round_trip(TOO_SLOW);
    let served = Arc::new(AtomicUsize::new(0));
    let spawn = |number| {
        let served = Arc::clone(&served);
        let call = rig.redlock.lock(format!("name{number}")).wait_for(MINUTE);
        tokio::spawn(async move {
            let _guard = call.await.unwrap();
            let is_first = served.fetch_add(1, Ordering::Relaxed) == 0;
            let began = std::time::Instant::now();
            while is_first && served.load(Ordering::Relaxed) < CALLS {
                assert!(began.elapsed() < BOUND, "a call is stranded on this thread");
                std::thread::sleep(MS);
            }
        })
    };
    let calls: Vec<_> = (0..CALLS).map(spawn).collect();
    sleep(SECOND).await;
    rig.set_round_trip(Duration::ZERO);
    for result in join_all(calls).await {
        result.unwrap();
    }
}
