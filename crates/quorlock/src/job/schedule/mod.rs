//! Jobs that run on a schedule.
//!
//! The library and the CLI share the rules in the first five modules, so a service and a crontab
//! agree on which run is due and on whether it has succeeded.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `syntax` | Parses a schedule, and looks up its time zone. |
//! | `runs` | Finds the runs of a schedule, and their IDs. |
//! | `record` | Decides what the completion records say about a run. |
//! | `clock_check` | Compares the host's clock with the nodes' clocks. |
//! | `eviction_check` | Refuses a run whose record may have been evicted. |
//! | `latest_run` | Stores what the instances of a service share about the latest attempted run. |
//! | `standby` | Decides what one instance of a service does next. |
//! | `instance` | Carries out those decisions. |
//! | `scheduled_job` | Provides the public API. |

pub(crate) mod clock_check;
pub(crate) mod eviction_check;
mod instance;
pub(crate) mod latest_run;
pub(crate) mod record;
pub(crate) mod runs;
pub(crate) mod scheduled_job;
mod standby;
pub(crate) mod syntax;
