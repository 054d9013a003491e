//! Aggregates the rounds into the median, minimum and maximum of each figure.
//!
//! It also computes each figure's ratio to `raw`, to the baseline, to healthy nodes and to separate
//! locks, within the same round.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Record;
use crate::contender::Name;
use crate::stats::{Spread, ratio};
use crate::workload::Case;

/// The results of one contender for one case, across all rounds.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Summary {
    pub(crate) workload: &'static str,
    pub(crate) case: String,
    pub(crate) contender: Name,
    #[serde(skip)]
    pub(crate) shown: &'static [&'static str],
    pub(crate) figures: BTreeMap<String, Spread>,
    /// The ratios to the value of `raw` in the same round.
    pub(crate) to_raw: BTreeMap<String, Spread>,
    /// The ratios to this contender's value in the `--baseline` executable in the same round.
    pub(crate) to_baseline: BTreeMap<String, Spread>,
    /// The ratios to this contender's value on healthy nodes in the same round.
    pub(crate) to_healthy: BTreeMap<String, Spread>,
    /// The ratios to this contender's value with a separate lock for each task in the same round.
    pub(crate) to_separate: BTreeMap<String, Spread>,
    pub(crate) rounds: usize,
    /// The distinct errors that occurred in any round.
    pub(crate) failed: Vec<String>,
}

pub(crate) fn of(cases: &[Case], records: &[Record]) -> Vec<Summary> {
    let contenders = |case: &'_ Case| case.contenders.clone();
    cases
        .iter()
        .flat_map(|case| contenders(case).into_iter().map(move |name| one(case, name, records)))
        .collect()
}

fn one(case: &Case, contender: Name, records: &[Record]) -> Summary {
    let mine: Vec<_> = records.iter().filter(|record| is(record, case, contender)).collect();
    let mut failed: Vec<_> = mine.iter().filter_map(|record| record.failed.clone()).collect();
    failed.sort();
    failed.dedup();
    let to = |base: &dyn Fn(&Record) -> bool| {
        spreads(&mine, |record, figure, value| {
            let same_round = |other: &&Record| other.round == record.round && base(other);
            let base = records.iter().find(same_round)?.figures.as_ref()?.get(figure)?;
            ratio(value, *base)
        })
    };
    let to_case = |name: Option<&str>| {
        to(&|other| {
            other.workload == case.workload
                && Some(other.case.as_str()) == name
                && other.contender == contender
        })
    };
    Summary {
        workload: case.workload,
        case: case.name.clone(),
        contender,
        shown: case.shown,
        figures: spreads(&mine, |_, _, value| Some(value)),
        to_raw: to(&|other| is(other, case, Name::Raw)),
        to_baseline: to(&|other| contender.baseline().is_some_and(|name| is(other, case, name))),
        to_healthy: to_case(case.healthy.as_deref()),
        to_separate: to_case(case.separate.as_deref()),
        rounds: mine.len(),
        failed,
    }
}

fn is(record: &Record, case: &Case, contender: Name) -> bool {
    record.workload == case.workload && record.case == case.name && record.contender == contender
}

/// Applies `transform` to every value in `records`, and returns the spread of the results for each
/// figure.
fn spreads(
    records: &[&Record],
    transform: impl Fn(&Record, &str, f64) -> Option<f64>,
) -> BTreeMap<String, Spread> {
    let mut values: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    for record in records {
        for (figure, value) in record.figures.iter().flatten() {
            if let Some(value) = transform(record, figure, *value) {
                values.entry(figure.clone()).or_default().push(value);
            }
        }
    }
    values.into_iter().filter_map(|(figure, values)| Some((figure, Spread::of(&values)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{Contention, Scale, all};

    #[test]
    fn ratios_compare_results_from_the_same_round() {
        let cases: Vec<_> =
            all(Scale { quick: true }, &Contention::default()).into_iter().take(1).collect();
        let record = |name, round, value: Option<f64>| {
            let figures = value.map(|value| ([("acquire_p50_us".to_owned(), value)].into(), None));
            Record::new(&cases[0], name, round, figures.ok_or_else(|| "failed: gone".to_owned()))
        };
        let records = [
            record(Name::Raw, 0, Some(100.0)),
            record(Name::Quorlock, 0, Some(50.0)),
            record(Name::Quorlock, 1, Some(60.0)),
            record(Name::Raw, 1, Some(200.0)),
            record(Name::Baseline, 1, Some(30.0)),
            record(Name::Quorlock, 2, None),
        ];
        let rows = of(&cases, &records);
        let row = rows.iter().find(|row| row.contender == Name::Quorlock).unwrap();
        let spread = row.to_raw["acquire_p50_us"];
        assert_eq!((spread.median, spread.min, spread.max), (0.4, 0.3, 0.5));
        assert_eq!(row.figures["acquire_p50_us"].median, 55.0);
        assert_eq!((row.rounds, &row.failed[..]), (3, &["failed: gone".to_owned()][..]));
        assert_eq!(row.to_baseline["acquire_p50_us"].median, 2.0);
        assert!(row.to_healthy.is_empty());
    }

    #[test]
    fn slow_nodes_and_free_slots_are_compared_with_their_own_references() {
        const SLOW: &str = "20 ms, mutex, hold 5 ms, node 2 slow";
        const SLOTS: &str = "20 ms, 32 slots, hold 5 ms";
        let cases = all(Scale { quick: false }, &Contention::default());
        let record = |name: &str, rate: f64| {
            let case = cases.iter().find(|case| case.name == name).unwrap();
            let figures = [("holds_per_s".to_owned(), rate)].into();
            Record::new(case, Name::Quorlock, 0, Ok((figures, None)))
        };
        let records = [
            record("1 ms, mutex, hold 5 ms", 100.0),
            record("20 ms, mutex, hold 5 ms", 20.0),
            record(SLOW, 10.0),
            record("20 ms, separate locks, hold 200 ms", 60.0),
            record("20 ms, separate locks, hold 5 ms", 300.0),
            record(SLOTS, 240.0),
        ];
        let rows = of(&cases, &records);
        let row = |name: &str| rows.iter().find(|row| row.case == name).unwrap();
        assert_eq!(row(SLOW).to_healthy["holds_per_s"].median, 0.5);
        assert_eq!(row(SLOTS).to_separate["holds_per_s"].median, 0.8);
    }
}
