//! Defines the results of a comparison with a conventional Redis lock.

use std::time::Duration;

use quorlock_testkit::{
    history::History,
    picture::{Beside, Note},
};
use serde::Serialize;

/// The row labels of the two servers in the timeline.
pub(crate) const SERVERS: [&str; 2] = ["primary", "replica"];

/// The results of a comparison.
#[derive(Debug)]
pub(crate) struct Comparison {
    pub(crate) summary: Summary,
    pub(crate) history: History,
    pub(crate) notes: Vec<Note>,
    /// The comparison's rows in the timeline, or `None` if it was skipped.
    pub(crate) lanes: Option<Beside>,
}

/// The `compare` section of the JSON report.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Summary {
    /// The heading in the HTML report.
    #[serde(skip)]
    pub(crate) heading: &'static str,
    /// The number of acquisitions of the conventional lock.
    pub(crate) turns: usize,
    /// The number of times that a client acquired that lock while the other client held it.
    pub(crate) two_holders: usize,
    /// The same counts for quorlock, if it ran on the same servers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) quorlock: Option<Counts>,
    /// A description of the result.
    pub(crate) seen: String,
    /// The reason why the comparison was skipped, if it was.
    pub(crate) skipped: Option<String>,
}

/// How often a lock was acquired, and how often another client held it at that moment.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Counts {
    pub(crate) turns: usize,
    pub(crate) two_holders: usize,
}

impl Comparison {
    /// Returns the result for a comparison that could not run. `name` precedes the word "comparison".
    pub(crate) fn skipped(name: &str, heading: &'static str, reason: String) -> Self {
        let seen = format!("The {name} comparison was skipped: {reason}.");
        let summary = Summary { heading, seen, skipped: Some(reason), ..Summary::default() };
        Self { summary, history: History::new(), notes: Vec::new(), lanes: None }
    }
}

/// Returns the note that marks a period in which two clients held the lock.
pub(crate) fn two_holders([a, b]: [&str; 2], from: Duration, until: Duration) -> Note {
    lasting(&format!("two holders: {a} and {b}"), from, until)
}

/// Returns a note for a period, in the form that the timeline draws as a bar.
pub(crate) fn lasting(text: &str, from: Duration, until: Duration) -> Note {
    Note { at: from, text: format!("{text} for {} ms", (until - from).as_millis()) }
}
