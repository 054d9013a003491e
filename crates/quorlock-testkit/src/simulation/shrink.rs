//! Reduces a failing plan to a smaller plan that still fails.

use std::time::{Duration, Instant};

use super::fault::{Faults, Kind};
use super::plan::Plan;

const MAX_RUNS: usize = 300;
/// The time budget for shrinking. It is measured in real time, because a person is waiting for the
/// result.
const TIME_BUDGET: Duration = Duration::from_secs(10);

/// Returns the smallest failing plan that a greedy search finds, starting from `plan`.
///
/// The search reduces the number of clients, workers, resources, locks per worker, nodes and fault
/// kinds. `fails` must run a candidate plan and return whether it fails in the same way. The search
/// stops after 300 candidates or about 10 seconds.
pub fn shrink(plan: &Plan, fails: impl Fn(&Plan) -> bool) -> Plan {
    let mut search = Search { best: plan.clone(), runs: 0, begun: Instant::now(), fails };
    while search.pass() && !search.is_over() {}
    search.best
}

struct Search<F> {
    best: Plan,
    runs: usize,
    begun: Instant,
    fails: F,
}

impl<F: Fn(&Plan) -> bool> Search<F> {
    fn is_over(&self) -> bool {
        self.runs >= MAX_RUNS || self.begun.elapsed() >= TIME_BUDGET
    }

    /// Tries each reduction once. Returns whether any succeeded, in which case the others are worth
    /// trying again.
    fn pass(&mut self) -> bool {
        let before = self.best.clone();
        self.lower(|plan| &mut plan.clients);
        self.lower(|plan| &mut plan.workers);
        self.lower(|plan| &mut plan.resources);
        self.lower(|plan| &mut plan.deals);
        self.fewer_nodes();
        self.fewer_faults();
        self.best != before
    }

    /// Keeps `candidate` if it still fails.
    fn attempt(&mut self, candidate: Plan) -> bool {
        if candidate == self.best || self.is_over() {
            return false;
        }
        self.runs += 1;
        let fails = (self.fails)(&candidate);
        if fails {
            self.best = candidate;
        }
        fails
    }

    fn lower(&mut self, number: impl Fn(&mut Plan) -> &mut usize) {
        for lower in 1..*number(&mut self.best.clone()) {
            let mut candidate = self.best.clone();
            *number(&mut candidate) = lower;
            if self.attempt(candidate) || self.is_over() {
                return;
            }
        }
    }

    /// Tries fewer nodes, down to 3. The count stays odd or even, because quorums behave
    /// differently in the two cases.
    fn fewer_nodes(&mut self) {
        let nodes = self.best.nodes;
        for fewer in (3..nodes).filter(|fewer| fewer % 2 == nodes % 2) {
            if self.attempt(Plan { nodes: fewer, ..self.best.clone() }) {
                return;
            }
        }
    }

    /// Tries removing all faults, then half of them, and then one at a time.
    fn fewer_faults(&mut self) {
        let kinds: Vec<Kind> = self.best.faults.iter().collect();
        let (first, second) = kinds.split_at(kinds.len() / 2);
        for few in [&[][..], first, second] {
            let faults: Faults = few.iter().copied().collect();
            if self.attempt(Plan { faults, ..self.best.clone() }) {
                break;
            }
        }
        for kind in kinds {
            let faults = self.best.faults.without(kind);
            self.attempt(Plan { faults, ..self.best.clone() });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::super::fault::Assumptions;
    use super::*;

    fn large() -> Plan {
        Plan {
            seed: 1,
            assumptions: Assumptions::Kept,
            nodes: 7,
            clients: 4,
            workers: 2,
            resources: 3,
            deals: 10,
            faults: Kind::all(Assumptions::Kept).collect(),
        }
    }

    #[test]
    fn removes_everything_that_the_failure_does_not_need() {
        let needs = |plan: &Plan| {
            let both = plan.faults.contains(Kind::Delay) && plan.faults.contains(Kind::Freeze);
            both && plan.clients >= 2 && plan.deals >= 4
        };
        let small = shrink(&large(), needs);
        let faults = [Kind::Delay, Kind::Freeze].into_iter().collect();
        let least = Plan { nodes: 3, clients: 2, workers: 1, resources: 1, deals: 4, ..large() };
        assert_eq!(small, Plan { faults, ..least });
    }

    #[test]
    fn retries_earlier_reductions_after_a_later_one_succeeds() {
        // Clients can only be removed once the delay is gone, and faults are removed last.
        let needs = |plan: &Plan| plan.clients == 4 || !plan.faults.contains(Kind::Delay);
        let small = shrink(&large(), needs);
        assert_eq!((small.clients, small.faults), (1, Faults::default()));
    }

    #[test]
    fn keeps_a_plan_that_cannot_be_reduced() {
        let runs = Cell::new(0);
        let small = shrink(&large(), |plan| {
            runs.set(runs.get() + 1);
            *plan == large()
        });
        assert_eq!(small, large());
        assert!(runs.get() < 50, "{}", runs.get());
    }

    #[test]
    fn stops_after_the_maximum_number_of_runs() {
        let runs = Cell::new(0);
        let deep = Plan { deals: 100_000, ..large() };
        shrink(&deep, |_| {
            runs.set(runs.get() + 1);
            false
        });
        assert_eq!(runs.get(), MAX_RUNS);
    }

    #[test]
    fn an_even_number_of_nodes_stays_even() {
        let small = shrink(&Plan { nodes: 8, ..large() }, |_| true);
        assert_eq!(small.nodes, 4);
        assert_eq!(shrink(&Plan { nodes: 2, ..large() }, |_| true).nodes, 2);
    }
}
