//! Counts over all seeds, and the tables that are printed. All lines except `time:` are the same in
//! every run of the same build with the same options.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use quorlock_testkit::simulation::{Assumptions, Census, Finding, Kind};
use sha1_smol::Sha1;

use super::jobs::Verdict;
use super::options::Options;

/// After this many seeds, every fault and every common outcome has to have happened. Otherwise the
/// simulation itself is wrong, and fails.
const ENOUGH: u64 = 500;
/// The same for rare outcomes.
const ENOUGH_FOR_RARE: u64 = 10_000;
/// How many failing seeds are listed.
const MOST_LISTED: usize = 20;

/// The outcomes that happen in most runs.
const COMMON: [&str; 43] = [
    "9 readers at once",
    "acquire cancelled",
    "acquire denied",
    "acquire granted",
    "acquire held",
    "acquire no quorum",
    "acquire quarantined",
    "back within a TTL",
    "burst of locks",
    "certified",
    "downgrade lost",
    "downgrade ok",
    "extend cancelled",
    "extend lost",
    "extend no quorum",
    "extend ok",
    "hand over lost",
    "job cancelled",
    "job done before",
    "job failed",
    "job lost",
    "job not begun",
    "job succeeded",
    "kept after the release",
    "led and gave up",
    "led to the end",
    "lost: expired",
    "lost: majority gone",
    "lost: maximum hold",
    "never led",
    "one of several granted",
    "outage survived",
    "read granted",
    "release by drop",
    "release cancelled",
    "release lost",
    "release no quorum",
    "release ok",
    "released together",
    "take up lost",
    "take up no quorum",
    "take up ok",
    "write accepted",
];
/// The outcomes that take thousands of seeds.
const RARE: [&str; 14] = [
    "40 readers at once",
    "acquire too late",
    "died after a record",
    "died after the grant",
    "died after the look",
    "died after the quorum",
    "died after the release",
    "died after the work",
    "lead refused",
    "node overloaded",
    "release dropped",
    "take up cancelled",
    "void grant",
    "write refused",
];
/// The outcome that only faults beyond the assumptions have.
const BEYOND: &str = "clock anomaly";

/// The counts so far.
#[derive(Default)]
pub(crate) struct Tally {
    pub(crate) seeds: u64,
    pub(crate) failed: u64,
    /// The number of the first failing seed in the row.
    pub(crate) first: Option<u64>,
    /// The first failing seeds, with their numbers in the row.
    pub(crate) listed: Vec<(u64, Vec<Finding>)>,
    pub(crate) census: Census,
    kinds: BTreeMap<&'static str, u64>,
    /// In how many seeds exclusion broke after a fault that breaks the assumptions, and how often
    /// in all.
    beyond: (u64, usize),
    digest: Sha1,
}

impl Tally {
    /// Adds the verdict of the next seed.
    pub(crate) fn add(&mut self, place: u64, verdict: Verdict) {
        self.seeds += 1;
        self.census.add(&verdict.census);
        self.beyond.0 += u64::from(verdict.beyond > 0);
        self.beyond.1 += verdict.beyond;
        self.digest.update(&verdict.digest);
        for finding in &verdict.findings {
            *self.kinds.entry(finding.kind).or_default() += 1;
        }
        if verdict.findings.is_empty() {
            return;
        }
        self.failed += 1;
        self.first.get_or_insert(place);
        if self.listed.len() < MOST_LISTED {
            self.listed.push((place, verdict.findings));
        }
    }

    pub(crate) fn digest(&self) -> String {
        self.digest.digest().to_string()
    }
}

/// Prints the counts.
pub(crate) struct Report<'a> {
    pub(crate) options: &'a Options,
    pub(crate) tally: &'a Tally,
    pub(crate) took: Duration,
}

impl Display for Report<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Tally { seeds, failed, census, .. } = self.tally;
        let assumptions = match self.options.assumptions() {
            Assumptions::Kept => "within the assumptions",
            Assumptions::Broken => "beyond the assumptions",
        };
        writeln!(f, "{seeds} seeds, {assumptions}: {failed} failed")?;
        writeln!(f, "{} operations", census.operations)?;
        self.faults(f)?;
        self.outcomes(f)?;
        self.kinds(f)?;
        self.beyond(f)?;
        self.time(f)
    }
}

