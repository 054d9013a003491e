//! Lays out a timeline: its lanes, headings, chapters and time axis.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::operation::millis;
use super::{Chapter, Picture, Text};

/// The width of the picture in SVG units, which all sizes here use. If scripts are disabled, the
/// browser scales the picture to the width of the page.
pub(super) const WIDTH: f64 = 1000.0;
/// The width of the column of lane names.
pub(super) const NAME_WIDTH: f64 = 104.0;
/// The left margin of names and headings.
pub(super) const INDENT: f64 = 8.0;
/// The height of a line of text.
pub(super) const LINE: f64 = 20.0;
const LANE: f64 = 32.0;
/// The space above the comparison's heading.
const SECTION_GAP: f64 = 16.0;
/// The height of the chapter bar, which is drawn only if there are chapters.
pub(super) const CHAPTERS: f64 = 20.0;
const AXIS: f64 = 20.0;

/// The row of one client or node.
#[derive(Debug)]
pub(super) struct Lane {
    pub(super) name: String,
    pub(super) kind: Kind,
    /// The position of the top edge.
    pub(super) y: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Worker,
    Node,
}

/// The layout of one time range of a run.
#[derive(Debug)]
pub(super) struct View {
    pub(super) from: Duration,
    pub(super) length: Duration,
    /// The position of the top edge of the lane area.
    pub(super) top: f64,
    pub(super) height: f64,
    pub(super) lanes: Vec<Lane>,
    headings: Vec<Heading>,
}

/// A line of text between lanes.
#[derive(Debug)]
struct Heading {
    class: &'static str,
    text: String,
    top: f64,
}

impl View {
    /// Lays out a lane for every node, and for every worker in `active_clients`.
    pub(super) fn new(
        picture: &Picture<'_>,
        range: &RangeInclusive<Duration>,
        active_clients: &BTreeSet<&str>,
    ) -> Self {
        let (from, until) = (*range.start(), *range.end());
        let top = if picture.chapters.is_empty() { AXIS } else { CHAPTERS + AXIS };
        let length = (until - from).max(Duration::from_micros(1));
        let mut view =
            Self { from, length, top, height: top, lanes: Vec::new(), headings: Vec::new() };
        view.add(&picture.workers, &picture.nodes, active_clients);
        if let Some(beside) = &picture.beside {
            view.height += SECTION_GAP;
            for (index, line) in beside.title.lines().enumerate() {
                view.add_heading(if index == 0 { "heading" } else { "about" }, line);
            }
            view.add(&beside.workers, &beside.nodes, active_clients);
        }
        view
    }

    fn add(&mut self, workers: &[String], nodes: &[String], active_clients: &BTreeSet<&str>) {
        let workers = workers.iter().filter(|name| active_clients.contains(name.as_str()));
        self.add_group("Clients", Kind::Worker, workers);
        self.add_group("Redis nodes", Kind::Node, nodes.iter());
    }

    fn add_group<'a>(&mut self, title: &str, kind: Kind, names: impl Iterator<Item = &'a String>) {
        for (index, name) in names.enumerate() {
            if index == 0 {
                self.add_heading("group", title);
            }
            self.lanes.push(Lane { name: name.clone(), kind, y: self.height });
            self.height += LANE;
        }
    }

    fn add_heading(&mut self, class: &'static str, text: &str) {
        self.headings.push(Heading { class, text: text.to_owned(), top: self.height });
        self.height += LINE;
    }

    /// Returns the lane of a worker.
    pub(super) fn worker(&self, name: &str) -> Option<&Lane> {
        self.lanes.iter().find(|lane| lane.kind == Kind::Worker && lane.name == name)
    }

    pub(super) fn until(&self) -> Duration {
        self.from + self.length
    }

    pub(super) fn shows(&self, from: Duration, until: Duration) -> bool {
        until >= self.from && from <= self.until()
    }

    /// Returns the horizontal position of a time. Times outside the range are clamped to its edges.
    pub(super) fn x(&self, at: Duration) -> f64 {
        let share = at.saturating_sub(self.from).as_secs_f64() / self.length.as_secs_f64();
        NAME_WIDTH + share.min(1.0) * (WIDTH - NAME_WIDTH)
    }

    /// Returns whether `text` fits between two times.
    pub(super) fn fits(&self, text: &str, from: Duration, until: Duration) -> bool {
        text.chars().count() as f64 * CHAR_WIDTH + LABEL_PADDING <= self.x(until) - self.x(from)
    }

    /// Opens a nested `<svg>` element whose horizontal unit is one millisecond, so that zooming
    /// only has to change its `viewBox`.
    pub(super) fn open_time(&self, body: &mut String) {
        let (from, length, height) = (millis(self.from), millis(self.length), self.height);
        let _ = write!(
            body,
            "<svg class=\"time\" x=\"{NAME_WIDTH}\" y=\"0\" width=\"{}\" height=\"{height}\" \
             viewBox=\"{from} 0 {length} {height}\" preserveAspectRatio=\"none\">",
            WIDTH - NAME_WIDTH
        );
    }

    /// Draws the background and name of each lane.
    pub(super) fn draw_lanes(&self, body: &mut String) {
        for Lane { name, kind, y } in &self.lanes {
            let class = if *kind == Kind::Worker { "worker" } else { "node" };
            let _ = write!(
                body,
                "<rect class=\"lane {class}\" x=\"{NAME_WIDTH}\" y=\"{y}\" width=\"100%\" height=\"{}\"/>\
                 <text x=\"{INDENT}\" y=\"{}\">{}</text>",
                LANE - 2.0,
                y + LANE / 2.0 + 3.0,
                Text(name)
            );
        }
    }

    /// Draws the headings between the lanes, and the captions of the chapter bar and the time axis.
    pub(super) fn draw_headings(&self, body: &mut String) {
        if self.top > AXIS {
            draw_text(body, "about", INDENT, -1.0, "Step");
        }
        draw_text(body, "about", INDENT, self.top - AXIS, "Time");
        for Heading { class, text, top } in &self.headings {
            draw_text(body, class, INDENT, *top, text);
        }
    }
}

