//! Reports a test that cannot run on this machine.

use std::fmt::Display;
use std::io::Write;

/// Prints that the current test, or a part of it, is skipped.
///
/// The test harness has no such outcome, and counts the test as passed. The line therefore bypasses
/// its output capture, so that users see it and `scripts/no-skips` can reject it.
#[doc(hidden)]
pub fn skip(reason: impl Display) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let reason = reason.to_string();
    let reason: Vec<&str> = reason.split_whitespace().collect();
    // A single write keeps the line together while other tests are printing.
    let line = format!("SKIPPED {test}: {}\n", reason.join(" "));
    let _ = std::io::stderr().write_all(line.as_bytes());
}
