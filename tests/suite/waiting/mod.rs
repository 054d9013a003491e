//! Waiting for a lock that another client holds.

mod contention;
pub(crate) mod notifications;
mod queues;
mod timeouts;
