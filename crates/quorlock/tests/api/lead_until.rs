//! Tests how `lead_until` stops, retries and reports.

#![expect(clippy::disallowed_methods, reason = "these tests use tokio as an application does")]

use std::future::{pending, ready};
use std::sync::{Arc, Mutex};

use quorlock::{Error, InMemory, Redlock, Term};
use tokio::sync::{Notify, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{Duration, Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const SECOND: Duration = Duration::from_secs(1);

/// Leads until `stop` seconds have passed. Returns the seconds that it took, and the errors.
async fn lead<F: Future<Output = Result<(), &'static str>>>(
    redlock: &Redlock,
    stop: u32,
    work: impl FnOnce(Term) -> F + Clone,
) -> (u64, Vec<Error>) {
    let (start, mut errors) = (Instant::now(), Vec::new());
    redlock.lock("a").lead_until(sleep(stop * SECOND), work, |error| errors.push(error)).await;
    (start.elapsed().as_secs(), errors)
}

#[tokio::test(start_paused = true)]
async fn a_leader_finishes_its_step_and_has_released_when_the_call_returns() {
    let memory = InMemory::new();
    let work = async |term: Term| {
        term.stopping().await;
        sleep(9 * SECOND).await;
        assert!(term.is_stopping() && term.is_valid());
        Ok(())
    };
    assert!(matches!(lead(&memory.redlock(), 60, work).await, (69, errors) if errors.is_empty()));
    drop(memory.redlock().try_lock("a").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_hung_leader_is_canceled_one_ttl_after_the_stop() {
    let memory = InMemory::new();
    let (took, errors) = lead(&memory.redlock(), 60, |_| pending()).await;
    assert!(matches!((took, &errors[..]), (70, [Error::LeaderFailed { is_panic: false, .. }])));
    drop(memory.redlock().try_lock("a").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_standby_stops_at_once_even_during_an_outage() {
    let memory = InMemory::new();
    let _other = memory.redlock().lock("a").await.unwrap();
    assert_eq!(lead(&memory.redlock(), 60, |_| ready(Err("elected"))).await.0, 60);
    memory.go_down();
    let (took, errors) = lead(&memory.redlock(), 60, |_| ready(Err("elected"))).await;
    assert_eq!((took, errors.len()), (60, 0));
}

#[tokio::test(start_paused = true)]
async fn errors_and_panics_are_retried_with_a_delay_that_the_stop_ends() {
    let redlock = Redlock::in_memory();
    let (took, errors) = lead(&redlock, 12, |_| ready(Err("down"))).await;
    assert_eq!((took, errors.len()), (12, 3));
    let (_, errors) = lead(&redlock, 2, async |_| panic!("deliberate panic")).await;
    assert!(matches!(errors[..], [Error::LeaderFailed { is_panic: true, .. }]));
}

#[tokio::test(start_paused = true)]
async fn a_loss_after_the_stop_starts_no_new_term() {
    let memory = InMemory::new();
    let work = async |term: Term| {
        term.stopping().await;
        memory.lose("a");
        pending().await
    };
    let (took, errors) = lead(&memory.redlock(), 5, work).await;
    assert!(matches!((took, &errors[..]), (5, [Error::Lost { .. }])), "{took} {errors:?}");
}

#[tokio::test(start_paused = true)]
async fn a_closed_handle_ends_the_call_but_invalid_input_is_reported_again() {
    let redlock = Redlock::in_memory();
    let mut count = 0;
    let work = |_| ready(Ok::<_, Error>(()));
    redlock.lock("").lead_until(sleep(12 * SECOND), work, |_| count += 1).await;
    assert_eq!(count, 3);
    redlock.close(SECOND).await.unwrap();
    let (took, errors) = lead(&redlock, 60, |_| pending()).await;
    assert!(matches!((took, &errors[..]), (0, [Error::Closed])));
}

#[tokio::test(start_paused = true)]
async fn it_can_be_spawned_with_a_closure_that_owns_its_state() {
    fn is_unwind_safe<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
    is_unwind_safe::<Term>();
    let pool = Arc::<str>::from("pool");
    let work = async move |term: Term| {
        term.stopping().await;
        pool.parse::<u8>().map(drop)
    };
    tokio::spawn(Redlock::in_memory().lock("a").lead_until(sleep(SECOND), work, drop))
        .await
        .unwrap();
}

struct PanicsWhenDropped;

impl Drop for PanicsWhenDropped {
    fn drop(&mut self) {
        panic!("deliberate panic");
    }
}

#[tokio::test(start_paused = true)]
async fn a_destructor_that_panics_when_the_work_is_canceled_is_reported() {
    let memory = InMemory::new();
    for is_lost in [false, true] {
        let work = async |term: Term| {
            let _state = PanicsWhenDropped;
            term.stopping().await;
            if is_lost {
                memory.lose("a");
            }
            pending().await
        };
        let (_, errors) = lead(&memory.redlock(), 1, work).await;
        assert!(matches!(errors[..], [Error::LeaderFailed { is_panic: true, .. }]), "{errors:?}");
        drop(memory.redlock().lock("a").wait_for(SECOND).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_the_stop_future_is_not_blamed_on_the_work() {
    let redlock = Redlock::in_memory();
    let stop = async {
        sleep(SECOND).await;
        panic!("deliberate panic");
    };
    let work = |_| pending::<Result<(), Error>>();
    let leading = redlock.lock("a").lead_until(stop, work, |error| panic!("{error}"));
    let panic = tokio::spawn(leading).await.unwrap_err().into_panic();
    assert_eq!(panic.downcast_ref(), Some(&"deliberate panic"));
    drop(redlock.lock("a").wait_for(SECOND).await.unwrap());
}

#[tokio::test]
async fn busy_work_and_work_in_another_thread_see_the_stop() {
    for is_in_thread in [false, true] {
        let (started, semaphore) = (Notify::new(), Semaphore::new(1));
        let work = async |term: Term| {
            started.notify_one();
            if is_in_thread {
                let wait = move || {
                    while !term.is_stopping() {
                        std::thread::sleep(Duration::from_millis(1));
                    }
                };
                return spawn_blocking(wait).await;
            }
            while !term.is_stopping() {
                // This never has to wait, so only tokio's budget makes the task yield.
                drop(semaphore.acquire().await);
            }
            Ok(())
        };
        let request = Redlock::in_memory().lock("a");
        request.lead_until(started.notified(), work, |error| panic!("{error}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_loses_its_lock_rejoins_at_once_with_a_greater_token() {
    let memory = InMemory::new();
    let tokens = Mutex::new(Vec::new());
    let work = async |term: Term| {
        tokens.lock().unwrap().push(term.fencing_token());
        sleep(3 * SECOND).await;
        if term.is_stopping() {
            return Ok(());
        }
        memory.lose("a");
        pending().await
    };
    let (took, errors) = lead(&memory.redlock(), 4, work).await;
    assert!(matches!((took, &errors[..]), (6, [Error::Lost { .. }])), "{took} {errors:?}");
    assert!(matches!(tokens.into_inner().unwrap()[..], [first, second] if first < second));
}

#[tokio::test(start_paused = true)]
async fn a_shorter_ttl_cancels_a_hung_leader_before_a_container_is_killed() {
    let start = Instant::now();
    let work = |_| pending::<Result<(), Error>>();
    Redlock::in_memory().lock("a").ttl(5 * SECOND).lead_until(sleep(SECOND), work, drop).await;
    assert_eq!(start.elapsed().as_secs(), 6);
}

#[tokio::test(start_paused = true)]
async fn a_task_of_a_lost_term_stops_without_waiting_for_the_stop() {
    let memory = InMemory::new();
    let tasks = Mutex::new(Vec::new());
    let work = async |term: Term| {
        let task = tokio::spawn(async move {
            term.stopping().await;
            assert!(term.is_stopping());
            Instant::now()
        });
        tasks.lock().unwrap().push(task);
        sleep(3 * SECOND).await;
        memory.lose("a");
        pending().await
    };
    let start = Instant::now();
    lead(&memory.redlock(), 5, work).await;
    let first = tasks.into_inner().unwrap().remove(0);
    assert_eq!((timeout(SECOND, first).await.unwrap().unwrap() - start).as_secs(), 3);
}

/// Follows "Shut down cleanly" in docs/services.md.
#[tokio::test(start_paused = true)]
async fn tracked_work_of_lead_can_take_longer_than_a_ttl_to_finish() {
    let memory = InMemory::new();
    let instance = async || {
        let (redlock, tasks, stop) =
            (memory.redlock(), TaskTracker::new(), CancellationToken::new());
        let (tracker, stopped) = (tasks.clone(), stop.clone());
        let leading = tokio::spawn(redlock.lead("a", move |_| {
            let stopped = stopped.clone();
            tracker.track_future(async move {
                stopped.cancelled().await;
                sleep(30 * SECOND).await;
            })
        }));
        sleep(SECOND).await;
        stop.cancel();
        tasks.close();
        tasks.wait().await;
        redlock.close(SECOND).await.unwrap();
        leading.await.unwrap()
    };
    let outcomes = tokio::join!(instance(), instance());
    assert!(matches!(outcomes, (Ok(()), Err(Error::Closed))), "{outcomes:?}");
}
