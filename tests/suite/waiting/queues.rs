//! Tests what the wait queues cost, and that waiters leave nothing behind in them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use quorlock::{Error, Retry};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use quorlock_testkit::{Backend, USER, sampled, scaled, skip};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::support::embedded::{commands, handle, handle_with_retry};
use crate::support::waiters::{
    Crowd, FALLBACK_POLL, HOLD, contended_lock, queue_entries, queue_keys, rounds, spawn_waiter,
};
use crate::support::{BOUND, MS, TTL, cluster, eventually, patient, pipes};

#[tokio::test(start_paused = true)]
async fn waiters_on_one_handle_are_served_in_order_and_only_the_first_sends_requests() {
    const WAITERS: usize = 20;
    let (nodes, net, _) = pipes(5);
    let redlock = handle(&nodes, &net);
    let guard = redlock.lock("r").await.unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut waiting = Vec::new();
    for index in 0..WAITERS {
        let (redlock, order) = (redlock.clone(), Arc::clone(&order));
        waiting.push(tokio::spawn(async move {
            let guard = redlock.lock("r").await.unwrap();
            order.lock().unwrap().push(index);
            // Together, the holds last longer than the fallback poll interval.
            sleep(100 * MS).await;
            guard.release().await.unwrap();
        }));
        sleep(MS).await;
    }
    let before = rounds(&nodes);
    assert!(before <= 2, "waiters that join a queue should make no attempt: {before}");
    guard.release().await.unwrap();
    join_all(waiting).await.into_iter().for_each(|waited| waited.unwrap());
    assert_eq!(*order.lock().unwrap(), (0..WAITERS).collect::<Vec<_>>());
    assert_eq!(rounds(&nodes) - before, WAITERS);
}

#[tokio::test(start_paused = true)]
async fn waiters_in_a_long_queue_do_not_poll_while_it_keeps_moving() {
    const WAITERS: usize = 200;
    let (nodes, net, _) = pipes(3);
    let redlock = handle_with_retry(Retry::DEFAULT, &nodes, &net);
    let guard = redlock.lock("r").await.unwrap();
    let mut waiting = Vec::new();
    for _ in 0..WAITERS {
        let redlock = redlock.clone();
        waiting.push(tokio::spawn(async move {
            let guard = redlock.lock("r").await.unwrap();
            // The holds add up to four seconds, which is longer than the fallback poll interval.
            sleep(20 * MS).await;
            guard.release().await.unwrap();
        }));
        sleep(MS).await;
    }
    let before = rounds(&nodes);
    guard.release().await.unwrap();
    join_all(waiting).await.into_iter().for_each(|waited| waited.unwrap());
    assert_eq!(rounds(&nodes) - before, WAITERS, "each acquisition should take one attempt");
}

