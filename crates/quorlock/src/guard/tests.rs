//! Tests how a forked process drops its copies of a guard and a handle.

use std::sync::mpsc;
use std::thread;

use crate::redlock::Redlock;
use crate::runtime::lock;

use super::*;

#[tokio::test]
async fn a_forked_process_drops_its_copies_even_if_a_mutex_was_locked_at_the_fork() {
    let redlock = Redlock::in_memory();
    let mut guard = redlock.lock("a").await.unwrap();
    let schedules = Arc::clone(&redlock.client.renewer.schedules);
    let home = redlock.client.nodes.coalescer.home();
    home.fork();
    guard.owner = home.owner();
    let all = lock(&schedules);
    let _each: Vec<_> = all.iter().map(|schedule| schedule.locked()).collect();
    let (dropped, is_dropped) = mpsc::channel();
    thread::spawn(move || {
        drop((guard, redlock));
        dropped.send(())
    });
    is_dropped.recv_timeout(Duration::from_secs(10)).expect("dropping must not wait for a mutex");
}
