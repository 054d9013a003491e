//! Tests for the blocking handle.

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
