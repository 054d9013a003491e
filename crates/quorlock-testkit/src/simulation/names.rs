//! Generates resource names and client labels of varying lengths.

use super::plan::Plan;

/// The documented maximum lengths, in bytes.
pub(super) const MAX_NAME_LEN: usize = 1024;
const MAX_LABEL_LEN: usize = 64;

/// Pads `start` to `length` bytes with characters that could confuse a parser.
pub(super) fn padded(start: &str, length: usize) -> String {
    let padding = " 1:%-".chars().cycle().take(length.saturating_sub(start.len()));
    start.chars().chain(padding).collect()
}

impl Plan {
    /// Returns the name of a resource. Most names are short, which keeps timelines readable.
    pub(super) fn resource(&self, number: usize) -> String {
        let start = format!("r{number}");
        let mut dice = self.dice(&start);
        let length = match dice.below(20) {
            0 => MAX_NAME_LEN,
            1..4 => dice.below(MAX_NAME_LEN).min(dice.below(MAX_NAME_LEN)),
            _ => 0,
        };
        padded(&start, length)
    }

    /// Returns a client's label, which may be empty.
    pub(super) fn label(&self, client: usize) -> String {
        let mut dice = self.dice("labels");
        let length = match dice.below(if self.is_crowded() { 10 } else { 3 }) {
            0 => 0,
            1 => self.dice(&format!("c{client} label")).below(MAX_LABEL_LEN + 1),
            // Imitate host names, which grow by one character from `web-9` to `web-10`.
            _ => 1 + dice.below(MAX_LABEL_LEN - 1) + usize::from(client * self.workers >= 9),
        };
        padded("", length)
    }
}
