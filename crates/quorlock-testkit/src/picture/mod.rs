//! Draws a run as a timeline, with one lane for each client and each node.
//!
//! The output can be a self-contained HTML page, a fragment of such a page, or an SVG file.

mod lanes;
mod legend;
mod marks;
mod operation;
mod scene;
mod standalone;

use std::fmt::{self, Write as _};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::legend::{LegendEntry, Mark};
pub(crate) use self::operation::{Operation, millis, operations};
use self::scene::Scene;
use crate::history::History;

/// The script that makes a page's timelines zoomable. Without it, they are static images.
const SCRIPT: &str = include_str!("zoom.js");

/// An annotation on the timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// The time of the event.
    pub at: Duration,
    /// A description of a fault, or of an event that the library reported.
    ///
    /// The note is drawn in the lanes whose names appear in the text. A suffix such as `for 120 ms`
    /// gives it a duration.
    pub text: String,
}

/// A violated guarantee.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// A description of the violation.
    pub text: String,
    /// The times that are relevant to the violation, ending with the time when it was detected.
    /// This is empty if the violation is not tied to a particular time.
    pub moments: Vec<Duration>,
}

/// A named part of the run, such as a step of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chapter {
    /// The start and end times.
    pub span: RangeInclusive<Duration>,
    /// The name of the part.
    pub title: String,
}

/// Additional lanes for a setup that the run is compared with. They are drawn below the main lanes,
/// and their events come from the same history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Beside {
    /// The heading above these lanes. Any lines after the first are drawn as a description.
    pub title: String,
    /// The names of the clients in the comparison.
    pub workers: Vec<String>,
    /// The names of the nodes in the comparison.
    pub nodes: Vec<String>,
}

/// The contents of a timeline.
#[derive(Clone, Debug)]
pub struct Picture<'a> {
    /// The heading.
    pub title: String,
    /// The text below the heading, such as the command that reproduces the run.
    pub about: String,
    /// The names of the workers, which must match the client names in the history.
    pub workers: Vec<String>,
    /// The names of the nodes, as they appear in the notes.
    pub nodes: Vec<String>,
    /// The setup that the run is compared with, if any.
    pub beside: Option<Beside>,
    /// The workers' operations.
    pub history: &'a History,
    /// The faults and other events that affected nodes and clients.
    pub notes: &'a [Note],
    /// The parts of the run, in order.
    pub chapters: Vec<Chapter>,
    /// The violated guarantees. Each of the first few gets a close-up timeline.
    pub found: Vec<Found>,
    /// The heading and time range of the main timeline, or `None` to draw the whole run.
    pub part: Option<(String, RangeInclusive<Duration>)>,
}

impl Picture<'_> {
    /// Returns a self-contained HTML page.
    #[must_use]
    pub fn page(&self) -> String {
        let scene = Scene::of(self);
        let mut body = String::new();
        let (title, about) = (Text(&self.title), Text(&self.about));
        let _ = write!(body, "<h1>{title}</h1><p><code>{about}</code></p>");
        match self.found.len() {
            0 => body.push_str("<p>No violations were found.</p>"),
            _ => self.list_findings(&mut body),
        }
        scene.draw_close_ups(&mut body);
        let (heading, range) = self.range(&scene);
        let _ = write!(body, "<h2>{}</h2>", Text(heading));
        scene.draw_figure(&mut body, range);
        scene.write_legend(&mut body);
        document(&self.title, &body)
    }

    /// Returns the timeline and its legend as an HTML fragment, for the body of a [`document`].
    #[must_use]
    pub fn figure(&self) -> String {
        let scene = Scene::of(self);
        let mut body = String::new();
        scene.draw_figure(&mut body, self.range(&scene).1);
        scene.write_legend(&mut body);
        body
    }

    /// Returns an SVG file with the heading, a default legend and the timeline. Details that are
    /// visible only when zoomed in are omitted.
    #[must_use]
    pub fn svg(&self) -> String {
        self.svg_with_legend(&[])
    }

    /// Returns the same SVG file as [`svg`](Self::svg), with custom legend entries.
    ///
    /// Entries for marks that are not in the timeline are omitted. Marks that `legend` does not
    /// cover get their default entries.
    #[must_use]
    pub fn svg_with_legend(&self, legend: &[LegendEntry]) -> String {
        let scene = Scene::of(self);
        standalone::draw(self, &scene, &self.range(&scene).1, legend)
    }

    /// Like [`svg_with_legend`](Self::svg_with_legend), but shows only when each client held a
    /// lock, and not its requests.
    #[must_use]
    pub fn svg_without_operations(&self, legend: &[LegendEntry]) -> String {
        let scene = Scene::of(self).without_operations();
        standalone::draw(self, &scene, &self.range(&scene).1, legend)
    }

    fn range(&self, scene: &Scene<'_>) -> (String, RangeInclusive<Duration>) {
        let whole = || ("The whole run".to_owned(), Duration::ZERO..=scene.end);
        self.part.clone().unwrap_or_else(whole)
    }

    fn list_findings(&self, body: &mut String) {
        body.push_str("<ul class=\"found\">");
        for found in &self.found {
            let _ = write!(body, "<li>{}</li>", Text(&found.text));
        }
        body.push_str("</ul>");
    }
}

/// Returns a self-contained HTML page with the given title and body. Any timelines in the body are
/// zoomable.
#[must_use]
pub fn document(title: &str, body: &str) -> String {
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\"><title>{}</title>\
         <style>{STYLE}</style>{body}<script>{SCRIPT}</script></html>\n",
        Text(title)
    )
}

/// A wrapper that escapes its value for HTML when displayed.
#[derive(Clone, Copy, Debug)]
pub struct Text<T>(pub T);

impl<T: fmt::Display> fmt::Display for Text<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for c in self.0.to_string().chars() {
            match c {
                '<' => f.write_str("&lt;")?,
                '>' => f.write_str("&gt;")?,
                '&' => f.write_str("&amp;")?,
                '"' => f.write_str("&quot;")?,
                c => f.write_char(c)?,
            }
        }
        Ok(())
    }
}

/// The number of colors for leases on different locks. The style sheet calls them `r0`, `r1` and so
/// on.
pub(super) const COLORS: usize = 5;

/// The style sheet for both HTML pages and SVG files.
pub(super) const STYLE: &str = include_str!("page.css");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_escaped() {
        assert_eq!(Text("<a & \"b\">").to_string(), "&lt;a &amp; &quot;b&quot;&gt;");
    }
}
