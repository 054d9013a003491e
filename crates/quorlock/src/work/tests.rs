//! Tests for run-once jobs and leader election.

#![expect(deprecated, reason = "`run_once` is released, so it must keep working")]
#![expect(
    clippy::disallowed_methods,
    reason = "the rule applies to the library, not to its callers"
)]
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::error::invalid_input::InvalidInput;
use crate::in_memory::InMemory;
use crate::observe::{Event, Observer};
use crate::redlock::Redlock;
use crate::runtime::lock;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
/// The output of a test job.
type Done = Result<u32, &'static str>;

/// Runs the job `a` with the run ID `label`. The job sleeps for `takes` and then returns `done`.
async fn run(redlock: &Redlock, label: &str, takes: Duration, done: Done) -> Option<Done> {
    let work = async {
        sleep(takes).await;
        done
    };
    redlock.lock("a").run_once(label, work).await.unwrap()
}

async fn labels(redlock: &Redlock) -> Vec<String> {
    let found = redlock.successes("a", ["1", "2", "3"]).await.unwrap();
    found.into_iter().map(|success| success.label).collect()
}

#[tokio::test(start_paused = true)]
async fn a_job_succeeds_once_per_run_id_across_clients() {
    let memory = InMemory::new();
    let clients = ["web-1", ""].map(|label| memory.builder().label(label).build().unwrap());
    let [one, other] = &clients;
    let (first, second) =
        tokio::join!(run(one, "1", SECOND, Ok(7)), run(other, "1", SECOND, Ok(8)));
    assert_eq!(
        (first, second),
        (Some(Ok(7)), None),
        "the second client must check for a record again once it has the lock"
    );
    assert_eq!(run(other, "2", SECOND, Ok(9)).await, Some(Ok(9)));
    let found = one.successes("a", ["3", "2", "1"]).await.unwrap();
    let by: Vec<_> = found.iter().map(|success| (&*success.label, success.by.clone())).collect();
    assert_eq!(by, [("2", Some(other.id())), ("1", Some("web-1".to_owned()))]);
    assert!(one.successes("b", ["1"]).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_completed_job_is_skipped_without_acquiring_the_lock() {
    let redlock = Redlock::in_memory();
    run(&redlock, "1", SECOND, Ok(7)).await;
    let _held = redlock.lock("a").await.unwrap();
    assert_eq!(run(&redlock, "1", SECOND, Ok(8)).now_or_never(), Some(None));
}

#[tokio::test(start_paused = true)]
async fn another_client_retries_a_failed_job_immediately() {
    let memory = InMemory::new();
    let clients = [(); 2].map(|()| memory.redlock());
    let start = Instant::now();
    let failing = async {
        let work = sleep(SECOND).map(|()| Done::Err("it failed"));
        clients[0].lock("a").hold_at_least(30 * SECOND).run_once("1", work).await.unwrap()
    };
    let (failed, next) = tokio::join!(failing, run(&clients[1], "1", SECOND, Ok(8)));
    assert_eq!((failed, next), (Some(Err("it failed")), Some(Ok(8))));
    assert!(start.elapsed() < 3 * SECOND, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_run_that_is_dropped_or_loses_its_lock_records_nothing() {
    let memory = InMemory::new();
    let redlock = memory.redlock();
    let dropped = tokio::time::timeout(SECOND, run(&redlock, "1", 2 * SECOND, Ok(7))).await;
    assert!(dropped.is_err());
    let work = async {
        memory.lose("a");
        sleep(SECOND).await;
        Done::Ok(7)
    };
    let lost = redlock.lock("a").run_once("2", work).await;
    assert!(matches!(lost, Err(Error::Lost { .. })), "{lost:?}");
    // Simulate a job that blocks its thread until after the lock has expired.
    let work = async {
        tokio::time::advance(20 * SECOND).await;
        Done::Ok(7)
    };
    let late = redlock.lock("a").without_auto_renew().run_once("3", work).await;
    assert!(matches!(late, Err(Error::Lost { .. })), "{late:?}");
    assert!(labels(&redlock).await.is_empty());
}

#[derive(Clone, Default)]
struct Pending(Arc<Mutex<Vec<String>>>);

impl Observer for Pending {
    fn observe(&self, event: &Event) {
        if let Event::SuccessPending { label, failures, .. } = event {
            assert_eq!(failures.len(), 1);
            lock(&self.0).push(label.clone());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_unrecorded_success_is_returned_when_the_lock_expires() {
    let (memory, pending) = (InMemory::new(), Pending::default());
    let redlock = memory.builder().observer(pending.clone()).build().unwrap();
    let work = async {
        memory.go_down();
        Done::Ok(7)
    };
    let start = Instant::now();
    assert_eq!(redlock.lock("a").run_once("1", work).await.unwrap(), Some(Ok(7)));
    assert!(start.elapsed() >= 9 * SECOND, "the lock must be held until it expires");
    assert_eq!(*lock(&pending.0), ["1"]);

    memory.come_back();
    let guard = redlock.lock("a").await.unwrap();
    memory.lose("a");
    guard.lost().await;
    memory.go_down();
    let recording = guard.record_success("2");
    let back = async {
        sleep(60 * SECOND).await;
        memory.come_back();
    };
    let (recorded, ()) = tokio::join!(recording, back);
    recorded.unwrap();
    assert_eq!(labels(&redlock).await, ["1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn a_record_from_another_program_is_an_error() {
    let memory = InMemory::new();
    let program = |name| memory.builder().program(name).build().unwrap();
    let (billing, backup) = (program("billing"), program("backup"));
    run(&billing, "1", SECOND, Ok(7)).await;
    assert_eq!(billing.successes("a", ["1"]).await.unwrap()[0].program.as_deref(), Some("billing"));
    for same in [&billing, &program("")] {
        assert_eq!(run(same, "1", SECOND, Ok(8)).await, None);
    }
    let work = async { Done::Ok(8) };
    let error = backup.lock("a").run_once("1", work).await.unwrap_err();
    assert!(
        matches!(&error, Error::OtherProgram { program, .. } if program == "billing"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn run_once_rejects_invalid_input_before_contacting_the_nodes() {
    let memory = InMemory::new();
    let redlock = memory.redlock();
    memory.go_down();
    let refused = async |request: LockRequest, label: &str| match request
        .run_once(label, async { Done::Ok(7) })
        .await
    {
        Err(Error::InvalidInput(invalid)) => invalid,
        other => panic!("{other:?}"),
    };
    let several = InvalidInput::SeveralJobs { count: 2 };
    assert_eq!(refused(redlock.lock(["a", "b"]), "1").await, several);
    assert_eq!(refused(redlock.any_of(["a", "b"]), "1").await, several);
    for label in ["", "a b", "a\n", &"x".repeat(65)] {
        let expected = InvalidInput::SuccessLabel { label: label.to_owned() };
        assert_eq!(refused(redlock.lock("a"), label).await, expected);
    }
    let short = refused(redlock.lock("a").ttl(Duration::ZERO), "1").await;
    assert!(matches!(short, InvalidInput::TtlTooShort { .. }));
}

/// The state shared by the candidates in an election, which records each term in order.
#[derive(Clone, Default)]
struct Election {
    memory: InMemory,
    /// Held by the current leader, so that a second leader is detected.
    leader_lock: Arc<tokio::sync::Mutex<()>>,
    terms: Arc<Mutex<Vec<(usize, FencingToken)>>>,
}

impl Election {
    /// Starts a candidate that resigns after `term`.
    fn candidate(&self, name: usize, term: Duration) -> JoinHandle<Result<(), Error>> {
        let (election, redlock) = (self.clone(), self.memory.redlock());
        tokio::spawn(async move {
            let work = async |now: Term| {
                let _alone =
                    election.leader_lock.try_lock().expect("there must be only one leader");
                lock(&election.terms).push((name, now.fencing_token()));
                sleep(term).await;
            };
            redlock.lead("a", work).await
        })
    }

    fn leader(&self) -> Option<usize> {
        self.leader_lock
            .try_lock()
            .is_err()
            .then(|| lock(&self.terms).last().map(|(name, _)| *name))?
    }

    fn terms(&self) -> usize {
        let terms = lock(&self.terms);
        assert!(terms.is_sorted_by(|(_, one), (_, next)| one < next), "tokens must increase");
        terms.len()
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_resigns_returns_and_the_next_one_leads_at_once() -> Result<(), Error> {
    let (election, start) = (Election::default(), Instant::now());
    let candidates = [0, 1, 2].map(|name| election.candidate(name, 60 * SECOND));
    for candidate in candidates {
        candidate.await.unwrap()?;
    }
    assert_eq!(election.terms(), 3, "each candidate should serve one term");
    assert!(start.elapsed() < 181 * SECOND, "{:?}", start.elapsed());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn after_a_loss_there_is_a_new_leader_and_never_a_second_one() {
    let election = Election::default();
    let candidates = [0, 1, 2].map(|name| election.candidate(name, Duration::MAX));
    for term in 1..=50 {
        sleep(SECOND).await;
        assert_eq!(election.terms(), term);
        assert!(election.memory.lose("a"));
    }
    sleep(SECOND).await;
    assert!(election.leader().is_some() && candidates.iter().all(|it| !it.is_finished()));
}

#[tokio::test(start_paused = true)]
async fn an_outage_ends_the_term_and_a_leader_is_elected_afterwards() {
    let election = Election::default();
    let _candidates = [0, 1].map(|name| election.candidate(name, Duration::MAX));
    sleep(SECOND).await;
    election.memory.go_down();
    sleep(3 * SECOND).await;
    assert!(election.leader().is_some(), "the lock should stay valid until its deadline");
    sleep(60 * SECOND).await;
    assert_eq!(election.leader(), None);
    election.memory.come_back();
    sleep(SECOND).await;
    assert!(election.leader().is_some());
    assert_eq!(election.terms(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_task_is_dropped_hands_over_at_once() {
    let election = Election::default();
    let first = election.candidate(0, Duration::MAX);
    sleep(SECOND).await;
    let _next = election.candidate(1, Duration::MAX);
    sleep(SECOND).await;
    assert_eq!(election.leader(), Some(0));
    first.abort();
    sleep(Duration::from_millis(10)).await;
    assert_eq!(election.leader(), Some(1));
}

#[tokio::test(start_paused = true)]
async fn lead_uses_the_request_settings_but_ignores_the_wait_timeout() -> Result<(), Error> {
    let memory = InMemory::new();
    let redlock = memory.builder().label("one").wait_for(SECOND).build()?;
    let other = redlock.lock("a").await?;
    let release = async {
        sleep(60 * SECOND).await;
        drop(other);
    };
    let request = redlock.lock("a").ttl(5 * SECOND);
    let lead = request.lead(async |_| redlock.holders("a").await);
    let ((), holders) = futures::future::join(release, lead).await;
    let holder = holders??.by_quorum.remove(0);
    assert_eq!((holder.label.as_deref(), holder.left), (Some("one"), Some(5 * SECOND)));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn lead_returns_permanent_errors() {
    let redlock = Redlock::in_memory();
    let invalid = redlock.lead("", async |_| ()).await;
    assert!(matches!(invalid, Err(Error::InvalidInput(_))), "{invalid:?}");
    redlock.close(SECOND).await.unwrap();
    let closed = redlock.lead("a", async |_| ()).await;
    assert!(matches!(closed, Err(Error::Closed)), "{closed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_spawned_leader_keeps_its_state_from_one_term_to_the_next() {
    let memory = InMemory::new();
    let (redlock, mut tokens) = (memory.builder().build().unwrap(), Vec::new());
    let leader = tokio::spawn(redlock.lead_with_state("a", async move |term| {
        tokens.push(u64::from(term.fencing_token()));
        if tokens.len() == 1 {
            assert!(memory.lose("a"));
            std::future::pending::<()>().await;
        }
        tokens.clone()
    }));
    let tokens = leader.await.unwrap().unwrap();
    assert!(matches!(tokens[..], [first, second] if first < second), "{tokens:?}");
}
