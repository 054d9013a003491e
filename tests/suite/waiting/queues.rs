//! The order in which those who wait for one lock get it, and what a hand-over costs a crowd of
//! them.

use crate::support::{BOUND, MS, TTL, cluster, patient, pipes};
use crate::waiting::notifications::{ANYWAY, commands, handle, held, rounds, wait, waiting_as};
use futures::FutureExt;
use futures::future::join_all;
use quorlock::{Error, Redlock, Retry};
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use quorlock_testkit::{Backend, USER};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// Takes the lock so often, holds it for longer than a slot, and notes each time who has it.
async fn take_turns(redlock: Redlock, who: usize, order: Arc<Mutex<Vec<usize>>>, turns: usize) {
    for _ in 0..turns {
        let guard = redlock.lock("r").await.expect("its turn comes");
        order.lock().expect("nobody panics with it").push(who);
        sleep(5 * MS).await;
        guard.release().await.expect("all nodes are well");
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_of_one_handle_get_it_in_the_order_in_which_they_came_and_one_asks_for_all() {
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
            // All of it is longer than anybody waits without asking.
            sleep(100 * MS).await;
            guard.release().await.unwrap();
        }));
        sleep(MS).await;
    }
    let before = rounds(&nodes);
    assert!(before <= 2, "who comes to a queue does not ask: {before}");
    guard.release().await.unwrap();
    join_all(waiting).await.into_iter().for_each(|waited| waited.unwrap());
    assert_eq!(*order.lock().unwrap(), (0..WAITERS).collect::<Vec<_>>());
    assert_eq!(rounds(&nodes) - before, WAITERS);
}

#[tokio::test(start_paused = true)]
async fn nobody_asks_for_those_before_him_in_a_long_queue_that_moves() {
    const WAITERS: usize = 200;
    let (nodes, net, _) = pipes(3);
    let redlock = waiting_as(Retry::DEFAULT, &nodes, &net);
    let guard = redlock.lock("r").await.unwrap();
    let mut waiting = Vec::new();
    for _ in 0..WAITERS {
        let redlock = redlock.clone();
        waiting.push(tokio::spawn(async move {
            let guard = redlock.lock("r").await.unwrap();
            // Four seconds for all: longer than anybody stands still without asking.
            sleep(20 * MS).await;
            guard.release().await.unwrap();
        }));
        sleep(MS).await;
    }
    let before = rounds(&nodes);
    guard.release().await.unwrap();
    join_all(waiting).await.into_iter().for_each(|waited| waited.unwrap());
    assert_eq!(rounds(&nodes) - before, WAITERS, "one question for each lock");
}