impl Report<'_> {
    fn faults(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{:<24}{:>10}{:>12}", "fault", "struck", "in flight")?;
        for kind in Kind::all(self.options.assumptions()) {
            let struck = self.tally.census.faults.get(&kind).copied().unwrap_or_default();
            let count = |count| self.count(&kind.to_string(), count);
            let (times, in_flight) = (count(struck.times), count(struck.in_flight));
            writeln!(f, "{kind:<24}{times:>10}{in_flight:>12}")?;
        }
        Ok(())
    }

    fn outcomes(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let seen = &self.tally.census.outcomes;
        let expected = self.expected();
        let mut all: Vec<&str> = seen.keys().copied().chain(expected.iter().copied()).collect();
        all.sort_unstable();
        all.dedup();
        writeln!(f, "\n{:<24}{:>10}", "outcome", "times")?;
        for outcome in all {
            let times = self.count(outcome, seen.get(outcome).copied().unwrap_or_default());
            let mark = if expected.contains(&outcome) { "" } else { "  UNEXPECTED" };
            writeln!(f, "{outcome:<24}{times:>10}{mark}")?;
        }
        Ok(())
    }

    /// The outcomes that have to happen. Any other is marked as unexpected.
    fn expected(&self) -> Vec<&'static str> {
        let beyond = (self.options.assumptions() == Assumptions::Broken).then_some(BEYOND);
        COMMON.into_iter().chain(RARE).chain(beyond).collect()
    }

    /// What is wrong with the simulation itself: faults and outcomes that never happened, and
    /// unexpected ones.
    pub(crate) fn doubts(&self) -> Vec<String> {
        let Census { faults, outcomes, .. } = &self.tally.census;
        let is_missing = |name: &str, count| count == 0 && self.is_enough(name);
        let faults = Kind::all(self.options.assumptions()).filter(|kind| {
            is_missing(&kind.to_string(), faults.get(kind).map_or(0, |struck| struck.in_flight))
        });
        let faults = faults.map(|kind| format!("never struck in flight: {kind}"));
        let expected = self.expected();
        let missing = expected
            .iter()
            .filter(|outcome| is_missing(outcome, outcomes.get(*outcome).copied().unwrap_or(0)));
        let missing = missing.map(|outcome| format!("never seen: {outcome}"));
        let unexpected = outcomes.keys().filter(|outcome| !expected.contains(outcome));
        let unexpected = unexpected.map(|outcome| format!("unexpected: {outcome}"));
        faults.chain(missing).chain(unexpected).collect()
    }

    fn is_enough(&self, name: &str) -> bool {
        let enough = if RARE.contains(&name) { ENOUGH_FOR_RARE } else { ENOUGH };
        self.tally.seeds >= enough && self.options.has_all_faults()
    }

    fn count(&self, name: &str, count: u64) -> String {
        match count {
            0 if self.is_enough(name) => "NEVER".to_owned(),
            0 => "-".to_owned(),
            count => count.to_string(),
        }
    }

    fn kinds(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.tally.kinds.is_empty() {
            return Ok(());
        }
        writeln!(f, "\n{:<30}{:>4}", "finding", "times")?;
        self.tally.kinds.iter().try_for_each(|(kind, times)| writeln!(f, "{kind:<30}{times:>4}"))
    }

    fn beyond(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if self.options.assumptions() == Assumptions::Kept {
            return Ok(());
        }
        let (seeds, times) = self.tally.beyond;
        writeln!(f, "\nexclusion broke {times} times, in {seeds} of {} seeds", self.tally.seeds)?;
        writeln!(f, "beyond the assumptions nobody promises it: these are no failures")
    }

    fn time(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (seconds, jobs) = (self.took.as_secs_f64(), self.options.jobs());
        let per_second = |count: u64| count as f64 / seconds.max(f64::EPSILON);
        let seeds = per_second(self.tally.seeds);
        let operations = per_second(self.tally.census.operations);
        let each = seeds / jobs as f64;
        writeln!(
            f,
            "\ntime: {seconds:.1} s with {jobs} jobs: {seeds:.1} seeds/s, {each:.1} seeds/s of \
             each job, {operations:.0} operations/s"
        )
    }
}
