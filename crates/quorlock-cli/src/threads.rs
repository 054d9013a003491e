//! Starts threads for blocking I/O, and returns an error if the process cannot have another thread.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::{Builder, Scope, ScopedJoinHandle};

use tokio::task::spawn_blocking;

/// Runs `operation` on tokio's blocking thread pool.
pub(crate) async fn run_blocking<T: Send + 'static>(
    operation: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    // tokio panics if it has no blocking thread and cannot start one.
    let spawn = AssertUnwindSafe(|| spawn_blocking(operation));
    let task = catch_unwind(spawn).map_err(|_| no_thread())?;
    Ok(task.await?)
}

/// Starts `operation` on a new thread in `scope`.
pub(crate) fn spawn_scoped<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    operation: impl FnOnce() -> T + Send + 'scope,
) -> io::Result<ScopedJoinHandle<'scope, T>> {
    Builder::new().spawn_scoped(scope, operation).map_err(|_| no_thread())
}

fn no_thread() -> io::Error {
    io::Error::other("cannot start a thread; check the limits in `ulimit -u` and `pids.max`")
}
