//! The workloads that `benches/instructions.rs` measures, which acquire locks on five fake
//! in-memory nodes.
//!
//! `main.rs` compares the resulting counts with the pinned ones.

mod fixture;
mod node;
mod reply;

pub use self::fixture::{Fixture, Operation, REPEATS};
pub use self::reply::UNCOUNTED_PATTERN;
