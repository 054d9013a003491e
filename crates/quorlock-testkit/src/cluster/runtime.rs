//! Checks that the caller's runtime suits real servers, and keeps blocking calls off its threads.

use std::panic::resume_unwind;

use tokio::task::spawn_blocking;

use crate::error::Error;

/// Returns [`Error::PausedTime`] if tokio's clock is paused.
///
/// A paused clock jumps to the next timer whenever all tasks wait. Every timeout would therefore
/// elapse before a server can reply.
pub(crate) fn require_real_time() -> Result<(), Error> {
    let before = tokio::time::Instant::now();
    let real = std::time::Instant::now();
    while real.elapsed().is_zero() {
        std::hint::spin_loop();
    }
    if before.elapsed().is_zero() {
        return Err(Error::PausedTime(
            "cannot start nodes while tokio's time is paused, because every timeout would elapse \
             before a node replies; remove `start_paused`, or connect to embedded nodes through a \
             `quorlock_testkit::embedded::PipeNet`",
        ));
    }
    Ok(())
}

/// Runs `call` on another thread, so that the caller's runtime keeps renewing its locks.
pub(crate) async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    match spawn_blocking(call).await.map_err(|error| error.try_into_panic()) {
        Ok(output) => output,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down, and is about to drop the caller.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Drops a value that owns servers on another thread, because removing containers takes seconds.
pub(crate) async fn stop(servers: impl Send + 'static) {
    unblock(move || drop(servers)).await;
}
