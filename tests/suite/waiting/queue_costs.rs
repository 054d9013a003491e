//! Tests what a long queue of calls costs while there is no quorum.
//!
//! If each queued call made attempts, those attempts and their rollbacks would keep small servers
//! from recovering, as a test in `fleet.rs` shows. The limit on retries does not prevent that,
//! because it applies only to the retries within one handle. These tests count the work that causes
//! such an overload.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorlock::{Error, Event, Observer, Redlock};
use quorlock_testkit::command_proxy::{Action, intercept};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use quorlock_testkit::scaled;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::support::embedded::cut;
use crate::support::{MINUTE, MS, SOMEBODY, all_vote, pipes};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Exclusive,
    Fenced,
    Readers,
    ReadersAndWriters,
    SeveralNames,
    AnyOf,
    MixedTtls,
}

impl Kind {
    async fn call(self, redlock: Redlock, number: u64) -> Result<(), Error> {
        match self {
            Self::Fenced => redlock.lock("a").fenced().await.map(drop),
            Self::Readers => redlock.read("a").await.map(drop),
            Self::ReadersAndWriters if number % 2 == 1 => redlock.read("a").await.map(drop),
            Self::Exclusive | Self::ReadersAndWriters => redlock.lock("a").await.map(drop),
            Self::MixedTtls => {
                let ttl = if number % 2 == 1 { 30 * SECOND } else { 2 * SECOND };
                redlock.lock("a").ttl(ttl).await.map(drop)
            }
            Self::SeveralNames => redlock.lock(["a", "b"]).await.map(drop),
            Self::AnyOf => redlock.any_of(["a", "b"]).await.map(drop),
        }
    }
}

/// What happens to a majority of the nodes.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Unreachable,
    Frozen,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    kind: Kind,
    fault: Fault,
    nodes: usize,
}

/// Returns each kind of call with both faults, or with one of them at the default scale.
fn cases() -> Vec<Case> {
    use Fault::*;
    use Kind::*;
    let mut setups = [(Unreachable, 1), (Frozen, 3), (Unreachable, 3), (Frozen, 1)].iter().cycle();
    let mut cases = Vec::new();
    for kind in [Exclusive, Fenced, Readers, ReadersAndWriters, SeveralNames, AnyOf] {
        for &(fault, nodes) in setups.by_ref().take(scaled(1, 2)) {
            cases.push(Case { kind, fault, nodes });
        }
    }
    cases
}

/// Like [`cases`], but keeps only one `kind` at the default scale.
fn few_cases(kind: Kind) -> Vec<Case> {
    let mut cases = cases();
    cases.retain(|case| cfg!(full_scale) || case.kind == kind);
    cases
}

/// An observer that counts failed attempts.
#[derive(Clone, Default)]
struct Attempts(Arc<AtomicU64>);

impl Attempts {
    fn take(&self) -> u64 {
        self.0.swap(0, Ordering::Relaxed)
    }
}

