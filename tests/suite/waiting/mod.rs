//! Waiting for a lock that another client holds.

mod batches;
mod busy_service;
mod canceled_waits;
mod contention;
mod dead_waiters;
mod estimates;
mod fleet;
mod handovers;
mod limits;
mod long_waits;
mod mixed_quorums;
mod notifications;
mod order;
mod overload;
mod popular_names;
mod progress;
mod queue_costs;
mod queue_faults;
mod queues;
mod retry_limit;
mod slots;
mod slow_server;
mod spread_retries;
mod steady_load;
mod timeouts;
