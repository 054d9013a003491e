//! Connects to a node, and reconnects whenever the connection is lost.
//!
//! `task.rs` is the loop that does this. It opens each connection through `attempts.rs`, which runs
//! one or more attempts of `handshake.rs`.

mod attempts;
pub(crate) mod handshake;
mod retries;
pub(crate) mod task;
