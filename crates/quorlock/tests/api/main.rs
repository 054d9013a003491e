//! Tests the public API and the listings in the manual, without any nodes.

mod auto_traits;
mod deprecated;
mod manual;
#[cfg(feature = "schedule")]
mod schedule;