/// Draws one line of text, which is [`LINE`] units tall and starts at `top`.
pub(super) fn draw_text(body: &mut String, class: &str, x: f64, top: f64, text: &str) {
    let baseline = top + LINE - 6.0;
    let _ =
        write!(body, "<text class=\"{class}\" x=\"{x}\" y=\"{baseline}\">{}</text>", Text(text));
}

/// The maximum number of intervals between grid lines.
const MAX_INTERVALS: u64 = 10;

/// Draws a labeled bar for each visible chapter.
pub(super) fn draw_chapters(body: &mut String, view: &View, chapters: &[Chapter]) {
    for (number, chapter) in (1..).zip(chapters) {
        let (from, until) = (*chapter.span.start(), *chapter.span.end());
        if !view.shows(from, until) {
            continue;
        }
        let title = Text(&chapter.title);
        let _ = write!(
            body,
            "<g class=\"chapter\" data-from=\"{}\" data-until=\"{}\"><title>{number}: {title}</title>\
             <rect x=\"{:.1}\" y=\"0\" width=\"{:.1}\" height=\"{}\"/>",
            millis(from),
            millis(until),
            view.x(from),
            (view.x(until) - view.x(from) - 1.0).max(1.0),
            CHAPTERS - 3.0
        );
        let long = format!("{number}. {}", chapter.title);
        let label = Label { from, until, y: 13.0, text: &long, short: &number.to_string() };
        label.draw(body, view);
        body.push_str("</g>");
    }
}

/// Draws the time axis, with grid lines at round times. `zoom.js` redraws it after zooming.
pub(super) fn draw_axis(body: &mut String, view: &View) {
    let steps = [1, 2, 5].into_iter().cycle().zip((0..3 * 12).map(|n| 10_u64.pow(n / 3)));
    let whole = u64::try_from(view.length.as_micros()).unwrap_or(u64::MAX);
    let step = steps
        .map(|(n, power)| n * power)
        .find(|step| whole / step <= MAX_INTERVALS)
        .unwrap_or(whole);
    let from = u64::try_from(view.from.as_micros()).unwrap_or(u64::MAX);
    let first = from.next_multiple_of(step);
    let decimals =
        [1_000_000, 100_000, 10_000, 1_000, 100, 10].into_iter().position(|unit| step % unit == 0);
    let (top, bottom) = (view.top, view.height);
    let _ = write!(
        body,
        "<g class=\"axis\" data-x=\"{NAME_WIDTH}\" data-top=\"{top}\" data-bottom=\"{bottom}\">"
    );
    for at in (0..=MAX_INTERVALS).map(|n| first + n * step).take_while(|at| *at <= from + whole) {
        let at = Duration::from_micros(at);
        let (x, seconds) = (view.x(at), at.as_secs_f64());
        let _ = write!(
            body,
            "<line x1=\"{x:.1}\" y1=\"{top}\" x2=\"{x:.1}\" y2=\"{bottom}\"/>\
             <text x=\"{:.1}\" y=\"{}\">{seconds:.*} s</text>",
            // Keep the last label inside the picture.
            x.min(WIDTH - 16.0),
            top - 6.0,
            decimals.unwrap_or(6)
        );
    }
    body.push_str("</g>");
}

/// The approximate width of a character. `zoom.js` duplicates this value and [`LABEL_PADDING`].
const CHAR_WIDTH: f64 = 6.3;
const LABEL_PADDING: f64 = 8.0;

/// A label for a time span. It is shown only if it fits, which `zoom.js` reevaluates after zooming.
#[derive(Debug)]
pub(super) struct Label<'a> {
    pub(super) from: Duration,
    pub(super) until: Duration,
    pub(super) y: f64,
    pub(super) text: &'a str,
    /// The fallback if `text` does not fit.
    pub(super) short: &'a str,
}

impl Label<'_> {
    pub(super) fn draw(&self, body: &mut String, view: &View) {
        let fits = |text: &&str| view.fits(text, self.from, self.until);
        let shown = [self.text, self.short].into_iter().find(fits).unwrap_or_default();
        let _ = write!(
            body,
            "<text class=\"label\" x=\"{:.1}\" y=\"{}\" data-from=\"{}\" data-until=\"{}\" data-text=\"{}\" \
             data-short=\"{}\">{}</text>",
            view.x(self.from) + LABEL_PADDING / 2.0,
            self.y,
            millis(self.from),
            millis(self.until),
            Text(self.text),
            Text(self.short),
            Text(shown)
        );
    }
}