impl Observer for Attempts {
    fn observe(&self, event: &Event) {
        if matches!(event, Event::Denied { .. } | Event::AcquireFailed { .. }) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The calls of one handle, which are waiting for another client's lock.
struct Backlog {
    case: Case,
    nodes: Vec<EmbeddedNode>,
    net: PipeNet,
    redlock: Redlock,
    attempts: Attempts,
    calls: JoinSet<Result<(), Error>>,
}

impl Backlog {
    async fn new(case: Case, length: u64, wait_for: Option<Duration>) -> Self {
        let names = (0..case.nodes).map(|index| format!("node-{index}"));
        let nodes: Vec<_> = names.map(EmbeddedNode::pipe).collect();
        EmbeddedNode::bootstrap(&nodes, MINUTE);
        let net = PipeNet::new(nodes.iter().cloned());
        for (node, latency) in nodes.iter().zip([1, 10, 7]) {
            net.relay(&node.name()).slow(latency * MS);
            node.run(&["SET", "a", SOMEBODY, "PX", "600000"]);
            node.run(&["SET", "b", SOMEBODY, "PX", "600000"]);
        }
        let attempts = Attempts::default();
        let mut builder = net.attach(Redlock::builder(nodes.iter().map(EmbeddedNode::url)));
        if let Some(wait_for) = wait_for {
            builder = builder.wait_for(wait_for);
        }
        let redlock = builder.observer(attempts.clone()).build().unwrap();
        redlock.connect().await.unwrap();
        all_vote(&redlock, case.nodes).await;

        // The first call creates the queue, which the others join without an attempt.
        let mut calls = JoinSet::new();
        calls.spawn(case.kind.call(redlock.clone(), 0));
        sleep(200 * MS).await;
        for number in 1..length {
            calls.spawn(case.kind.call(redlock.clone(), number));
        }
        sleep(200 * MS).await;
        attempts.take();
        Self { case, nodes, net, redlock, attempts, calls }
    }

    fn majority(&self) -> &[EmbeddedNode] {
        &self.nodes[..=self.nodes.len() / 2]
    }

    fn begin_outage(&self) {
        for node in self.majority() {
            match self.case.fault {
                Fault::Unreachable => cut(&self.net, node),
                Fault::Frozen => node.pause(),
            }
        }
    }

    async fn end_outage(&self) {
        for node in self.majority() {
            match self.case.fault {
                Fault::Unreachable => self.net.relay(&node.name()).repair(),
                Fault::Frozen => node.resume(),
            }
        }
        all_vote(&self.redlock, self.nodes.len()).await;
    }

    #[track_caller]
    fn assert_all_are_waiting(&mut self) {
        let ended = self.calls.try_join_next();
        assert!(ended.is_none(), "{:?}: a call returned {ended:?}", self.case);
    }

    /// Asserts that every call fails within `limit`, with an error that `is_expected` accepts.
    async fn assert_all_fail(self, limit: Duration, is_expected: fn(&Error) -> bool) {
        let case = self.case;
        let results = timeout(limit, self.calls.join_all()).await;
        for result in results.unwrap_or_else(|_| panic!("{case:?}: calls are still waiting")) {
            assert!(result.as_ref().is_err_and(is_expected), "{case:?}: {result:?}");
        }
    }
}

/// Compares the attempts that a short and a long queue make during an `outage`.
async fn assert_constant_attempts(cases: Vec<Case>, outage: Duration, wait_for: Option<Duration>) {
    let mut failures = Vec::new();
    for case in cases {
        // Up to ten calls per second and lock leave the queue, so a shorter one would run empty.
        let locks = if case.kind == Kind::AnyOf { 2 } else { 1 };
        let length = 10 * locks * (outage.as_secs() + 1);
        let count_attempts = async |length| {
            let mut backlog = Backlog::new(case, length, wait_for).await;
            backlog.begin_outage();
            sleep(outage).await;
            backlog.assert_all_are_waiting();
            backlog.attempts.take()
        };
        let short = count_attempts(length).await;
        let long = count_attempts(4 * length).await;
        // Each queue has its own random delays.
        if long > short * 3 / 2 + 30 {
            failures.push(format!("{case:?}: {short} attempts, but {long} with a longer queue"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn g7_a_longer_queue_makes_no_more_attempts_in_a_brief_outage() {
    assert_constant_attempts(cases(), 3 * SECOND, None).await;
}

#[tokio::test(start_paused = true)]
async fn g7_a_longer_queue_makes_no_more_attempts_in_an_outage_of_almost_ten_seconds() {
    assert_constant_attempts(few_cases(Kind::Exclusive), 9_900 * MS, None).await;
}

#[tokio::test(start_paused = true)]
async fn g7_a_longer_queue_makes_no_more_attempts_in_a_long_outage_with_a_wait_timeout() {
    assert_constant_attempts(few_cases(Kind::SeveralNames), 13 * SECOND, Some(MINUTE)).await;
}

/// After a stall, the late replies are too slow for the short TTL, but not for the long one.
#[tokio::test(start_paused = true)]
async fn g7_calls_with_different_ttls_stay_queued_through_a_brief_outage() {
    const LENGTH: u64 = 600;
    for fault in [Fault::Frozen, Fault::Unreachable] {
        for nodes in [1, 3] {
            let case = Case { kind: Kind::MixedTtls, fault, nodes };
            let mut backlog = Backlog::new(case, LENGTH, None).await;
            backlog.begin_outage();
            sleep(1_500 * MS).await;
            backlog.end_outage().await;
            sleep(2 * SECOND).await;
            backlog.assert_all_are_waiting();
            let attempts = backlog.attempts.take();
            assert!(attempts < LENGTH / 3, "{case:?}: {attempts} attempts");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn g7_a_backlog_fails_together_after_ten_seconds_without_a_quorum() {
    for case in few_cases(Kind::Fenced) {
        let mut backlog = Backlog::new(case, 300, None).await;
        backlog.begin_outage();
        sleep(9_900 * MS).await;
        backlog.assert_all_are_waiting();
        // The handle needs some time to notice frozen nodes.
        backlog.assert_all_fail(5 * SECOND, |it| matches!(it, Error::NoQuorum { .. })).await;
    }
}

/// Checks that a backlog fails on time if attempts time out, although the nodes seem to have recovered
/// between their late replies. Each of `wait_timeouts` adds another call to the queue.
async fn check_backlog_with_late_attempts(wait_timeouts: Vec<Duration>) {
    let (_nodes, net, builder) = pipes(3);
    let is_slow = Arc::new(AtomicBool::new(false));
    let is_late_attempt = {
        let is_slow = Arc::clone(&is_slow);
        move |words: &[String]| words[0] == "SET" && is_slow.load(Ordering::Relaxed)
    };
    let connector = intercept(&net, Action::Delay(550 * MS).when(is_late_attempt));
    let redlock = builder.ttl(10 * SECOND).connector(connector).build().unwrap();
    let guard = redlock.lock("a").await.unwrap();
    let mut calls: JoinSet<_> =
        (0..100).map(|it| Kind::Exclusive.call(redlock.clone(), it)).collect();
    let _others: JoinSet<_> =
        wait_timeouts.into_iter().map(|it| redlock.lock("a").wait_for(it).into_future()).collect();
    sleep(SECOND).await;

    is_slow.store(true, Ordering::Relaxed);
    drop(guard);
    let start = Instant::now();
    while !calls.is_empty() {
        // The few calls that reach the front during a prompt moment can wait for another ten seconds.
        let limit = if calls.len() > 5 { 15 * SECOND } else { 40 * SECOND };
        let ended = timeout_at(start + limit, calls.join_next()).await.expect("a call returns");
        let result = ended.unwrap().unwrap();
        assert!(matches!(result, Err(Error::NoQuorum { .. })), "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn g7_a_backlog_fails_on_time_if_attempts_time_out_but_other_replies_are_prompt() {
    check_backlog_with_late_attempts(Vec::new()).await;
}

/// The last attempt before a wait timeout has too little time to show that the nodes are prompt.
#[tokio::test(start_paused = true)]
async fn g7_calls_with_wait_timeouts_do_not_keep_such_a_backlog_waiting() {
    // The outcome depends on when the other calls wake, so try several intervals.
    for interval in [300 * MS, 450 * MS, 700 * MS] {
        let wait_timeouts = (0..40).map(|it| 2 * SECOND + it * interval).collect();
        check_backlog_with_late_attempts(wait_timeouts).await;
    }
}

#[tokio::test(start_paused = true)]
async fn g7_separate_outages_do_not_add_up() {
    for case in few_cases(Kind::Exclusive) {
        let mut backlog = Backlog::new(case, 200, None).await;
        for _ in 0..3 {
            backlog.begin_outage();
            sleep(5 * SECOND).await;
            backlog.end_outage().await;
            // Many calls sleep through a recovery that is shorter than their refresh interval.
            sleep(400 * MS).await;
        }
        backlog.assert_all_are_waiting();
    }
}

#[tokio::test(start_paused = true)]
async fn g7_a_backlog_learns_of_a_quarantine_promptly() {
    for case in cases() {
        let backlog = Backlog::new(case, scaled(200, 1_000), None).await;
        backlog.majority().iter().for_each(EmbeddedNode::wipe);
        backlog.assert_all_fail(3 * SECOND, |it| matches!(it, Error::Quarantined { .. })).await;
    }
}
