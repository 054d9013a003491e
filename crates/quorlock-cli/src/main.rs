//! Defines the `quorlock` command line and dispatches to the subcommands.
//!
//! The help, the man page and the shell completions are generated from these definitions.

#![cfg_attr(not(unix), allow(dead_code, reason = "`run` only parses its options on this platform"))]

mod commands;
mod config;
mod failure;
mod help;
mod job;
mod membership;
mod nodes;
mod one_shot;
mod output;
mod prefixes;
mod queues;
mod scan_keys;
mod threads;
#[cfg(unix)]
mod unix;
mod usage;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use crate::commands::{admin, doctor, history, lease, locks, run, status, transfer};
use crate::config::ConfigArgs;
use crate::failure::finish;
use crate::output::print;
use crate::usage::report_usage;

/// Run commands under a distributed lock on Redis or Valkey
///
/// quorlock works like flock, but across hosts. A client holds a lock once it has acquired it on a
/// majority (a quorum) of independent Redis or Valkey servers, called nodes. A Sentinel group
/// (redis+sentinel://HOST,HOST,HOST/GROUP) or a Redis Cluster (redis+cluster://HOST,HOST,HOST) can
/// also be a node.
#[derive(Parser)]
#[command(name = "quorlock", version = env!("QUORLOCK_VERSION"), arg_required_else_help = true)]
#[command(after_help = help::SHORT_FOOTER)]
#[command(after_long_help = help::text(&help::sections()))]
struct Cli {
    /// Set the format of messages on standard error
    ///
    /// With json, each message is printed on its own line as an object with the fields "time" and
    /// "message".
    #[arg(long, global = true, value_name = "FORMAT", default_value = "text")]
    log_format: print::LogFormat,
    #[command(flatten)]
    config: ConfigArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Run(run::RunArgs),
    Status(status::StatusArgs),
    Jobs(history::JobsArgs),
    History(history::HistoryArgs),
    Locks(locks::LocksArgs),
    Hold(lease::HoldArgs),
    Extend(lease::ExtendArgs),
    Release(lease::ReleaseArgs),
    Export(transfer::export::ExportArgs),
    Import(transfer::import::ImportArgs),
    Bootstrap(admin::BootstrapArgs),
    Doctor(doctor::DoctorArgs),
    Completions(help::CompletionsArgs),
    /// Print the man page
    ///
    /// To read it, run `quorlock man | man -l -`.
    Man,
}

fn main() -> ExitCode {
    if let Some(code) = run::run_internal_role() {
        return code;
    }
    let Cli { config, log_format, command } = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return report_usage(error, Cli::command()),
    };
    print::set_format(log_format);
    match command {
        Command::Run(args) => run::run(&config, &args),
        Command::Status(args) => finish(status::status(&config, &args)),
        Command::Jobs(args) => finish(history::jobs(&config, &args)),
        Command::History(args) => finish(history::history(&config, &args)),
        Command::Locks(args) => finish(locks::locks(&config, &args)),
        Command::Hold(args) => finish(lease::hold(&config, args)),
        Command::Extend(args) => finish(lease::extend(&config, args)),
        Command::Release(args) => finish(lease::release(&config, args)),
        Command::Export(args) => finish(transfer::export::export(&config, &args)),
        Command::Import(args) => finish(transfer::import::import(&config, &args)),
        Command::Bootstrap(args) => finish(admin::bootstrap(&config, &args)),
        Command::Doctor(args) => doctor::doctor(&config, &args),
        Command::Completions(args) => finish(help::completions(Cli::command(), &args)),
        Command::Man => finish(help::man(Cli::command())),
    }
}
