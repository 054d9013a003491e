//! Defines the marks of a timeline and the legend that explains them.

use std::fmt::Write as _;

use super::{COLORS, Text};

/// A kind of mark on a timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mark {
    /// A lease on the lock with this name.
    Lease(String),
    /// Two clients holding the same lock at the same time.
    Overlap,
    /// The empty background of a node's lane.
    Healthy,
    /// A fault.
    Fault,
    /// A fault that is so short that it appears as a vertical line.
    BriefFault,
    /// An event other than a fault, such as a repair or the promotion of a replica.
    Event,
    /// An acquisition in progress.
    Acquire,
    /// A renewal in progress.
    Renew,
    /// A release or a write in progress.
    Release,
    /// The loss of a lock, or the exit of a client.
    Lost,
    /// The time at which a violation was detected.
    Violation,
}

/// One entry of a legend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LegendEntry {
    /// The marks that the entry explains. Each one gets a color sample.
    pub marks: Vec<Mark>,
    /// The explanation. About 60 characters fit in an SVG file.
    pub text: String,
}

impl LegendEntry {
    /// Creates an entry that explains `marks` with `text`.
    pub fn new(marks: impl IntoIterator<Item = Mark>, text: impl Into<String>) -> Self {
        Self { marks: marks.into_iter().collect(), text: text.into() }
    }
}

impl Mark {
    /// Returns the mark's CSS class, or `None` for a lease on a lock that is not in `resources`.
    pub(super) fn class(&self, resources: &[String]) -> Option<String> {
        let class = match self {
            Self::Lease(name) => {
                let index = resources.iter().position(|resource| resource == name)?;
                return Some(format!("r{}", index % COLORS));
            }
            Self::Overlap => "overlap",
            Self::Healthy => "lane node",
            Self::Fault | Self::BriefFault => "fault",
            Self::Event => "event",
            Self::Acquire => "acquire",
            Self::Renew => "renew",
            Self::Release => "release",
            Self::Lost => "lost",
            Self::Violation => "finding",
        };
        Some(class.to_owned())
    }

    /// Returns the width and height of the mark's color sample, which mimics the mark's shape.
    pub(super) fn sample_size(&self) -> (f64, f64) {
        match self {
            Self::Lease(_) | Self::Overlap | Self::Healthy | Self::Fault | Self::Event => {
                (24.0, 12.0)
            }
            Self::Acquire | Self::Renew | Self::Release => (24.0, 5.0),
            Self::Lost => (2.0, 6.0),
            Self::BriefFault | Self::Violation => (2.0, 14.0),
        }
    }
}

/// Returns the default entries for a timeline with leases on `resources`.
pub(super) fn defaults(resources: &[String]) -> Vec<LegendEntry> {
    let leases = resources.iter().map(|name| {
        LegendEntry::new([Mark::Lease(name.clone())], format!("client holds the lock \"{name}\""))
    });
    let others = [
        (Mark::Overlap, "two clients hold the same lock"),
        (Mark::Acquire, "acquiring"),
        (Mark::Renew, "renewing"),
        (Mark::Release, "releasing or writing"),
        (Mark::Lost, "lock lost, or client exited"),
        (Mark::Fault, "fault"),
        (Mark::Event, "other event"),
        (Mark::Violation, "violation detected"),
    ];
    leases.chain(others.map(|(mark, text)| LegendEntry::new([mark], text))).collect()
}

/// Returns the entries for the marks that appear in the SVG markup `timeline`: first those from
/// `custom`, and then default entries for the remaining marks.
pub(super) fn for_timeline(
    timeline: &str,
    resources: &[String],
    custom: &[LegendEntry],
) -> Vec<LegendEntry> {
    let is_drawn = |mark: &Mark| {
        mark.class(resources).is_some_and(|class| timeline.contains(&format!("class=\"{class}\"")))
    };
    let is_custom = |mark: &Mark| custom.iter().any(|entry| entry.marks.contains(mark));
    let remaining =
        defaults(resources).into_iter().filter(|entry| !entry.marks.iter().any(is_custom));
    let mut entries: Vec<LegendEntry> = custom.iter().cloned().chain(remaining).collect();
    entries.retain_mut(|entry| {
        entry.marks.retain(is_drawn);
        !entry.marks.is_empty()
    });
    entries
}

/// Writes the default legend as an HTML paragraph.
pub(super) fn write_html(body: &mut String, resources: &[String]) {
    body.push_str("<p class=\"legend\">");
    for LegendEntry { marks, text } in defaults(resources) {
        body.push_str("<span style=\"white-space:nowrap\">");
        for mark in marks {
            let (class, (width, height)) = (mark.class(resources), mark.sample_size());
            let _ = write!(
                body,
                "<b class=\"{}\" style=\"width:{width}px;height:{height}px\"></b>",
                class.unwrap_or_default()
            );
        }
        let _ = write!(body, "{}</span> ", Text(text));
    }
    body.push_str("<br>Hover over a mark for details.</p>");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_legend_covers_exactly_the_marks_that_are_drawn() {
        let timeline = r#"<rect class="r0"/><rect class="fault"/><rect class="acquire"/>"#;
        let lease = |name: &str| Mark::Lease(name.to_owned());
        let custom = [
            LegendEntry::new([lease("a"), lease("unused")], "a custom text"),
            LegendEntry::new([Mark::Overlap], "not drawn"),
        ];
        let expected = [
            LegendEntry::new([lease("a")], "a custom text"),
            LegendEntry::new([Mark::Acquire], "acquiring"),
            LegendEntry::new([Mark::Fault], "fault"),
        ];
        assert_eq!(for_timeline(timeline, &["a".to_owned()], &custom), expected);
    }
}
