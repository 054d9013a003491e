//! Jobs that succeed once, built on the lock.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `claim` | Decides whether a client may start a run. Start here. |
//! | `obstacle` | Describes the quarantine that has made a lock request give up. |
//! | `attempt` | Runs the work, and records its outcome. |
//! | `request`, `records` | Provide `run_job` and the other public methods. |
//! | `completion` | Writes and looks up the records that prove a success. |
//! | `history` | Stores attempts for `quorlock jobs`. |
//! | `schedule` | Starts runs when they are due. |

pub(crate) mod attempt;
pub(crate) mod claim;
pub(crate) mod completion;
pub(crate) mod history;
pub(crate) mod obstacle;
mod records;
pub(crate) mod request;
#[cfg(feature = "schedule")]
pub(crate) mod schedule;
#[cfg(test)]
mod tests;
pub(crate) mod transfer;
