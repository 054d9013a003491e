//! Draws the marks in the lanes: leases, operations, faults and violations.

use std::fmt::Write as _;
use std::time::Duration;

use super::lanes::{Kind, Label, Lane, View, WIDTH};
use super::operation::{Operation, millis};
use super::{COLORS, Found, Note, Text};
use crate::checker::Hold;

/// Draws a note in the lanes that it mentions, or above the lanes if it mentions none.
pub(super) fn draw_note(body: &mut String, view: &View, note: &Note) {
    let until = until(note);
    if !view.shows(note.at, until) {
        return;
    }
    let (y, height) = (view.top - 4.0, 4.0);
    let lanes = lanes(view, &note.text);
    let rows = lanes.iter().map(|lane| match lane.kind {
        // An overlap is drawn on top of the leases.
        Kind::Worker if class(&note.text) == "overlap" => (lane.y + 3.0, 15.0),
        Kind::Worker => (lane.y + 10.0, 10.0),
        Kind::Node => (lane.y + 5.0, 20.0),
    });
    let rows: Vec<(f64, f64)> = if lanes.is_empty() { vec![(y, height)] } else { rows.collect() };
    for (y, height) in rows {
        let _ = write!(
            body,
            "<rect class=\"{}\" x=\"{}\" y=\"{y}\" width=\"{}\" height=\"{height}\"><title>{} ms: {}</title></rect>",
            class(&note.text),
            millis(note.at),
            width(note.at, until),
            millis(note.at),
            Text(&note.text)
        );
    }
}

/// Labels a note's bars in node lanes with its first word, if that fits.
pub(super) fn label_note(body: &mut String, view: &View, note: &Note) {
    let until = until(note);
    let word = note.text.split([' ', ':']).next().unwrap_or_default();
    let nodes = lanes(view, &note.text).into_iter().filter(|lane| lane.kind == Kind::Node);
    for lane in nodes.filter(|_| view.shows(note.at, until)) {
        let y = lane.y + 19.0;
        Label { from: note.at, until, y, text: word, short: "" }.draw(body, view);
    }
}

/// Draws a vertical line at the time when a violation was detected.
pub(super) fn draw_finding(body: &mut String, view: &View, found: &Found) {
    let Some(at) = found.moments.last().filter(|at| view.shows(**at, **at)) else { return };
    let _ = write!(
        body,
        "<path class=\"finding\" d=\"M{} 0v{}\"><title>{}</title></path>",
        millis(*at),
        view.height,
        Text(&found.text)
    );
}

/// Returns the width of a time span, which is at least one microsecond.
pub(super) fn width(from: Duration, until: Duration) -> String {
    millis(until.saturating_sub(from).max(Duration::from_micros(1)))
}

/// Returns the lanes of the nodes that `text` mentions. If there are none, returns the lanes of the
/// workers of the clients that it mentions.
fn lanes<'a>(view: &'a View, text: &str) -> Vec<&'a Lane> {
    let of = |kind: Kind| view.lanes.iter().filter(move |lane| lane.kind == kind);
    let nodes: Vec<&Lane> = of(Kind::Node).filter(|lane| mentions(text, &lane.name)).collect();
    if !nodes.is_empty() {
        return nodes;
    }
    let client = |worker: &str| worker.split('.').next().unwrap_or_default().to_owned();
    of(Kind::Worker).filter(|lane| mentions(text, &client(&lane.name))).collect()
}

/// Returns whether `text` contains `name` as a whole word.
fn mentions(text: &str, name: &str) -> bool {
    let is_part = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    !name.is_empty()
        && text.match_indices(name).any(|(at, _)| {
            let (before, after) = (&text[..at], &text[at + name.len()..]);
            !is_part(before.chars().next_back()) && !is_part(after.chars().next())
        })
}

/// Parses a note's duration from a suffix such as `for 120 ms`.
fn length(note: &str) -> Option<Duration> {
    let (_, length) = note.rsplit_once(" for ")?;
    length.strip_suffix(" ms")?.parse().ok().map(Duration::from_millis)
}

fn until(note: &Note) -> Duration {
    note.at + length(&note.text).unwrap_or_default()
}

