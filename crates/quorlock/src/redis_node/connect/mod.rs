//! Connects to a node, and reconnects whenever the connection is lost.
//!
//! `task.rs` is the loop that does this. It opens each connection through `attempts.rs`, which runs
//! one or more attempts of `handshake.rs`, and learns from `silence.rs` when a node stops replying.
//!
//! A slow node looks like a dead one until its reply arrives. A timeout therefore reports the
//! failure and starts an alternative, but does not cancel what is in progress.

mod attempts;
pub(crate) mod handshake;
mod progress;
mod retries;
mod silence;
pub(crate) mod task;
