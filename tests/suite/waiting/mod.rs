//! Waiting for a lock that another client holds.

mod contention;
mod dead_waiters;
mod estimates;
mod long_waits;
pub(crate) mod notifications;
mod order;
pub(crate) mod progress;
mod queue_faults;
pub(crate) mod queues;
mod slots;
mod timeouts;
