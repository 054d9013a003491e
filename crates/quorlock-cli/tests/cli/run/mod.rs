//! End-to-end tests of `quorlock run`, with one module for each area of its documented behavior.
//!
//! A test that needs a running command uses a TTL of at least three seconds. With one second, a
//! request times out after 50 ms, and other tests can keep the nodes busy for that long.

mod at_most;
mod cooldowns;
mod cron;
mod crontab_lines;
mod due;
mod emptied_output;
mod endings;
mod evictions;
mod exit_codes;
mod groups;
mod history;
mod history_alerts;
mod history_cost;
mod inherited;
mod jobs;
mod loss;
mod messages;
mod namespaces;
mod once;
mod planned_failovers;
mod quarantine;
mod recipes;
mod schedules;
mod screen;
mod setup;
mod sharing;
mod signals;
mod soak;
mod stalls;
mod status;
mod stopping;
mod terminal;
mod waiting;
