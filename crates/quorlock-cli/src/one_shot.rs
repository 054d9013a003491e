//! Detects and waits for files that can be read only once, such as named pipes, `<(...)` and
//! `/dev/stdin`.

use std::fmt::Display;
use std::io;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use quorlock::seam::cli::config::files;
pub(crate) use quorlock::seam::cli::config::files::{is_descriptor, is_one_shot, is_stream};

use crate::output::print::{PROGRESS_DELAY, is_stderr_watched, say};
use crate::threads::spawn_scoped;

/// The interval at which [`wait_for`] checks for signals.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `operation`, which may block on `file` until another process acts. A termination signal
/// ends the wait by terminating this process, so call this only while no lock is held.
///
/// If the wait is long and [someone is likely to read](is_stderr_watched) standard error, prints
/// what it is waiting for.
///
/// # Errors
///
/// Fails without running `operation` if no thread can be started.
pub(crate) fn wait_for<T: Send>(
    file: impl Display,
    operation: impl FnOnce() -> T + Send,
) -> io::Result<T> {
    #[cfg(target_os = "linux")]
    let signals = crate::unix::signals::InitSignals::catch();
    let (running, finished) = channel::<()>();
    let mut start = Some(Instant::now());
    thread::scope(|scope| {
        let thread = spawn_scoped(scope, move || {
            let _running = running;
            operation()
        })?;
        while finished.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            #[cfg(target_os = "linux")]
            if let Some(signals) = &signals {
                signals.exit_if_pending();
            }
            if start.take_if(|start| start.elapsed() > PROGRESS_DELAY).is_some()
                && is_stderr_watched()
            {
                say(format_args!("waiting for another process to open or close {file}"));
            }
        }
        Ok(thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// Like [`files::read_bytes`], but a signal can end the wait for a pipe.
pub(crate) fn read_bytes(path: &Path, max_kib: usize) -> Result<Vec<u8>, String> {
    let read = || files::read_bytes(path, max_kib);
    if !is_stream(path) {
        return read();
    }
    wait_for(path.display(), read).map_err(|error| files::unreadable(path, error))?
}
