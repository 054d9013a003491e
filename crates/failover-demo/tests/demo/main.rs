//! Tests the demo by running its binary. All tests are in one executable, so that they wait
//! concurrently.

mod attached;
mod report;
mod script;