/// Returns the CSS class of a note: an informational event, overlapping leases, or a fault.
fn class(note: &str) -> &'static str {
    if note.contains(" hears") || note.contains(" repaired ") || note.starts_with("promoted") {
        "event"
    } else if note.starts_with("two holders") {
        "overlap"
    } else {
        "fault"
    }
}

const BAR: f64 = 16.0;

/// Draws an operation as a thin bar below the leases.
pub(super) fn draw_operation(body: &mut String, lane: &Lane, operation: &Operation, end: Duration) {
    let event = &operation.event;
    let labels: Vec<String> = operation.moments().into_iter().map(|(_, labels)| labels).collect();
    let _ = write!(
        body,
        "<rect class=\"{}\" x=\"{}\" y=\"{}\" width=\"{}\" height=\"6\"><title>{}: {} ({} to {} ms)</title></rect>",
        operation.class(),
        millis(event.inv),
        lane.y + BAR + 5.0,
        width(event.inv, event.ret.unwrap_or(end)),
        Text(&event.client),
        Text(labels.join(", ")),
        millis(event.inv),
        event.ret.map_or_else(|| "?".to_owned(), millis)
    );
}

/// The rows within a lane, one for each resource that the worker held.
#[derive(Debug)]
pub(super) struct Rows<'a> {
    pub(super) lane: &'a Lane,
    /// The indices of the resources, which also determine their colors.
    pub(super) resources: Vec<usize>,
}

impl Rows<'_> {
    /// Returns the top edge and the height of a resource's row.
    fn row_bounds(&self, resource: usize) -> (f64, f64) {
        let number = self.resources.iter().position(|other| *other == resource);
        let height = BAR / self.resources.len().max(1) as f64;
        (self.lane.y + 3.0 + height * number.unwrap_or_default() as f64, height - 1.0)
    }

    /// Draws a lease.
    pub(super) fn draw_hold(&self, body: &mut String, resource: usize, hold: &Hold) {
        let (y, height) = self.row_bounds(resource);
        let _ = write!(
            body,
            "<rect class=\"r{}\" x=\"{}\" y=\"{y:.1}\" width=\"{}\" height=\"{height:.1}\"><title>{}: {}</title></rect>",
            resource % COLORS,
            millis(hold.from),
            width(hold.from, hold.until),
            Text(&hold.resource),
            Text(hold),
        );
    }

    /// Draws all leases on a resource as one shape. Leases are merged if the gap between them is
    /// too small to see.
    pub(super) fn draw_summary<'b>(
        &self,
        body: &mut String,
        view: &View,
        resource: usize,
        holds: impl Iterator<Item = &'b Hold>,
    ) {
        let (y, height) = self.row_bounds(resource);
        let smallest = view.length.div_f64(WIDTH);
        let mut bars: Vec<(Duration, Duration)> = Vec::new();
        for hold in holds.filter(|hold| hold.counted() && view.shows(hold.from, hold.until)) {
            match bars.last_mut().filter(|last| hold.from < last.1 + smallest) {
                Some(last) => last.1 = last.1.max(hold.until),
                None => bars.push((hold.from, hold.until)),
            }
        }
        let _ = write!(body, "<path class=\"r{}\" d=\"", resource % COLORS);
        for (from, until) in bars {
            let (x, width) = (from.as_secs_f64() * 1e3, (until - from).as_secs_f64() * 1e3);
            let _ = write!(body, "M{x:.1} {y:.1}h{width:.1}v{height:.1}h-{width:.1}z");
        }
        body.push_str("\"><title>zoom in to see each lease</title></path>");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_duration_is_parsed_from_the_note() {
        assert_eq!(length("freeze of n3 for 120 ms"), Some(Duration::from_millis(120)));
        assert_eq!(length("freeze of n3"), None);
    }

    #[test]
    fn names_match_as_whole_words_including_hyphens() {
        assert!(mentions("frozen: node-1 for 5 ms", "node-1"));
        assert!(mentions("freeze of n1", "n1"));
        assert!(!mentions("frozen: node-10 for 5 ms", "node-1"));
        assert!(!mentions("freeze of n1", ""));
    }
}
