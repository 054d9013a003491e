//! What the demo says at its end: a table for people, JSON for programs, and whether it passed.

use std::path::Path;

use quorlock_testkit::checker::{Checker, Hold, Violation, holds};
use serde::Serialize;

use crate::{
    Result,
    demo::Results,
    outcome::{Figures, Played, hand_overs},
    single,
};

/// How many proofs of violations are printed.
const PRINTED: usize = 20;

/// The demo's judgement of what was recorded.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) summary: Summary,
    /// A sentence for everything that must not be.
    pub(crate) proofs: Vec<String>,
}

/// The JSON: these keys, and no others.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    pub(crate) backend: String,
    pub(crate) acquisitions: usize,
    pub(crate) violations: usize,
    lost_late: usize,
    residue_keys: usize,
    pub(crate) steps: Vec<StepSummary>,
    /// Only where it was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) compare: Option<single::Summary>,
}

#[derive(Debug, Serialize)]
pub(crate) struct StepSummary {
    pub(crate) name: &'static str,
    pub(crate) expected: &'static str,
    pub(crate) seen: String,
    /// `null` where the step was skipped.
    pub(crate) ok: Option<bool>,
    pub(crate) unavailable_ms: u128,
    #[serde(skip)]
    verdict: &'static str,
    #[serde(skip)]
    pub(crate) turns: usize,
    #[serde(skip)]
    pub(crate) acquires: Figures,
    #[serde(skip)]
    pub(crate) hand_overs: Figures,
}

impl Report {
    /// Checks everything that was recorded. What the nodes were compared with has no part in the
    /// judgement.
    pub(crate) fn new(
        played: &[Played],
        results: Results,
        compare: Option<single::Summary>,
    ) -> Self {
        let Results { backend, history, audit, residue, resource, .. } = results;
        let found = Checker::new().residue(residue).check(&history);
        let count = |kind: fn(&&Violation) -> bool| found.iter().filter(kind).count();
        let lost_late = count(|violation| matches!(violation, Violation::LostLate { .. }));
        let residue_keys = count(|violation| matches!(violation, Violation::Residue(_)));
        let mut taken = holds(&history);
        taken.retain(|hold| hold.resource == resource);
        let summary = Summary {
            backend,
            acquisitions: taken.len(),
            violations: found.len() - lost_late - residue_keys + audit.mistakes.len(),
            lost_late,
            residue_keys,
            steps: played.iter().map(|step| StepSummary::new(step, &taken)).collect(),
            compare,
        };
        let mut proofs: Vec<String> = found.iter().map(ToString::to_string).collect();
        proofs.extend(audit.mistakes.iter().map(ToString::to_string));
        Self { summary, proofs }
    }

    /// Whether every guarantee was kept and every step went as expected, as far as it was possible
    /// here.
    pub(crate) fn passed(&self) -> bool {
        let Summary { violations, lost_late, residue_keys, steps, .. } = &self.summary;
        violations + lost_late + residue_keys == 0
            && steps.iter().all(|step| step.ok != Some(false))
    }

    /// Prints it for people.
    pub(crate) fn print(&self) {
        println!(
            "\n{:<32} {:<16}{:>6} {:>10}  {:>17}  {:>17}",
            "step", "", "turns", "no holder", "acquire p50/p99", "hand-over p50/p99"
        );
        for step in &self.summary.steps {
            println!(
                "{:<32} {:<16}{:>6} {:>7} ms  {:>14} ms  {:>14} ms",
                step.name,
                step.verdict,
                step.turns,
                step.unavailable_ms,
                step.acquires,
                step.hand_overs
            );
        }
        let Summary { acquisitions, violations, lost_late, residue_keys, .. } = &self.summary;
        println!(
            "\n{acquisitions} acquisitions, {violations} violations, {lost_late} late losses, \
             {residue_keys} keys left behind"
        );
        self.proofs.iter().take(PRINTED).for_each(|proof| println!("  {proof}"));
        if self.proofs.len() > PRINTED {
            println!("  and {} more", self.proofs.len() - PRINTED);
        }
        if let Some(compared) = &self.summary.compare {
            println!("{}", compared.seen);
        }
        println!("{}", self.conclusion());
    }

    /// Writes it for programs.
    ///
    /// # Errors
    ///
    /// The file's.
    pub(crate) fn write_json(&self, path: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(&self.summary)?;
        std::fs::write(path, text + "\n")
            .map_err(|error| format!("{}: {error}", path.display()).into())
    }

