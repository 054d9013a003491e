//! Tests for the blocking handle and its background thread.

use std::future::pending;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};
use std::thread;
use std::thread::sleep;
use std::time::Duration;

use crate::in_memory::InMemory;

use super::*;

#[test]
fn there_is_one_leader_at_a_time_and_a_lost_term_is_followed_by_another() {
    let (memory, chair) = (InMemory::new(), Mutex::new(()));
    let (is_late, (sender, tokens)) = (AtomicBool::new(false), mpsc::channel());
    let candidate = || {
        let redlock = memory.builder().build_blocking().unwrap();
        redlock.lead("a", |term| {
            let _alone = chair.try_lock().expect("there is one leader at a time");
            sender.send(term.fencing_token()).unwrap();
            while term.is_valid() && !is_late.load(Ordering::Relaxed) {
                sleep(Duration::from_millis(1));
            }
            term.is_valid()
        })
    };
    thread::scope(|scope| {
        let candidates = [(); 2].map(|()| scope.spawn(candidate));
        let mut last = None;
        for number in 0..4 {
            let term = tokens.recv().unwrap();
            assert!(Some(term) > last);
            last = Some(term);
            assert!(number == 3 || memory.lose("a"));
        }
        is_late.store(true, Ordering::Relaxed);
        for candidate in candidates {
            assert!(
                candidate.join().unwrap().unwrap(),
                "only a current leader's output is returned"
            );
        }
    });
    assert_eq!(tokens.try_iter().count(), 1, "the other candidate leads exactly once more");
}

#[test]
fn the_thread_ends_with_the_last_handle() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", silent.local_addr().unwrap());
    let redlock = Redlock::builder([url]).build_blocking().unwrap();
    assert!(matches!(redlock.connect().unwrap()[0].1, NodeStatus::Down(_)));
    let thread = Arc::downgrade(&redlock.thread);
    drop(redlock.lock("a"));
    drop(redlock);
    while thread.strong_count() > 0 {
        sleep(Duration::from_millis(5));
    }
}

#[test]
fn the_thread_runs_tasks_until_its_last_reference_is_dropped() {
    let thread = RuntimeThread::start().unwrap();
    let (held, is_over) = mpsc::channel::<()>();
    thread.spawn(Box::pin(async move {
        pending::<()>().await;
        drop(held);
    }));
    let waits = is_over.recv_timeout(Duration::from_millis(20));
    assert_eq!(waits, Err(mpsc::RecvTimeoutError::Timeout));
    drop(thread);
    assert!(is_over.recv().is_err(), "the task is dropped with its runtime");
}

#[test]
fn a_forked_process_does_not_wait_for_a_thread_that_it_does_not_have() {
    let thread = RuntimeThread::start().unwrap();
    thread.home.fork();
    assert_eq!(thread.block_on(pending::<()>()), None);
}

/// Tokio gives each task a budget of operations before it has to yield. A long blocking call inside
/// a task exhausts that budget, and must still complete.
#[test]
fn blocking_inside_a_task_ignores_the_cooperative_budget() {
    let thread = RuntimeThread::start().unwrap();
    let outer = RuntimeBuilder::new_current_thread().build().unwrap();
    let many = async {
        for _ in 0..1_000 {
            let (sender, receiver) = oneshot::channel();
            sender.send(()).unwrap();
            receiver.await.unwrap();
        }
    };
    assert_eq!(outer.block_on(async { thread.block_on(many) }), Some(()));
}
