//! Tests that a busy service on healthy nodes gets no error and raises no alarm.
//!
//! The simulation cannot check this, because its checks must tolerate faults.

mod checks;
mod driver;
mod outages;
mod regressions;
mod sweep;
mod workload;
