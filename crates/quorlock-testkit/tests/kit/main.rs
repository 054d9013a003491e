//! Tests the test kit and its programs. All tests are in one executable, so that those that wait
//! overlap with those that compute.

mod chaos;
mod embedded;
mod groups;
mod model;
mod nodes;
mod proxy;
mod raw;
mod recording;
mod simulate;
