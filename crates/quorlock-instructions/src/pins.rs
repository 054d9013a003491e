//! The pinned counts of instructions and system calls: their text format, and their comparison with measured counts.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// How far a count may differ from its pin, in percent.
///
/// This allows for minor compiler versions and random hash seeds, but is small enough to catch an
/// extra loop. The counts of system calls are so small that they must be exact.
const TOLERANCE: u64 = 5;

/// The count of each benchmark, and the compiler that produced the code.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Pins {
    /// The compiler version, which affects the counts as much as the source does.
    pub(crate) compiler: String,
    pub(crate) counts: BTreeMap<String, u64>,
}

impl Pins {
    /// Returns a message for each count that is missing, has no pin, or is outside the tolerance.
    pub(crate) fn violations(&self, found: &Self) -> Vec<String> {
        let gone = self.counts.keys().filter(|name| !found.counts.contains_key(*name));
        let gone = gone.map(|name| format!("{name}: pinned, but not counted"));
        let counted = found.counts.iter().filter_map(|(name, &count)| {
            let Some(&pin) = self.counts.get(name) else {
                return Some(format!("{name}: {count} found, but no pin"));
            };
            let (margin, delta) = (pin * TOLERANCE / 100, change(pin, count));
            match count {
                _ if count > pin + margin => Some(format!("{delta}, which is too many")),
                _ if count + margin < pin => {
                    Some(format!("{delta}: update the pin to preserve this improvement"))
                }
                _ => None,
            }
            .map(|what| format!("{name}: {pin} expected, {count} found, {what}"))
        });
        gone.chain(counted).collect()
    }

    /// Formats a table of the measured counts and their changes relative to the pins.
    pub(crate) fn table(&self, found: &Self) -> String {
        let row = |(name, &count): (&String, &u64)| {
            let delta = self.counts.get(name).map(|&pin| change(pin, count)).unwrap_or_default();
            format!("{name:24} {count:9} {delta:>8}\n")
        };
        found.counts.iter().map(row).collect()
    }
}

fn change(pin: u64, count: u64) -> String {
    format!("{:+.2}%", (count as f64 - pin as f64) / pin.max(1) as f64 * 100.0)
}

impl FromStr for Pins {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut pins = Self::default();
        for line in text.lines() {
            if let Some(compiler) = line.strip_prefix("# ") {
                compiler.clone_into(&mut pins.compiler);
                continue;
            }
            let (name, count) =
                line.split_once(' ').ok_or_else(|| format!("invalid pin: {line}"))?;
            let count = count.parse().map_err(|_| format!("invalid count: {line}"))?;
            pins.counts.insert(name.to_owned(), count);
        }
        Ok(pins)
    }
}

impl fmt::Display for Pins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# {}", self.compiler)?;
        self.counts.iter().try_for_each(|(name, count)| writeln!(f, "{name} {count}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pins(counts: &[(&str, u64)]) -> Pins {
        let counts = counts.iter().map(|&(name, count)| (name.to_owned(), count)).collect();
        Pins { compiler: "rustc 1".to_owned(), counts }
    }

    #[test]
    fn counts_outside_the_tolerance_are_reported_in_both_directions() {
        let pinned = pins(&[("a", 1000)]);
        for near in [950, 1000, 1050] {
            assert_eq!(pinned.violations(&pins(&[("a", near)])), [""; 0]);
        }
        let message = |count| pinned.violations(&pins(&[("a", count)])).concat();
        assert_eq!(message(1051), "a: 1000 expected, 1051 found, +5.10%, which is too many");
        assert!(message(949).ends_with("-5.10%: update the pin to preserve this improvement"));
    }

    #[test]
    fn every_count_has_a_pin_and_every_pin_a_count() {
        let violations = pins(&[("a", 1), ("b", 2)]).violations(&pins(&[("b", 2), ("c", 3)]));
        assert_eq!(violations, ["a: pinned, but not counted", "c: 3 found, but no pin"]);
    }

    #[test]
    fn pins_round_trip_and_malformed_lines_are_rejected() {
        let pinned = pins(&[("a", 1), ("b.c", 2)]);
        assert_eq!(pinned.to_string().parse(), Ok(pinned));
        assert!("a".parse::<Pins>().is_err() && "a b".parse::<Pins>().is_err());
    }
}
