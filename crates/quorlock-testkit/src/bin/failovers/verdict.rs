//! Judges a scenario from the periods in which clients held locks, and prints the result.

use quorlock_testkit::Error;
use quorlock_testkit::group::competition::{Locker, Span, overlaps};

use crate::Result;
use crate::scenario::{Expected, Scenario};
use crate::stage::{KEPT, LONG_TTL, Stage};

/// The maximum number of failures to print for one scenario.
const MAX_PRINTED: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Passed,
    Failed,
    /// The plain lock should have had two holders, but did not.
    Inconclusive,
    /// The script could not be carried out.
    Broken,
    /// The server does not support a fault of the script.
    Skipped,
}

/// What one locker did after the script started.
#[derive(Debug, Default)]
struct Tally {
    grants: usize,
    /// A description of each grant that came while another client held the lock.
    overlaps: Vec<String>,
    /// The number of locks with the long TTL that were held from start to end.
    survivors: usize,
}

pub(crate) fn print_heading() {
    println!(
        "Grants while another client held the lock / all grants, and the longest time for which"
    );
    println!("quorlock granted nothing on a working group, beyond max_ttl:\n");
    println!("{:32} {:>10} {:>10} {:>8}", "scenario", "plain", "quorlock", "resumed");
}

/// Prints and returns the verdict for a scenario whose script has returned `played`.
pub(crate) fn judge(scenario: &Scenario, stage: &Stage, played: Result) -> Verdict {
    let [plain, quorlock] = [Locker::Plain, Locker::Quorlock].map(|it| Tally::of(stage, it));
    let mut failures = stage.failures.take();
    match scenario.expected {
        Expected::LocksSurvive if played.is_ok() && quorlock.survivors < KEPT.len() => {
            failures.push(format!(
                "only {} of {} held locks survived",
                quorlock.survivors,
                KEPT.len()
            ));
        }
        Expected::Refusal if quorlock.grants > 0 => failures.push("locks were granted".to_owned()),
        _ => {}
    }
    if scenario.expected != Expected::BeyondAssumptions {
        failures.extend(quorlock.overlaps.iter().cloned());
    }
    let is_harmless = scenario.expected == Expected::PlainOverlaps && plain.overlaps.is_empty();
    let (verdict, remark) = match &played {
        _ if !failures.is_empty() => (Verdict::Failed, "FAILED".to_owned()),
        Err(error) if matches!(error.downcast_ref(), Some(Error::FaultUnavailable { .. })) => {
            (Verdict::Skipped, format!("SKIPPED: {error}"))
        }
        Err(error) => (Verdict::Broken, format!("COULD NOT RUN: {error}")),
        Ok(()) if is_harmless => {
            (Verdict::Inconclusive, "INCONCLUSIVE: the plain lock did not fail".to_owned())
        }
        Ok(()) => (Verdict::Passed, "ok".to_owned()),
    };
    let resumed = stage.slowest_recovery.get().map(|it| format!("{:.1} s", it.as_secs_f64()));
    let (name, resumed) = (scenario.name, resumed.unwrap_or_default());
    println!("{name:32} {:>10} {:>10} {resumed:>8}  {remark}", plain.ratio(), quorlock.ratio());
    for line in stage.notes.borrow().iter().chain(failures.iter().take(MAX_PRINTED)) {
        println!("    {line}");
    }
    if matches!(verdict, Verdict::Failed | Verdict::Broken) {
        // An overloaded machine can explain a late or lost lock, but never two holders.
        println!("    this process was delayed by up to {:.1?}", stage.longest_stall.get());
        match stage.group.save_logs() {
            Ok(directory) => println!("    the server logs are in {}", directory.display()),
            Err(error) => println!("    the server logs could not be saved: {error}"),
        }
    }
    verdict
}

impl Tally {
    fn of(stage: &Stage, locker: Locker) -> Self {
        let (mut tally, began) = (Self::default(), stage.began.get());
        let describe = |span: &Span| {
            let [from, until] =
                [span.from, span.until].map(|it| it.as_secs_f64() - began.as_secs_f64());
            format!("side {:?} from {from:.3} to {until:.3} s", span.side)
        };
        for entrant in stage.entrants.iter().filter(|entrant| entrant.locker == locker) {
            let (spans, ttl) = (entrant.clients.spans(), entrant.ttl);
            tally.grants += spans.iter().filter(|span| span.from >= began).count();
            tally.overlaps.extend(overlaps(&spans).into_iter().map(|[first, second]| {
                let (name, first, second) = (&first.name, describe(first), describe(second));
                format!("two holders of `{name}` with a TTL of {ttl:?}: {first}, and {second}")
            }));
            if ttl == LONG_TTL {
                tally.survivors = spans.iter().filter(|it| it.from < began && it.is_held).count();
            }
        }
        tally
    }

    fn ratio(&self) -> String {
        format!("{}/{}", self.overlaps.len(), self.grants)
    }
}
