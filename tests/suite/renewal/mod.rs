//! Renewing a held lock, and reporting its loss.

mod automatic;
pub(crate) mod blocked_during_faults;
mod blocked_workers;
mod clock_drift;
mod late_replies;
mod loss;
mod manual;
mod outages;
