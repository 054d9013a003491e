//! A blocking API for synchronous code.
//!
//! The types in this module mirror the async API, but their methods block the calling thread.
//! Create a handle with [`Builder::build_blocking`](crate::Builder::build_blocking). You do not
//! need a tokio runtime, because the handle runs its own on a background thread.
//!
//! ```no_run
//! # fn main() -> Result<(), quorlock::Error> {
//! let redlock = quorlock::Redlock::builder(["redis://10.0.0.1", "redis://10.0.0.2", "redis://10.0.0.3"]).build_blocking()?;
//! redlock.lock("invoice:42").run(|_guard| println!("charged"))?;
//! # Ok(()) }
//! ```

mod background;
pub(crate) mod handle;
mod job;
mod request;

pub use self::handle::{
    Blocking, BlockingGuard as Guard, BlockingLockRequest as LockRequest,
    BlockingReadGuard as ReadGuard, BlockingReadRequest as ReadRequest, BlockingRedlock as Redlock,
    BlockingTryLockRequest as TryLockRequest, BlockingTryReadRequest as TryReadRequest,
};
