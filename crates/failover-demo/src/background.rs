//! Runs a future on its own thread, so that its blocking calls cannot stall the script.

use std::panic::resume_unwind;

use tokio::{runtime::Handle, sync::oneshot, task::spawn_blocking};

/// Runs `work` on its own thread, and returns its output.
///
/// # Cancel safety
///
/// If the future is dropped, that thread drops `work`. The runtime waits for the thread at shutdown.
pub(crate) async fn on_own_thread<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let (_keep_running, canceled) = oneshot::channel::<()>();
    let runtime = Handle::current();
    let until_canceled = async move {
        tokio::select! {
            biased;
            _ = canceled => None,
            output = work => Some(output),
        }
    };
    match spawn_blocking(move || runtime.block_on(until_canceled)).await {
        Ok(output) => output.expect("only dropping this future should cancel the work"),
        Err(error) => resume_unwind(error.into_panic()),
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, sync::mpsc, time::Duration};

    use super::*;

    const WITHIN: Duration = Duration::from_mins(1);

    #[tokio::test]
    async fn work_that_blocks_does_not_stall_the_callers_task() {
        let (sender, receiver) = mpsc::channel();
        let blocking = on_own_thread(async move { receiver.recv_timeout(WITHIN) });
        let (received, _) = tokio::join!(blocking, async { sender.send(()) });
        assert_eq!(received, Ok(()));
    }

    #[tokio::test]
    async fn canceled_work_is_dropped() {
        let (alive, dropped) = mpsc::channel::<()>();
        let (started, has_started) = oneshot::channel();
        let work = async move {
            let _alive = alive;
            started.send(()).unwrap();
            pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = on_own_thread(work) => unreachable!(),
            _ = has_started => {}
        }
        assert_eq!(dropped.recv_timeout(WITHIN), Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
