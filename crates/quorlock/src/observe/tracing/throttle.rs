//! Keeps the [`Repeats`] of every node, and logs their summaries when they are due.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::Instant;

use crate::observe::Event;
use crate::observe::tracing::repeats::{FIRST_DELAY, Line, Repeats};
use crate::runtime::clock::{Clock, SystemClock, saturating_add};
use crate::runtime::lock;
use crate::runtime::spawner::{Spawner, TokioSpawner};

/// The table is global because `TracingObserver` has no fields. Its key is the address of a node's
/// name, so that handles do not withhold each other's events. The stored events contain that name,
/// which keeps the address from being reused.
static NODES: LazyLock<Mutex<HashMap<usize, NodeLog>>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct NodeLog {
    repeats: Repeats,
    /// Alive while a task waits for the next summary. That task is dropped if its runtime shuts down.
    task: Weak<()>,
}

impl NodeLog {
    fn has_task(&self) -> bool {
        self.task.strong_count() > 0
    }
}

/// Passes `event` to `log` and returns `true`, or withholds it for a summary and returns `false`.
/// The events without a `node` share one limit.
pub(super) fn log_or_withhold(node: Option<&Arc<str>>, event: &Event, log: fn(Line)) -> bool {
    let key = node.map_or(0, |name| Arc::as_ptr(name).addr());
    let now = SystemClock.now();
    let mut nodes = lock(&NODES);
    if nodes.len() == nodes.capacity() && !nodes.contains_key(&key) {
        nodes.retain(|_, node| node.has_task() || !node.repeats.is_quiet(now));
    }
    let node = nodes.entry(key).or_default();
    let lines = node.repeats.admit(event, now);
    if !lines.is_empty() {
        drop(nodes);
        lines.into_iter().for_each(log);
        return true;
    }
    if !node.has_task() {
        let alive = Arc::new(());
        node.task = Arc::downgrade(&alive);
        drop(nodes);
        let task = async move {
            let _alive = alive;
            while let Some(next) = summarize_if_due(key, log) {
                SystemClock.sleep_until(next).await;
            }
        };
        // `with_current_subscriber` would stop the whole process from forwarding events to `log`.
        TokioSpawner::default().spawn(Box::pin(task));
    }
    false
}

/// Logs a node's summaries, or returns when to try again.
fn summarize_if_due(key: usize, log: fn(Line)) -> Option<Instant> {
    let now = SystemClock.now();
    let mut nodes = lock(&NODES);
    let node = nodes.get_mut(&key)?;
    if let Some(due) = node.repeats.due().filter(|due| *due > now) {
        // Another series may become due sooner in the meantime.
        return Some(due.min(saturating_add(now, FIRST_DELAY)));
    }
    node.task = Weak::new();
    let lines = node.repeats.summarize();
    drop(nodes);
    lines.into_iter().for_each(log);
    None
}
