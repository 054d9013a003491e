//! What came of a step, in words and in numbers.

use std::{fmt, time::Duration};

use quorlock_testkit::checker::{Ended, Hold};

/// A step that is over.
#[derive(Clone, Debug)]
pub(crate) struct Played {
    pub(crate) name: &'static str,
    pub(crate) expected: &'static str,
    pub(crate) outcome: Outcome,
    /// Its begin and its end.
    pub(crate) span: (Duration, Duration),
    /// The longest time in which no worker held the lock.
    pub(crate) unavailable: Duration,
    /// How long acquires took that nobody contended for.
    pub(crate) acquires: Vec<Duration>,
}

/// What was seen of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// What was promised.
    Expected(String),
    /// Something else.
    Unexpected(String),
    /// Nothing: the step is not possible here, for that reason.
    Skipped(String),
}

impl Outcome {
    /// What was seen.
    pub(crate) fn text(&self) -> String {
        match self {
            Self::Expected(text) | Self::Unexpected(text) => text.clone(),
            Self::Skipped(reason) => format!("skipped: {reason}"),
        }
    }

    /// Whether it was as expected; `None` where nothing was seen.
    pub(crate) fn ok(&self) -> Option<bool> {
        match self {
            Self::Expected(_) => Some(true),
            Self::Unexpected(_) => Some(false),
            Self::Skipped(_) => None,
        }
    }

    /// The same in a word.
    pub(crate) fn verdict(&self) -> &'static str {
        match self {
            Self::Expected(_) => "ok",
            Self::Unexpected(_) => "NOT AS EXPECTED",
            Self::Skipped(_) => "SKIPPED",
        }
    }
}

/// The median and the 99th percentile of many durations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Figures(Option<(Duration, Duration)>);

impl Figures {
    pub(crate) fn of(durations: impl IntoIterator<Item = Duration>) -> Self {
        let mut sorted: Vec<Duration> = durations.into_iter().collect();
        sorted.sort_unstable();
        let at = |percent: usize| sorted.get((sorted.len() * percent).div_ceil(100).max(1) - 1);
        Self(at(50).copied().zip(at(99).copied()))
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let millis = |duration: Duration| duration.as_secs_f64() * 1e3;
        match self.0 {
            Some((median, high)) => f.pad(&format!("{:.2} / {:.2}", millis(median), millis(high))),
            None => f.pad("-"),
        }
    }
}

/// The times from the begin of a release to the next lease, where somebody was waiting already. The
/// holds are those of one resource, by their begin.
pub(crate) fn hand_overs(holds: &[Hold]) -> impl Iterator<Item = Duration> {
    holds.windows(2).filter_map(|pair| {
        let [old, new] = pair else { return None };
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
    fn only_one_who_waited_is_handed_over_to() {
        let holds = [hold(0, 1, 10), hold(5, 13, 20), hold(21, 25, 30)];
        let found: Vec<Duration> = hand_overs(&holds).collect();
        assert_eq!(found, [Duration::from_millis(3)]);
    }

    #[test]
    fn figures_of_nothing_are_a_dash() {
        assert_eq!(Figures::of([]).to_string(), "-");
        assert_eq!(Figures::of([Duration::from_millis(2)]).to_string(), "2.00 / 2.00");
        let hundred = (1..=100).rev().map(Duration::from_millis);
        assert_eq!(Figures::of(hundred).to_string(), "50.00 / 99.00");
    }
}
