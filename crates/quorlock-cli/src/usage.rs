//! Reports mistakes in the command line, and replaces clap's tips where they would mislead.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use quorlock::seam::cli::is_file_contents;

use crate::config::{SETTINGS, variable_name};
use crate::failure::Code;
use crate::output::print::say;

/// Options that other tools have, each with its equivalent here. clap compares only the spelling.
const EQUIVALENT_OPTIONS: [(&str, &str); 4] =
    [("timeout", "wait"), ("nonblock", "no-wait"), ("cron", "schedule"), ("url", "nodes")];

/// Prints clap's help output or usage error, and returns the corresponding exit status.
pub(crate) fn report_usage(mut error: clap::Error, cli: Command) -> ExitCode {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    correct_tips(&mut error, cli, &args);
    if error.use_stderr() && quotes_login(&error.to_string()) {
        say(format_args!(
            "{}: a URL is in the wrong place, and is not shown because it may contain a password; \
             pass the nodes with `--nodes` or `QUORLOCK_NODES`",
            error.kind()
        ));
    } else if quotes_file_contents(&error) {
        say(format_args!(
            "{}: it is not shown, because it looks like a file's contents or a secret; see `--help` \
             for how to pass the file's path",
            error.kind()
        ));
    } else {
        // Ignore write errors, such as a closed standard output or a full disk.
        let _ = error.print();
    }
    if error.use_stderr() { Code::Misuse } else { Code::Success }.into()
}

fn correct_tips(error: &mut clap::Error, mut cli: Command, args: &[OsString]) {
    // This adds the global options to the subcommands.
    cli.build();
    let mut command = args.iter().find_map(|arg| cli.find_subcommand(arg)).unwrap_or(&cli).clone();
    let mut tips = Vec::new();
    if let Some(tip) = equivalent(error, &command) {
        tips.push(tip.into());
        error.remove(ContextKind::SuggestedArg);
        error.remove(ContextKind::SuggestedSubcommand);
        // clap's usage line includes the option that it would have suggested.
        error.insert(ContextKind::Usage, ContextValue::StyledStr(command.render_usage()));
    }
    if is_about_separator(error) {
        error.remove(ContextKind::Suggested);
        if !args.iter().any(|arg| arg == "--") {
            tips.push(
                "check the options, and put '--' between the lock name and the command".into(),
            );
        }
    }
    if !tips.is_empty() {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
}

/// Returns a tip that names what replaces an unknown subcommand, or an unknown option of `command`.
fn equivalent(error: &clap::Error, command: &Command) -> Option<String> {
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let name = error.get(ContextKind::InvalidSubcommand)?.to_string();
            (name == "unlock").then(|| "use 'release' instead".to_owned())
        }
        ErrorKind::UnknownArgument => {
            let argument = error.get(ContextKind::InvalidArg)?.to_string();
            let name = argument.strip_prefix("--")?;
            equivalent_option(name, command).or_else(|| equivalent_setting(name))
        }
        _ => None,
    }
}

fn equivalent_option(name: &str, command: &Command) -> Option<String> {
    let (_, option) = EQUIVALENT_OPTIONS.into_iter().find(|(other, _)| *other == name)?;
    let exists = command.get_arguments().any(|arg| arg.get_long() == Some(option));
    exists.then(|| format!("did you mean '--{option}'?"))
}

fn equivalent_setting(name: &str) -> Option<String> {
    let name = name.replace('-', "_");
    let exists = SETTINGS.iter().any(|(setting, _)| *setting == name);
    exists.then(|| {
        format!("set '{name}' in the configuration file, or with {}", variable_name(&name))
    })
}

/// Returns whether `quorlock run` would fail like this without its `--`. clap advises putting `--`
/// before the command's first option, which turns the program into a lock name.
fn is_about_separator(error: &clap::Error) -> bool {
    let mentions = |kind, text| error.get(kind).is_some_and(|it| it.to_string().contains(text));
    match error.kind() {
        ErrorKind::MissingRequiredArgument => mentions(ContextKind::InvalidArg, "<COMMAND>"),
        ErrorKind::UnknownArgument => {
            mentions(ContextKind::Usage, "-- <COMMAND>") && mentions(ContextKind::Suggested, "'--")
        }
        _ => false,
    }
}

/// Returns whether a usage error quotes a URL that may contain credentials.
fn quotes_login(message: &str) -> bool {
    message.split_once("://").is_some_and(|(_, rest)| {
        rest.contains('@') || rest.to_ascii_lowercase().contains("password=")
    })
}

/// Returns whether a usage error quotes an unexpected argument such as a lease or a private key.
fn quotes_file_contents(error: &clap::Error) -> bool {
    let argument = match error.kind() {
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        _ => None,
    };
    argument.is_some_and(|argument| is_file_contents(&argument.to_string()))
}