    /// Whether it passed, in a line.
    pub(crate) fn conclusion(&self) -> String {
        if !self.passed() {
            return "FAILED".to_owned();
        }
        let skipped = self.summary.steps.iter().filter(|step| step.ok.is_none()).count();
        match skipped {
            0 => "passed: every guarantee was kept, every step went as expected".to_owned(),
            _ => format!("passed, but {skipped} steps were skipped: see above for the reasons"),
        }
    }
}

impl StepSummary {
    /// `taken`: all turns of the workers, by their begin.
    fn new(played: &Played, taken: &[Hold]) -> Self {
        let (from, until) = played.span;
        let begin = taken.partition_point(|hold| hold.from < from);
        let end = taken.partition_point(|hold| hold.from < until);
        let taken = &taken[begin..end];
        Self {
            name: played.name,
            expected: played.expected,
            seen: played.outcome.text(),
            ok: played.outcome.ok(),
            unavailable_ms: played.unavailable.as_millis(),
            verdict: played.outcome.verdict(),
            turns: taken.len(),
            acquires: Figures::of(played.acquires.iter().copied()),
            hand_overs: Figures::of(hand_overs(taken)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorlock_testkit::{
        checker::Residue,
        history::{History, Recorder},
    };

    use super::*;
    use crate::{ledger::Audit, outcome::Outcome};

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn step(outcome: Outcome) -> Played {
        let (name, expected) = ("a step", "a promise");
        let span = (Duration::ZERO, ms(100));
        Played { name, expected, outcome, span, unavailable: ms(7), acquires: Vec::new() }
    }

    fn good() -> Outcome {
        Outcome::Expected("as promised".to_owned())
    }

    fn results() -> Results {
        let mut worker = Recorder::new("worker-1");
        let taken = worker.acquire("r", ms(1)).granted(ms(2), ms(90), None);
        let history: History = [taken, worker.release(1, ms(9)).done(ms(10))].into_iter().collect();
        let (backend, resource) = ("embedded".to_owned(), "r".to_owned());
        let (nodes, faults) = (vec!["node-0".to_owned()], Vec::new());
        Results {
            backend,
            history,
            audit: Audit::default(),
            residue: Vec::new(),
            resource,
            nodes,
            faults,
        }
    }

    #[test]
    fn a_run_without_fault_passes() {
        assert!(Report::new(&[step(good())], results(), None).passed());
    }

    #[test]
    fn a_skipped_step_is_neither_good_nor_bad() {
        let report =
            Report::new(&[step(Outcome::Skipped("no power here".to_owned()))], results(), None);
        assert!(report.passed());
        assert_eq!(report.summary.steps[0].ok, None);
        assert_eq!(report.summary.steps[0].seen, "skipped: no power here");
        assert!(report.conclusion().contains("1 steps were skipped"));
    }

    #[test]
    fn a_step_that_went_otherwise_fails() {
        assert!(
            !Report::new(&[step(Outcome::Unexpected("surprise".to_owned()))], results(), None)
                .passed()
        );
    }

    #[test]
    fn a_key_that_is_left_fails() {
        let mut results = results();
        results.residue.push(Residue { node: "node-1".to_owned(), key: "r".to_owned() });
        let report = Report::new(&[step(good())], results, None);
        assert!(!report.passed());
        assert_eq!((report.summary.residue_keys, report.summary.violations), (1, 0));
    }

    #[test]
    fn two_holders_and_a_late_loss_fail_and_are_counted_apart() {
        let (mut results, mut other) = (results(), Recorder::new("worker-2"));
        results.history.push(other.acquire("r", ms(1)).granted(ms(8), ms(20), None));
        results.history.push(other.lost(1, ms(21), Duration::ZERO));
        let report = Report::new(&[step(good())], results, None);
        assert!(!report.passed());
        assert_eq!((report.summary.violations, report.summary.lost_late), (1, 1));
        assert_eq!(report.proofs.len(), 2);
    }

    #[test]
    fn the_json_has_the_agreed_keys_and_no_others() {
        let report = Report::new(&[step(good())], results(), None);
        let json = serde_json::to_value(&report.summary).unwrap();
        let expected = serde_json::json!({
            "backend": "embedded", "acquisitions": 1, "violations": 0, "lost_late": 0, "residue_keys": 0,
            "steps": [{
                "name": "a step", "expected": "a promise", "seen": "as promised", "ok": true, "unavailable_ms": 7
            }],
        });
        assert_eq!(json, expected);
    }
}
