//! The manual: what `--help` and the man page say behind the options, and the completions for
//! shells.

use std::io::{self, Write, stdout};

use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};

use crate::config::{PRECEDENCE, SETTINGS};
use crate::failure::{Code, Failure};

/// A table with a heading, and maybe with a text before it.
pub(crate) struct Section {
    pub(crate) title: &'static str,
    pub(crate) text: &'static str,
    pub(crate) rows: Vec<(String, &'static str)>,
}

/// In characters. If one text is longer, all have lines of their own.
const LONGEST_IN_TABLE: usize = 90;

const EXIT_STATUS: [(Code, &str); 7] = [
    (Code::Success, "Success"),
    (Code::NotSucceeded, "`quorlock status`: the run of a job has not succeeded"),
    (Code::NoQuorum, "Too few nodes can be reached, or they were started just now"),
    (Code::Held, "Another client holds the lock"),
    (Code::Nested, "The command that runs `quorlock` is under this lock already"),
    (Code::Lost, "The lock was lost"),
    (Code::Misuse, "Wrong arguments or settings"),
];

const ENVIRONMENT: [(&str, &str); 3] = [
    ("QUORLOCK_CONFIG", "The settings file"),
    ("QUORLOCK_NODES, ...", "Each setting of the file: its name in capitals behind QUORLOCK_"),
    ("NO_COLOR", "No colours, also on a terminal"),
];

const EXAMPLES: [(&str, &str); 6] = [
    (
        "quorlock run --once-since 02:00 nightly -- ./nightly.sh",
        "Have a nightly job succeed once, on whichever machine",
    ),
    ("quorlock status --watch nightly", "See which machine does it"),
    ("quorlock hold --ttl 60s --lease deploy.lease deploy", "Lock for the next commands"),
    ("quorlock release --lease deploy.lease", "End that"),
    ("quorlock bootstrap", "Use new servers at once"),
    ("quorlock doctor", "Find out what is wrong with the nodes: see its own exit codes"),
];

const RUN_ENVIRONMENT: [(&str, &str); 5] = [
    ("QUORLOCK_NAME", "The names that are locked, with commas between them"),
    ("QUORLOCK_VALID_UNTIL", "A file with the time at which the lock ends, as /proc/uptime counts"),
    (
        "QUORLOCK_FENCING_TOKEN",
        "With --fenced: a number that is larger than that of every earlier holder",
    ),
    (
        "QUORLOCK_ONCE",
        "With --once and --once-since: the label, so that a late run reports on the right day",
    ),
    (
        "QUORLOCK_NODES",
        "As it was, but without passwords. A `quorlock` under the command has the settings of its caller, unless it names nodes",
    ),
];

const RUN_EXIT_STATUS: [(Code, &str); 7] = [
    (Code::NoQuorum, "Too few nodes can be reached, or they were started just now"),
    (Code::Held, "Another client holds the lock. -E sets another code"),
    (Code::Nested, "The command that runs `quorlock` is under one of these locks already"),
    (Code::Lost, "The lock was lost, or --max-hold was over, and the command was ended"),
    (Code::Misuse, "Wrong arguments or settings"),
    (Code::NotExecutable, "The command cannot be executed"),
    (Code::NotFound, "There is no such command"),
];

const RUN_LIMITS: [(&str, &str); 7] = [
    (
        "macOS",
        "Only the process group of the command is ended, not what leaves it: daemons, `setsid`, `timeout`, jobs of an interactive shell, the command of another `quorlock run`. Only Linux finds those, and sets QUORLOCK_VALID_UNTIL",
    ),
    (
        "Suspended machines",
        "When the machine or container wakes up, the command runs for some milliseconds before it is ended, and another client may have the lock. Where that matters, let the store check the fencing token",
    ),
    (
        "Other users",
        "Their processes cannot be ended: write `sudo quorlock run ..`, not `quorlock run .. sudo ..`",
    ),
    (
        "Daemons",
        "They are ended with the command when the lock is lost or a signal ends the command. Start them through the service manager",
    ),
    (
        "Work elsewhere",
        "What the command has started on another host, in a container or in a service is not ended",
    ),
    (
        "kill -9",
        "If `quorlock` and `ql-keeper` are killed at the same moment, Linux kills the command too, but not what it has started",
    ),
    (
        "Surroundings",
        "Standard descriptors that were closed are /dev/null for the command, SIGPIPE and SIGCHLD have their default actions, and no signal is blocked",
    ),
];

/// The rows of a section about words.
fn rows(of: &[(&str, &'static str)]) -> Vec<(String, &'static str)> {
    of.iter().map(|(term, text)| ((*term).to_owned(), *text)).collect()
}

/// The rows of a section about exit codes.
fn codes(of: &[(Code, &'static str)]) -> Vec<(String, &'static str)> {
    of.iter().map(|(code, text)| ((*code as u8).to_string(), *text)).collect()
}

/// The sections behind the options.
pub(crate) fn sections() -> [Section; 4] {
    [
        Section { title: "Files", text: PRECEDENCE, rows: rows(&SETTINGS) },
        Section { title: "Environment", text: "", rows: rows(&ENVIRONMENT) },
        Section {
            title: "Exit status",
            text: "`quorlock run` ends with the exit code of its command, if that was not ended.",
            rows: codes(&EXIT_STATUS),
        },
        Section { title: "Examples", text: "", rows: rows(&EXAMPLES) },
    ]
}

/// The sections behind the options of `quorlock run`.
pub(crate) fn sections_of_run() -> [Section; 3] {
    [
        Section { title: "Environment of the command", text: "", rows: rows(&RUN_ENVIRONMENT) },
        Section {
            title: "Exit status",
            text: "That of the command, also if a signal has ended it. Without one:",
            rows: codes(&RUN_EXIT_STATUS),
        },
        Section { title: "Limits", text: "", rows: rows(&RUN_LIMITS) },
    ]
}

/// Sections as plain text, for the end of `--help`.
pub(crate) fn text(sections: &[Section]) -> String {
    let shown = |Section { title, text, rows }: &Section| {
        let width = rows.iter().map(|(term, _)| term.len()).max().unwrap_or_default();
        let is_table = rows.iter().all(|(_, text)| text.len() <= LONGEST_IN_TABLE);
        let text = text.lines().map(|line| format!("  {line}\n"));
        let rows = rows.iter().map(|(term, text)| {
            if is_table {
                format!("  {term:width$}  {text}\n")
            } else {
                format!("  {term}\n      {text}\n")
            }
        });
        format!("{title}:\n{}", text.chain(rows).collect::<String>())
    };
    sections.iter().map(shown).collect::<Vec<_>>().join("\n")
}

/// Print the completions for a shell
///
/// For bash: quorlock completions bash > ~/.local/share/bash-completion/completions/quorlock
#[derive(Args, Debug)]
pub(crate) struct CompletionsArgs {
    shell: Shell,
}

pub(crate) fn completions(mut command: Command, args: &CompletionsArgs) -> Result<(), Failure> {
    // Into memory first, since the generator panics where it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "quorlock", &mut script);
    Ok(stdout().write_all(&script)?)
}

pub(crate) fn man(command: Command) -> Result<(), Failure> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let page = Man::new(command.clone());
    let mut out = Vec::new();
    page.render_title(&mut out)?;
    page.render_name_section(&mut out)?;
    page.render_synopsis_section(&mut out)?;
    page.render_options_section(&mut out)?;
    heading("SH", "COMMANDS", &mut out)?;
    for command in command.get_subcommands() {
        of_command(command.clone(), &mut out)?;
    }
    heading("SH", "MORE ABOUT QUORLOCK RUN", &mut out)?;
    for section in sections_of_run() {
        of_section("SS", section.title, &section, &mut out)?;
    }
    for section in sections() {
        of_section("SH", &section.title.to_uppercase(), &section, &mut out)?;
    }
    Ok(stdout().write_all(&out)?)
}

fn of_section(kind: &str, title: &str, section: &Section, out: &mut Vec<u8>) -> io::Result<()> {
    heading(kind, title, out)?;
    let mut roff = Roff::new();
    roff.text([roman(section.text)]);
    for (term, text) in &section.rows {
        roff.control("TP", []).text([bold(term)]).text([roman(*text)]);
    }
    roff.to_writer(out)
}

/// A command as a part of the page: how it is called, what it does, and its own options.
fn of_command(mut command: Command, out: &mut Vec<u8>) -> io::Result<()> {
    let usage = command.render_usage().to_string();
    heading("SS", usage.trim_start_matches("Usage: "), out)?;
    let page = Man::new(command.mut_args(|arg| {
        let is_common = arg.is_global_set() || arg.get_id() == "help";
        arg.hide(is_common)
    }));
    let mut text = Vec::new();
    page.render_description_section(&mut text)?;
    page.render_options_section(&mut text)?;
    // The sections of a page are paragraphs here.
    for line in String::from_utf8_lossy(&text).lines() {
        writeln!(out, "{}", if line.starts_with(".SH") { ".PP" } else { line })?;
    }
    Ok(())
}

fn heading(kind: &str, text: &str, out: &mut Vec<u8>) -> io::Result<()> {
    let mut roff = Roff::new();
    roff.control(kind, [text]);
    roff.to_writer(out)
}
