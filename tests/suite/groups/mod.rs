//! Tests of groups, which are nodes whose primary can change.
//!
//! `scripted` provides witnesses that say whatever a test wants, for tests in paused time. `real`
//! starts real servers. Without one, its tests report that they were skipped.

mod failover;
mod few_sentinels;
mod maintenance;
mod max_ttl;
mod objections;
mod overload;
mod real;
pub(crate) mod scripted;
mod setup;
mod slow;
mod tenures;
mod witnesses;