#[tokio::test(start_paused = true)]
async fn whoever_gives_up_hands_on_his_turn() {
    let (_nodes, guard, other) = held().await;
    let first = wait(&other);
    sleep(MS).await;
    let second = wait(&other);
    let third = wait(&other);
    sleep(MS).await;
    second.abort();
    first.abort();
    sleep(MS).await;
    let released = Instant::now();
    guard.release().await.unwrap();
    let (had, _guard) = third.await.unwrap();
    assert_eq!(had - released, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn waiters_that_are_not_polled_any_more_hold_up_nobody_for_long() {
    for stuck in 1..=3_u32 {
        let (nodes, net, _) = pipes(5);
        let holder = handle(&nodes, &net);
        let other = waiting_as(Retry::DEFAULT, &nodes, &net);
        let guard = holder.lock("r").await.unwrap();
        let mut ahead: Vec<_> =
            (0..stuck).map(|_| Box::pin(other.lock("r").into_future())).collect();
        for waiter in &mut ahead {
            assert!(timeout(MS, waiter).await.is_err());
        }
        let behind = wait(&other);
        sleep(MS).await;
        let released = Instant::now();
        guard.release().await.unwrap();
        let (had, _guard) = behind.await.unwrap();
        assert!(had - released <= stuck * ANYWAY[1], "{stuck}: {:?}", had - released);
        assert!(ahead.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
    }
}

#[tokio::test(start_paused = true)]
async fn those_who_come_to_stand_behind_waiters_that_are_not_polled_do_not_wait_for_their_old_place()
 {
    let (nodes, net, _) = pipes(5);
    let holder = handle(&nodes, &net);
    let other = waiting_as(Retry::DEFAULT, &nodes, &net);
    let guard = holder.lock("r").await.unwrap();
    let ahead: Vec<_> = (0..48).map(|_| wait(&other)).collect();
    sleep(MS).await;
    let mut stuck: Vec<_> = (0..2).map(|_| Box::pin(other.lock("r").into_future())).collect();
    for waiter in &mut stuck {
        assert!(timeout(MS, waiter).await.is_err());
    }
    let behind = wait(&other);
    sleep(MS).await;
    guard.release().await.unwrap();
    let mut last = Instant::now();
    for waiter in ahead {
        let (had, guard) = waiter.await.unwrap();
        guard.release().await.unwrap();
        last = had;
    }
    let (had, _guard) = behind.await.unwrap();
    assert!(had - last <= 4 * ANYWAY[1], "{:?}", had - last);
    drop(stuck);
}

#[tokio::test(start_paused = true)]
async fn the_first_asks_nothing_when_others_leave_the_queue() {
    let (nodes, net, _) = pipes(5);
    let (holder, other) = (handle(&nodes, &net), handle(&nodes, &net));
    let _guard = holder.lock("r").await.unwrap();
    let _first = wait(&other);
    sleep(MS).await;
    let before = commands(&nodes);
    for _ in 0..10 {
        let others = [wait(&other), wait(&other)];
        sleep(MS).await;
        others.iter().for_each(JoinHandle::abort);
        sleep(MS).await;
    }
    assert_eq!(commands(&nodes), before);
}

#[tokio::test(start_paused = true)]
async fn whoever_could_only_wait_behind_others_is_told_that_it_is_held() {
    let (nodes, net, _) = pipes(5);
    let (holder, other) = (handle(&nodes, &net), waiting_as(Retry::DEFAULT, &nodes, &net));
    let _guard = holder.lock("r").await.unwrap();
    let _first = wait(&other);
    sleep(MS).await;
    // Its one question, at the end of its time, is not answered in it.
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(20 * MS));
    let (limit, begun) = (400 * MS, Instant::now());
    let held = other.lock("r").wait_for(limit).await;
    assert!(matches!(held, Err(Error::Held { .. })), "{held:?}");
    assert!((limit..limit + 2 * MS).contains(&begun.elapsed()), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn two_handles_that_both_want_it_take_turns() {
    const TURNS: usize = 100;
    let (nodes, net, _) = pipes(5);
    // So that both have to wait for it at first: who never does knows of nobody.
    nodes.iter().for_each(|node| drop(node.run(&["SET", "r", "somebody", "PX", "20"])));
    let order = Arc::new(Mutex::new(Vec::new()));
    let all = (0..2).map(|index| {
        tokio::spawn(take_turns(handle(&nodes, &net), index, Arc::clone(&order), TURNS))
    });
    let begun = Instant::now();
    join_all(all).await.into_iter().for_each(|all| all.unwrap());
    let order = order.lock().unwrap();
    let twice = order.windows(2).filter(|pair| pair[0] == pair[1]).count();
    // Not before each has seen the other have it, which takes luck, and not when one has had all
    // his turns.
    assert!(twice <= TURNS, "{twice} times in a row of {order:?}");
    let idle = begun.elapsed() - 5 * MS * u32::try_from(order.len()).unwrap();
    assert!(idle < MS * u32::try_from(TURNS).unwrap(), "nobody had it for {idle:?}");
}

#[tokio::test(start_paused = true)]
async fn whoever_had_it_last_gives_no_way_to_those_who_are_gone() {
    let (nodes, net, _) = pipes(5);
    let (one, other) = (handle(&nodes, &net), handle(&nodes, &net));
    let guard = one.lock("r").await.unwrap();
    let waiting = wait(&other);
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
    assert!(took[0] > Duration::ZERO, "he gives way at first: {took:?}");
    assert_eq!(took[19], Duration::ZERO, "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_handle_that_is_closed_ends_every_wait_at_once() {
    let (_nodes, guard, other) = held().await;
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
async fn a_place_in_the_queue_of_a_node_that_is_gone_is_waited_for_no_longer_than_the_lock() {
    let (nodes, guard, other) = held().await;
    let waiting = wait(&other);
    sleep(150 * MS).await;
    assert!(!queue_keys(&nodes).is_empty(), "it has a place");
    nodes.iter().for_each(EmbeddedNode::pause);
    waiting.abort();
    sleep(MS).await;
    let closed = other.close(2 * TTL).await;
    assert!(closed.is_ok(), "{closed:?}");
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn whoever_may_wait_but_for_a_moment_asks_although_others_are_expected() {
    let (_nodes, guard, other) = held().await;
    let waiting = wait(&other);
    sleep(5 * MS).await;
    guard.release().await.unwrap();
    let (_, guard) = waiting.await.unwrap();
    sleep(5 * MS).await;
    guard.release().await.unwrap();
    // Longer than all that a lock takes, and shorter than the shortest delay.
    let got = other.lock("r").wait_for(50 * MS).await;
    assert!(got.is_ok(), "it is free: {got:?}");
}

#[tokio::test(start_paused = true)]
async fn a_queue_whose_nodes_fail_is_none() {
    const WAITERS: usize = 50;
    let (nodes, net, _) = pipes(5);
    let redlock = waiting_as(Retry::DEFAULT, &nodes, &net);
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
    // Ten seconds for each, nearly all at once.
    assert!(begun.elapsed() < 11_000 * MS, "{:?}", begun.elapsed());
    drop(guard);
}

#[tokio::test(start_paused = true)]
async fn a_handle_that_many_wait_on_takes_turns_with_another() {
    const TURNS: usize = 60;
    let (nodes, net, _) = pipes(5);
    nodes.iter().for_each(|node| drop(node.run(&["SET", "r", "somebody", "PX", "20"])));
    let order = Arc::new(Mutex::new(Vec::new()));
    let handles = [handle(&nodes, &net), handle(&nodes, &net)];
    // Four wait on the first handle, and one on the second.
    let all = [0, 0, 0, 0, 1].map(|index| {
        tokio::spawn(take_turns(handles[index].clone(), index, Arc::clone(&order), TURNS))
    });
    join_all(all).await.into_iter().for_each(|all| all.unwrap());
    let order = order.lock().unwrap();
    let last = order.iter().rposition(|index| *index == 1).unwrap();
    assert!(last < 3 * TURNS, "one of two has half of the turns: {order:?}");
}

const HOLD: Duration = Duration::from_millis(10);
const QUEUED: Duration = Duration::from_millis(150);

/// Handles that wait for the lock in the order of their numbers, each in a task of its own.
struct Crowd {
    handles: Vec<Redlock>,
    tasks: Vec<JoinHandle<()>>,
    /// Who had the lock, and when.
    turns: Arc<Mutex<Vec<(usize, Instant)>>>,
}

impl Crowd {
    async fn wait(size: usize, nodes: &[EmbeddedNode], net: &PipeNet) -> Self {
        let mut crowd = Self { handles: Vec::new(), tasks: Vec::new(), turns: Arc::default() };
        for number in 0..size {
            let (redlock, turns) = (handle(nodes, net), Arc::clone(&crowd.turns));
            crowd.handles.push(redlock.clone());
            crowd.tasks.push(tokio::spawn(async move {
                let guard = redlock.lock("r").await.expect("its turn comes");
                turns.lock().expect("nobody panics with it").push((number, Instant::now()));
                sleep(HOLD).await;
                guard.release().await.expect("all nodes are well");
            }));
            sleep(MS).await;
        }
        // Whoever has just come does not stand in the queue yet.
        sleep(QUEUED).await;
        crowd
    }

    /// Waits until all had the lock. Returns their numbers in that order, and the longest time
    /// between two of them.
    async fn is_served(&mut self) -> (Vec<usize>, Duration) {
        for task in join_all(self.tasks.drain(..)).await {
            task.expect("its turn comes");
        }
        let turns = self.turns.lock().expect("nobody panics with it");
        let pauses = turns.windows(2).map(|two| two[1].1 - two[0].1);
        (turns.iter().map(|(number, _)| *number).collect(), pauses.max().unwrap_or_default())
    }
}

#[tokio::test(start_paused = true)]
async fn a_hand_over_costs_the_nodes_no_more_when_more_handles_wait() {
    let mut costs = Vec::new();
    for size in [5, 50, 200] {
        let (nodes, net, _) = pipes(5);
        let guard = handle(&nodes, &net).lock("r").await.unwrap();
        let mut crowd = Crowd::wait(size, &nodes, &net).await;
        let before = commands(&nodes);
        guard.release().await.unwrap();
        let (order, pause) = crowd.is_served().await;
        // The first two ask at the same moment, and one may lose several times.
        let late = (0..).zip(&order).map(|(turn, number): (usize, _)| turn.abs_diff(*number));
        assert!(late.max() <= Some(10), "nearly in the order in which they came: {order:?}");
        assert!(pause <= HOLD + 10 * MS, "{size}: nobody had it for {pause:?}");
        costs.push((commands(&nodes) - before) / size as u64);
    }
    assert!(costs.iter().all(|cost| *cost <= 2 * costs[0]), "{costs:?} commands");
}

#[tokio::test(start_paused = true)]
async fn g4_whoever_gives_up_in_a_queue_leaves_no_key_there() {
    let (nodes, net, _) = pipes(5);
    let guard = handle(&nodes, &net).lock("r").await.unwrap();
    let mut crowd = Crowd::wait(20, &nodes, &net).await;
    let keys = || nodes.iter().map(|node| node.keys().len()).sum::<usize>();
    assert!(keys() > 20, "they stand in a queue");
    // From the middle, from the end, and from the front.
    for number in (5..20).chain([0, 2]) {
        crowd.tasks[number].abort();
    }
    sleep(MS).await;
    crowd.tasks.retain(|task| !task.is_finished());
    guard.release().await.unwrap();
    let (mut order, _) = crowd.is_served().await;
    order.sort_unstable();
    assert_eq!(order, [1, 3, 4]);
    for redlock in &crowd.handles {
        redlock.close(TTL).await.unwrap();
    }
    assert_eq!(keys(), 0);
}

#[tokio::test(start_paused = true)]
async fn g4_a_call_that_is_dropped_on_its_way_into_a_queue_leaves_no_key_there() {
    for after in 0..40 {
        let (nodes, guard, other) = held().await;
        nodes.iter().for_each(|node| node.slow(MS / 4));
        let waiting = timeout(99 * MS + after * MS / 8, other.lock("r").into_future()).await;
        assert!(waiting.is_err());
        guard.release().await.unwrap();
        other.close(TTL).await.unwrap();
        let keys: Vec<_> = nodes.iter().flat_map(EmbeddedNode::keys).collect();
        assert!(keys.is_empty(), "dropped after {after}: {keys:?}");
    }
}

/// The keys of queues and of their places, on all nodes.
fn queue_keys(nodes: &[EmbeddedNode]) -> Vec<String> {
    let keys = nodes.iter().flat_map(EmbeddedNode::keys);
    keys.filter(|key| key.starts_with("quorlock:queue:")).collect()
}

#[tokio::test(start_paused = true)]
async fn g4_a_call_that_is_dropped_before_it_hears_of_its_new_place_leaves_no_key_there() {
    let (nodes, net, _) = pipes(5);
    let _guard = handle(&nodes, &net).lock("r").await.unwrap();
    let crowd = Crowd::wait(2, &nodes, &net).await;
    crowd.tasks[0].abort();
    sleep(MS).await;
    // The second place is lost, as in a restart: its handle gets the first one when it asks next.
    for key in queue_keys(&nodes) {
        nodes.iter().for_each(|node| drop(node.run(&["DEL", &key])));
    }
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(2 * MS));
    let has_new_place = async {
        while queue_keys(&nodes).is_empty() {
            sleep(MS).await;
        }
    };
    timeout(BOUND, has_new_place).await.unwrap();
    crowd.tasks[1].abort();
    sleep(50 * MS).await;
    assert_eq!(queue_keys(&nodes), [""; 0]);
}

/// Changes the lock key more often than a slow waiter can read it, so that the waiter is in the
/// middle of a read when its periodic request is due.
async fn keep_waiters_reading(nodes: &[EmbeddedNode], net: &PipeNet) {
    nodes.iter().for_each(|node| net.relay(&node.name()).slow(2 * MS));
    let end = Instant::now() + ANYWAY[1] + 100 * MS;
    while Instant::now() < end {
        nodes.iter().for_each(|node| drop(node.run(&["PEXPIRE", "r", "2000"])));
        sleep(MS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_whose_read_is_cut_short_does_not_fall_back_to_polling() {
    let (nodes, net, _) = pipes(5);
    let reading = handle(&nodes, &net).read("r").await.unwrap();
    let writer = wait(&handle(&nodes, &net));
    sleep(MS).await;
    keep_waiters_reading(&nodes, &net).await;
    reading.release().await.unwrap();
    drop(timeout(100 * MS, writer).await.expect("the writer is notified").unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_reader_whose_read_is_cut_short_does_not_fall_back_to_polling() {
    let (nodes, net, _) = pipes(5);
    let _reading = handle(&nodes, &net).read("r").await.unwrap();
    let writer = wait(&handle(&nodes, &net));
    sleep(MS).await;
    let other = handle(&nodes, &net);
    let reader = tokio::spawn(async move { other.read("r").await.map(drop) });
    sleep(MS).await;
    keep_waiters_reading(&nodes, &net).await;
    assert!(!reader.is_finished(), "the waiting writer blocks new readers");
    writer.abort();
    timeout(100 * MS, reader).await.expect("the reader is notified").unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn g4_close_leaves_no_place_of_a_call_that_still_waits() {
    let (nodes, _guard, other) = held().await;
    let mut waiting = Box::pin(other.lock("r").into_future());
    assert!(timeout(QUEUED, &mut waiting).await.is_err());
    assert!(!queue_keys(&nodes).is_empty(), "it has a place");
    // The process may end now, before the call is polled again.
    other.close(TTL).await.unwrap();
    assert_eq!(queue_keys(&nodes), [""; 0]);
    assert!(matches!(waiting.await, Err(Error::Closed)));
    sleep(MS).await;
    assert_eq!(queue_keys(&nodes), [""; 0], "it takes no new one");
}

#[tokio::test(start_paused = true)]
async fn handles_that_are_frozen_in_a_queue_hold_up_nobody_for_long() {
    for frozen in 1..=4_u32 {
        let (nodes, net, _) = pipes(5);
        let guard = handle(&nodes, &net).lock("r").await.unwrap();
        let handles: Vec<_> = (0..frozen).map(|_| handle(&nodes, &net)).collect();
        let mut ahead: Vec<_> =
            handles.iter().map(|redlock| Box::pin(redlock.lock("r").into_future())).collect();
        for waiter in &mut ahead {
            assert!(timeout(QUEUED, waiter).await.is_err());
        }
        let mut crowd = Crowd::wait(10, &nodes, &net).await;
        let released = Instant::now();
        guard.release().await.unwrap();
        let (order, _) = crowd.is_served().await;
        assert_eq!(order.len(), 10);
        let took = released.elapsed();
        // Whoever is behind them finds out after a poll for each.
        assert!(took <= (frozen + 1) * ANYWAY[1] + 20 * HOLD, "{frozen} frozen: {took:?}");
        sleep(MS).await;
        let keys: Vec<_> = nodes.iter().flat_map(EmbeddedNode::keys).collect();
        // A single one is never passed: the second in a queue asks as well.
        assert!(frozen == 1 || keys.is_empty(), "they would hold up the next ones: {keys:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn g7_a_crowd_does_not_depend_on_the_node_that_keeps_its_queue() {
    for down in 0..5 {
        for is_frozen in [true, false] {
            let (nodes, net, _) = pipes(5);
            let guard = waiting_as(Retry::DEFAULT, &nodes, &net).lock("r").await.unwrap();
            let mut crowd = Crowd::wait(10, &nodes, &net).await;
            if is_frozen {
                nodes[down].pause()
            } else {
                nodes[down].crash()
            }
            let released = Instant::now();
            guard.release().await.unwrap();
            assert_eq!(crowd.is_served().await.0.len(), 10);
            let took = released.elapsed();
            assert!(took <= 8 * ANYWAY[1], "node {down}, frozen: {is_frozen}: {took:?}");
            nodes[down].resume();
        }
    }
}

/// Whose rights on keys are those of an earlier version.
#[tokio::test]
async fn without_the_right_to_the_queue_handles_get_their_turns_all_the_same() {
    let cluster = cluster(3).await;
    if cluster.backend() != Backend::Processes {
        return eprintln!("skipped: only processes have the user with the least rights");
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
