//! Prints results and messages, in which the text of other people is harmless for a terminal.

use std::fmt::Display;
use std::io::{IsTerminal, Result, Write, stderr, stdout};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use serde_json::json;

/// How long a wait may be silent before it looks like a program that hangs.
pub(crate) const SILENCE: Duration = Duration::from_secs(1);

/// Prints one line of the result on standard output.
///
/// # Errors
///
/// Standard output is closed, or the disk is full.
pub(crate) fn print(line: &str) -> Result<()> {
    writeln!(stdout(), "{}", plain(line))
}

/// Prints one JSON object on standard output, as a line.
///
/// # Errors
///
/// Standard output is closed, or the disk is full.
pub(crate) fn print_json(value: &serde_json::Value) -> Result<()> {
    writeln!(stdout(), "{}", plain_json(value))
}

/// Writes characters that cannot be seen as escapes: a terminal would obey them, or show the text
/// in another order.
pub(crate) fn plain(text: &str) -> String {
    escaped(text, |char| char.escape_default().to_string())
}

/// Does the same to a JSON text without changing its meaning. JSON itself escapes only the
/// characters below the blank.
pub(crate) fn plain_json(value: &serde_json::Value) -> String {
    escaped(&value.to_string(), |char| format!("\\u{:04x}", u32::from(char)))
}

fn escaped(text: &str, escape: fn(char) -> String) -> String {
    let shown = |char| if is_hidden(char) { escape(char) } else { char.to_string() };
    text.chars().map(shown).collect()
}

fn is_hidden(char: char) -> bool {
    let changes_direction =
        matches!(char, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    char.is_control() || changes_direction
}

/// The form of the messages.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize, ValueEnum)]
pub(crate) enum LogFormat {
    // `quorlock: ...`
    #[default]
    Text,
    // One object a line, with `time` and `message`.
    Json,
}

static FORMAT: OnceLock<LogFormat> = OnceLock::new();

/// Sets the form of all messages of this process. Only the first call counts.
pub(crate) fn set_format(format: LogFormat) {
    let _ = FORMAT.set(format);
}

/// The form that was set, for other processes of this program.
pub(crate) fn format() -> LogFormat {
    FORMAT.get().copied().unwrap_or_default()
}

/// Prints one line. Never panics where standard error is closed or the disk is full, as `eprintln!`
/// does.
pub(crate) fn say(text: impl Display) {
    let text = text.to_string();
    let line = match format() {
        LogFormat::Json => {
            let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
            plain_json(&json!({ "time": time, "message": text }))
        }
        LogFormat::Text => format!("quorlock: {}", plain(&text)),
    };
    let _ = writeln!(stderr(), "{line}");
}

/// Whether standard error is a terminal, the journal of systemd, or the log of a container of
/// Kubernetes. `cron` would send by mail what is no fault.
pub(crate) fn is_read() -> bool {
    #[cfg(windows)]
    let is_journal = || Some(false);
    #[cfg(unix)]
    let is_journal = || {
        let file = rustix::fs::fstat(stderr()).ok()?;
        let journal = std::env::var("JOURNAL_STREAM").ok()?;
        Some(journal == format!("{}:{}", file.st_dev, file.st_ino))
    };
    stderr().is_terminal()
        || is_journal().unwrap_or_default()
        || std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_character_reaches_a_terminal_that_it_would_obey() {
        let text = "Käse\x1b[2J\n\u{9b}1m\u{202e}x";
        assert_eq!(plain(text), r"Käse\u{1b}[2J\n\u{9b}1m\u{202e}x");
        let json = plain_json(&text.into());
        assert_eq!(json, r#""Käse\u001b[2J\n\u009b1m\u202ex""#);
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }
}
