//! The [`Spawner`] trait, through which the library starts tasks. A simulation can replace it.

use std::fmt;
use std::sync::Mutex;

use futures::future::{BoxFuture, ready};
use tokio::runtime::{Handle, Id};

use crate::runtime::lock;

/// Spawns background tasks.
pub trait Spawner: fmt::Debug + Send + Sync + 'static {
    /// Spawns `task` on the current runtime or, if there is none, on the most recently used one.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Ensures that tasks that this thread has just woken can run even if the thread then blocks.
    ///
    /// tokio reserves the most recently woken task for the thread that woke it. Spawning an empty
    /// task takes over that slot, which makes the woken task available to other threads.
    fn let_run(&self) {
        self.spawn(Box::pin(ready(())));
    }
    /// Returns the ID of the runtime that a task would be spawned on. Tasks are dropped when their
    /// runtime shuts down.
    fn runtime(&self) -> Option<Id> {
        None
    }
    /// Returns the runtime that a task would be spawned on, if it belongs to the application.
    fn callers_runtime(&self) -> Option<Handle> {
        None
    }
}

/// Spawns tasks on the current tokio runtime or, if there is none, on the most recently used one.
/// If neither exists, the task is dropped (an exception to G4, no leftovers).
#[derive(Debug, Default)]
pub(crate) struct TokioSpawner {
    last: Mutex<Option<Handle>>,
}

impl TokioSpawner {
    /// Calls `f` with the current runtime and remembers that runtime. Outside a runtime, uses
    /// the remembered one, or returns `None` if there is none.
    fn with<T>(&self, f: impl FnOnce(&Handle) -> T) -> Option<T> {
        let mut last = lock(&self.last);
        let Ok(current) = Handle::try_current() else {
            let runtime = last.clone();
            drop(last);
            return runtime.as_ref().map(f);
        };
        let replaced = match &*last {
            Some(last) if last.id() == current.id() => None,
            _ => last.replace(current.clone()),
        };
        drop(last);
        // Drop this outside the mutex, because dropping a runtime's last handle may drop its tasks.
        drop(replaced);
        Some(f(&current))
    }
}

impl Spawner for TokioSpawner {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        // Dropping the join handle detaches the task without canceling it.
        self.with(|runtime| drop(runtime.spawn(task)));
    }

    fn runtime(&self) -> Option<Id> {
        self.with(Handle::id)
    }

    fn callers_runtime(&self) -> Option<Handle> {
        self.with(Handle::clone)
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::oneshot;

    use super::*;

    #[test]
    fn a_task_spawned_outside_a_runtime_runs_on_the_last_used_runtime() {
        let spawner = TokioSpawner::default();
        let [gone, alive] =
            [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().build().unwrap());
        gone.block_on(async { spawner.let_run() });
        alive.block_on(async { assert_eq!(spawner.runtime(), Some(alive.handle().id())) });
        drop(gone);
        let (done, is_done) = oneshot::channel();
        spawner.spawn(Box::pin(async { done.send(()).unwrap_or_default() }));
        assert!(alive.block_on(is_done).is_ok());
    }
}
