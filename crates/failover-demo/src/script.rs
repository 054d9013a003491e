//! Lists the steps of the demo with their expected results, and runs them in order.

use std::time::Duration;

use futures::future::LocalBoxFuture;

use crate::{
    Result,
    demo::{Demo, Slot},
    nodes::Nodes,
    outcome::{Outcome, StepResult},
    steps,
};

/// The minimum duration of a step. A shorter step would show nothing useful.
const MIN_STEP_LENGTH: Duration = Duration::from_millis(500);

/// One step of the script.
struct Step {
    /// A short description of the step.
    name: &'static str,
    /// The step's name in the JSON report. Scripts may match it, so it never changes.
    id: &'static str,
    /// The expected result.
    expected: &'static str,
    /// The step's weight when the total duration is divided among the steps.
    weight: u32,
    /// Returns the reason to skip the step, if it cannot run on these nodes.
    skip_reason: fn(&Nodes) -> Option<String>,
    /// Runs the step and describes what was observed. An unexpected result is returned as an error.
    play: for<'a> fn(&'a mut Demo, Slot) -> LocalBoxFuture<'a, Result<String>>,
}

const STEPS: [Step; 9] = [
    Step {
        name: "all nodes are healthy",
        id: "all nodes are healthy",
        expected: "the workers take turns, and the lock is never idle for more than 2.5 s (the TTL is 2 s)",
        weight: 2,
        skip_reason: |_| None,
        play: |demo, slot| Box::pin(steps::healthy(demo, slot)),
    },
    Step {
        name: "freeze one node",
        id: "freeze one node",
        expected: "the workers continue, and the lock is never idle for more than 2.5 s (the TTL is 2 s)",
        weight: 3,
        skip_reason: |nodes| {
            let needs_all = nodes.count() == nodes.quorum();
            let reason =
                needs_all.then(|| "the quorum needs every node, so none can be frozen".to_owned());
            nodes.reason_not_to_freeze().or(reason)
        },
        play: |demo, slot| Box::pin(steps::freeze_one(demo, slot)),
    },
    Step {
        name: "kill two nodes",
        id: "kill two nodes",
        expected: "the workers continue, and the lock is never idle for more than 2.5 s (the TTL is 2 s)",
        weight: 2,
        skip_reason: Nodes::reason_not_to_kill,
        play: |demo, slot| Box::pin(steps::kill_two(demo, slot)),
    },
    Step {
        name: "lose the majority of nodes",
        id: "lose the majority",
        expected: "the holder is notified before its lock expires; an acquisition fails in time with \
                   a no-quorum error; no client gets the lock",
        weight: 4,
        skip_reason: Nodes::reason_not_to_freeze,
        play: |demo, slot| Box::pin(steps::lose_majority(demo, slot)),
    },
    Step {
        name: "restore all nodes",
        id: "heal all nodes",
        expected: "the workers acquire the lock again within two TTLs (4 s), and continue",
        weight: 3,
        skip_reason: |_| None,
        play: |demo, slot| Box::pin(steps::heal(demo, slot)),
    },
    Step {
        name: "restart each node in turn",
        id: "rolling restart under one guard",
        expected: "a client keeps another lock, and its key is restored on each node; the workers \
                   continue, although the demo overlaps two quarantines to save time",
        weight: 6,
        skip_reason: Nodes::reason_not_to_kill,
        play: |demo, slot| Box::pin(steps::rolling_restart(demo, slot)),
    },
    Step {
        name: "restart two nodes back to back",
        id: "restart two nodes in a row",
        expected: "a client keeps another lock, and its key is restored; the restarted nodes are \
                   quarantined, and a rival never gets the lock; the workers continue",
        weight: 4,
        skip_reason: Nodes::reason_not_to_kill,
        play: |demo, slot| Box::pin(steps::restart_two(demo, slot)),
    },
    Step {
        name: "disconnect the lock holder",
        id: "cut a client off",
        expected: "the holder is notified before its lock expires, and finds no quorum; the workers \
                   continue; after reconnecting, it acquires the lock again",
        weight: 6,
        skip_reason: Nodes::reason_not_to_kill,
        play: |demo, slot| Box::pin(steps::cut_off(demo, slot)),
    },
    Step {
        name: "stop the workers",
        id: "end the workers",
        expected: "the demo leaves no lock keys on any node",
        weight: 0,
        skip_reason: |_| None,
        play: |demo, _| Box::pin(steps::stop_workers(demo)),
    },
];

/// Runs all steps in order.
pub(crate) async fn play(demo: &mut Demo) -> Vec<StepResult> {
    let total_weight: u32 = STEPS.iter().map(|step| step.weight).sum();
    let mut played = Vec::new();
    for (number, step) in (1..).zip(&STEPS) {
        let title = format!("{number} of {}: {}", STEPS.len(), step.name);
        demo.screen.begin(title, step.expected);
        let length = (demo.length * step.weight / total_weight).max(MIN_STEP_LENGTH);
        let result = step.play(demo, number, length).await;
        demo.screen.end(&result.outcome);
        played.push(result);
    }
    played
}

impl Step {
    async fn play(&self, demo: &mut Demo, number: usize, length: Duration) -> StepResult {
        let since = demo.clock.now();
        let outcome = match (self.skip_reason)(&demo.nodes) {
            Some(reason) => Outcome::Skipped(reason),
            None => match (self.play)(demo, Slot { number, since, length }).await {
                Ok(text) => Outcome::Expected(text),
                Err(text) if demo.controls.uses() > 0 => {
                    Outcome::Skipped(format!("not checked because you intervened manually: {text}"))
                }
                Err(text) => Outcome::Unexpected(text.to_string()),
            },
        };
        let until = demo.clock.now();
        StepResult {
            name: self.name,
            id: self.id,
            expected: self.expected,
            outcome,
            span: (since, until),
            unavailable: demo.unavailable_since(since),
            acquires: demo.probe.between(since, until),
        }
    }
}

#[cfg(test)]
pub(crate) fn step_names() -> impl Iterator<Item = &'static str> {
    STEPS.iter().map(|step| step.name)
}
