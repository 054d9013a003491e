//! Helpers that make handles wait for the lock `r` on embedded nodes, and inspect the wait queues.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use quorlock::Redlock;
use quorlock_testkit::embedded::{EmbeddedNode, PipeNet};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::support::embedded::{client, handle};
use crate::support::{MS, pipes};

/// The shortest and longest interval at which a waiter polls in case a notification was lost.
pub(crate) const FALLBACK_POLL: [Duration; 2] =
    [Duration::from_millis(500), Duration::from_secs(1)];

/// How long each handle of a [`Crowd`] holds the lock.
pub(crate) const HOLD: Duration = Duration::from_millis(10);

/// Returns five nodes, a guard for the lock `r`, and a second handle that can wait for that lock.
pub(crate) async fn contended_lock() -> (Vec<EmbeddedNode>, quorlock::Guard, Redlock) {
    let (nodes, net, _) = pipes(5);
    let guard = handle(&nodes, &net).lock("r").await.expect("the lock should be free");
    let other = handle(&nodes, &net);
    (nodes, guard, other)
}

/// Returns the highest number of attempts to acquire `r` that any one node has received.
pub(crate) fn rounds(nodes: &[EmbeddedNode]) -> usize {
    // A poll ends with an empty membership record and the count of evicted keys.
    let is_poll =
        |line: &str| line.starts_with("EVALSHA") && line.contains(" 1 r ") && line.ends_with("  0");
    let is_attempt = |line: &&String| line.starts_with("SET r ") || is_poll(line);
    nodes.iter().map(|node| node.log().iter().filter(is_attempt).count()).max().unwrap_or_default()
}

/// Spawns a task that waits for the lock `r`, and returns the time of acquisition and the guard.
pub(crate) fn spawn_waiter(redlock: &Redlock) -> JoinHandle<(Instant, quorlock::Guard)> {
    let redlock = redlock.clone();
    tokio::spawn(async move {
        let guard = redlock.lock("r").await.expect("the waiter should acquire the lock");
        (Instant::now(), guard)
    })
}

/// Returns the index of the home node of the queue for `r`, which must be free.
pub(crate) async fn home(nodes: &[EmbeddedNode]) -> usize {
    let (redlock, _) = client(nodes, Duration::ZERO).await;
    let guard = redlock.lock("r").await.expect("the lock should be free");
    let waiter = spawn_waiter(&redlock);
    sleep(MS).await;
    let home = nodes.chunks(1).position(|node| !queue_keys(node).is_empty());
    waiter.abort();
    drop(guard);
    sleep(MS).await;
    home.expect("one node should store the queue")
}

/// Returns the keys of all wait queues on all nodes.
pub(crate) fn queue_keys(nodes: &[EmbeddedNode]) -> Vec<String> {
    let keys = nodes.iter().flat_map(EmbeddedNode::keys);
    keys.filter(|key| key.starts_with("quorlock:queue:")).collect()
}

/// Returns the number of entries in all wait queues on all nodes.
pub(crate) fn queue_entries(nodes: &[EmbeddedNode]) -> i64 {
    let of_node = |node: &EmbeddedNode| {
        let queues = node.keys().into_iter().filter(|key| key.ends_with(":waiters"));
        queues.filter_map(|key| node.run(&["ZCARD", &key]).int()).sum::<i64>()
    };
    nodes.iter().map(of_node).sum()
}

/// Handles that start waiting for the lock in order of their index, each in a separate task.
pub(crate) struct Crowd {
    pub(crate) handles: Vec<Redlock>,
    pub(crate) tasks: Vec<JoinHandle<()>>,
    /// The index of each handle that acquired the lock, and the time when it did.
    turns: Arc<Mutex<Vec<(usize, Instant)>>>,
}

impl Crowd {
    pub(crate) async fn wait(size: usize, nodes: &[EmbeddedNode], net: &PipeNet) -> Self {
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
        crowd
    }

    /// Waits until every handle has held the lock. Returns their indices in order of acquisition,
    /// and the longest time between two acquisitions.
    pub(crate) async fn until_served(&mut self) -> (Vec<usize>, Duration) {
        for task in join_all(self.tasks.drain(..)).await {
            task.expect("the waiter should acquire the lock");
        }
        let turns = self.turns.lock().expect("the mutex should not be poisoned");
        let pauses = turns.windows(2).map(|two| two[1].1 - two[0].1);
        (turns.iter().map(|(number, _)| *number).collect(), pauses.max().unwrap_or_default())
    }
}