#[tokio::test(start_paused = true)]
async fn a_canceled_waiter_passes_its_turn_to_the_next() {
    let (_nodes, guard, other) = contended_lock().await;
    let first = spawn_waiter(&other);
    sleep(MS).await;
    let second = spawn_waiter(&other);
    let third = spawn_waiter(&other);
    sleep(MS).await;
    second.abort();
    first.abort();
    sleep(MS).await;
    let released = Instant::now();
    guard.release().await.unwrap();
    let (acquired_at, _guard) = third.await.unwrap();
    assert_eq!(acquired_at - released, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn the_first_waiter_sends_nothing_when_others_leave_the_queue() {
    let (nodes, net, _) = pipes(5);
    let (holder, other) = (handle(&nodes, &net), handle(&nodes, &net));
    let _guard = holder.lock("r").await.unwrap();
    let _first = spawn_waiter(&other);
    // Give the waiter time to start watching all nodes.
    sleep(30 * MS).await;
    let before = commands(&nodes);
    for _ in 0..10 {
        let others = [spawn_waiter(&other), spawn_waiter(&other)];
        sleep(MS).await;
        others.iter().for_each(JoinHandle::abort);
        sleep(MS).await;
    }
    assert_eq!(commands(&nodes), before);
}

#[tokio::test(start_paused = true)]
async fn a_waiter_that_times_out_behind_others_reports_the_lock_as_held() {
    let (nodes, net, _) = pipes(5);
    let (holder, other) = (handle(&nodes, &net), handle_with_retry(Retry::DEFAULT, &nodes, &net));
    let _guard = holder.lock("r").await.unwrap();
    let _first = spawn_waiter(&other);
    sleep(MS).await;
    // The waiter's only request is sent just before its timeout. It needs the replies to know that
    // the lock is held, and another round trip to name the holder.
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(20 * MS));
    let (limit, begun) = (400 * MS, Instant::now());
    let held = other.lock("r").wait_for(limit).await;
    assert!(matches!(held, Err(Error::Held { .. })), "{held:?}");
    assert!((limit..limit + 80 * MS).contains(&begun.elapsed()), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_handle_stops_queueing_once_its_competitors_are_gone() {
    let (nodes, guard, other) = contended_lock().await;
    let waiting = spawn_waiter(&other);
    sleep(5 * MS).await;
    guard.release().await.unwrap();
    waiting.await.unwrap().1.release().await.unwrap();
    let mut costs = Vec::new();
    for _ in 0..3 {
        sleep(5 * MS).await;
        let before = commands(&nodes);
        let guard = other.lock("r").await.unwrap();
        sleep(MS).await;
        costs.push(commands(&nodes) - before);
        guard.release().await.unwrap();
    }
    assert!(costs[0] > 10, "the first call should check the queue: {costs:?}");
    assert_eq!(costs[1..], [10, 10], "the later calls should send only SET and INFO");
}

#[tokio::test(start_paused = true)]
async fn closing_a_handle_ends_every_wait_immediately() {
    let (_nodes, guard, other) = contended_lock().await;
    let waits = (0..3).map(|_| {
        let other = other.clone();
        tokio::spawn(async move { other.lock("r").await })
    });
    let waits: Vec<_> = waits.collect();
    sleep(MS).await;
    let begun = Instant::now();
    other.close(TTL).await.unwrap();
    for ended in join_all(waits).await {
        assert!(matches!(ended.unwrap(), Err(Error::Closed)));
    }
    assert_eq!(begun.elapsed(), Duration::ZERO);
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn close_does_not_wait_indefinitely_to_remove_a_queue_entry_from_a_paused_node() {
    let (nodes, guard, other) = contended_lock().await;
    let waiting = spawn_waiter(&other);
    sleep(150 * MS).await;
    assert!(!queue_keys(&nodes).is_empty(), "the waiter should have a queue entry");
    nodes.iter().for_each(EmbeddedNode::pause);
    waiting.abort();
    sleep(MS).await;
    let closed = other.close(2 * TTL).await;
    assert!(closed.is_ok(), "{closed:?}");
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn a_call_with_a_short_wait_timeout_makes_an_attempt_although_competitors_are_expected() {
    let (_nodes, guard, other) = contended_lock().await;
    let waiting = spawn_waiter(&other);
    sleep(5 * MS).await;
    guard.release().await.unwrap();
    let (_, guard) = waiting.await.unwrap();
    sleep(5 * MS).await;
    guard.release().await.unwrap();
    // The timeout is longer than an acquisition takes, but shorter than the shortest retry delay.
    let got = other.lock("r").wait_for(50 * MS).await;
    assert!(got.is_ok(), "the lock should be free: {got:?}");
}

#[tokio::test(start_paused = true)]
async fn queued_waiters_time_out_concurrently_if_all_nodes_fail() {
    const WAITERS: usize = 50;
    let (nodes, net, _) = pipes(5);
    let redlock = handle_with_retry(Retry::DEFAULT, &nodes, &net);
    let guard = redlock.lock("r").await.unwrap();
    let waits: Vec<_> = (0..WAITERS)
        .map(|_| {
            let redlock = redlock.clone();
            tokio::spawn(async move { redlock.lock("r").await.map(drop) })
        })
        .collect();
    sleep(MS).await;
    let begun = Instant::now();
    nodes.iter().for_each(EmbeddedNode::crash);
    for ended in join_all(waits).await {
        let ended = ended.unwrap();
        assert!(matches!(ended, Err(Error::NoQuorum { .. })), "{ended:?}");
    }
    // Each call gives up after ten seconds without a quorum, and those periods must overlap.
    assert!(begun.elapsed() < 11_000 * MS, "{:?}", begun.elapsed());
    drop(guard);
}

/// The remaining node still shows a holder, which must not hide that the quorum is gone.
#[tokio::test(start_paused = true)]
async fn a_queued_waiter_gives_up_if_only_a_minority_remains_and_it_shows_a_holder() {
    let (nodes, net, _) = pipes(3);
    for node in &nodes {
        node.run(&["SET", "r", "somebody", "PX", "600000"]);
    }
    let redlock = handle_with_retry(Retry::DEFAULT, &nodes, &net);
    let waiter = tokio::spawn(redlock.lock("r").into_future());
    sleep(3_000 * MS).await;
    assert!(!waiter.is_finished());
    nodes[..2].iter().for_each(EmbeddedNode::crash);
    let ended = timeout(15_000 * MS, waiter).await.expect("the call should give up").unwrap();
    assert!(matches!(ended, Err(Error::NoQuorum { .. })), "{ended:?}");
}

#[tokio::test(start_paused = true)]
async fn the_cost_of_a_handover_does_not_grow_with_the_number_of_waiting_handles() {
    let mut costs = Vec::new();
    for &size in scaled(&[5, 20][..], &[5, 50, 200]) {
        let (nodes, net, _) = pipes(5);
        let guard = handle(&nodes, &net).lock("r").await.unwrap();
        let mut crowd = Crowd::wait(size, &nodes, &net).await;
        let before = commands(&nodes);
        guard.release().await.unwrap();
        let (order, pause) = crowd.until_served().await;
        assert_eq!(order, (0..size).collect::<Vec<_>>());
        assert!(pause <= HOLD + MS, "{size} handles: {pause:?} between two acquisitions");
        costs.push((commands(&nodes) - before) / size as u64);
    }
    assert!(costs.iter().all(|cost| *cost <= 25), "{costs:?} commands");
}

#[tokio::test(start_paused = true)]
async fn g4_a_canceled_waiter_leaves_no_queue_entry() {
    let (nodes, net, _) = pipes(5);
    let guard = handle(&nodes, &net).lock("r").await.unwrap();
    let mut crowd = Crowd::wait(20, &nodes, &net).await;
    let keys = || nodes.iter().map(|node| node.keys().len()).sum::<usize>();
    assert_eq!(queue_entries(&nodes), 20);
    // Cancel waiters in the middle, at the end and at the front of the queue.
    for number in (5..20).chain([0, 2]) {
        crowd.tasks[number].abort();
    }
    sleep(MS).await;
    crowd.tasks.retain(|task| !task.is_finished());
    guard.release().await.unwrap();
    let (order, _) = crowd.until_served().await;
    assert_eq!(order, [1, 3, 4]);
    for redlock in &crowd.handles {
        redlock.close(TTL).await.unwrap();
    }
    assert_eq!(keys(), 0);
}

#[tokio::test(start_paused = true)]
async fn g4_a_call_dropped_while_joining_a_queue_leaves_no_entry() {
    for after in sampled(3, 0..40) {
        let (nodes, guard, other) = contended_lock().await;
        nodes.iter().for_each(|node| node.slow(MS));
        let waiting = timeout(after * MS / 2, other.lock("r").into_future()).await;
        assert!(waiting.is_err());
        guard.release().await.unwrap();
        other.close(TTL).await.unwrap();
        let keys: Vec<_> = nodes.iter().flat_map(EmbeddedNode::keys).collect();
        assert!(keys.is_empty(), "dropped after {after}: {keys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_queue_stays_as_small_as_its_waiters_however_long_the_first_one_waits() {
    let (nodes, guard, patient) = contended_lock().await;
    let standby = spawn_waiter(&patient);
    let other = handle_with_retry(Retry::DEFAULT, &nodes, &PipeNet::new(nodes.iter().cloned()));
    for _ in 0..scaled(40, 100) {
        other.lock("r").wait_for(100 * MS).await.unwrap_err();
    }
    sleep(MS).await;
    assert_eq!((queue_entries(&nodes), queue_keys(&nodes).len()), (1, 3));
    guard.release().await.unwrap();
    drop(standby.await.unwrap());
}

/// Changes the lock's key more often than a slow waiter can read it, so that the waiter is in the
/// middle of a read when its fallback poll is due.
async fn keep_waiters_reading(nodes: &[EmbeddedNode], net: &PipeNet) {
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(2 * MS));
    let end = Instant::now() + FALLBACK_POLL[1] + 100 * MS;
    while Instant::now() < end {
        nodes.iter().for_each(|node| drop(node.run(&["PEXPIRE", "r", "2000"])));
        sleep(MS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_whose_read_is_interrupted_does_not_fall_back_to_polling() {
    let (nodes, net, _) = pipes(5);
    let reading = handle(&nodes, &net).read("r").await.unwrap();
    let writer = spawn_waiter(&handle(&nodes, &net));
    sleep(MS).await;
    keep_waiters_reading(&nodes, &net).await;
    reading.release().await.unwrap();
    drop(timeout(100 * MS, writer).await.expect("the writer should be notified").unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_reader_whose_read_is_interrupted_does_not_fall_back_to_polling() {
    let (nodes, net, _) = pipes(5);
    let _reading = handle(&nodes, &net).read("r").await.unwrap();
    let writer = spawn_waiter(&handle(&nodes, &net));
    sleep(MS).await;
    let other = handle(&nodes, &net);
    let reader = tokio::spawn(async move { other.read("r").await.map(drop) });
    sleep(MS).await;
    keep_waiters_reading(&nodes, &net).await;
    assert!(!reader.is_finished(), "the waiting writer should block new readers");
    writer.abort();
    timeout(100 * MS, reader).await.expect("the reader should be notified").unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn g4_close_removes_the_queue_entry_of_a_call_that_is_still_waiting() {
    let (nodes, _guard, other) = contended_lock().await;
    let mut waiting = Box::pin(other.lock("r").into_future());
    assert!(timeout(MS, &mut waiting).await.is_err());
    assert!(!queue_keys(&nodes).is_empty(), "the waiter should have a queue entry");
    // The process could exit after `close`, without ever polling the call again.
    other.close(TTL).await.unwrap();
    assert_eq!(queue_keys(&nodes), [""; 0]);
    assert!(matches!(waiting.await, Err(Error::Closed)));
    sleep(MS).await;
    assert_eq!(queue_keys(&nodes), [""; 0], "the call should not create a new entry");
}

#[tokio::test(start_paused = true)]
async fn g7_waiting_handles_do_not_depend_on_the_node_that_stores_their_queue() {
    let size = scaled(3, 5);
    let handles = scaled(4, 10);
    for down in 0..size {
        for is_frozen in [true, false] {
            let (nodes, net, _) = pipes(size);
            let guard = handle_with_retry(Retry::DEFAULT, &nodes, &net).lock("r").await.unwrap();
            let mut crowd = Crowd::wait(handles, &nodes, &net).await;
            if is_frozen {
                nodes[down].pause()
            } else {
                nodes[down].crash()
            }
            let released = Instant::now();
            guard.release().await.unwrap();
            assert_eq!(crowd.until_served().await.0.len(), handles);
            let took = released.elapsed();
            assert!(took <= 2 * FALLBACK_POLL[1], "node {down}, frozen: {is_frozen}: {took:?}");
            nodes[down].resume();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn g10_waiters_keep_their_order_when_their_queue_moves_to_another_node() {
    for down in 0..5 {
        let (nodes, net, _) = pipes(5);
        let guard = handle(&nodes, &net).lock("r").await.unwrap();
        let mut crowd = Crowd::wait(10, &nodes, &net).await;
        nodes[down].crash();
        sleep(FALLBACK_POLL[1]).await;
        guard.release().await.unwrap();
        assert_eq!(crowd.until_served().await.0, (0..10).collect::<Vec<_>>(), "node {down}");
    }
}

/// Each set of rules takes away something that the wait queue needs. The ACL of the released
/// versions lacks the channels and the commands.
#[tokio::test]
async fn handles_acquire_the_lock_even_without_the_permissions_for_the_queue() {
    let keys = ["resetkeys", "~lock:*", "~quorlock:fence:lock:*", "~quorlock:marker:lock:"];
    for rules in [&keys[..], &["resetchannels"], &["-@sortedset"], &["-zrem"], &["-publish"]] {
        let cluster = cluster(3).await;
        if cluster.backend() != Backend::Processes {
            return skip("only the process backend has a least-privilege user");
        }
        for node in cluster.nodes() {
            node.command(&[&["ACL", "SETUSER", USER], rules].concat()).await.unwrap();
        }
        let handles = || (0..8).map(|_| patient(&cluster).prefix("lock:").build().unwrap());
        let handles: Vec<_> = handles().collect();
        handles[0].bootstrap().await.unwrap();
        let turns = handles.iter().map(async |redlock| {
            for _ in 0..5 {
                let guard = redlock.lock("a").wait_for(BOUND).await.unwrap();
                sleep(MS).await;
                guard.release().await.unwrap();
            }
            redlock.close(BOUND).await.unwrap();
        });
        join_all(turns).await;
    }
}

/// Runs on the suite's configured backend, with only the documented ACL permissions.
#[tokio::test]
async fn g10_real_nodes_serve_waiters_in_order() {
    let cluster = cluster(1).await;
    let handles: Vec<_> = (0..6).map(|_| patient(&cluster).build().unwrap()).collect();
    let guard = handles[0].lock("r").await.unwrap();
    let entries = async || {
        let keys = cluster.node(0).keys().await.unwrap();
        let queue = keys.iter().find(|key| key.ends_with(":waiters"))?;
        redis::from_redis_value(cluster.node(0).command(&["ZCARD", queue]).await.unwrap()).ok()
    };
    let mut waiters = Vec::new();
    for redlock in &handles[1..] {
        waiters.push(spawn_waiter(redlock));
        eventually("the waiter has an entry", async || entries().await == Some(waiters.len()))
            .await;
    }
    drop(guard);
    // A waiter that acquires the lock out of turn keeps it, so the earlier one would time out.
    for waiter in waiters {
        drop(timeout(BOUND, waiter).await.expect("it should be this waiter's turn").unwrap());
    }
}
