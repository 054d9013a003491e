//! Carries commands to one server and replies back, over a single connection.
//!
//! `transport/` opens the byte stream, `pipeline/` matches replies to commands, and `login.rs`
//! authenticates. `tracking.rs` and `notices.rs` handle the messages that the server pushes.
//! Nothing here reconnects, or knows about the node's state.

pub(crate) mod credentials;
pub(crate) mod in_flight;
pub(crate) mod login;
pub(crate) mod notices;
pub(crate) mod pending_steps;
pub(crate) mod pipeline;
pub(crate) mod tracking;
pub(crate) mod transport;
