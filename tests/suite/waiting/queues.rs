//! Tests the order in which waiters acquire a lock, and the cost of a handover when many are
//! waiting.

use crate::support::{BOUND, MS, TTL, cluster, patient, pipes};
use crate::waiting::notifications::{
    FALLBACK_POLL, commands, contended_lock, handle, handle_with_retry, rounds, spawn_waiter,
};
use futures::FutureExt;
use futures::future::join_all;
use quorlock::{Error, Redlock, Retry};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use quorlock_testkit::{Backend, USER};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// Acquires the lock `turns` times, appending `id` to `order` each time. Each hold lasts longer
/// than one backoff slot.
async fn take_turns(redlock: Redlock, id: usize, order: Arc<Mutex<Vec<usize>>>, turns: usize) {
    for _ in 0..turns {
        let guard = redlock.lock("r").await.expect("the waiter should acquire the lock");
        order.lock().expect("the mutex should not be poisoned").push(id);
        sleep(5 * MS).await;
        guard.release().await.expect("all nodes should be healthy");
    }
}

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
async fn unpolled_waiters_delay_the_others_only_briefly() {
    for stuck in 1..=3_u32 {
        let (nodes, net, _) = pipes(5);
        let holder = handle(&nodes, &net);
        let other = handle_with_retry(Retry::DEFAULT, &nodes, &net);
        let guard = holder.lock("r").await.unwrap();
        let mut ahead: Vec<_> =
            (0..stuck).map(|_| Box::pin(other.lock("r").into_future())).collect();
        for waiter in &mut ahead {
            assert!(timeout(MS, waiter).await.is_err());
        }
        let behind = spawn_waiter(&other);
        sleep(MS).await;
        let released = Instant::now();
        guard.release().await.unwrap();
        let (acquired_at, _guard) = behind.await.unwrap();
        assert!(
            acquired_at - released <= stuck * FALLBACK_POLL[1],
            "{stuck}: {:?}",
            acquired_at - released
        );
        assert!(ahead.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
    }
}

#[tokio::test(start_paused = true)]
async fn the_delay_behind_unpolled_waiters_depends_on_the_current_queue_position() {
    let (nodes, net, _) = pipes(5);
    let holder = handle(&nodes, &net);
    let other = handle_with_retry(Retry::DEFAULT, &nodes, &net);
    let guard = holder.lock("r").await.unwrap();
    let ahead: Vec<_> = (0..48).map(|_| spawn_waiter(&other)).collect();
    sleep(MS).await;
    let mut stuck: Vec<_> = (0..2).map(|_| Box::pin(other.lock("r").into_future())).collect();
    for waiter in &mut stuck {
        assert!(timeout(MS, waiter).await.is_err());
    }
    let behind = spawn_waiter(&other);
    sleep(MS).await;
    guard.release().await.unwrap();
    let mut last = Instant::now();
    for waiter in ahead {
        let (acquired_at, guard) = waiter.await.unwrap();
        guard.release().await.unwrap();
        last = acquired_at;
    }
    let (acquired_at, _guard) = behind.await.unwrap();
    assert!(acquired_at - last <= 4 * FALLBACK_POLL[1], "{:?}", acquired_at - last);
    drop(stuck);
}

#[tokio::test(start_paused = true)]
async fn the_first_waiter_sends_nothing_when_others_leave_the_queue() {
    let (nodes, net, _) = pipes(5);
    let (holder, other) = (handle(&nodes, &net), handle(&nodes, &net));
    let _guard = holder.lock("r").await.unwrap();
    let _first = spawn_waiter(&other);
    sleep(MS).await;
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
    // The waiter's only request is sent just before its timeout, and the replies arrive too late.
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(20 * MS));
    let (limit, begun) = (400 * MS, Instant::now());
    let held = other.lock("r").wait_for(limit).await;
    assert!(matches!(held, Err(Error::Held { .. })), "{held:?}");
    assert!((limit..limit + 2 * MS).contains(&begun.elapsed()), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn two_competing_handles_take_turns() {
    const TURNS: usize = 100;
    let (nodes, net, _) = pipes(5);
    // Make both handles wait at first. A handle that never waits does not learn of its competitors.
    nodes.iter().for_each(|node| drop(node.run(&["SET", "r", "somebody", "PX", "20"])));
    let order = Arc::new(Mutex::new(Vec::new()));
    let all = (0..2).map(|index| {
        tokio::spawn(take_turns(handle(&nodes, &net), index, Arc::clone(&order), TURNS))
    });
    let begun = Instant::now();
    join_all(all).await.into_iter().for_each(|all| all.unwrap());
    let order = order.lock().unwrap();
    let twice = order.windows(2).filter(|pair| pair[0] == pair[1]).count();
    // The handles alternate only after each has seen the other hold the lock, which depends on
    // timing, and only until one has used all of its turns.
    assert!(twice <= TURNS, "a handle had consecutive turns {twice} times: {order:?}");
    let idle = begun.elapsed() - 5 * MS * u32::try_from(order.len()).unwrap();
    assert!(idle < MS * u32::try_from(TURNS).unwrap(), "the lock was idle for {idle:?}");
}

#[tokio::test(start_paused = true)]
async fn the_last_holder_stops_backing_off_once_its_competitors_are_gone() {
    let (nodes, net, _) = pipes(5);
    let (one, other) = (handle(&nodes, &net), handle(&nodes, &net));
    let guard = one.lock("r").await.unwrap();
    let waiting = spawn_waiter(&other);
    sleep(5 * MS).await;
    guard.release().await.unwrap();
    drop(waiting.await.unwrap());
    let mut took = Vec::new();
    for _ in 0..20 {
        sleep(5 * MS).await;
        let begun = Instant::now();
        drop(other.lock("r").await.unwrap());
        took.push(begun.elapsed());
    }
    assert!(took[0] > Duration::ZERO, "the handle should back off at first: {took:?}");
    assert_eq!(took[19], Duration::ZERO, "{took:?}");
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

#[tokio::test(start_paused = true)]
async fn a_handle_with_many_waiters_takes_turns_with_another_handle() {
    const TURNS: usize = 60;
    let (nodes, net, _) = pipes(5);
    nodes.iter().for_each(|node| drop(node.run(&["SET", "r", "somebody", "PX", "20"])));
    let order = Arc::new(Mutex::new(Vec::new()));
    let handles = [handle(&nodes, &net), handle(&nodes, &net)];
    // Four tasks wait on the first handle, and one on the second.
    let all = [0, 0, 0, 0, 1].map(|index| {
        tokio::spawn(take_turns(handles[index].clone(), index, Arc::clone(&order), TURNS))
    });
    join_all(all).await.into_iter().for_each(|all| all.unwrap());
    let order = order.lock().unwrap();
    let last = order.iter().rposition(|index| *index == 1).unwrap();
    assert!(last < 3 * TURNS, "each handle should get about half of the turns: {order:?}");
}

const HOLD: Duration = Duration::from_millis(10);
/// Long enough for a waiting handle to join the queue on a node.
const JOIN_TIME: Duration = Duration::from_millis(150);

/// Handles that start waiting for the lock in order of their index, each in a separate task.
struct Crowd {
    handles: Vec<Redlock>,
    tasks: Vec<JoinHandle<()>>,
    /// The index of each handle that acquired the lock, and the time when it did.
    turns: Arc<Mutex<Vec<(usize, Instant)>>>,
}

impl Crowd {
    async fn wait(size: usize, nodes: &[EmbeddedNode], net: &PipeNet) -> Self {
        let mut crowd = Self { handles: Vec::new(), tasks: Vec::new(), turns: Arc::default() };
        for number in 0..size {
            let (redlock, turns) = (handle(nodes, net), Arc::clone(&crowd.turns));
            crowd.handles.push(redlock.clone());
            crowd.tasks.push(tokio::spawn(async move {
                let guard = redlock.lock("r").await.expect("the waiter should acquire the lock");
                turns
                    .lock()
                    .expect("the mutex should not be poisoned")
                    .push((number, Instant::now()));
                sleep(HOLD).await;
                guard.release().await.expect("all nodes should be healthy");
            }));
            sleep(MS).await;
        }
        // A handle joins the queue only after it has waited for a while.
        sleep(JOIN_TIME).await;
        crowd
    }

    /// Waits until every handle has held the lock. Returns their indices in order of acquisition,
    /// and the longest time between two acquisitions.
    async fn until_served(&mut self) -> (Vec<usize>, Duration) {
        for task in join_all(self.tasks.drain(..)).await {
            task.expect("the waiter should acquire the lock");
        }
        let turns = self.turns.lock().expect("the mutex should not be poisoned");
        let pauses = turns.windows(2).map(|two| two[1].1 - two[0].1);
        (turns.iter().map(|(number, _)| *number).collect(), pauses.max().unwrap_or_default())
    }
}

#[tokio::test(start_paused = true)]
async fn the_cost_of_a_handover_does_not_grow_with_the_number_of_waiting_handles() {
    let mut costs = Vec::new();
    for size in [5, 50, 200] {
        let (nodes, net, _) = pipes(5);
        let guard = handle(&nodes, &net).lock("r").await.unwrap();
        let mut crowd = Crowd::wait(size, &nodes, &net).await;
        let before = commands(&nodes);
        guard.release().await.unwrap();
        let (order, pause) = crowd.until_served().await;
        // The first two handles in the queue compete, and one of them may lose several times.
        let late = (0..).zip(&order).map(|(turn, number): (usize, _)| turn.abs_diff(*number));
        assert!(
            late.max() <= Some(10),
            "handles should be served roughly in order of arrival: {order:?}"
        );
        assert!(pause <= HOLD + 10 * MS, "{size} handles: {pause:?} between two acquisitions");
        costs.push((commands(&nodes) - before) / size as u64);
    }
    assert!(costs.iter().all(|cost| *cost <= 2 * costs[0]), "{costs:?} commands");
}

#[tokio::test(start_paused = true)]
async fn g4_a_canceled_waiter_leaves_no_queue_entry() {
    let (nodes, net, _) = pipes(5);
    let guard = handle(&nodes, &net).lock("r").await.unwrap();
    let mut crowd = Crowd::wait(20, &nodes, &net).await;
    let keys = || nodes.iter().map(|node| node.keys().len()).sum::<usize>();
    assert!(keys() > 20, "the handles should have queue entries");
    // Cancel waiters in the middle, at the end and at the front of the queue.
    for number in (5..20).chain([0, 2]) {
        crowd.tasks[number].abort();
    }
    sleep(MS).await;
    crowd.tasks.retain(|task| !task.is_finished());
    guard.release().await.unwrap();
    let (mut order, _) = crowd.until_served().await;
    order.sort_unstable();
    assert_eq!(order, [1, 3, 4]);
    for redlock in &crowd.handles {
        redlock.close(TTL).await.unwrap();
    }
    assert_eq!(keys(), 0);
}

#[tokio::test(start_paused = true)]
async fn g4_a_call_dropped_while_joining_a_queue_leaves_no_entry() {
    for after in 0..40 {
        let (nodes, guard, other) = contended_lock().await;
        nodes.iter().for_each(|node| node.slow(MS / 4));
        let waiting = timeout(99 * MS + after * MS / 8, other.lock("r").into_future()).await;
        assert!(waiting.is_err());
        guard.release().await.unwrap();
        other.close(TTL).await.unwrap();
        let keys: Vec<_> = nodes.iter().flat_map(EmbeddedNode::keys).collect();
        assert!(keys.is_empty(), "dropped after {after}: {keys:?}");
    }
}

/// Returns the keys of all wait queues and queue entries on all nodes.
fn queue_keys(nodes: &[EmbeddedNode]) -> Vec<String> {
    let keys = nodes.iter().flat_map(EmbeddedNode::keys);
    keys.filter(|key| key.starts_with("quorlock:queue:")).collect()
}

#[tokio::test(start_paused = true)]
async fn g4_a_call_dropped_before_it_learns_its_new_queue_position_leaves_no_entry() {
    let (nodes, net, _) = pipes(5);
    let _guard = handle(&nodes, &net).lock("r").await.unwrap();
    let crowd = Crowd::wait(2, &nodes, &net).await;
    crowd.tasks[0].abort();
    sleep(MS).await;
    // Delete the second entry, as a restart would. Its handle moves to the first position with its
    // next request.
    for key in queue_keys(&nodes) {
        nodes.iter().for_each(|node| drop(node.run(&["DEL", &key])));
    }
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(2 * MS));
    let has_new_entry = async {
        while queue_keys(&nodes).is_empty() {
            sleep(MS).await;
        }
    };
    timeout(BOUND, has_new_entry).await.unwrap();
    crowd.tasks[1].abort();
    sleep(50 * MS).await;
    assert_eq!(queue_keys(&nodes), [""; 0]);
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
    assert!(timeout(JOIN_TIME, &mut waiting).await.is_err());
    assert!(!queue_keys(&nodes).is_empty(), "the waiter should have a queue entry");
    // The process could exit after `close`, without ever polling the call again.
    other.close(TTL).await.unwrap();
    assert_eq!(queue_keys(&nodes), [""; 0]);
    assert!(matches!(waiting.await, Err(Error::Closed)));
    sleep(MS).await;
    assert_eq!(queue_keys(&nodes), [""; 0], "the call should not create a new entry");
}

#[tokio::test(start_paused = true)]
async fn stalled_handles_in_a_queue_delay_the_others_only_briefly() {
    for frozen in 1..=4_u32 {
        let (nodes, net, _) = pipes(5);
        let guard = handle(&nodes, &net).lock("r").await.unwrap();
        let handles: Vec<_> = (0..frozen).map(|_| handle(&nodes, &net)).collect();
        let mut ahead: Vec<_> =
            handles.iter().map(|redlock| Box::pin(redlock.lock("r").into_future())).collect();
        for waiter in &mut ahead {
            assert!(timeout(JOIN_TIME, waiter).await.is_err());
        }
        let mut crowd = Crowd::wait(10, &nodes, &net).await;
        let released = Instant::now();
        guard.release().await.unwrap();
        let (order, _) = crowd.until_served().await;
        assert_eq!(order.len(), 10);
        let took = released.elapsed();
        // The handles behind them notice after one poll interval for each stalled handle.
        assert!(took <= (frozen + 1) * FALLBACK_POLL[1] + 20 * HOLD, "{frozen} frozen: {took:?}");
        sleep(MS).await;
        let keys: Vec<_> = nodes.iter().flat_map(EmbeddedNode::keys).collect();
        // A single stalled handle keeps its entry. It blocks no one, because the second handle in
        // the queue also requests the lock.
        assert!(
            frozen == 1 || keys.is_empty(),
            "stale entries would delay later waiters: {keys:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn g7_waiting_handles_do_not_depend_on_the_node_that_stores_their_queue() {
    for down in 0..5 {
        for is_frozen in [true, false] {
            let (nodes, net, _) = pipes(5);
            let guard = handle_with_retry(Retry::DEFAULT, &nodes, &net).lock("r").await.unwrap();
            let mut crowd = Crowd::wait(10, &nodes, &net).await;
            if is_frozen {
                nodes[down].pause()
            } else {
                nodes[down].crash()
            }
            let released = Instant::now();
            guard.release().await.unwrap();
            assert_eq!(crowd.until_served().await.0.len(), 10);
            let took = released.elapsed();
            assert!(took <= 8 * FALLBACK_POLL[1], "node {down}, frozen: {is_frozen}: {took:?}");
            nodes[down].resume();
        }
    }
}

/// The ACL rules were written for a version without wait queues, so they do not cover the queue
/// keys.
#[tokio::test]
async fn handles_acquire_the_lock_even_without_permission_for_the_queue_keys() {
    let cluster = cluster(3).await;
    if cluster.backend() != Backend::Processes {
        return eprintln!("skipped: only the process backend has a least-privilege user");
    }
    let keys = ["~lock:*", "~quorlock:fence:lock:*", "~quorlock:marker:lock:"];
    for node in cluster.nodes() {
        node.command(&[&["ACL", "SETUSER", USER, "resetkeys"], &keys[..]].concat()).await.unwrap();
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
