//! Decides which of one node's events are logged now, and which are summarized later.
//!
//! Events *repeat* each other if they have the same variant and show the same problem. Summaries keep
//! the order of the latest events, so the log's last line about a node ends up showing its state.

use std::mem::discriminant;
use std::time::{Duration, Instant};

use crate::error::Failure;
use crate::observe::Event;
use crate::runtime::clock::saturating_add;

/// How many events of a series are logged immediately.
const BURST: u32 = 2;
/// How long a series must pause before its first summary. This doubles with each summary.
pub(super) const FIRST_DELAY: Duration = Duration::from_secs(5);
/// The longest delay of a summary. A series ends when it has paused for this long.
const MAX_DELAY: Duration = Duration::from_mins(1);
/// With this many series, a new problem counts as a repeat, because a server can vary its errors
/// without limit.
const MAX_SERIES: usize = 16;

/// An event to log. If it is a summary, `repeats` is the number of events that it stands for.
pub(super) struct Line {
    pub(super) event: Event,
    pub(super) repeats: Option<u64>,
}

/// The recent events of one node, with the latest series last.
#[derive(Default)]
pub(super) struct Repeats(Vec<Series>);

impl Repeats {
    /// Records `event`, and returns the lines to log now. They end with `event`, or are empty if it
    /// is withheld.
    pub(super) fn admit(&mut self, event: &Event, now: Instant) -> Vec<Line> {
        self.0.retain(|series| series.withheld.is_some() || !series.has_ended(now));
        let (lines, withheld) = match self.position(event).map(|index| self.0.remove(index)) {
            Some(earlier) => (earlier.lines, earlier.withheld),
            None => (0, None),
        };
        let mut series = Series { latest: event.clone(), latest_at: now, lines, withheld };
        if lines >= BURST {
            series.withheld.get_or_insert(Withheld { count: 0, since: now }).count += 1;
            self.0.push(series);
            return Vec::new();
        }
        series.lines += 1;
        let mut lines = self.summarize();
        lines.push(Line { event: event.clone(), repeats: None });
        self.0.push(series);
        lines
    }

    /// Returns whether every series has ended.
    pub(super) fn is_quiet(&self, now: Instant) -> bool {
        self.0.iter().all(|series| series.has_ended(now))
    }

    /// Returns when to call [`summarize`](Self::summarize), if any event is withheld.
    pub(super) fn due(&self) -> Option<Instant> {
        self.0.iter().filter_map(Series::due).min()
    }

    /// Returns one line for each series that has withheld events.
    pub(super) fn summarize(&mut self) -> Vec<Line> {
        let mut lines = Vec::new();
        for series in &mut self.0 {
            if let Some(Withheld { count, .. }) = series.withheld.take() {
                series.lines = series.lines.saturating_add(1);
                lines.push(Line { event: series.latest.clone(), repeats: Some(count) });
            }
        }
        lines
    }

    fn position(&self, event: &Event) -> Option<usize> {
        let has_variant = |series: &Series| discriminant(&series.latest) == discriminant(event);
        let has_problem = |series: &Series| {
            let both = problem(&series.latest).zip(problem(event));
            both.is_none_or(|(old, new)| old.is_same_problem(new))
        };
        let exact = self.0.iter().position(|series| has_variant(series) && has_problem(series));
        if exact.is_none() && self.0.len() >= MAX_SERIES {
            return self.0.iter().rposition(has_variant);
        }
        exact
    }
}

/// Events that repeat each other.
struct Series {
    latest: Event,
    latest_at: Instant,
    /// The number of lines logged so far.
    lines: u32,
    withheld: Option<Withheld>,
}

struct Withheld {
    count: u64,
    since: Instant,
}

impl Series {
    fn has_ended(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.latest_at) >= MAX_DELAY
    }

    fn due(&self) -> Option<Instant> {
        let since = self.withheld.as_ref()?.since;
        let summaries = self.lines.saturating_sub(BURST);
        let delay = FIRST_DELAY.saturating_mul(2_u32.saturating_pow(summaries));
        Some(saturating_add(self.latest_at, delay).min(saturating_add(since, MAX_DELAY)))
    }
}

fn problem(event: &Event) -> Option<&Failure> {
    match event {
        Event::NodeDown { error } | Event::NodeRefused { error } | Event::NodeFailing { error } => {
            Some(error.failure())
        }
        _ => None,
    }
}
