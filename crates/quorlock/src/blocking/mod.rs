//! Locks for code that is not async: the same calls, which block the thread.
//!
//! ```no_run
//! # fn main() -> Result<(), quorlock::Error> {
//! let redlock = quorlock::Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"]).build_blocking()?;
//! redlock.lock("invoice:42").run(|_guard| println!("charged"))?;
//! # Ok(()) }
//! ```

pub(crate) mod handle;
mod request;

pub use self::handle::{
    Blocking, BlockingGuard as Guard, BlockingLockRequest as LockRequest,
    BlockingReadGuard as ReadGuard, BlockingReadRequest as ReadRequest, BlockingRedlock as Redlock,
    BlockingTryLockRequest as TryLockRequest, BlockingTryReadRequest as TryReadRequest,
};
