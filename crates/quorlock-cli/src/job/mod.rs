//! Provides what the subcommands know about jobs: which run is due, and what happened to earlier runs.
//!
//! `once.rs` determines the current run, with `schedule/` and `program.rs`. For a job's history,
//! `read.rs` asks the nodes, `timeline.rs` decides what their replies mean, and `show.rs` formats the
//! result.

pub(crate) mod once;
pub(crate) mod program;
pub(crate) mod read;
pub(crate) mod schedule;
pub(crate) mod show;
pub(crate) mod timeline;
mod wrappers;
