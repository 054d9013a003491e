//! Releasing a lock, explicitly or by dropping a guard, future or handle.

mod basics;
mod cancellation;
mod hold_at_least;
mod lifetimes;
mod own_thread;
mod replaced_connections;
mod second_holders;
mod shutdown;
mod unusable_nodes;
