//! Relates a schedule to the scheduler that starts the CLI on this host.
//!
//! The library decides which run a start belongs to. These modules choose the time zone, and warn if
//! the scheduler may read the schedule differently.

pub(crate) mod dialects;
pub(crate) mod zone;
