//! The resource names and client labels of a simulation, which vary in length.

use super::plan::Plan;

/// The limits in the reference, in bytes.
pub(super) const LONGEST_NAME: usize = 1024;
const LONGEST_LABEL: usize = 64;

/// Pads `start` to `length` bytes with characters that could confuse a parser.
pub(super) fn padded(start: &str, length: usize) -> String {
    let padding = " 1:%-".chars().cycle().take(length.saturating_sub(start.len()));
    start.chars().chain(padding).collect()
}

impl Plan {
    /// The name of a resource. Most names are short, which keeps timelines readable.
    pub(super) fn resource(&self, number: usize) -> String {
        let start = format!("r{number}");
        let mut dice = self.dice(&start);
        let length = match dice.below(20) {
            0 => LONGEST_NAME,
            1..4 => dice.below(LONGEST_NAME).min(dice.below(LONGEST_NAME)),
            _ => 0,
        };
        padded(&start, length)
    }

    /// The label of a client, which may be empty.
    pub(super) fn label(&self, client: usize) -> String {
        let mut dice = self.dice("labels");
        let length = match dice.below(if self.is_crowded() { 10 } else { 3 }) {
            0 => 0,
            1 => self.dice(&format!("c{client} label")).below(LONGEST_LABEL + 1),
            // Like host names, where `web-9` is followed by `web-10`.
            _ => 1 + dice.below(LONGEST_LABEL - 1) + usize::from(client * self.workers >= 9),
        };
        padded("", length)
    }
}
