//! Tests for failures of nodes and of client processes.

mod nodes;
pub(crate) mod processes;
