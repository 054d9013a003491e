//! Reports the progress of an export or import, and what it has left out.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

use crate::output::print::{LogFormat, format, say};

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// Formats a number with a noun, as in `1 node` or `2 nodes`.
pub(super) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// A running count on the terminal, which is erased when it is dropped.
pub(super) struct Progress {
    is_shown: bool,
    drawn: Option<Instant>,
    width: usize,
}

impl Progress {
    pub(super) fn new(is_wanted: bool) -> Self {
        let is_shown = is_wanted && stderr().is_terminal() && format() == LogFormat::Text;
        Self { is_shown, drawn: None, width: 0 }
    }

    pub(super) fn show(&mut self, count: usize) {
        if self.is_shown && self.drawn.is_none_or(|drawn| drawn.elapsed() >= REDRAW_INTERVAL) {
            let line = format!("quorlock: records so far: {count}");
            let _ = write!(stderr(), "{line}\r");
            self.drawn = Some(Instant::now());
            self.width = line.len();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.drawn.is_some() {
            let _ = write!(stderr(), "{}\r", " ".repeat(self.width));
        }
    }
}

/// Why something was not copied.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Omission {
    Damaged,
    Occupied,
    DeniedList,
    FullList,
}

/// For each reason, the first key of a node that was affected, and whether there were others.
#[derive(Default)]
pub(super) struct Omissions(BTreeMap<Omission, (String, bool)>);

impl Omissions {
    pub(super) fn add(&mut self, reason: Omission, key: &[u8]) {
        let key = String::from_utf8_lossy(key);
        let (first, has_more) = self.0.entry(reason).or_insert_with(|| (key.to_string(), false));
        *has_more |= *first != key;
    }

    pub(super) fn contains(&self, reason: Omission) -> bool {
        self.0.contains_key(&reason)
    }

    pub(super) fn report(&self, node: &str) {
        for (reason, (first, has_more)) in &self.0 {
            let keys = format!("`{first}`{} on {node}", if *has_more { " and others" } else { "" });
            say(match reason {
                Omission::Damaged => format!("left out damaged or oversized data in {keys}"),
                Omission::Occupied => format!(
                    "cannot merge with the damaged or oversized data in {keys}; delete it, and \
                     repeat the import"
                ),
                Omission::DeniedList => format!(
                    "left out {keys}, because this user's ACL permissions do not cover the list of \
                     jobs of a longer prefix"
                ),
                Omission::FullList => format!(
                    "some jobs did not fit into {keys}, so `quorlock jobs` may not list them; make \
                     room with `quorlock history --forget NAME`, and repeat the import"
                ),
            });
        }
    }
}
