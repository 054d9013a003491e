//! Describes the outcome of a step and computes its statistics.

use std::{fmt, time::Duration};

use quorlock_testkit::checker::{Ended, Hold};

/// The result of a finished step.
#[derive(Clone, Debug)]
pub(crate) struct StepResult {
    pub(crate) name: &'static str,
    /// The step's name in the JSON report.
    pub(crate) id: &'static str,
    pub(crate) expected: &'static str,
    pub(crate) outcome: Outcome,
    /// The start and end times of the step.
    pub(crate) span: (Duration, Duration),
    /// The longest interval in which no client held the workers' lock.
    pub(crate) unavailable: Duration,
    /// The latencies of uncontended acquisitions.
    pub(crate) acquires: Vec<Duration>,
}

/// The outcome of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The step went as expected.
    Expected(String),
    /// The step did not go as expected.
    Unexpected(String),
    /// The step was not run or not checked, for the given reason.
    Skipped(String),
}

impl Outcome {
    /// Returns a description of what was observed.
    pub(crate) fn text(&self) -> String {
        match self {
            Self::Expected(text) | Self::Unexpected(text) => text.clone(),
            Self::Skipped(reason) => format!("skipped: {reason}"),
        }
    }

    /// Returns whether the step went as expected, or `None` if it was skipped.
    pub(crate) fn ok(&self) -> Option<bool> {
        match self {
            Self::Expected(_) => Some(true),
            Self::Unexpected(_) => Some(false),
            Self::Skipped(_) => None,
        }
    }

    /// Returns the outcome as a short status label.
    pub(crate) fn verdict(&self) -> &'static str {
        match self {
            Self::Expected(_) => "ok",
            Self::Unexpected(_) => "NOT AS EXPECTED",
            Self::Skipped(_) => "SKIPPED",
        }
    }
}

/// The median and 99th percentile of a set of durations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Percentiles(Option<(Duration, Duration)>);

impl Percentiles {
    pub(crate) fn of(durations: impl IntoIterator<Item = Duration>) -> Self {
        let mut sorted: Vec<Duration> = durations.into_iter().collect();
        sorted.sort_unstable();
        let at = |percent: usize| sorted.get((sorted.len() * percent).div_ceil(100).max(1) - 1);
        Self(at(50).copied().zip(at(99).copied()))
    }

    /// Returns both values in milliseconds, as two columns of five characters.
    pub(crate) fn columns(self) -> String {
        let Some((median, high)) = self.0 else { return "    -     -".to_owned() };
        let column = |duration: Duration| {
            let millis = duration.as_secs_f64() * 1e3;
            let decimals = if millis < 10.0 { 2 } else { 0 };
            format!("{millis:5.decimals$}")
        };
        format!("{} {}", column(median), column(high))
    }
}

impl fmt::Display for Percentiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = |duration: Duration| duration.as_secs_f64() * 1e3;
        match self.0 {
            Some((median, high)) => f.pad(&format!("{:.2} / {:.2}", millis(median), millis(high))),
            None => f.pad("-"),
        }
    }
}

/// Returns the handover latencies: the time from the start of a release until a client that was
/// already waiting holds the lock. `holds` must be the leases on one resource, ordered by start
/// time.
pub(crate) fn handovers(holds: &[Hold]) -> impl Iterator<Item = Duration> {
    holds.array_windows().filter_map(|[old, new]| {
        let waiting = new.asked < old.until && new.from >= old.until;
        (old.ended == Ended::Released && waiting).then(|| new.from - old.until)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(asked: u64, from: u64, until: u64) -> Hold {
        let ms = Duration::from_millis;
        Hold {
            client: "w".to_owned(),
            attempt: from,
            resource: "r".to_owned(),
            asked: ms(asked),
            from: ms(from),
            until: ms(until),
            ended: Ended::Released,
            token: None,
        }
    }

    #[test]
    fn a_handover_counts_only_if_the_next_holder_was_waiting() {
        let holds = [hold(0, 1, 10), hold(5, 13, 20), hold(21, 25, 30)];
        let found: Vec<Duration> = handovers(&holds).collect();
        assert_eq!(found, [Duration::from_millis(3)]);
    }

    #[test]
    fn percentiles_are_formatted_with_a_dash_for_no_samples() {
        assert_eq!(Percentiles::of([]).to_string(), "-");
        assert_eq!(Percentiles::of([Duration::from_millis(2)]).to_string(), "2.00 / 2.00");
        let hundred = (1..=100).rev().map(Duration::from_millis);
        assert_eq!(Percentiles::of(hundred).to_string(), "50.00 / 99.00");
    }
}
