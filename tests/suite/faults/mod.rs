//! Tests for failures of nodes and of client processes.

mod nodes;
mod processes;
mod testing_page;
