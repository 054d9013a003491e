//! Statistics: latency histograms for one run, and the median and range across rounds.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// Measured values, by name.
pub(crate) type Figures = BTreeMap<String, f64>;

/// Stores a figure under `name`.
pub(crate) fn note(figures: &mut Figures, name: &str, value: f64) {
    figures.insert(name.to_owned(), value);
}

/// The largest duration that a histogram can store. Longer durations are recorded as this value.
const LONGEST: Duration = Duration::from_secs(60);
const DIGITS: u8 = 3;

/// The latencies of acquisitions and releases, and the number of failures.
#[derive(Debug)]
pub(crate) struct Tally {
    acquire: Histogram<u64>,
    release: Histogram<u64>,
    in_window: u64,
    pub(crate) failures: u64,
    pub(crate) last_failure: Option<String>,
}

impl Tally {
    pub(crate) fn new() -> Self {
        Self {
            acquire: histogram(),
            release: histogram(),
            in_window: 0,
            failures: 0,
            last_failure: None,
        }
    }

    pub(crate) fn acquired(&mut self, took: Duration) {
        record(&mut self.acquire, took);
    }

    /// Records a release. One that finishes after the window counts as a cycle, but does not count
    /// toward the rate.
    pub(crate) fn released(&mut self, took: Duration, in_window: bool) {
        record(&mut self.release, took);
        self.in_window += u64::from(in_window);
    }

    pub(crate) fn failed(&mut self, why: String) {
        self.failures += 1;
        self.last_failure = Some(why);
    }

    /// Returns how many locks were acquired and released.
    pub(crate) fn cycles(&self) -> u64 {
        self.release.len()
    }

    pub(crate) fn add_figures(&self, figures: &mut Figures, window: Duration) {
        for (name, times) in [("acquire", &self.acquire), ("release", &self.release)] {
            note(figures, &format!("{name}_p50_us"), micros(times.value_at_quantile(0.5)));
            note(figures, &format!("{name}_p99_us"), micros(times.value_at_quantile(0.99)));
            note(figures, &format!("{name}_max_us"), micros(times.max()));
        }
        note(figures, "cycles", self.cycles() as f64);
        note(figures, "cycles_per_s", self.in_window as f64 / window.as_secs_f64());
        note(figures, "failures", self.failures as f64);
    }
}

/// Returns an empty histogram of nanoseconds.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_max(nanos(LONGEST), DIGITS)
        .expect("the histogram's constant bounds should be valid")
}

pub(crate) fn record(times: &mut Histogram<u64>, took: Duration) {
    times.saturating_record(nanos(took).max(1));
}

pub(crate) fn micros(nanos: u64) -> f64 {
    nanos as f64 / 1e3
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

/// The median, minimum and maximum of some values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// Returns the spread of `values`, or `None` if there are none.
    pub(crate) fn of(values: &[f64]) -> Option<Self> {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let (min, max) = (*sorted.first()?, *sorted.last()?);
        Some(Self { median: median(&sorted), min, max })
    }
}

/// Returns the median. For an even number of values, that is the mean of the middle two.
fn median(sorted: &[f64]) -> f64 {
    let middle = sorted.len() / 2;
    match sorted.len() % 2 {
        0 => f64::midpoint(sorted[middle - 1], sorted[middle]),
        _ => sorted[middle],
    }
}

/// Returns `value / base`, or `None` if `base` or the result is not finite.
pub(crate) fn ratio(value: f64, base: f64) -> Option<f64> {
    let ratio = value / base;
    (base.is_finite() && ratio.is_finite()).then_some(ratio)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_counts_only_cycles_within_the_window() {
        let mut tally = Tally::new();
        for in_window in [true, true, false] {
            tally.acquired(Duration::from_micros(100));
            tally.released(Duration::from_micros(50), in_window);
        }
        tally.failed("why".to_owned());
        let mut figures = Figures::new();
        tally.add_figures(&mut figures, Duration::from_millis(500));
        assert_eq!(figures["cycles_per_s"], 4.0);
        assert_eq!((figures["cycles"], figures["failures"]), (3.0, 1.0));
        assert!((figures["acquire_p50_us"] - 100.0).abs() < 1.0, "{figures:?}");
        assert_eq!(tally.last_failure.as_deref(), Some("why"));
    }

    #[test]
    fn the_median_is_the_middle_one_or_between_the_two() {
        let median = |values: &[f64]| Spread::of(values).map(|spread| spread.median);
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[7.0]), Some(7.0));
        assert_eq!(median(&[9.0, 1.0]), Some(5.0));
        assert_eq!(median(&[9.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 3.0, 100.0]), Some(3.5));
    }

    #[test]
    fn a_spread_includes_the_minimum_and_maximum() {
        let spread = Spread::of(&[3.0, -1.0, 2.0]).unwrap();
        assert_eq!((spread.min, spread.max), (-1.0, 3.0));
    }

    #[test]
    fn a_ratio_needs_something_to_divide_by() {
        assert_eq!(ratio(3.0, 2.0), Some(1.5));
        assert_eq!(ratio(3.0, 0.0), None);
        assert_eq!(ratio(f64::INFINITY, 2.0), None);
        assert_eq!(ratio(2.0, f64::INFINITY), None);
        assert_eq!(ratio(0.0, 2.0), Some(0.0));
    }
}
