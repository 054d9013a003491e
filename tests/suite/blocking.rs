//! The handle for code that is not async, called from threads with and without a runtime. The nodes
//! of a test run on other threads.

use std::thread;

use quorlock::{Error, LostReason, blocking};
use quorlock_testkit::Cluster;
use tokio::runtime::{Builder, Handle};

use crate::support::{BOUND, TTL, assert_no_residue, builder, cluster, delete, patient};

/// Locks, is refused, extends, releases by a drop, and locks again.
fn use_locks(cluster: &Cluster) {
    let redlock = patient(cluster).build_blocking().expect("the nodes are well");
    let guard = redlock.lock("a").acquire().expect("the nodes are well");
    assert!(redlock.try_lock("a").acquire().expect("the nodes are well").is_none());
    guard.extend().expect("the nodes are well");
    drop(guard);
    let names = redlock.lock("a").wait_for(BOUND).run(|guard| guard.resources().names().len());
    assert_eq!(names.expect("the nodes are well"), 1);
    redlock.close(BOUND).expect("the nodes are well");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_work_on_every_thread() {
    let cluster = cluster(3).await;
    use_locks(&cluster);
    thread::scope(|scope| {
        scope.spawn(|| use_locks(&cluster));
    });
    thread::scope(|scope| {
        scope.spawn(|| {
            let only = Builder::new_current_thread().enable_all().build().unwrap();
            only.block_on(async { use_locks(&cluster) });
        });
    });
    assert_no_residue(&patient(&cluster).build().unwrap(), &cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_renewed_while_the_thread_works() {
    let cluster = cluster(3).await;
    let redlock = builder(&cluster).build_blocking().unwrap();
    let slept = redlock.lock("a").run(|guard| {
        thread::sleep(2 * TTL);
        guard.is_valid()
    });
    assert!(slept.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_of_a_lock_is_reported_to_the_work_to_a_thread_that_waits_and_to_the_caller() {
    let cluster = cluster(3).await;
    let redlock = patient(&cluster).build_blocking().unwrap();
    let work = |guard: &blocking::Guard| {
        thread::scope(|scope| {
            let waits = scope.spawn(|| guard.lost());
            tokio::task::block_in_place(|| {
                Handle::current().block_on(delete(&cluster, 0b111, "a"))
            });
            guard.extend().unwrap_err();
            assert_eq!(waits.join().unwrap(), LostReason::MajorityGone);
        });
        assert!(!guard.is_valid());
    };
    let lost = redlock.lock("a").run(work);
    assert!(matches!(lost, Err(Error::Lost { .. })), "{lost:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_share_a_lock_and_one_of_several_is_found() {
    let cluster = cluster(3).await;
    let [one, other] = [(); 2].map(|()| patient(&cluster).build_blocking().unwrap());
    let writing = one.any_of(["a", "b"]).acquire().unwrap();
    let name = writing.resources().clone();
    assert!(other.try_read(name.clone()).acquire().unwrap().is_none());
    let reading = writing.downgrade().unwrap();
    reading.extend().unwrap();
    let both = other.read(name.clone()).run(|guard| guard.is_valid() && reading.is_valid());
    assert!(both.unwrap());
    let left = other.try_any_of(["a", "b"]).run(|guard| guard.resources().clone());
    assert_ne!(left.unwrap().expect("one is free"), name);
    reading.release().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fenced_locks_have_growing_tokens_and_move_to_another_handle() {
    let cluster = cluster(3).await;
    let handle = || patient(&cluster).build_blocking().unwrap().fenced();
    let (here, there) = (handle(), handle());
    let first = here.lock("a").run(|guard| guard.fencing_token()).unwrap();
    let guard = here.try_lock("a").acquire().unwrap().expect("it is free");
    let second = guard.fencing_token();
    assert!(second > first);
    let guard = there.take_up(&guard.into_lease().unwrap()).unwrap();
    assert_eq!(guard.fencing_token(), second);
    assert!(here.try_lock("a").run(|_| ()).unwrap().is_none());
    guard.release().unwrap();
}
