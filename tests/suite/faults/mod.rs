//! Tests for failures of nodes and of client processes.

mod nodes;
mod processes;
mod shop;
mod testing_page;
