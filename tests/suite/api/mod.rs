//! The parts of the public API that are built on top of the lock.

mod blocking;
mod blocking_exit;
mod defaults;
mod errors;
mod foreign_executor;
mod formatting;
mod history;
mod holders;
mod in_memory;
mod job_lookups;
mod lease_transfer;
mod migration;
mod migration_page;
mod node_log;
mod observers;
mod run;
mod run_job;
mod run_once;
mod scheduled_jobs;
mod secrets;
mod several_runtimes;
mod stampede;
mod validity;
mod waiting_advice;
mod webhooks;
mod work_methods;
