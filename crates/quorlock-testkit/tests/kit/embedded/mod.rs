//! Tests the embedded node's commands, scripts, clock and faults, and compares it with a real
//! server. Network faults are tested in `proxy.rs`.

mod collections;
mod commands;
mod connections;
mod differential;
mod faults;
mod pubsub;
mod scripts;
mod tracking;
