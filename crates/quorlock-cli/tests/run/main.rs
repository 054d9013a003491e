//! `quorlock run`, as a user sees it: one file for each kind of promise in its help.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "everything here is a part of tests")]

mod at_most;
mod cron;
mod exit_codes;
mod inherited;
mod loss;
mod messages;
mod namespaces;
mod once;
mod schedules;
mod screen;
mod signals;
mod soak;
mod status;
#[path = "../support/mod.rs"]
mod support;
mod terminal;
