//! Reads the subcommands from the help that clap generates, so that a table cannot leave one out.

use crate::environment::cli;
use crate::support::text;

pub(super) fn all() -> Vec<String> {
    let help = text(&cli().arg("-h").output().unwrap());
    let (_, rest) = help.split_once("Commands:\n").unwrap();
    let (list, _) = rest.split_once("\n\n").unwrap();
    // The further lines of a long description are indented more than the names.
    let entries = list.lines().filter(|line| !line.starts_with("   "));
    entries.map(|line| line.split_whitespace().next().unwrap().to_owned()).collect()
}

pub(super) fn accepts_several_names(subcommand: &str) -> bool {
    let help = text(&cli().args(["help", subcommand]).output().unwrap());
    help.contains("<NAME>...") || help.contains("[NAME]...")
}

/// Asserts that each of the `subcommands` starts one of the command `lines`.
#[track_caller]
pub(super) fn assert_covered(subcommands: &[String], lines: &[&str]) {
    assert!(!subcommands.is_empty(), "the help has an unexpected format");
    for subcommand in subcommands {
        let is_covered = lines.iter().any(|line| line.split(' ').next() == Some(subcommand));
        assert!(is_covered, "the table has no row for `{subcommand}`");
    }
}
